//! The job of a promotion loses its node at the freeze, and that node continues after another one has taken over.
//!
//! The alarm of the promotion that has succeeded must stay, and the source must not change under it. The alarm of an aborted
//! attempt must not stop a source that still decides.

use anyhow::{Result, ensure};
use e2e::follow::{
    Connection, FROZEN, Migration, Pending, Side, Trap, ensure_equal, eventually, fails,
};
use e2e::tools::Version;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::method::lease;

const TTL_S: i64 = 5;

/// Waits until all leases with this time to live would have expired, by watching a longer one.
pub(super) fn outlive_leases(connection: &Connection, ttl_s: i64) -> Result<()> {
    let revision = connection.lease_with_key(999, ttl_s + 2)?;
    connection.watch("lease/999", "", revision + 1)?.receive()
}

/// An attempt to promote, whose request for the freeze is in the trap.
struct Attempt {
    trap: Trap,
    command: Pending,
    node: usize,
    alarm: u64,
    /// A client of the source.
    direct: Connection,
}

impl Attempt {
    fn begin(migration: &Migration) -> Result<Self> {
        Self::with_options(migration, "")
    }

    fn with_options(migration: &Migration, options: &str) -> Result<Self> {
        let direct = migration.source.connect(0, None)?;
        direct.write_history(1)?;
        let trap = migration.follow_through_trap(options)?;
        trap.set(AlarmAction::Activate);
        let command = migration.begin("promote", "")?;
        let alarm = trap.wait()?;
        Ok(Self { trap, command, node: migration.node_of_job()?, alarm, direct })
    }

    /// Lets the request arrive.
    fn freeze(&self) -> Result<()> {
        self.trap.release();
        eventually("the freeze", || {
            ensure!(self.direct.alarms()?.contains(&self.alarm));
            Ok(())
        })
    }
}

/// Grants short leases at the source until the promotion has succeeded. Returns the revision of the last acknowledged write.
fn grant_leases_during(command: Pending, direct: &Connection) -> Result<i64> {
    let mut id = 1_000;
    let mut last = 0;
    eventually("the promotion", || {
        id += 1;
        last = direct.lease_with_key(id, TTL_S).unwrap_or(last);
        ensure!(command.has_ended());
        Ok(())
    })?;
    command.wait()?;
    Ok(last)
}

/// Waits for the promotion by another node. Then the held request arrives, and the paused node continues.
fn stays_frozen(migration: &mut Migration, attempt: Attempt, paused: usize) -> Result<()> {
    let Attempt { trap, command, alarm: aborted, direct, .. } = attempt;
    let acknowledged = grant_leases_during(command, &direct)?;
    let alarms = direct.alarms()?;
    ensure!(alarms.len() == 1 && alarms[0] != aborted, "{alarms:?} after the abort of {aborted}");
    let frozen = direct.keys_and_leases()?;
    let revision = direct.revision()?;
    ensure!(revision >= acknowledged);
    let moved = migration.target.connect((paused + 1) % 3, None)?;
    let written = moved.put("new")?;

    trap.release();
    migration.target.resume()?;
    let deposed = migration.target.connect(paused, None)?;
    let read = eventually("a read", || deposed.revision())?;
    ensure!(read >= written, "the paused node has read {read} after a write at {written}");
    outlive_leases(&deposed, TTL_S)?;

    ensure!(direct.alarms()?.contains(&alarms[0]), "the final alarm was lifted");
    fails(direct.put("late"), FROZEN)?;
    fails(direct.lease_with_key(2, TTL_S), FROZEN)?;
    fails(direct.call::<()>(lease::REVOKE, &pb::LeaseRevokeRequest { id: 11 }), FROZEN)?;
    ensure_equal(&frozen, &direct.keys_and_leases()?)?;
    ensure!(moved.read_all(revision)?.kvs == direct.read_all(0)?.kvs, "the copy differs");
    let keys = moved.read_all(0)?.kvs;
    ensure!(
        keys.iter().any(|kv| kv.mod_revision == written),
        "a write after the promotion is lost"
    );
    Ok(())
}

/// The versions of etcd differ in what ends a freeze.
fn with_each_version(scenario: fn(&mut Migration) -> Result<()>) -> Result<()> {
    for version in Version::ALL {
        println!("etcd {version:?}");
        Migration { source: Side::etcd(version, 1, None)?, target: Side::quorate(3, None)? }
            .test(scenario)?;
    }
    Ok(())
}

#[test]
#[ignore = "night: needs all versions of etcd"]
fn a_node_that_was_paused_in_the_freeze_changes_nothing() -> Result<()> {
    with_each_version(|migration| {
        let attempt = Attempt::begin(migration)?;
        let node = attempt.node;
        migration.target.pause(node)?;
        attempt.freeze()?;
        stays_frozen(migration, attempt, node)
    })
}

#[test]
#[ignore = "night: needs all versions of etcd"]
fn an_alarm_that_arrives_after_the_promotion_changes_nothing() -> Result<()> {
    with_each_version(|migration| {
        let attempt = Attempt::begin(migration)?;
        let node = attempt.node;
        migration.target.pause(node)?;
        stays_frozen(migration, attempt, node)
    })
}

#[test]
#[ignore = "night: needs all versions of etcd"]
fn a_lift_that_arrives_after_the_promotion_changes_nothing() -> Result<()> {
    with_each_version(|migration| {
        let attempt = Attempt::begin(migration)?;
        migration.target.pause(attempt.node)?;
        attempt.trap.set(AlarmAction::Deactivate);
        attempt.freeze()?;
        ensure!(attempt.trap.wait()? == attempt.alarm, "the job lifts another alarm");
        let second = migration.node_of_job()?;
        migration.target.pause(second)?;
        stays_frozen(migration, attempt, second)
    })
}

#[test]
#[ignore = "night: waits for a cutover"]
fn an_alarm_that_arrives_after_the_abort_is_lifted() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let Attempt { trap, command, node, alarm, direct } = Attempt::begin(migration)?;
        migration.target.pause(node)?;
        // With another alarm, all further attempts fail.
        direct.change_space_alarm(AlarmAction::Activate)?;
        fails(command.wait(), "alarm")?;
        direct.change_space_alarm(AlarmAction::Deactivate)?;
        direct.write_history(2)?;

        trap.set(AlarmAction::Deactivate);
        trap.release();
        ensure!(trap.wait()? == alarm, "the job lifts another alarm");
        trap.release();
        migration.target.resume()?;
        let deposed = migration.target.connect(node, None)?;
        let written = eventually("a write", || deposed.put("k"))?;
        ensure!(direct.revision()? == written && direct.alarms()?.is_empty());
        migration.promote_and_compare(None)
    })
}

#[test]
#[ignore = "night: waits for a cutover"]
fn unfollow_lifts_the_freeze_of_a_paused_node() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let attempt = Attempt::begin(migration)?;
        migration.target.pause(attempt.node)?;
        attempt.freeze()?;
        migration.unfollow("")?;
        attempt.direct.put("k")?;
        migration.target.resume()?;
        ensure!(attempt.command.wait().is_err(), "promote has reported a success");
        outlive_leases(&attempt.direct, TTL_S)?;
        ensure!(attempt.direct.alarms()?.is_empty());
        Ok(())
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn the_last_changes_before_the_freeze_are_copied() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let Attempt { trap, command, node, direct, .. } = Attempt::begin(migration)?;
        let moved = migration.target.connect((node + 1) % 3, None)?;
        fails(moved.change_space_alarm(AlarmAction::Activate), "promot")?;
        let role = pb::AuthRoleAddRequest { name: "refused".into() };
        fails(moved.call::<()>(proto::method::auth::ROLE_ADD, &role), "promot")?;
        direct.write_history(2)?;
        direct.call::<()>(lease::REVOKE, &pb::LeaseRevokeRequest { id: 13 })?;
        let expected = direct.contents()?;
        trap.release();
        command.wait()?;
        migration.source.kill()?;
        ensure_equal(&expected, &moved.contents()?)
    })
}

#[test]
#[ignore = "night: needs all versions of etcd"]
fn a_user_that_is_added_just_before_the_freeze_is_not_lost() -> Result<()> {
    with_each_version(|migration| {
        let Attempt { trap, command, direct, .. } = Attempt::begin(migration)?;
        migration.source.run(None, "user add late:late")?;
        trap.release();
        // The job may try again by itself, or fail and let the source continue.
        if command.wait().is_err() {
            direct.put("k")?;
            migration.promote("")?;
        }
        migration.source.kill()?;
        migration.target.run(None, "user get late").map(drop)
    })
}

#[test]
#[ignore = "night: waits for a cutover"]
fn a_node_without_a_replica_lifts_the_freeze() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        let attempt = Attempt::with_options(migration, "--replicas=1")?;
        migration.target.pause(attempt.node)?;
        attempt.freeze()?;
        let moved = migration.target.connect((attempt.node + 1) % 3, None)?;
        eventually("a write", || moved.put("k"))?;
        ensure!(attempt.direct.alarms()?.is_empty());
        migration.target.resume()
    })
}
