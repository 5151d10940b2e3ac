//! Scripts of commands for a real etcdctl on three members, and on a cluster whose membership changes. Also tests
//! snapshots that are restored by a real etcd and by Quorate.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::ctl::{Session, compare};
use e2e::tools::{self, Version, etcd, subject};

const SOON: Duration = Duration::from_secs(20);

fn check(members: usize, script: impl Fn(&mut Session) -> Result<()> + Sync) {
    for version in Version::of_etcdctl() {
        let oracle = tools::oracle().expect("etcd 3.7");
        let subject = subject().expect("the server under test");
        compare(&oracle, &subject, version, members, &script)
            .unwrap_or_else(|error| panic!("{version:?}: {error:#}"));
    }
}

/// Followers serve all kinds of requests.
#[test]
#[ignore = "night: needs a real etcd"]
fn every_member_serves_all_requests() {
    check(3, |s| {
        s.ctl_sorted("member list")?;
        s.ctl_sorted("endpoint health")?;
        for name in ["m1", "m2", "m3"] {
            let endpoint = s.endpoint(name)?;
            s.use_endpoints(&endpoint);
            s.ctl(&format!("put {name} 1"))?;
            s.ctl(&format!("put {name} 2 --prev-kv"))?;
            s.ctl("get '' --prefix")?;
            s.until("get '' --prefix --consistency=s --keys-only", SOON, |o| {
                o.stdout.contains(name)
            })?;
            s.ctl_with_input(
                "txn",
                &format!("mod(\"{name}\") > \"0\"\n\nput {name} 3\nget {name}\n\n\n"),
            )?;
            let lease = s.ctl("lease grant 500")?.word(1)?.to_owned();
            s.ctl(&format!("put leased/{name} 1 --lease={lease}"))?;
            s.ctl(&format!("lease keep-alive {lease} --once"))?;
            s.ctl("lease list")?;
            s.ctl(&format!("lease revoke {lease}"))?;
            s.ctl("get leased/ --prefix")?;
            s.ctl(&format!("del {name} --prev-kv"))?;
            let watch = s.start(&format!("watch {name} --rev=1 --prev-kv"))?;
            s.wait_output(watch, "DELETE", SOON)?;
            s.stop(watch)?;
        }
        s.ctl("compact 5")?;
        for name in ["m1", "m2", "m3"] {
            let endpoint = s.endpoint(name)?;
            s.use_endpoints(&endpoint);
            s.ctl("get m1 --rev=4")?;
            s.ctl("alarm list")?;
        }
        let endpoints = s.cluster.endpoints();
        s.use_endpoints(&endpoints);
        hashes_are_equal(s, 10)
    });
}

fn hashes_are_equal(s: &mut Session, revision: i64) -> Result<()> {
    let line = format!("endpoint hashkv --rev={revision}");
    let outcome = s.until(&line, SOON, |outcome| {
        let hashes: Vec<&str> =
            outcome.stdout.lines().filter_map(|line| line.split(", ").nth(1)).collect();
        hashes.len() >= 3 && hashes.iter().all(|hash| *hash == hashes[0])
    })?;
    s.transcript.entries.pop();
    ensure!(outcome.code == Some(0), "hashkv: {outcome:?}");
    Ok(())
}

#[test]
#[ignore = "night: needs a real etcd"]
fn leadership_moves() {
    check(3, |s| {
        let ids = s.member_ids()?;
        let leader = s.leader()?;
        let other = ids.keys().find(|name| **name != leader).context("another member")?.clone();
        let third =
            ids.keys().find(|name| **name != leader && **name != other).context("a third")?.clone();
        for (name, role) in
            [(&leader, "first leader"), (&other, "second leader"), (&third, "third")]
        {
            s.name_id(&ids[name], role)?;
            let endpoint = s.endpoint(name)?;
            s.name(&endpoint, &format!("<{role} client>"));
        }
        let endpoint = s.endpoint(&other)?;
        s.ctl(&format!("--endpoints={endpoint} move-leader {}", ids[&other]))?;
        s.ctl("move-leader 1234")?;
        s.ctl("move-leader nonsense")?;
        s.ctl(&format!("move-leader {}", ids[&leader]))?;
        s.ctl(&format!("move-leader {}", ids[&other]))?;
        let now = s.leader()?;
        ensure!(now == other, "{now} leads, not {other}: {:?}", s.transcript.entries.last());
        s.ctl("put after 1")?;
        s.ctl("get after")?;
        Ok(())
    });
}

/// Records `member list`, sorted by name instead of ID.
fn members(s: &mut Session) -> Result<()> {
    s.update_names()?;
    s.ctl_sorted("member list")?;
    Ok(())
}

/// Runs `member add` and returns the ID of the new member. Records only the first line, because the others depend on
/// the order of the IDs. A cluster rejects this command for some seconds after the previous member was added, so this
/// function retries it.
fn member_add(s: &mut Session, line: &str) -> Result<String> {
    let mut outcome = s.ctl_unrecorded(line)?;
    let began = std::time::Instant::now();
    while outcome.stderr.contains("unhealthy cluster") && began.elapsed() < SOON {
        outcome = s.ctl_unrecorded(line)?;
    }
    let text = outcome.text();
    let first = text.lines().next().unwrap_or_default().to_owned();
    s.record(line, outcome.code, &first);
    Ok(first.split_whitespace().nth(1).unwrap_or_default().to_owned())
}

#[test]
#[ignore = "night: needs a real etcd"]
fn members_are_added_promoted_updated_and_removed() {
    check(1, |s| {
        for number in 0..50 {
            s.ctl_unrecorded(&format!("put key-{number} {number}"))?;
        }
        // A voter.
        let second = s.cluster.joining("m2")?;
        s.name_addresses(&second);
        member_add(s, &format!("member add m2 --peer-urls={}", second.peer_url()))?;
        s.cluster.join(second.clone())?.wait_ready()?;
        members(s)?;
        let first = s.endpoint("m1")?;
        s.use_endpoints(&first);
        member_add(s, &format!("member add again --peer-urls={}", second.peer_url()))?;
        // A learner.
        let third = s.cluster.joining("m3")?;
        s.name_addresses(&third);
        let learner =
            member_add(s, &format!("member add m3 --learner --peer-urls={}", third.peer_url()))?;
        s.name_id(&learner, "member m3")?;
        member_add(s, "member add m4 --learner --peer-urls=http://127.0.0.1:1")?;
        s.cluster.join(third)?;
        let at_learner = format!("--endpoints={}", s.endpoint("m3")?);
        s.until(&format!("{at_learner} get key-49 --consistency=s"), SOON, |o| {
            o.stdout.contains("49")
        })?;
        s.ctl(&format!("{at_learner} put no 1"))?;
        s.ctl(&format!("{at_learner} get key-1"))?;
        s.ctl(&format!("{at_learner} lease grant 100"))?;
        members(s)?;
        s.ctl("member promote 1234")?;
        s.until(&format!("member promote {learner}"), SOON, |outcome| outcome.code == Some(0))?;
        s.ctl(&format!("member promote {learner}"))?;
        members(s)?;
        s.until(&format!("{at_learner} get key-1"), SOON, |o| o.code == Some(0))?;
        // Change an address, and remove a member.
        let ids = s.member_ids()?;
        s.ctl(&format!("member update {} --peer-urls=http://127.0.0.1:2", ids["m2"]))?;
        s.ctl("member update 1234 --peer-urls=http://127.0.0.1:3")?;
        s.ctl_sorted("member list")?;
        // The cluster rejects a removal for some seconds, because one member is no longer reachable.
        s.until(&format!("member remove {}", ids["m2"]), SOON, |o| {
            !o.stderr.contains("unhealthy cluster")
        })?;
        s.ctl(&format!("member remove {}", ids["m2"]))?;
        s.ctl("member remove 1234")?;
        s.cluster.servers[1].kill()?;
        s.ctl_sorted("member list")?;
        s.ctl("put after 1")?;
        s.ctl("get after")?;
        s.cluster.servers.remove(1);
        Ok(())
    });
}

/// Two of three members are lost. The third one continues alone with `--force-new-cluster`. It restarts with the flag
/// a second time, and then without it. Afterwards a new member joins.
#[test]
#[ignore = "night: needs a real etcd"]
fn the_last_member_becomes_a_new_cluster() {
    check(3, |s| {
        for number in 0..30 {
            s.ctl_unrecorded(&format!("put key-{number} {number}"))?;
        }
        // The remaining member must have applied all keys, because entries that only the others have are lost. A real
        // etcd also drops the last entries, because it has not stored yet that they are committed.
        for _ in 0..3 {
            s.ctl_unrecorded("put last 1")?;
        }
        let first = s.endpoint("m1")?;
        s.until(&format!("--endpoints={first} get key-29 --consistency=s"), SOON, |outcome| {
            outcome.stdout.contains("29\n29")
        })?;
        let lost: Vec<String> = s.member_ids()?.into_iter().skip(1).map(|(_, id)| id).collect();
        for server in &mut s.cluster.servers {
            server.kill()?;
        }
        for mut gone in s.cluster.servers.drain(1..) {
            gone.wipe()?;
        }
        s.use_endpoints(&first);
        let plain = s.cluster.servers[0].settings.program.clone();
        let forced = plain.clone().with(&["--force-new-cluster"]);
        for program in [&forced, &forced, &plain] {
            s.cluster.servers[0].settings.program = program.clone();
            s.cluster.servers[0].kill()?;
            s.cluster.servers[0].restart()?;
            s.cluster.servers[0].wait_ready()?;
            s.ctl_sorted("member list")?;
            s.ctl("get key- --prefix --keys-only")?;
            s.ctl("put after 1 --prev-kv")?;
            // These puts make sure that a real etcd keeps the one before them, as above.
            for _ in 0..3 {
                s.ctl_unrecorded("put last 1")?;
            }
        }
        for id in &lost {
            s.name_id(id, "a lost member")?;
            s.ctl(&format!("member remove {id}"))?;
        }
        let second = s.cluster.joining("m4")?;
        s.name_addresses(&second);
        member_add(s, &format!("member add m4 --peer-urls={}", second.peer_url()))?;
        s.cluster.join(second)?.wait_ready()?;
        members(s)?;
        let at_second = s.endpoint("m4")?;
        s.ctl(&format!("--endpoints={at_second} get after"))?;
        Ok(())
    });
}

/// etcd's tools restore a snapshot of Quorate. A real etcd must then serve the same data.
#[test]
#[ignore = "night: needs a real etcd"]
fn a_snapshot_restores_into_a_real_etcd() {
    let subject = subject().expect("the server under test");
    for version in Version::ALL {
        snapshot(version, &subject).unwrap_or_else(|error| panic!("{version:?}: {error:#}"));
    }
}

fn snapshot(version: Version, subject: &e2e::tools::Program) -> Result<()> {
    let mut s = Session::new(e2e::cluster::Cluster::start(subject, 1)?, version)?;
    for number in 0..300 {
        let outcome = s.ctl_unrecorded(&format!("put key-{:03} value-{number}", number % 200))?;
        ensure!(outcome.code == Some(0), "put: {}", outcome.text());
    }
    s.ctl("del key-007")?;
    let lease = s.ctl("lease grant 5000")?.word(1)?.to_owned();
    s.ctl(&format!("put leased 1 --lease={lease}"))?;
    s.ctl("compact 100")?;
    let before = s.ctl_unrecorded("get '' --prefix -w json")?.stdout;
    let old = s.ctl_unrecorded("get '' --prefix --rev=150 -w json")?.stdout;
    let saved = s.ctl("snapshot save backup.db")?;
    ensure!(saved.code == Some(0), "snapshot save: {}", saved.text());
    // From 3.6 on, only etcdutl has commands for files.
    let status = match version {
        Version::V37 => s.utl("snapshot status backup.db")?,
        _ => s.ctl("snapshot status backup.db")?,
    };
    ensure!(
        status.code == Some(0) && status.stdout.contains(", 303, "),
        "status: {}",
        status.text()
    );
    ensure!(
        version != Version::V37 || status.stdout.contains(", 3.6.0"),
        "no storage version: {}",
        status.text()
    );
    // The tool and the server have the same version.
    let restored = s.cluster.file("m1-restored");
    let line = format!(
        "snapshot restore backup.db --data-dir {} --name m1 --initial-cluster m1=http://127.0.0.1:1 \
         --initial-advertise-peer-urls http://127.0.0.1:1",
        restored.display()
    );
    let outcome = if version == Version::V34 { s.ctl_unrecorded(&line)? } else { s.utl(&line)? };
    ensure!(outcome.code == Some(0), "restore: {}", outcome.text());
    let mut settings = s.cluster.joining("m1")?;
    settings.program = etcd(version)?;
    settings.data_dir = restored;
    settings.existing = false;
    let mut server = e2e::server::Server::start(settings)?;
    server.wait_ready()?;
    s.use_endpoints(&server.settings.endpoint());
    let kvs = |json: &str| json.split_once("\"kvs\":").map(|(_, kvs)| kvs.to_owned());
    let after = s.ctl_unrecorded("get '' --prefix -w json")?.stdout;
    ensure!(
        kvs(&before).is_some() && kvs(&before) == kvs(&after),
        "other keys:\n{before}\n{after}"
    );
    let after = s.ctl_unrecorded("get '' --prefix --rev=150 -w json")?.stdout;
    ensure!(
        kvs(&old).is_some() && kvs(&old) == kvs(&after),
        "other keys at revision 150:\n{old}\n{after}"
    );
    let compacted = s.ctl_unrecorded("get '' --prefix --rev=99")?;
    ensure!(compacted.stderr.contains("compacted"), "at 99: {compacted:?}");
    ensure!(s.ctl_unrecorded("lease list")?.stdout.contains(&lease), "the lease is missing");
    Ok(())
}

/// Three members are restored from a snapshot of a real etcd or of Quorate. They must serve the same data.
#[test]
#[ignore = "night: needs a real etcd"]
fn a_snapshot_restores_into_three_members() {
    let subject = subject().expect("the server under test");
    for source in [
        etcd(Version::V34).expect("etcd 3.4"),
        etcd(Version::V35).expect("etcd 3.5"),
        subject.clone(),
    ] {
        restored(&source, &subject)
            .unwrap_or_else(|error| panic!("{}: {error:#}", source.path.display()));
    }
}

/// Writes about 330 revisions and compacts the first 100. Overwrites, deletes and creates keys, also several in one
/// transaction, and grants leases with and without keys. Returns the ID of the lease with keys.
fn write_history(s: &mut Session) -> Result<String> {
    for number in 0..300 {
        let outcome = s.ctl_unrecorded(&format!("put key-{:03} value-{number}", number % 190))?;
        ensure!(outcome.code == Some(0), "put: {}", outcome.text());
    }
    let lease = s.ctl("lease grant 5000")?.word(1)?.to_owned();
    s.ctl("lease grant 7000")?;
    for line in [
        "del key-007".to_owned(),
        "put key-007 again".to_owned(),
        "del key-02 --prefix".to_owned(),
        format!("put leased --lease={lease} 1"),
        format!("put leased/too --lease={lease} 1"),
        "put leased/too 2".to_owned(),
        "compact 100".to_owned(),
    ] {
        let outcome = s.ctl(&line)?;
        ensure!(outcome.code == Some(0), "{line}: {}", outcome.text());
    }
    let outcome =
        s.ctl_with_input("txn", "mod(\"key-001\") > \"0\"\n\nput a 1\nput z 1\ndel key-001\n\n\n")?;
    ensure!(outcome.code == Some(0), "txn: {}", outcome.text());
    Ok(lease)
}

/// Returns the data at several revisions, all events, and the leases. Omits the headers, which contain the cluster
/// ID.
fn read_all(s: &mut Session) -> Result<Vec<String>> {
    let mut seen = Vec::new();
    for revision in [0, 100, 101, 190, 191, 290, 302, 303] {
        let outcome = s.ctl_unrecorded(&format!("get '' --prefix --rev={revision} -w json"))?;
        let kvs = outcome.stdout.split_once("\"kvs\":").map(|(_, kvs)| kvs.to_owned());
        seen.push(kvs.with_context(|| format!("get --rev={revision}: {}", outcome.text()))?);
    }
    let compacted = s.ctl_unrecorded("get '' --prefix --rev=99")?;
    ensure!(compacted.stderr.contains("compacted"), "at 99: {compacted:?}");
    let watch = s.start("watch '' --prefix --rev=100 --prev-kv")?;
    s.wait_output(watch, "\nDELETE\nkey-001\nvalue-191\nkey-001\n\n", SOON)?;
    seen.push(s.stop_unrecorded(watch)?);
    seen.push(s.ctl_unrecorded("lease list")?.stdout);
    Ok(seen)
}

fn restored(source: &e2e::tools::Program, subject: &e2e::tools::Program) -> Result<()> {
    let mut old = Session::new(e2e::cluster::Cluster::start(source, 1)?, Version::V35)?;
    let lease = write_history(&mut old)?;
    let saved = old.ctl("snapshot save backup.db")?;
    ensure!(saved.code == Some(0), "snapshot save: {}", saved.text());
    let status = old.utl("snapshot status backup.db -w json")?.stdout;
    if !subject.is_etcd() {
        let found = old.run_subcommand(subject, "snapshot status backup.db -w json")?;
        // Before 3.6, etcd counted other keys.
        let facts = |text: &str| -> Result<_> {
            let status: serde_json::Value = serde_json::from_str(text)?;
            Ok(["hash", "revision", "totalSize"].map(|name| status[name].clone()))
        };
        let (ours, theirs) = (facts(&found.stdout)?, facts(&status)?);
        ensure!(ours == theirs && !ours[0].is_null(), "status: {found:?} instead of {status:?}");
    }
    let cluster = e2e::cluster::Cluster::spawn_after(subject, 3, |member| {
        let line = format!(
            "snapshot restore backup.db --data-dir {} --name {} --initial-cluster {} \
             --initial-cluster-token {} --initial-advertise-peer-urls {} --bump-revision 0",
            member.data_dir.display(),
            member.name,
            member.initial_cluster,
            member.token,
            member.peer_url()
        );
        let outcome =
            if subject.is_etcd() { old.utl(&line)? } else { old.run_subcommand(subject, &line)? };
        ensure!(outcome.code == Some(0), "restore: {}", outcome.text());
        Ok(())
    })?;
    let mut new = Session::new(ready(cluster)?, Version::V35)?;
    let expected = read_all(&mut old)?;
    for name in ["m1", "m2", "m3"] {
        let endpoint = new.endpoint(name)?;
        new.use_endpoints(&endpoint);
        let found = read_all(&mut new)?;
        for (expected, found) in expected.iter().zip(&found) {
            ensure!(expected == found, "{name} has\n{found}\ninstead of\n{expected}");
        }
    }
    let list = new.ctl_unrecorded("member list")?.stdout;
    ensure!(list.lines().count() == 3 && list.matches("started").count() == 3, "{list}");
    let hash = |s: &Session, endpoint: &str| -> Result<String> {
        Ok(s.ctl_unrecorded(&format!("--endpoints={endpoint} endpoint hashkv --rev=303"))?
            .word(1)?
            .to_owned())
    };
    let hashes = ["m1", "m2", "m3"].map(|name| hash(&new, &new.endpoint(name)?));
    let hashes = hashes.into_iter().collect::<Result<Vec<_>>>()?;
    ensure!(hashes.iter().all(|one| *one == hashes[0]), "{hashes:?}");
    if source == subject {
        let before = hash(&old, &old.endpoint("m1")?)?;
        ensure!(before == hashes[0], "HashKV was {before}, but is {}", hashes[0]);
    }
    check_restored_cluster(&mut new, &lease)
}

fn ready(mut cluster: e2e::cluster::Cluster) -> Result<e2e::cluster::Cluster> {
    cluster.wait_ready()?;
    Ok(cluster)
}

/// Checks that a restored cluster works: a lease is revoked, the leader is killed, and all members restart.
fn check_restored_cluster(s: &mut Session, lease: &str) -> Result<()> {
    let endpoints = s.cluster.endpoints();
    s.use_endpoints(&endpoints);
    let revoked = s.ctl_unrecorded(&format!("lease revoke {lease}"))?;
    ensure!(revoked.code == Some(0), "revoke: {}", revoked.text());
    let left = s.ctl_unrecorded("get leased --prefix --keys-only")?;
    ensure!(left.stdout.trim() == "leased/too", "keys that remain after the revocation: {left:?}");
    let leader = s.leader()?;
    for server in &mut s.cluster.servers {
        if server.settings.name == leader {
            server.kill()?;
        }
    }
    s.until("put after 1", SOON, |outcome| outcome.code == Some(0))?;
    for server in &mut s.cluster.servers {
        server.kill()?;
        server.restart()?;
    }
    s.cluster.wait_ready()?;
    let after = s.ctl_unrecorded("get after")?;
    ensure!(after.stdout == "after\n1\n", "after a restart: {after:?}");
    hashes_are_equal(s, 309)
}
