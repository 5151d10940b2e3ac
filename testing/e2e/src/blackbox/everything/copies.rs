//! Restores and standbys. Each must have exactly the keys of its source at one revision, with their values, revisions, versions and leases.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use proto::etcdserverpb as pb;
use proto::mvccpb::KeyValue;

use super::progress::{Count, LASTING_RESTORES, LOST_MOMENTS, PROMOTIONS};
use super::site::{APPS, NO_USER, Site, standby_url};
use crate::follow::{FROZEN, ensure_equal};
use crate::server::Server;

/// The keyspace of the standby cluster that follows `default`.
pub const MIRROR: &str = "mirror";
/// The time between the beginning of a chain and the moment that is restored from it.
const ROUND: Duration = Duration::from_secs(45);
/// A backup that lacks a moment after this time has a gap.
const UPLOAD_MAX: Duration = Duration::from_secs(120);
/// The errors of a command for a keyspace that does not exist.
const MISSING: [&str; 2] = ["does not exist", "not found"];

/// The keys of a keyspace at a revision.
#[derive(Debug)]
pub struct Moment {
    time: Instant,
    revision: i64,
    keys: Vec<KeyValue>,
}

impl Moment {
    /// Reads the current keys.
    pub fn now(site: &Site, keyspace: &str) -> Result<Self> {
        let pb::RangeResponse { header, kvs, .. } =
            site.at_any_member("a read of all keys", keyspace, |member| member.read_all(0))?;
        Ok(Self {
            time: Instant::now(),
            revision: header.context("no header")?.revision,
            keys: kvs,
        })
    }

    fn check(&self, copy: &str, keys: &[KeyValue]) -> Result<()> {
        if self.keys == keys {
            return Ok(());
        }
        let describe = |kv: &KeyValue| {
            let KeyValue { key, create_revision, mod_revision, version, lease, value } = kv;
            format!(
                "{key:?} created {create_revision}, modified {mod_revision}, version {version}, lease {lease}: {value:?}"
            )
        };
        let [expected, found] =
            [&self.keys[..], keys].map(|keys| keys.iter().map(describe).collect::<Vec<_>>());
        ensure_equal(&expected, &found).with_context(|| {
            format!("VIOLATION: {copy} differs from its source at revision {}", self.revision)
        })
    }
}

/// Restores the keyspaces that exist for the whole run, in turn.
pub fn work(site: &Site) -> Result<()> {
    for (number, keyspace) in ["default", APPS].iter().cycle().enumerate() {
        site.pause(ROUND);
        if site.is_over() {
            break;
        }
        restore(
            site,
            keyspace,
            &Moment::now(site, keyspace)?,
            &format!("restored-{number}"),
            LASTING_RESTORES,
        )?;
        // The old chain must then expire as a whole. Otherwise the store does not level off.
        site.ensure(&format!("backup full --keyspace={keyspace}"), &[])?;
    }
    Ok(())
}

/// Restores a moment as the new keyspace `copy`, checks that, and deletes it. Increases `count`, unless a full disk has cost the moment.
pub fn restore(
    site: &Site,
    keyspace: &str,
    moment: &Moment,
    copy: &str,
    count: Count,
) -> Result<()> {
    let line = format!("backup restore {keyspace} --rev={} --as={copy}", moment.revision);
    let may_be_lost =
        || moment.time.elapsed() > UPLOAD_MAX && site.had_full_disk(moment.time, moment.time);
    let is_restored = site.persist(&line, || match site.run(&line) {
        Ok(_) => Ok(true),
        Err(error) if error.to_string().contains("has no revision") && may_be_lost() => Ok(false),
        Err(error) => Err(error),
    })?;
    if !is_restored {
        site.progress.add(LOST_MOMENTS, 1);
        return Ok(());
    }
    // Leases expire in the copy, and health checks write there. Its oldest revision precedes all that.
    let restored = site.at_any_member("a read of all keys", copy, |member| {
        member.read_all(member.oldest_revision()?)
    })?;
    moment.check(copy, &restored.kvs)?;
    site.note(&format!(
        "{copy} has the {} keys of {keyspace} at revision {}",
        moment.keys.len(),
        moment.revision
    ));
    site.progress.add(count, 1);
    delete(site, copy)
}

/// Checks that the backup of a keyspace has had no gap since its creation. The store is never down, so only a full disk can cause one.
pub fn check_no_gap(site: &Site, keyspace: &str, created: Instant) -> Result<()> {
    let list = site.persist("backup list", || site.run("backup list"))?;
    if site.had_full_disk(created, Instant::now()) {
        Ok(())
    } else {
        check_one_chain(&list, keyspace)
    }
}

fn check_one_chain(list: &str, keyspace: &str) -> Result<()> {
    let chains = list.lines().filter(|line| line.split(' ').next() == Some(keyspace)).count();
    ensure!(chains == 1, "VIOLATION: the backup of {keyspace} has {chains} chains:\n{list}");
    Ok(())
}

/// Deletes a keyspace of the cluster.
pub fn delete(site: &Site, keyspace: &str) -> Result<()> {
    site.ensure(&format!("keyspace delete {keyspace} --yes"), &MISSING)
}

/// Deletes a keyspace of the standby cluster.
pub fn delete_standby(site: &Site, keyspace: &str) -> Result<()> {
    site.ensure_at(&standby_url(), &format!("keyspace delete {keyspace} --yes"), &MISSING)
}

/// Lets the keyspace `copy` of the standby cluster follow a keyspace, and waits until it has caught up.
pub fn follow(site: &Site, keyspace: &str, copy: &str) -> Result<()> {
    let name = site.files.for_keyspace(NO_USER, keyspace)?;
    let line = format!(
        "keyspace follow {copy} --source={} --source-keyspace={keyspace} --source-cacert=@ca.crt --source-cert=@{name}.crt \
         --source-key=@{name}.key --source-user=root --source-password-file=@password --clients-use-passwords",
        site.urls()
    );
    site.ensure_at(&standby_url(), &line, &[])
}

/// Promotes a standby, and compares it with its frozen source. Before that, the standby would pass each read on to the source.
pub fn promote(site: &Site, keyspace: &str, copy: &str) -> Result<()> {
    site.ensure_at(&standby_url(), &format!("keyspace promote {copy}"), &[])?;
    let is_frozen =
        site.at_any_member("a put after the promotion", keyspace, |member| {
            match member.put("late") {
                Ok(_) => Ok(false),
                Err(error) if format!("{error:#}").contains(FROZEN) => Ok(true),
                Err(error) => Err(error),
            }
        })?;
    ensure!(is_frozen, "VIOLATION: {keyspace} takes writes after the promotion of its standby");
    let moment = Moment::now(site, keyspace)?;
    let promoted = site.persist(&format!("a read of the promoted {copy}"), || {
        site.connect_as("root", &standby_url(), copy)?.read_all(moment.revision)
    })?;
    moment.check(&format!("the standby {copy}"), &promoted.kvs)?;
    site.progress.add(PROMOTIONS, 1);
    Ok(())
}

/// Fails if a promotion has found a difference. A further attempt would hide it.
pub fn check_log(standby: &Server) -> Result<()> {
    for text in ["differs from the source", "differ from those of the frozen source"] {
        let lines = standby.log_with(text);
        ensure!(lines.is_empty(), "VIOLATION: the standby has logged {lines:?}");
    }
    Ok(())
}

/// Verifies the backups, and promotes the standby that has followed `default` for the whole run.
pub fn finish(site: &Site) -> Result<()> {
    site.run("backup verify").context("backup verify")?;
    promote(site, "default", MIRROR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_chain_is_a_violation() {
        let list = "KEYSPACE  REVISIONS\na  1 to 4\nab  1 to 2\nab  5 to 9\n";
        check_one_chain(list, "a").unwrap();
        assert!(check_one_chain(list, "ab").is_err() && check_one_chain(list, "c").is_err());
    }

    #[test]
    fn each_difference_of_a_copy_is_a_violation() {
        let key = |key: &'static str| KeyValue {
            key: key.into(),
            value: vec![0; 1_000].into(),
            ..Default::default()
        };
        let moment = Moment { time: Instant::now(), revision: 7, keys: vec![key("a"), key("b")] };
        moment.check("copy", &moment.keys).unwrap();
        let mistakes: [fn(&mut Vec<KeyValue>); 6] = [
            |keys| keys.truncate(1),
            |keys| keys.push(KeyValue::default()),
            |keys| keys[1].value.truncate(999),
            |keys| keys[1].mod_revision += 1,
            |keys| keys[1].version += 1,
            |keys| keys[1].lease += 1,
        ];
        for mistake in mistakes {
            let mut keys = moment.keys.clone();
            mistake(&mut keys);
            assert!(moment.check("copy", &keys).is_err(), "{keys:?}");
        }
    }
}
