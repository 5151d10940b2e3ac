//! A standby cluster follows a split keyspace of another Quorate cluster.

use anyhow::{Result, ensure};
use e2e::follow::{FROZEN, KEYSPACE, Migration, Side, ensure_equal, eventually, fails};
use e2e::traffic::Traffic;

const ROOT: Option<&str> = Some("root");

fn start() -> Result<Migration> {
    let source = Side::quorate(3, None)?;
    source.administer(&format!("keyspace create prod --split-at=k2,p{}", source.port_option()))?;
    eventually("the keyspace", || source.connect(0, None)?.revision())?;
    source.connect(0, None)?.write_history(1)?;
    Ok(Migration { source, target: Side::quorate(3, None)? })
}

fn follow_with_users(migration: &Migration) -> Result<i64> {
    migration.source.enable_users()?;
    migration.follow(&format!("--source-keyspace=prod {}", migration.as_root()?))?;
    migration.source.connect(1, ROOT)?.write_history(2)?;
    migration.target.connect(1, ROOT)?.write_history(3)
}

#[test]
#[ignore = "night: starts two clusters"]
fn the_standby_equals_its_source() -> Result<()> {
    start()?.test(|migration| {
        follow_with_users(migration)?;
        migration.source.run(ROOT, "user add bob:bob; user grant-role bob own")?;
        migration.promote_and_compare(ROOT)?;
        migration.target.connect(0, Some("bob"))?.put("a").map(drop)
    })
}

#[test]
#[ignore = "night: starts two clusters"]
fn a_planned_promotion_fails_no_call_and_freezes_all_ranges() -> Result<()> {
    start()?.test(|migration| {
        migration.follow("--source-keyspace=prod")?;
        let traffic = Traffic::start(&migration.target.endpoints, &[KEYSPACE])?;
        traffic.check("before the promotion")?;
        let direct = migration.source.connect(0, None)?;
        direct.lease_with_key(1, 15)?;
        migration.promote("")?;
        traffic.check("after the promotion")?;
        drop(traffic);
        for key in ["a", "m", "z"] {
            fails(direct.put(key), FROZEN)?;
        }
        let frozen = direct.keys_and_leases()?;
        crate::migration::follow_freeze::outlive_leases(&migration.target.connect(0, None)?, 15)?;
        ensure_equal(&frozen, &direct.keys_and_leases()?)?;
        migration.source.administer("put other-keyspaces continue").map(drop)
    })
}

#[test]
#[ignore = "night: starts two clusters"]
fn a_forced_promotion_continues_after_the_loss_of_the_source() -> Result<()> {
    start()?.test(|migration| {
        let last = follow_with_users(migration)?;
        fails(migration.promote("--yes --force"), "--force")?;
        migration.wait_for_copy(last)?;
        let direct = migration.source.connect(0, ROOT)?;
        let keys = direct.read_all(0)?.kvs;
        let users = direct.users()?;
        migration.source.kill()?;
        fails(migration.promote(""), "source")?;
        migration.promote("--yes --force")?;

        let moved = migration.target.connect(2, ROOT)?;
        ensure!(moved.read_all(0)?.kvs == keys, "the keys differ");
        ensure_equal(&users, &moved.users()?)?;
        // Clients may have seen revisions that the copy lacks, so they must list again.
        fails(moved.read_all(last), "compacted")?;
        ensure!(moved.put("a")? > last + 1_000_000_000, "the revision was not raised");
        // The lease 31 was granted after the snapshot.
        let lease = migration.target.run(ROOT, "lease timetolive 1f --keys")?;
        ensure!(lease.contains("10031") && lease.contains("lease/31"), "{lease}");
        Ok(())
    })
}

#[test]
#[ignore = "night: starts two clusters"]
fn the_standby_keeps_its_data_if_the_source_is_created_again() -> Result<()> {
    start()?.test(|migration| {
        migration.follow("--source-keyspace=prod")?;
        let keys = migration.source.connect(0, None)?.read_all(0)?.kvs;
        migration.source.administer("keyspace delete prod --yes")?;
        migration.source.administer("keyspace create prod --reuse-name")?;
        eventually("the halt", || {
            ensure!(migration.target.administer("job list")?.contains("another history"));
            Ok(())
        })?;
        migration.promote("--yes --force")?;
        ensure!(migration.target.connect(0, None)?.read_all(0)?.kvs == keys, "the keys differ");
        Ok(())
    })
}
