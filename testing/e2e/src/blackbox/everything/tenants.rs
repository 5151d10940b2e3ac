//! Tenants come and go. Each has a new keyspace, so the history of its clients is short, and is checked by itself.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use proto::{etcdserverpb as pb, method, quorate::v1};
use tonic::Code;

use super::copies::{self, Moment};
use super::progress::{ANSWERS, RESTORES, TENANTS, WATCH_EVENTS};
use super::site::Site;
use crate::blackbox::net::{self, KEYSPACE_PORT};
use crate::blackbox::record::{Keys, Record};
use crate::blackbox::run::check_if_complete;
use crate::blackbox::verdict;
use crate::blackbox::worker::{SharedState, Worker};
use crate::blackbox::workload::Workload;
use crate::follow::RUNTIME;
use crate::rpc::RpcError;

const WORKERS: u32 = 3;
const GROUPS: usize = 4;
/// The time for which the clients work before the moment that is restored, and again after it.
const HALF_OF_USE: Duration = Duration::from_secs(20);
/// The client ID of the reads after the last write.
const READER: u32 = 999;

/// Lets one tenant follow the other. Each `lane` has its own names and its own port. `incarnations` counts the starts of each member.
pub fn work(site: &Site, incarnations: &[Arc<AtomicU32>], lane: u16) -> Result<()> {
    let prefix = format!("tenant-{lane}-");
    // The lanes begin at different times, so that each fault meets some clients.
    site.pause(HALF_OF_USE * 3 / 2 * u32::from(lane));
    for number in (0..).take_while(|_| !site.is_over()) {
        let name = format!("{prefix}{number}");
        site.note(&format!("{name} begins"));
        let tenant = Tenant::create(site, incarnations, &name, lane, number)?;
        tenant.live(number).with_context(|| name.clone())?;
        check_gone(site, &name)?;
        // This also finds an earlier tenant that has returned.
        let list: v1::KeyspaceListResponse =
            site.at_any_member("the list of keyspaces", "default", |member| {
                member.call(method::keyspaces::LIST, &v1::KeyspaceListRequest::default())
            })?;
        check_list(list.keyspaces.iter().map(|keyspace| keyspace.name.as_str()), &prefix)?;
        site.progress.add(TENANTS, 1);
    }
    Ok(())
}

struct Tenant<'a> {
    site: &'a Site,
    name: &'a str,
    created: Instant,
    clients: SharedState,
}

impl<'a> Tenant<'a> {
    /// Creates a keyspace with one range, with fixed ranges, or with ranges that split by themselves.
    fn create(
        site: &'a Site,
        incarnations: &[Arc<AtomicU32>],
        name: &'a str,
        lane: u16,
        number: u64,
    ) -> Result<Self> {
        let created = Instant::now();
        let keys = Keys::new(GROUPS);
        let layout = match (number + u64::from(lane)) % 3 {
            0 => String::new(),
            1 => format!("--split-at={}", String::from_utf8(keys.boundaries(3).join(&b','))?),
            _ => "--split=always --range-bytes=64KiB".to_owned(),
        };
        let port = KEYSPACE_PORT + lane;
        site.ensure(
            &format!("keyspace create {name} --root-password=root --port={port} {layout}"),
            &["already exists"],
        )?;
        let certificate = format!("tenant-{lane}");
        site.files.issue_for_keyspace(&certificate, name)?;
        let clients = SharedState {
            incarnations: incarnations.to_vec(),
            endpoints: site.slots().map(|slot| format!("{}:{port}", net::address(slot))).collect(),
            tls: Some(site.connector(&certificate)?),
            user: Some("root"),
            record: Arc::new(Record::default()),
            keys,
            leases: Arc::default(),
        };
        Ok(Self { site, name, created, clients })
    }

    fn live(&self, number: u64) -> Result<()> {
        let Self { site, name, .. } = *self;
        let seed = site.seed.wrapping_add(number);
        let mut workload =
            RUNTIME.block_on(async { Workload::with_workers(&self.clients, seed, WORKERS) })?;
        let used = self.use_with_standby();
        let stopped = self.stop(&mut workload);
        let checked = self.check_history();
        // A violation explains other errors, but an error explains an incomplete history.
        if let Err(error) = &checked
            && error.to_string().contains("VIOLATION")
        {
            return checked;
        }
        let moment = used?;
        stopped.and(checked)?;

        copies::restore(site, name, &moment, &format!("{name}-restored"), RESTORES)?;
        copies::check_no_gap(site, name, self.created)?;
        copies::promote(site, name, name)?;
        copies::delete_standby(site, name)?;
        copies::delete(site, name)
    }

    /// Lets a standby follow while the clients work. Returns a moment from the middle of their work.
    fn use_with_standby(&self) -> Result<Moment> {
        self.site.pause(HALF_OF_USE / 4);
        copies::follow(self.site, self.name, self.name)?;
        self.site.pause(HALF_OF_USE);
        let moment = Moment::now(self.site, self.name)?;
        self.site.pause(HALF_OF_USE);
        Ok(moment)
    }

    /// Stops the clients so that their record is complete.
    fn stop(&self, workload: &mut Workload) -> Result<()> {
        RUNTIME.block_on(workload.stop_workers())?;
        let expired = self.site.at_any_member("the expiry of all leases", self.name, |member| {
            let list: pb::LeaseLeasesResponse = member.call(method::lease::LEASES, &())?;
            ensure!(list.leases.is_empty(), "leases remain");
            Ok(())
        });
        // The check demands that each watcher receives its last event, which a fault could prevent.
        let _calm = self.site.calm.blocking_read();
        RUNTIME.block_on(async {
            let read = Worker::new(&self.clients, READER, 0)?.read_all_keys().await;
            workload.stop_watchers().await?;
            expired.and(read)
        })
    }

    fn check_history(&self) -> Result<()> {
        let history = self.clients.record.history();
        match check_if_complete(&history) {
            Ok(verdict) => {
                self.site.note(&format!("{} has passed: {:?}", self.name, verdict.replay.seen));
                self.site.progress.add(ANSWERS, verdict.replay.seen.answers);
                self.site.progress.add(WATCH_EVENTS, verdict.replay.seen.watch_events);
                Ok(())
            }
            Err(error) => {
                verdict::write(&history, &self.site.out.join(format!("{}.json", self.name)))?;
                self.site.note(&format!(
                    "{} has had these errors: {:?}",
                    self.name,
                    self.clients.record.tally().errors
                ));
                Err(error)
            }
        }
    }
}

/// Waits until each member refuses even a read that it could answer from its own replica.
fn check_gone(site: &Site, name: &str) -> Result<()> {
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    for slot in site.slots() {
        site.persist(&format!("the end of {name} at m{slot}"), || {
            let Err(error) = site.connect(slot, name)?.call::<()>(method::kv::RANGE, &read) else {
                bail!("the deleted keyspace still serves");
            };
            let is_gone =
                error.downcast_ref().is_some_and(|error: &RpcError| error.code == Code::NotFound);
            if is_gone { Ok(()) } else { Err(error) }
        })?;
    }
    Ok(())
}

/// Checks the names of all keyspaces after the last one with this prefix was deleted.
fn check_list<'a>(names: impl IntoIterator<Item = &'a str>, prefix: &str) -> Result<()> {
    let deleted: Vec<&str> = names.into_iter().filter(|name| name.starts_with(prefix)).collect();
    ensure!(deleted.is_empty(), "VIOLATION: the cluster lists the deleted keyspaces {deleted:?}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_tenant_must_not_return() {
        check_list(["default", "tenant-1-4"], "tenant-0-").unwrap();
        assert!(check_list(["default", "tenant-0-2"], "tenant-0-").is_err());
    }
}
