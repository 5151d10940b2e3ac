//! The second accident loses nothing. `QUORATE_LIVES` sets the number of generated lives, and `QUORATE_LIVES_SEED` the first seed.

use anyhow::{Context, Result, ensure};
use e2e::follow::{Connection, FROZEN, Migration, Side, eventually, fails, variable};
use e2e::lives::LifeStep::{
    ChangeKey, CopyDisks, Create, CreateOther, Delete, EmptyObject, Follow, Force, Lag, Lose, Move,
    Promote, Rebuild, RebuildInPlace, Recover, RefuseReads, Restore, Rewind, RollBack, RollBackAll,
    Split, StepClocks, Undelete,
};
use e2e::lives::{ETCD, Form, draw, live};
use e2e::shell::json;
use e2e::tools::Version;

#[test]
#[ignore = "ci: starts clusters"]
fn the_backup_follows_a_catalog_that_has_gone_back() -> Result<()> {
    live(&[Lag(0), CreateOther(0), Create(0), Recover(0), Restore(0), Lose(0), Rebuild(0)], false)
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_forced_promotion_passes_a_recovery_of_its_source() -> Result<()> {
    live(
        &[
            Create(0),
            Follow(1, 0),
            Lag(0),
            Recover(0),
            CreateOther(0),
            Split(0),
            CreateOther(0),
            Split(0),
            Lose(0),
            Force(1),
        ],
        true,
    )
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_forced_promotion_passes_a_restore_of_its_source() -> Result<()> {
    live(&[Create(0), Follow(1, 0), Delete(0), Restore(0), Lose(0), Force(1)], false)
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_standby_and_a_frozen_keyspace_are_rebuilt_in_their_roles() -> Result<()> {
    live(&[Create(0), Follow(1, 0), Lose(1), Rebuild(1), Promote(1), Lose(0), Rebuild(0)], true)
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_second_standby_changes_to_the_promoted_one() -> Result<()> {
    live(&[Create(0), Follow(1, 0), Follow(2, 0), Promote(1), Follow(2, 1), Promote(2)], false)
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_source_whose_survivor_has_missed_the_freeze_is_a_problem() -> Result<()> {
    live(&[Create(0), Follow(1, 0), Lag(0), Promote(1), Recover(0)], false)
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_split_keyspace_survives_what_happens_to_its_machines() -> Result<()> {
    live(&[Create(0), Split(0), Move(0), RollBack(0), CopyDisks(0), Lose(0), Rebuild(0)], true)
}

#[test]
#[ignore = "night: starts several clusters"]
fn the_copy_of_a_standby_leaves_its_source_alone() -> Result<()> {
    live(&[Create(ETCD), Follow(0, ETCD), CopyDisks(0), Promote(0)], true)
}

#[test]
#[ignore = "night: starts a cluster"]
fn a_busy_keyspace_with_future_times_does_not_stop_the_time_of_its_archive() -> Result<()> {
    live(&[Create(0), StepClocks(0), Rewind(0, Form::Export)], false)
}

#[test]
#[ignore = "night: starts a cluster"]
fn a_wrong_clock_of_the_only_node_erases_no_backup() -> Result<()> {
    live(
        &[
            Create(0),
            Lag(0),
            Recover(0),
            StepClocks(0),
            Delete(0),
            StepClocks(0),
            Restore(0),
            Lose(0),
            Rebuild(0),
        ],
        false,
    )
}

#[test]
#[ignore = "night: starts a cluster"]
fn each_form_of_restore_follows_another() -> Result<()> {
    let forms = [Form::Time, Form::Revision, Form::Export, Form::Saved, Form::Snapshot];
    live(
        &[&[Create(0), ChangeKey(0)][..], &forms.map(|form| Rewind(0, form)), &[Undelete(0)]]
            .concat(),
        true,
    )
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_lost_source_that_is_rebuilt_at_its_addresses_is_a_problem() -> Result<()> {
    live(&[Create(0), Follow(1, 0), Lose(0), Force(1), RebuildInPlace(0)], false)
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_rebuilt_site_still_watches_its_former_source() -> Result<()> {
    live(
        &[Create(0), Follow(1, 0), Lose(0), Force(1), Lose(1), Rebuild(1), RebuildInPlace(0)],
        true,
    )
}

#[test]
#[ignore = "night: starts several clusters"]
fn a_cluster_whose_disks_have_all_gone_back_repeats_no_token() -> Result<()> {
    live(&[Create(0), RollBackAll(0), Split(0), RollBackAll(0), Lose(0), Rebuild(0)], true)
}

#[test]
#[ignore = "night: starts several clusters"]
fn an_emptied_object_is_replaced() -> Result<()> {
    live(&[Create(0), EmptyObject(0), Lose(0), Rebuild(0)], false)
}

#[test]
#[ignore = "night: waits for two checks of a backup"]
fn a_store_that_refuses_reads_is_a_problem() -> Result<()> {
    live(&[Create(0), RefuseReads(0)], false)
}

#[test]
#[ignore = "night: starts several clusters"]
fn generated_lives_keep_the_rules() -> Result<()> {
    let first = variable("QUORATE_LIVES_SEED", std::time::UNIX_EPOCH.elapsed()?.as_secs())?;
    for seed in first..first + variable("QUORATE_LIVES", 6)? {
        println!("life {seed}");
        live(&draw(seed), seed % 2 == 1).with_context(|| format!("QUORATE_LIVES_SEED={seed}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "night: needs a real etcd"]
fn a_survivor_that_has_missed_a_promotion_leaves_etcd_frozen() -> Result<()> {
    Migration::start(1)?.test(|migration| {
        migration.follow("")?;
        migration.target.cluster.servers[0].terminate()?;
        eventually("the promotion", || migration.promote(""))?;
        let lost = migration.target.connect(1, None)?.put("lost")?;
        migration.target.kill()?;
        migration.target.cluster.servers[0].restart()?;
        eventually("the recovery", || {
            migration.target.administer("cluster recover --yes --lost=m2,m3")
        })?;
        eventually("the problem", || {
            let status = migration.target.administer("status")?;
            ensure!(status.contains("the source is frozen"), "{status}");
            Ok(())
        })?;
        fails(migration.promote(""), "has the alarm")?;
        migration.promote("--yes --force")?;
        ensure!(migration.target.connect(0, None)?.put("new")? > lost, "a revision is used again");
        fails(migration.source.connect(0, None)?.put("old"), FROZEN)
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn an_old_disk_of_the_only_node_leaves_etcd_frozen() -> Result<()> {
    let source = Side::etcd(Version::V37, 1, None)?;
    Migration { source, target: Side::quorate(1, None)? }.test(|migration| {
        migration.follow("")?;
        migration.target.kill()?;
        let old = migration.target.cluster.file("old");
        e2e::lives::copy_directory(&migration.target.cluster.servers[0].settings.data_dir, &old)?;
        migration.target.restart()?;
        eventually("the promotion", || migration.promote(""))?;
        migration.target.kill()?;
        let settings = &mut migration.target.cluster.servers[0].settings;
        settings.data_dir = old;
        settings.program.extra.push("--force-new-cluster".to_owned());
        migration.target.restart()?;
        eventually("a refusal", || fails(migration.promote(""), "has the alarm"))?;
        fails(migration.source.connect(0, None)?.put("old"), FROZEN)?;
        migration.promote("--yes --force --bump-revision=5000")?;
        ensure!(migration.target.connect(0, None)?.revision()? == 5001);
        Ok(())
    })
}

#[test]
#[ignore = "night: needs a real etcd"]
fn a_standby_of_a_standby_follows_its_promotion() -> Result<()> {
    let source = Side::etcd(Version::V37, 1, None)?;
    let first = Migration { source, target: Side::quorate(1, None)? };
    first.source.connect(0, None)?.put("old")?;
    first.follow("")?;
    let Migration { source: _etcd, target: middle } = first;
    Migration { source: middle, target: Side::quorate(1, None)? }.test(|second| {
        second.follow("--source-keyspace=prod")?;
        second.target.kill()?;
        second.source.administer("keyspace promote prod")?;
        let revision = second.source.connect(0, None)?.put("new")?;
        second.target.restart()?;
        second.target.cluster.wait_ready()?;
        fails(second.promote("--yes --force"), "the source works")?;
        second.wait_for_copy(revision)?;
        second.target.connect(0, None)?.put("passed-on")?;
        second.promote_and_compare(None)
    })
}

/// Backs up a cluster to a directory, and returns the URL.
fn enable_backup(side: &Side) -> Result<String> {
    std::fs::create_dir(side.cluster.file("store"))?;
    let url = format!("file://{}", side.cluster.file("store").display());
    side.administer(&format!("backup enable {url} --interval=100ms")).map(|_| url)
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn the_backup_of_a_standby_proves_no_time_and_grants_no_source() -> Result<()> {
    let source = Side::etcd(Version::V37, 1, None)?;
    Migration { source, target: Side::quorate(1, None)? }.test(|migration| {
        migration.follow("")?;
        let url = enable_backup(&migration.target)?;
        eventually("a refused time", || {
            migration.source.connect(0, None)?.put("key")?;
            fails(
                migration.target.administer("backup restore prod --at=2s --as=old"),
                "followed a source",
            )
        })?;
        migration.target = {
            let new = Side::quorate(1, None)?;
            let restore = format!("backup restore prod --from={url}");
            fails(new.administer(&restore), "--accept-privileges")?;
            new.administer(&format!("{restore} --accept-privileges"))?;
            // The first target still has the port that is in the backup.
            new.administer(&format!("keyspace update prod{}", new.port_option()))?;
            new
        };
        migration.wait_for_copy(migration.source.connect(0, None)?.put("later")?)?;
        migration.promote_and_compare(None)
    })
}

fn wait_for_verified(side: &Side, revision: i64) -> Result<()> {
    eventually("an intact backup", || {
        let report = json(side.administer("backup verify --keyspace default -w json"))?;
        ensure!(report.to_string().contains(&format!("\"revision\":{revision}")), "{report}");
        Ok(())
    })
}

#[test]
#[ignore = "ci: starts a server"]
fn the_earlier_moments_remain_after_a_new_key() -> Result<()> {
    let side = Side::quorate(1, None)?;
    let url = enable_backup(&side)?;
    side.administer("put key old")?;
    wait_for_verified(&side, 2)?;
    side.administer("put key new")?;
    let key = side.cluster.file("key");
    std::fs::write(&key, "7f".repeat(32))?;
    side.administer(&format!("backup enable {url} --encryption-key={}", key.display()))?;
    wait_for_verified(&side, 3)?;
    let list = side.administer("backup list --keyspace default")?;
    ensure!(list.matches("Archive").count() == 2, "{list}");
    side.administer("backup restore default --rev=2 --as=old")?;
    ensure!(side.administer("get key --keyspace=old")? == "key\nold");
    Ok(())
}

#[test]
#[ignore = "ci: starts a server"]
fn an_idle_cluster_replaces_the_objects_that_were_deleted() -> Result<()> {
    let side = Side::quorate(1, None)?;
    let url = enable_backup(&side)?;
    side.administer(&format!("backup enable {url} --retention=60s --yes"))?;
    side.administer("put key value")?;
    wait_for_verified(&side, 2)?;
    let store = side.cluster.file("store");
    std::fs::rename(&store, side.cluster.file("deleted"))?;
    std::fs::create_dir_all(&store)?;
    // An empty directory may be the mount point of a share, so the operator must confirm it.
    eventually("the advice", || {
        let status = side.administer("backup status")?;
        ensure!(status.contains("it has no backups on this node"), "{status}");
        Ok(())
    })?;
    ensure!(std::fs::read_dir(&store)?.next().is_none());
    std::fs::write(store.join("quorate-backups"), "")?;
    eventually("a new chain", || side.administer("backup restore default --as=again"))?;
    ensure!(side.administer("get key --keyspace=again")? == "key\nvalue");
    eventually("the problem", || {
        ensure!(side.administer("status")?.contains("has a gap"));
        Ok(())
    })
}

/// Patroni refuses a store whose term has fallen, unless the cluster id has changed.
#[test]
#[ignore = "ci: starts a server"]
fn a_restored_default_has_another_cluster_id() -> Result<()> {
    let mut side = Side::quorate(1, None)?;
    side.use_default();
    let cluster_id = || {
        side.connect(0, None)?.read_all(0)?.header.map(|one| one.cluster_id).context("no header")
    };
    let mut ids = vec![cluster_id()?];
    enable_backup(&side)?;
    for _ in 0..2 {
        eventually("the restore", || side.administer("backup restore default --replace --yes"))?;
        let id = eventually("the new keyspace", cluster_id)?;
        ensure!(!ids.contains(&id), "{id:x} is used again");
        ids.push(id);
    }
    let shown = side.administer("keyspace show default")?;
    ensure!(
        shown.contains(": restore at") && shown.contains("ancestor  0000000000000000"),
        "{shown}"
    );
    Ok(())
}

#[test]
#[ignore = "ci: starts a cluster"]
fn a_token_of_a_forced_cluster_is_invalid_in_the_original() -> Result<()> {
    let mut side = Side::quorate(3, None)?;
    side.use_default();
    side.enable_users()?;
    eventually("the key on the first node", || side.connect(0, Some("root")))?;
    let forced = &mut side.cluster.servers[0];
    forced.terminate()?;
    forced.settings.program.extra.push("--force-new-cluster".to_owned());
    // The forced node would tell the others that they were removed.
    side.kill()?;
    side.cluster.servers[0].restart()?;
    let token = eventually("a login", || {
        let anonymous = side.connect(0, None)?.client;
        Ok(e2e::follow::RUNTIME.block_on(anonymous.authenticate("root", "root"))?)
    })?;
    side.administer("keyspace list --user=root:root")?;
    side.kill()?;
    side.cluster.servers[1..].iter_mut().try_for_each(|server| server.restart())?;
    let root = eventually("the original", || side.connect(1, Some("root")))?;
    // A token names the index of its login, which the original must have reached.
    for _ in 0..50 {
        eventually("a write", || root.put("key"))?;
    }
    fails(
        Connection { client: root.client.with_token(Some(&token)) }.put("key"),
        "invalid auth token",
    )
}
