//! The services, sessions and locks of a keyspace, in memory.
//!
//! A host [loads](State::load) the keys of one revision, and then [applies](State::apply) the events of a watch. The state derives
//! two things from them: the index of each result (`changes`), and the keys that need reconciliation (`agenda`).
//!
//! Times are those at which this state has learned of a change. They are never before the change, so a lock-delay is never too
//! short, and the clocks of nodes need not agree.

mod agenda;
mod changes;
mod directory;
mod pairs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::mvccpb::event::EventType;
use proto::mvccpb::{Event, KeyValue};

use self::agenda::Agenda;
use self::changes::Changes;
pub use self::changes::Topic;
pub use self::directory::{Directory, Instance};
use self::pairs::Pairs;
use crate::checker::Seat;
use crate::layout::{self, Stored};
use crate::listing::{self, Turnover};
use crate::records::{Check, Lock, Record, Session, Status, from_json};
use crate::{Error, Limits, duration, ops, sessions};

/// The memory of a key in all maps, apart from the copies of its bytes.
const KEY_BYTES: usize = 512;

/// What each tag counts in addition. DNS sorts all tags of a service at once, so this also bounds its time and its cache.
const TAG_BYTES: usize = 256;

/// The memory of an entry of an index, apart from the copy of its name.
const PAIR_BYTES: usize = 160;

/// A full keyspace still accepts results, but keeps only this much of their outputs.
const SHORT_OUTPUT_BYTES: usize = 128;

/// A lock, and what this state knows about it.
#[derive(Clone, Debug)]
pub(crate) struct SeenLock {
    pub(crate) lock: Lock,
    pub(crate) revision: i64,
    pub(crate) since: Duration,
}

/// What the changes of one revision affect. They are only judged together, because a check may move from one record to another.
#[derive(Default)]
struct Affected {
    topics: BTreeSet<Topic>,
    records: BTreeSet<Bytes>,
    /// Through etcd's API, thousands of records can have the same check. Its sessions must be visited only once.
    dependencies: BTreeSet<String>,
    sessions: BTreeSet<String>,
    locks: BTreeSet<String>,
}

/// The services, sessions and locks of a keyspace at one revision.
#[derive(Debug)]
pub struct State {
    limits: Limits,
    revision: i64,
    directory: Directory,
    /// The lease of each heartbeat. One that was written through etcd's API may have none.
    heartbeats: BTreeMap<Bytes, Option<i64>>,
    /// Since when the checks that deregister their instance have been critical, by the key of their record and their id.
    critical_since: BTreeMap<(Bytes, String), Duration>,
    sessions: BTreeMap<String, Arc<Session>>,
    /// The ids of sessions, by each [`dependency`].
    dependents: Pairs<String>,
    /// By the keys of their entries.
    locks: BTreeMap<String, SeenLock>,
    locks_by_session: Pairs<String>,
    changes: Changes,
    turnover: Turnover,
    agenda: Agenda,
    seat: Seat,
    /// The keys that are ignored, with the reasons.
    invalid: BTreeMap<Bytes, Error>,
    /// The memory of each key, and their sum.
    sizes: BTreeMap<Bytes, usize>,
    bytes: usize,
}

/// The name under which sessions wait for the failure of a check, or with an empty `check` for the removal of the node.
fn dependency(node: &str, check: &str) -> String {
    format!("{}/{check}", node.to_ascii_lowercase())
}

fn dependencies_of(session: &Session) -> impl Iterator<Item = String> {
    let checks = session.vital_checks().map(String::as_str).chain([""]);
    checks.map(|check| dependency(&session.node, check))
}

/// An estimate of the memory for a valid value. Each text and each object is an allocation. The fuzzer compares it with the real memory.
fn memory_of(json: &[u8]) -> usize {
    let cost = |byte| match byte {
        b'"' => 48,
        b'{' => 128,
        _ => 0,
    };
    2 * json.len() + bounded::json::structure(json).map(cost).sum::<usize>()
}

impl State {
    /// An empty state, into which the host loads the keys of this revision.
    #[must_use]
    pub fn new(revision: i64, limits: Limits) -> Self {
        Self {
            limits,
            revision,
            directory: Directory::default(),
            heartbeats: BTreeMap::new(),
            critical_since: BTreeMap::new(),
            sessions: BTreeMap::new(),
            dependents: Pairs::default(),
            locks: BTreeMap::new(),
            locks_by_session: Pairs::default(),
            changes: Changes::new(revision),
            turnover: Turnover::default(),
            agenda: Agenda::default(),
            seat: Seat::default(),
            invalid: BTreeMap::new(),
            sizes: BTreeMap::new(),
            bytes: 0,
        }
    }

    /// Adds a key of the first revision. The keys must come in the order of [`layout::OF_STATE`].
    pub fn load(&mut self, now: Duration, stored: &KeyValue) {
        let mut affected = Affected::default();
        self.change(now, &stored.key, Some(stored), &mut affected);
        self.plan_reconciliation(now, &affected);
    }

    /// Applies all events of the next revision that has any below [`layout::ROOT`]. Returns the topics that have changed.
    pub fn apply(&mut self, now: Duration, events: &[Event]) -> BTreeSet<Topic> {
        let mut affected = Affected::default();
        for event in events {
            let Some(stored) = &event.kv else { continue };
            self.advance(stored.mod_revision);
            let new = (event.r#type() == EventType::Put).then_some(stored);
            self.change(now, &stored.key, new, &mut affected);
        }
        self.plan_reconciliation(now, &affected);
        for topic in affected.topics.iter().filter(|topic| !matches!(topic, Topic::Key(_))) {
            self.changes.record(topic, self.revision);
        }
        // The topics of existing records must fit as well.
        self.changes.shrink_to(self.limits.deletions_bytes_max + self.bytes / 4);
        affected.topics
    }

    /// Records that the watch has delivered all events up to this revision.
    pub fn advance(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
    }

    /// The revision that the state shows.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// A revision since which a topic has not changed. For a key or a prefix, only deletions count.
    #[must_use]
    pub fn index(&self, topic: &Topic) -> i64 {
        self.changes.index(topic)
    }

    /// The nodes and instances.
    #[must_use]
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    /// The sessions, by their ids.
    #[must_use]
    pub fn sessions(&self) -> &BTreeMap<String, Arc<Session>> {
        &self.sessions
    }

    /// The keys that are ignored, with the reasons.
    #[must_use]
    pub fn invalid(&self) -> &BTreeMap<Bytes, Error> {
        &self.invalid
    }

    /// The approximate memory of the state, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes + self.changes.bytes()
    }

    /// Whether the state has, or may get, work for the reconciliation without a further call of a client.
    #[must_use]
    pub fn has_timers(&self) -> bool {
        !self.sessions.is_empty()
            || self.directory.active_checks() > 0
            || !self.heartbeats.is_empty()
            || self.agenda.iter().next().is_some()
    }

    /// Whether a lock still names this session.
    #[must_use]
    pub fn has_locks_of(&self, session: &str) -> bool {
        self.locks_by_session.get(session).next().is_some()
    }

    /// Whether the reconciliation has yet to end a session, or to release a lock.
    #[must_use]
    pub fn is_ending_sessions(&self, now: Duration) -> bool {
        // If more keys are due first, the reconciliation takes too long for a caller to wait for it.
        const KEYS_MAX: usize = 64;
        let mut due = self.agenda.iter().take_while(|(time, _)| *time <= now).take(KEYS_MAX);
        due.any(|(_, key)| Stored::of(key) != Some(Stored::Record))
    }

    /// Whether a check of this record has missed its heartbeat, but its result does not show that yet.
    #[must_use]
    pub fn is_overdue(&self, record: &[u8], check: &Check) -> bool {
        check.running_ttl().is_some()
            && !self.heartbeats.contains_key(&layout::heartbeat(record, &check.id))
    }

    pub(crate) fn heartbeat_lease(&self, record: &[u8], check: &str) -> Option<i64> {
        self.heartbeats.get(&layout::heartbeat(record, check)).copied().flatten()
    }

    pub(crate) fn lock(&self, key: &str) -> Option<&SeenLock> {
        self.locks.get(key)
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn turnover(&self) -> Turnover {
        self.turnover
    }

    pub(crate) fn seat(&self) -> &Seat {
        &self.seat
    }

    pub(crate) fn agenda(&self) -> &Agenda {
        &self.agenda
    }

    /// Fails if the keyspace may not have more services, sessions or locks.
    pub(crate) fn check_space(&self) -> Result<(), Error> {
        let max = self.limits.state_bytes_max;
        if self.bytes < max {
            return Ok(());
        }
        let what = "the memory for the services, sessions and locks of this keyspace";
        Err(Error::over_limit(what, "state_bytes_max", max).exhausted())
    }

    /// The length at which a new output is cut off.
    pub(crate) fn output_bytes_max(&self) -> usize {
        let max = self.limits.output_bytes_max;
        if self.bytes < self.limits.state_bytes_max { max } else { max.min(SHORT_OUTPUT_BYTES) }
    }

    /// When an instance will have been critical for too long.
    pub(crate) fn deregistration_time(&self, key: &Bytes, record: &Record) -> Option<Duration> {
        let least = duration::of_seconds(self.limits.deregister_s_min);
        let time = |check: &Check| {
            let since = self.critical_since.get(&(key.clone(), check.id.clone()))?;
            Some(*since + check.deregister_after.max(least))
        };
        record.checks.iter().filter_map(time).min()
    }

    fn change(
        &mut self,
        now: Duration,
        key: &[u8],
        new: Option<&KeyValue>,
        affected: &mut Affected,
    ) {
        let Some(kind) = Stored::of(key) else { return };
        // The event shares its memory with a whole response.
        let owned_key = || Bytes::copy_from_slice(key);
        let limits = self.limits;
        match kind {
            Stored::Entry(name) => self.change_entry(now, name, new, affected),
            Stored::Checker => self.seat = new.map(Seat::decode).unwrap_or_default(),
            Stored::Record => {
                let key = owned_key();
                let record = self.admit(&key, new, |stored| Record::decode(stored, &limits));
                if let Some(service) = record.as_ref().and_then(|record| record.service.as_ref()) {
                    self.count(&key, TAG_BYTES * service.tags.len());
                }
                self.change_record(now, &key, record.map(Arc::new), affected);
            }
            Stored::Heartbeat { record } => {
                let key = owned_key();

                match self.admit(&key, new, |stored| Ok(ops::lease_of(stored))) {
                    Some(lease) => self.heartbeats.insert(key, lease),
                    None => self.heartbeats.remove(&key),
                };
                affected.records.insert(record.to_owned().into());
            }
            Stored::Session(id) => {
                let decode = |stored: &KeyValue| Session::decode(id, stored, &limits);
                let key = owned_key();
                let session = self.admit(&key, new, decode);
                for name in session.iter().flat_map(dependencies_of) {
                    self.count(&key, PAIR_BYTES + name.len());
                }
                self.change_session(id, session.map(Arc::new), affected);
            }
            Stored::Lock(name) => {
                let lock = self.admit(&owned_key(), new, |stored| {
                    let lock = from_json(&stored.value)?;
                    Ok(SeenLock { lock, revision: stored.mod_revision, since: now })
                });
                self.change_lock(name, lock, affected);
            }
        }
    }

    /// Counts the memory of a new value, and decodes it. An invalid value is like a deletion.
    fn admit<T>(
        &mut self,
        key: &Bytes,
        new: Option<&KeyValue>,
        decode: impl FnOnce(&KeyValue) -> Result<T, Error>,
    ) -> Option<T> {
        self.bytes -= self.sizes.remove(key).unwrap_or(0);
        self.invalid.remove(key);
        let stored = new?;
        self.count(key, KEY_BYTES + 4 * key.len());
        match decode(stored) {
            Ok(value) => {
                self.count(key, memory_of(&stored.value));
                Some(value)
            }
            Err(error) => {
                self.invalid.insert(key.clone(), error);
                None
            }
        }
    }

    fn count(&mut self, key: &Bytes, bytes: usize) {
        *self.sizes.entry(key.clone()).or_default() += bytes;
        self.bytes += bytes;
    }

    fn change_entry(
        &mut self,
        now: Duration,
        name: &str,
        new: Option<&KeyValue>,
        affected: &mut Affected,
    ) {
        // etcd's API can write longer keys than any query can name. Only their prefixes matter.
        let end =
            (self.limits.key_bytes_max + 1..name.len()).find(|&end| name.is_char_boundary(end));
        let topic = Topic::Key(name[..end.unwrap_or(name.len())].to_owned());
        if new.is_some_and(|stored| stored.create_revision == stored.mod_revision) {
            self.turnover.created_weight += listing::weight(name, &self.limits);
        }
        if new.is_none() {
            self.turnover.deletions += 1;
            self.changes.record(&topic, self.revision);
            // A client may delete a locked entry without the permission for its lock. The reconciliation removes the lock.
            if self.locks.get(name).is_some_and(|seen| matches!(seen.lock, Lock::Session(_))) {
                self.agenda.set(&layout::lock(name), Some(now));
            }
        }
        affected.topics.extend([topic, Topic::Entries]);
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn change_record(
        &mut self,
        now: Duration,
        key: &Bytes,
        new: Option<Arc<Record>>,
        affected: &mut Affected,
    ) {
        affected.records.insert(key.clone());
        let is_counting = |check: &&Check| {
            check.status == Status::Critical
                && !check.is_suspended
                && !check.deregister_after.is_zero()
        };
        if let Some(instance) = new.as_ref().filter(|record| record.service.is_some()) {
            for check in instance.checks.iter().filter(is_counting) {
                self.critical_since.entry((key.clone(), check.id.clone())).or_insert(now);
            }
        }
        let Some(old) = self.directory.replace(key, new.clone(), &mut affected.topics) else {
            return;
        };
        for check in &old.checks {
            let changed = new.as_ref().and_then(|record| record.check(&check.id));
            if changed.filter(is_counting).is_none() {
                self.critical_since.remove(&(key.clone(), check.id.clone()));
            }
            let has_failed = changed.is_none_or(|check| check.status == Status::Critical);
            // broken SessionOutlivesRemovedCheck: let has_failed = has_failed && changed.is_some();
            // One revision can remove a million checks, so only those with a session may need memory.
            let name = dependency(&old.node.name, &check.id);
            if has_failed && self.dependents.get(&name).next().is_some() {
                affected.dependencies.insert(name);
            }
        }
        if old.service.is_none() && new.is_none() {
            affected.dependencies.insert(dependency(&old.node.name, ""));
        }
    }

    fn change_session(&mut self, id: &str, new: Option<Arc<Session>>, affected: &mut Affected) {
        let id = id.to_owned();
        let old = self.sessions.remove(&id);
        for (session, is_present) in [(&old, false), (&new, true)] {
            let Some(session) = session else { continue };
            for name in dependencies_of(session) {
                self.dependents.set(&name, &id, is_present);
            }
        }
        self.agenda.set(&layout::session(&id), None);
        affected.topics.extend([Topic::Sessions, Topic::Session(id.clone())]);
        if let Some(new) = new {
            self.sessions.insert(id.clone(), new);
            affected.sessions.insert(id);
        } else {
            affected.locks.extend(self.locks_by_session.get(&id).cloned());
        }
    }

    fn change_lock(&mut self, name: &str, new: Option<SeenLock>, affected: &mut Affected) {
        let name = name.to_owned();
        let old = self.locks.remove(&name);
        for (seen, is_present) in [(&old, false), (&new, true)] {
            if let Some(SeenLock { lock: Lock::Session(id), .. }) = seen {
                self.locks_by_session.set(id, &name, is_present);
            }
        }
        if let Some(new) = new {
            self.locks.insert(name.clone(), new);
        }
        affected.locks.insert(name);
    }

    fn plan_reconciliation(&mut self, now: Duration, affected: &Affected) {
        for key in &affected.records {
            let time = self.directory.record(key).and_then(|record| {
                if record.checks.iter().any(|check| self.is_overdue(key, check)) {
                    return Some(now);
                }
                self.deregistration_time(key, record)
            });
            self.agenda.set(key, time);
        }
        let dependents = affected.dependencies.iter().flat_map(|name| self.dependents.get(name));
        let ids: BTreeSet<_> = dependents.chain(&affected.sessions).collect();
        // A session stays on the agenda if its check recovers, because a short failure must end it, too.
        for session in ids.into_iter().filter_map(|id| self.sessions.get(id)) {
            let key = layout::session(&session.id);
            if sessions::check_health(session, &self.directory).is_err() {
                self.agenda.set(&key, Some(now));
            }
        }
        for name in &affected.locks {
            let time = self.locks.get(name).and_then(|seen| match &seen.lock {
                Lock::Session(id) if self.sessions.contains_key(id) => None,
                Lock::Session(_) => Some(now),
                Lock::Delay(delay) => Some(seen.since + sessions::LOCK_DELAY_MAX.min(*delay)),
            });
            self.agenda.set(&layout::lock(name), time);
        }
    }
}
