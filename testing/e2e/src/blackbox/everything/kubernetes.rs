//! Two real API servers use `default`, one with a cache and one without. No acknowledged write or event may be lost, and no list may be stale.
//!
//! The rounds use the clients and the check of [`crate::kubernetes`]. Each continues at the revision where the previous one has ended. It also
//! replaces some large objects by new ones, so that ranges keep splitting by size, and empty ones merge.

use std::sync::{Mutex, PoisonError};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::progress::{CACHED_EVENTS, EXPIRED_WATCHES, POD_LISTS, POD_WRITES};
use super::site::Site;
use crate::kubernetes::{
    ApiServer, Event, NAMESPACES, Pods, Received, Seen, Watch, judge, new_pod, pods_at, revision,
    write_and_list,
};
use crate::random::Rng;

/// The number of clients. Each has its own namespace.
const CLIENTS: usize = 2;
/// The number of rounds after which the clients move to other namespaces. Only an idle range can merge.
const ROUNDS_PER_NAMESPACE: usize = 6;
/// The number of writes of a client in a round. They create, change and delete each of its pods.
const STEPS: usize = 20;
const PACE: Duration = Duration::from_millis(400);
/// The pod whose change ends a round.
const MARKER: &str = "/api/v1/namespaces/default/pods/marker";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// The number of large objects that a round creates, and their size in words of 16 bytes.
const LARGE_OBJECTS: usize = 4;
const LARGE_WORDS: usize = 2_048;
/// The number of rounds after which they are deleted.
const LARGE_ROUNDS: usize = 3;

/// Starts the server with a cache, and the one without.
pub fn start_servers(site: &Site) -> Result<[ApiServer; 2]> {
    let start = |has_cache| ApiServer::start(&site.files, &site.urls(), has_cache);
    let servers = [start(true)?, start(false)?];
    servers[0].create_namespaces()?;
    site.persist("the marker", || {
        servers[0].send("POST", "/api/v1/namespaces/default/pods", &new_pod("marker"))
    })?;
    Ok(servers)
}

/// Executes one round after the other.
pub fn work(site: &Site, servers: &[ApiServer; 2]) -> Result<()> {
    let mut checked = None;
    for round in (0..).take_while(|_| !site.is_over()) {
        let (first, pods) = match checked {
            Some(state) => state,
            None => site.persist("a list of pods", || servers[1].list(0))?,
        };
        checked = change_pods(site, servers, round, first, pods)
            .with_context(|| format!("round {round}"))?;
        replace_large_objects(site, &servers[round % 2], round);
    }
    Ok(())
}

/// Returns the last revision of the round with its pods, unless the history has expired before it could be checked.
fn change_pods(
    site: &Site,
    servers: &[ApiServer; 2],
    round: usize,
    first: u64,
    pods: Pods,
) -> Result<Option<(u64, Pods)>> {
    let mut watchers = [Watcher::new(&servers[0], first), Watcher::new(&servers[1], first)];
    let seen = Mutex::new(Seen { initial: pods, ..Seen::default() });
    std::thread::scope(|scope| {
        let client = |number: usize| {
            let namespace =
                NAMESPACES[(round / ROUNDS_PER_NAMESPACE * CLIENTS + number) % NAMESPACES.len()];
            let seen = &seen;
            scope.spawn(move || {
                for step in 0..STEPS {
                    write_and_list(servers, namespace, step, seen);
                    site.pause(PACE);
                }
            })
        };
        let clients: Vec<_> = (0..CLIENTS).map(client).collect();
        while !clients.iter().all(ScopedJoinHandle::is_finished) {
            watchers.iter_mut().try_for_each(Watcher::poll)?;
            std::thread::sleep(PACE * 2);
        }
        anyhow::Ok(())
    })?;
    let mut attempt = 0;
    let last = site.persist("the marker", || {
        attempt += 1;
        let change = json!({ "metadata": { "labels": { "round": format!("{round}.{attempt}") } } });
        revision(&servers[1].send("PATCH", MARKER, &change)?)
    })?;
    for watcher in &mut watchers {
        site.persist("the last event of the round", || {
            watcher.poll()?;
            ensure!(
                watcher.has_expired || watcher.last() >= last,
                "the watch is at {} of {last}",
                watcher.last()
            );
            Ok(())
        })?;
        watcher.events.retain(|event| event.revision <= last);
        site.progress.add(EXPIRED_WATCHES, watcher.has_expired.into());
    }

    let seen = seen.into_inner().unwrap_or_else(PoisonError::into_inner);
    let [cached, direct] = &watchers;
    if direct.has_expired {
        site.note(&format!(
            "the round {round} of Kubernetes is not checked, because its history was compacted"
        ));
        return Ok(None);
    }
    judge(&seen, &direct.events).context("VIOLATION")?;
    compare(&cached.events, cached.has_expired, &direct.events)?;
    site.progress.add(POD_WRITES, seen.writes.len() as u64);
    site.progress.add(POD_LISTS, seen.lists.len() as u64);
    site.progress.add(CACHED_EVENTS, cached.events.len() as u64);
    Ok(Some((last, pods_at(&seen.initial, &direct.events, last))))
}

/// Both servers must send the same events. A cache that was built again has only the first of them.
fn compare(cached: &[Event], has_expired: bool, direct: &[Event]) -> Result<()> {
    let agree = if has_expired { direct.starts_with(cached) } else { direct == cached };
    ensure!(agree, "VIOLATION: the cache has sent {cached:?}, and the other server {direct:?}");
    Ok(())
}

/// Restores and the standby compare these objects. A failed deletion is repeated by the next round.
fn replace_large_objects(site: &Site, server: &ApiServer, round: usize) {
    let mut rng = Rng::new(site.seed, 1_000_000 + round as u64);
    for number in 0..LARGE_OBJECTS {
        let text: String = (0..LARGE_WORDS).map(|_| format!("{:016x}", rng.next_u64())).collect();
        let metadata = json!({ "name": format!("large-{round:06}-{number}"), "labels": { "round": round.to_string() } });
        let _may_fail = server.send(
            "POST",
            CONFIG_MAPS,
            &json!({ "metadata": metadata, "data": { "text": text } }),
        );
    }
    let old =
        format!("{CONFIG_MAPS}?labelSelector=round%3C{}", (round + 1).saturating_sub(LARGE_ROUNDS));
    let _may_fail = server.send("DELETE", &old, &json!({}));
}

/// Watches all pods like a client of Kubernetes: if the server ends the watch, it continues after the last event.
struct Watcher<'a> {
    server: &'a ApiServer,
    first: u64,
    events: Vec<Event>,
    watch: Option<Watch>,
    /// The number of events from earlier watches.
    earlier: usize,
    /// Whether the server no longer has the next event.
    has_expired: bool,
}

impl<'a> Watcher<'a> {
    fn new(server: &'a ApiServer, first: u64) -> Self {
        Self { server, first, events: Vec::new(), watch: None, earlier: 0, has_expired: false }
    }

    fn last(&self) -> u64 {
        self.events.last().map_or(self.first, |event| event.revision)
    }

    fn poll(&mut self) -> Result<()> {
        if let Some(watch) = &mut self.watch {
            let has_ended = watch.has_ended()?;
            let Received { events, error } = watch.received()?;
            self.events.truncate(self.earlier);
            self.events.extend(events);
            self.has_expired = error.as_ref().is_some_and(|status| status["code"] == 410);
            if has_ended || error.is_some() {
                self.watch = None;
            }
        }
        if self.watch.is_none() && !self.has_expired {
            self.earlier = self.events.len();
            self.watch = Some(Watch::start(self.server, self.last())?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn events(revisions: &[u64]) -> Vec<Event> {
        revisions
            .iter()
            .map(|&revision| Event { revision, pod: "p".into(), is_deletion: false })
            .collect()
    }

    #[test]
    fn a_cache_may_end_early_but_skips_no_event() {
        let passes = |cached, has_expired| {
            compare(&events(cached), has_expired, &events(&[1, 2, 3])).is_ok()
        };
        assert!(passes(&[1, 2, 3], false) && passes(&[1, 2], true));
        assert!(!passes(&[1, 2], false) && !passes(&[1, 3], true));
    }
}
