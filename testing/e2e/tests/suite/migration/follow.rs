//! `keyspace follow`, `promote` and `unfollow` with a real etcd as the source.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::follow::{FROZEN, KEYSPACE, Migration, RUNTIME, Side, ensure_equal, eventually, fails};
use e2e::shell::{Running, command, json};
use e2e::tools::Version;
use e2e::traffic::Traffic;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::method::{election, lease, lock, maintenance};
use proto::{etcdserverpb as pb, v3electionpb, v3lockpb};

const ROOT: Option<&str> = Some("root");
const ALICE: Option<&str> = Some("alice");
const ROOT_CERTIFICATE: &str =
    "--source-cacert=@ca.crt --source-cert=@root.crt --source-key=@root.key";
const DENIED: &str = "permission denied";
const ANONYMOUS: &str = "user name is empty";

/// The source demands certificates, and the nodes do not.
fn with_tls(version: Version) -> Result<Migration> {
    let files = Arc::new(Files::new()?);
    files.issue("root", &[])?;
    Ok(Migration { source: Side::etcd(version, 1, Some(&files))?, target: Side::quorate(3, None)? })
}

/// Each kind of change happens before the snapshot, after it at the source, and through Quorate.
fn copies_everything(migration: &mut Migration) -> Result<()> {
    let Migration { source, target } = &*migration;
    source.enable_users()?;
    source.run(
        ROOT,
        "user add bob:old; user add gone:gone; user add machine --no-password; role add gone",
    )?;
    let direct = source.connect(0, ROOT)?;
    direct.compact(direct.write_history(1)? - 4)?;
    let tls = "--source-cacert=@ca.crt --source-cert=@alice.crt --source-key=@alice.key";
    migration.follow(&format!("{tls} {} --clients-use-passwords", migration.as_root()?))?;

    direct.write_history(2)?;
    direct.call::<()>(lease::REVOKE, &pb::LeaseRevokeRequest { id: 13 })?;
    source.run(ROOT, "user delete gone; role delete gone; user delete bob; user add bob:bob")?;
    let moved = target.connect(1, ROOT)?;
    let last = moved.write_history(3)?;
    target.run(
        ROOT,
        "role add late; role grant-permission late write z --from-key; user grant-role bob late",
    )?;
    migration.promote_and_compare(ROOT)?;

    fails(moved.put("z"), "invalid auth token")?;
    let bob = migration.target.connect(2, Some("bob"))?;
    ensure!(bob.put("z")? == last + 1, "the revisions do not continue");
    fails(bob.put("a"), DENIED)?;
    fails(migration.target.connect(0, Some("gone")), "authentication failed")
}

#[test]
#[ignore = "night: needs etcd 3.4"]
fn the_copy_equals_etcd_3_4() -> Result<()> {
    with_tls(Version::V34)?.test(copies_everything)
}

#[test]
#[ignore = "night: needs etcd 3.5"]
fn the_copy_equals_etcd_3_5() -> Result<()> {
    with_tls(Version::V35)?.test(copies_everything)
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn the_copy_equals_etcd_3_7() -> Result<()> {
    with_tls(Version::V37)?.test(copies_everything)
}

/// Checks through each node that alice and a client without a token have only their own permissions.
fn check_permissions(target: &Side) -> Result<()> {
    for node in 0..target.endpoints.len() {
        let alice = target.connect(node, ALICE)?;
        alice.put("a")?;
        // Old versions of etcd would serve these to the certificate of the node.
        let unauthenticated_client = target.connect(node, None)?;
        fails(unauthenticated_client.change_space_alarm(AlarmAction::Activate), ANONYMOUS)?;
        fails(unauthenticated_client.call::<()>(lease::LEASES, &()), ANONYMOUS)?;
        for (client, reason) in [(alice, DENIED), (target.connect(node, None)?, ANONYMOUS)] {
            fails(client.put("z"), reason)?;
            fails(client.read_all(0), reason)?;
            fails(client.users(), reason)?;
            fails(client.watch("z", "", 1), "etcdserver: ")?;
            let snapshot = client.server_stream(maintenance::SNAPSHOT, &());
            fails(snapshot.and_then(|mut stream| stream.receive::<()>()), reason)?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn clients_do_not_gain_the_permissions_of_the_job() -> Result<()> {
    with_tls(Version::V37)?.test(|migration| {
        migration.source.enable_users()?;
        let options = format!("{ROOT_CERTIFICATE} {}", migration.as_root()?);
        fails(migration.follow(&options), "--clients-use-passwords")?;
        migration.follow(&format!("{options} --clients-use-passwords"))?;
        check_permissions(&migration.target).context("before the promotion")?;
        migration.promote("")?;
        check_permissions(&migration.target).context("after the promotion")
    })
}

#[test]
#[ignore = "night: needs all versions of etcd"]
fn clients_do_not_become_root_if_the_source_enables_users_later() -> Result<()> {
    for version in Version::ALL {
        with_tls(version)?.test(|migration| {
            migration.follow(ROOT_CERTIFICATE)?;
            migration.target.connect(0, None)?.put("z")?;
            migration.source.enable_users()?;
            check_permissions(&migration.target).with_context(|| format!("{version:?}"))
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn calls_and_streams_continue_through_the_promotion() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        migration.follow("")?;
        let Migration { source, target } = &*migration;
        let direct = source.connect(0, None)?;
        let moved = target.connect(1, None)?;
        let mut idle = moved.watch("idle", "", 0)?;
        let traffic = Traffic::start(&target.endpoints, &[KEYSPACE])?;
        traffic.check("before the promotion")?;
        let old = direct.revision()?;
        traffic.check("before the compaction")?;
        migration.wait_for_copy(old)?;
        moved.compact(old)?;
        let members = target.run(None, "member list")?;
        ensure!(members.lines().count() == 3 && !members.contains(&source.urls()), "{members}");

        migration.promote("")?;
        traffic.check("after the promotion")?;
        fails(direct.put("late"), FROZEN)?;
        ensure!(moved.alarms()?.is_empty(), "the alarm was copied");
        migration.source.kill()?;
        traffic.check("without the source")?;
        moved.put("idle")?;
        let response: pb::WatchResponse = idle.receive()?;
        ensure!(response.events.len() == 1, "{response:?}");
        Ok(())
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn locks_and_elections_continue_through_the_promotion() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        migration.follow("")?;
        let direct = migration.source.connect(0, None)?;
        let moved = migration.target.connect(1, None)?;
        direct.lease_with_key(1, 1_000)?;
        moved.lease_with_key(2, 1_000)?;
        let lock = |lease| v3lockpb::LockRequest { name: "lock".into(), lease };
        let campaign =
            |lease| v3electionpb::CampaignRequest { name: "vote".into(), lease, value: "v".into() };
        direct.call::<()>(lock::LOCK, &lock(1))?;
        direct.call::<()>(election::CAMPAIGN, &campaign(1))?;
        let observe = v3electionpb::LeaderRequest { name: "vote".into() };
        let mut leaders = moved.server_stream(election::OBSERVE, &observe)?;
        let mut next_leader = || {
            anyhow::Ok(
                leaders.receive::<v3electionpb::LeaderResponse>()?.kv.context("no leader")?.lease,
            )
        };
        ensure!(next_leader()? == 1);
        let [locker, candidate] = [moved.clone(), moved.clone()];
        let waiting = [
            RUNTIME.spawn_blocking(move || locker.call::<()>(lock::LOCK, &lock(2))),
            RUNTIME.spawn_blocking(move || candidate.call::<()>(election::CAMPAIGN, &campaign(2))),
        ];
        eventually("the keys of the waiting calls", || {
            ensure!(direct.read_all(0)?.count == 6);
            Ok(())
        })?;

        migration.promote("")?;
        migration.source.kill()?;
        ensure!(moved.read_all(0)?.count == 6, "a waiting call has lost its place");
        let has_waited = !waiting.iter().any(|call| call.is_finished());
        moved.call::<()>(lease::REVOKE, &pb::LeaseRevokeRequest { id: 1 })?;
        for call in waiting {
            RUNTIME.block_on(call)??;
        }
        ensure!(has_waited, "a lock or an election had two owners");
        // The stream may repeat the current leader.
        while next_leader()? != 2 {}
        Ok(())
    })
}

#[test]
#[ignore = "night: waits for leases"]
fn a_lease_expires_in_the_copy_only_after_the_promotion() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let direct = migration.source.connect(0, None)?;
        direct.lease_with_key(1, 10)?;
        let mut renew = command(&migration.source.urls(), "lease keep-alive 1")?;
        let _renewing = Running(renew.stdout(std::process::Stdio::null()).spawn()?);
        migration.follow("")?;
        // The end of a longer lease shows that the first one would have ended without its renewals.
        let granted = direct.lease_with_key(2, 12)?;
        direct.watch("lease/2", "", granted + 1)?.receive::<()>()?;
        migration.promote_and_compare(None)?;
        let mut watch = migration.target.connect(0, None)?.watch("lease/1", "", granted + 2)?;
        let response: pb::WatchResponse = watch.receive()?;
        ensure!(response.events.len() == 1, "{response:?}");
        Ok(())
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn status_reports_the_frozen_source_until_it_is_gone() -> Result<()> {
    let wait_for_problem = |target: &Side, is_expected: bool| {
        eventually("a change of the problems", || {
            // A problem changes the exit code.
            let printed = command(&target.urls(), "status -w json")?.output()?.stdout;
            let status: serde_json::Value = serde_json::from_slice(&printed)?;
            let problems = status["problems"].as_array().context("no list of problems")?;
            ensure!(
                problems.iter().any(|problem| problem["kind"] == "source") == is_expected,
                "{problems:?}"
            );
            Ok(())
        })
    };
    Migration::start(1)?.test(|migration| {
        migration.follow("")?;
        wait_for_problem(&migration.target, false)?;
        migration.promote("")?;
        wait_for_problem(&migration.target, true)?;
        migration.source.kill()?;
        wait_for_problem(&migration.target, false)
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn an_empty_default_follows_and_adopts_the_administrators() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        migration.target.use_default();
        migration.source.enable_users()?;
        migration.source.connect(0, ROOT)?.write_history(1)?;
        let login = migration.as_root()?;
        let confirmed = format!("{login} --adopt-administrators");
        fails(migration.follow(&login), "--adopt-administrators")?;
        migration.target.run(None, "put k v")?;
        fails(migration.follow(&confirmed), "keys")?;
        migration.target.run(None, "del k")?;
        migration.follow(&confirmed)?;
        migration.target.connect(1, ROOT)?.write_history(2)?;
        check_permissions(&migration.target)?;

        let expected = migration.source.connect(0, ROOT)?.contents()?;
        fails(migration.promote(""), ANONYMOUS)?;
        ensure!(migration.promote("--user=alice:alice").is_err(), "alice is an administrator");
        migration.promote("--user=root:root")?;
        migration.source.kill()?;
        ensure_equal(&expected, &migration.target.connect(2, ROOT)?.contents()?)?;
        let create = "keyspace create other --anonymous";
        fails(migration.target.run(None, create), ANONYMOUS)?;
        fails(migration.target.run(ALICE, create), DENIED)?;
        migration.target.run(ROOT, create).map(drop)
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn unfollow_deletes_the_copy_and_leaves_the_source() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let is_deleted = |target: &Side| {
            eventually("the deletion", || {
                ensure!(!target.administer("keyspace list")?.contains(KEYSPACE));
                ensure!(
                    std::net::TcpStream::connect(&target.endpoints[0]).is_err(),
                    "an open port"
                );
                fails(target.run(None, "get k"), "keyspace")
            })
        };
        migration.follow("")?;
        let last = migration.target.connect(0, None)?.write_history(1)?;
        migration.unfollow("")?;
        is_deleted(&migration.target)?;
        ensure!(migration.source.connect(0, None)?.put("k")? == last + 1);

        migration.follow("--reuse-name")?;
        migration.source.kill()?;
        fails(migration.unfollow(""), "--force")?;
        fails(migration.target.administer("job cancel 3"), "keyspace unfollow prod")?;
        migration.unfollow("--force")?;
        is_deleted(&migration.target)
    })
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn a_source_that_cannot_be_checked_is_not_taken_for_gone() -> Result<()> {
    let source = Side::etcd(Version::V37, 1, None)?;
    Migration { source, target: Side::quorate(1, None)? }.test(|migration| {
        migration.source.enable_users()?;
        migration.follow(&migration.as_root()?)?;
        let password = migration.source.cluster.file("password");
        std::fs::write(&password, "wrong")?;
        fails(migration.promote("--yes --force"), "may still work")?;
        migration.as_root()?;
        migration.promote("")?;
        std::fs::remove_file(password)?;
        eventually("the problem", || {
            let status = migration.target.administer("status")?;
            ensure!(status.contains("cannot check that the source stays away"), "{status}");
            Ok(())
        })
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn the_source_continues_after_a_failed_promotion() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let direct = migration.source.connect(0, None)?;
        migration.follow("")?;
        direct.change_space_alarm(AlarmAction::Activate)?;
        fails(migration.promote(""), "alarm")?;
        ensure!(direct.alarms()? == [1], "the alarms have changed");
        direct.change_space_alarm(AlarmAction::Deactivate)?;
        fails(migration.promote("--yes --force"), "the source works")?;
        direct.write_history(1)?;
        let last = migration.target.connect(0, None)?.write_history(2)?;
        ensure!(direct.revision()? == last, "the calls no longer go to the source");
        migration.promote_and_compare(None)
    })
}

fn promote_second_copy(migration: &mut Migration) -> Result<()> {
    migration.wait_for_copy(migration.source.connect(0, None)?.put("last")?)?;
    let jobs = migration.target.administer("job list --all")?;
    ensure!(jobs.matches("restore").count() >= 2, "the job has loaded no second snapshot");
    migration.promote_and_compare(None)
}

#[test]
#[ignore = "night: needs a real etcd"]
fn the_job_copies_again_if_the_source_compacts_past_it() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let direct = migration.source.connect(0, None)?;
        direct.write_history(1)?;
        direct.put("gone")?;
        migration.follow("")?;
        migration.target.kill()?;
        direct.delete("gone", "")?;
        direct.compact(direct.write_history(2)?)?;
        migration.target.restart()?;
        for node in 0..3 {
            eventually("a restart", || migration.target.connect(node, None)?.revision())?;
        }
        let traffic = Traffic::start(&migration.target.endpoints, &[KEYSPACE])?;
        migration.wait_for_copy(direct.put("after")?)?;
        traffic.check("during the new copy")?;
        drop(traffic);
        promote_second_copy(migration)
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn the_job_copies_again_after_a_huge_revision() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let direct = migration.source.connect(0, None)?;
        // The events of a deletion have no values, so these keys have 10 MB.
        for batch in 0..100 {
            direct.put_all((0..100).map(|key| format!("b/{batch}/{key:01000}")), "", None)?;
        }
        migration.follow("")?;
        let traffic = Traffic::start(&migration.target.endpoints[..1], &[KEYSPACE])?;
        direct.delete("b/", "b0")?;
        migration.wait_for_copy(direct.put("after")?)?;
        // The watch of this traffic expects one event in each revision, so only its calls count.
        let failed = traffic.take_failed_calls();
        ensure!(failed.is_empty(), "{failed:#?}");
        drop(traffic);
        promote_second_copy(migration)
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn the_keyspace_splits_after_the_promotion() -> Result<()> {
    let has_ranges = |target: &Side, expected: usize| {
        let list = json(target.run(None, "range list -w json"))?;
        ensure!(list["ranges"].as_array().map(Vec::len) == Some(expected), "{list}");
        Ok(())
    };
    Migration::start(1)?.test(|migration| {
        let direct = migration.source.connect(0, None)?;
        direct.write_history(1)?;
        migration.follow("--split-at=k,z")?;
        let last = direct.write_history(2)?;
        has_ranges(&migration.target, 1)?;
        let expected = direct.contents()?;
        migration.promote("")?;
        // The sequencer is a range, too.
        eventually("the splits", || has_ranges(&migration.target, 4))?;
        let moved = migration.target.connect(0, None)?;
        ensure_equal(&expected, &moved.contents()?)?;
        ensure!(moved.put("z")? == last + 1, "the revisions do not continue");
        Ok(())
    })
}
