//! The record of a run: every operation, watch and commit, and some statistics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use history::record::{Call, Commit, Commits, History, Operation, Outcome, Revision, Time, Watch};

use super::convert;

/// The record of a run. All clients write to it.
#[derive(Debug)]
pub struct Record {
    began: Instant,
    operations: Mutex<Vec<Operation>>,
    watches: Mutex<Vec<Watch>>,
    commits: Mutex<Vec<Commit>>,
    tally: Mutex<Tally>,
    /// The highest revision whose commit the collector has received.
    pub collected: AtomicI64,
    /// The number of successful writes.
    pub acknowledged: AtomicU64,
    /// The number of the next value. No two writes have the same value.
    next_value: AtomicU64,
    /// The clients must not start new operations.
    pub clients_stop: AtomicBool,
    /// Each watcher stops when it has received all events.
    pub watchers_stop: AtomicBool,
    /// The watchers stop at once.
    pub watchers_abort: AtomicBool,
}

/// The statistics of a run.
#[derive(Debug, Clone, Default)]
pub struct Tally {
    /// For each kind of call, the number of successful, failed and unknown outcomes.
    pub outcomes: BTreeMap<&'static str, [u64; 3]>,
    /// How often each error message occurred.
    pub errors: BTreeMap<String, u64>,
    last_acknowledged_ns: u64,
    /// The longest time between two successful writes, and the time at which it ended.
    pub outage_max_ns: (u64, u64),
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Default for Record {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            operations: Mutex::default(),
            watches: Mutex::default(),
            commits: Mutex::default(),
            tally: Mutex::default(),
            collected: AtomicI64::new(1),
            acknowledged: AtomicU64::new(0),
            next_value: AtomicU64::new(0),
            clients_stop: AtomicBool::new(false),
            watchers_stop: AtomicBool::new(false),
            watchers_abort: AtomicBool::new(false),
        }
    }
}

impl Record {
    /// Returns the time since the record was created.
    #[must_use]
    pub fn now(&self) -> Time {
        Time(u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Returns a value that no other operation writes.
    pub fn value(&self) -> String {
        format!("v{}", self.next_value.fetch_add(1, Ordering::Relaxed))
    }

    /// Adds an operation that has ended, with the error message if it has failed.
    pub fn push(&self, operation: Operation, error: Option<String>) {
        let mut tally = locked(&self.tally);
        let column = match operation.outcome {
            Outcome::Ok { .. } => 0,
            Outcome::Failed(_) => 1,
            Outcome::Unknown => 2,
        };
        tally.outcomes.entry(convert::name(&operation.call)).or_default()[column] += 1;
        if let Some(error) = error {
            *tally.errors.entry(error).or_default() += 1;
        }
        if column == 0 && is_write(&operation.call) {
            self.acknowledged.fetch_add(1, Ordering::SeqCst);
            let now = self.now().0;
            if self.clients_stop.load(Ordering::SeqCst) {
                // The clients have stopped, so the time without writes is not an outage.
                tally.last_acknowledged_ns = now;
            }
            let gap = now.saturating_sub(tally.last_acknowledged_ns);
            tally.outage_max_ns = tally.outage_max_ns.max((gap, now));
            tally.last_acknowledged_ns = now;
        }
        drop(tally);
        locked(&self.operations).push(operation);
    }

    /// Adds a watch that has ended.
    pub fn push_watch(&self, watch: Watch) {
        locked(&self.watches).push(watch);
    }

    /// Adds a commit. Revisions must increase.
    pub fn push_commit(&self, commit: Commit) {
        let revision = commit.revision.0;
        locked(&self.commits).push(commit);
        self.collected.fetch_max(revision, Ordering::SeqCst);
    }

    /// Returns the revision of the last collected commit that satisfies a condition.
    pub fn last_commit(&self, condition: impl Fn(&Commit) -> bool) -> Option<Revision> {
        locked(&self.commits).iter().rev().find(|commit| condition(commit)).map(|one| one.revision)
    }

    /// Returns the highest revision of all responses.
    #[must_use]
    pub fn highest_revision(&self) -> i64 {
        let revision = |operation: &Operation| match operation.outcome {
            Outcome::Ok { revision, .. } => revision.0,
            Outcome::Failed(_) | Outcome::Unknown => 0,
        };
        locked(&self.operations).iter().map(revision).max().unwrap_or_default()
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn tally(&self) -> Tally {
        locked(&self.tally).clone()
    }

    /// Returns a copy of everything that was recorded.
    #[must_use]
    pub fn history(&self) -> History {
        History {
            operations: locked(&self.operations).clone(),
            watches: locked(&self.watches).clone(),
            commits: Commits::of_fresh_store(locked(&self.commits).clone()),
        }
    }
}

/// Returns whether a successful call of this kind proves that a quorum has accepted a write.
fn is_write(call: &Call) -> bool {
    matches!(call, Call::Put(_) | Call::Delete(_) | Call::LeaseGrant(_) | Call::LeaseRevoke(_))
}

/// The keys that clients use, in groups.
///
/// Each write of unknown outcome doubles the number of orders that a linearizability search must try. After a few of
/// them the clients therefore stop using the keys of a group and continue with new ones.
#[derive(Debug)]
pub struct Keys {
    /// For each group, its generation and the number of unknown outcomes in this generation.
    groups: Vec<(AtomicU32, AtomicU32)>,
}

/// The number of keys in a group.
pub const KEYS_PER_GROUP: u64 = 4;
/// The number of unknown outcomes after which a group gets new keys.
const UNKNOWN_MAX: u32 = 4;

impl Keys {
    /// Creates this number of groups.
    #[must_use]
    pub fn new(groups: usize) -> Arc<Self> {
        Arc::new(Self { groups: (0..groups).map(|_| Default::default()).collect() })
    }

    /// Returns the number of groups.
    #[must_use]
    pub fn groups(&self) -> usize {
        self.groups.len()
    }

    /// Returns the prefix of the current keys of a group.
    #[must_use]
    pub fn prefix(&self, group: usize) -> String {
        format!("g{group:02}.{}/", self.groups[group].0.load(Ordering::SeqCst))
    }

    /// Returns the prefixes of all keys, including those that are no longer in use.
    #[must_use]
    pub fn all_prefixes(&self) -> Vec<String> {
        let of = |(group, (generation, _)): (usize, &(AtomicU32, AtomicU32))| {
            let last = generation.load(Ordering::SeqCst);
            (0..=last).map(move |generation| format!("g{group:02}.{generation}/"))
        };
        self.groups.iter().enumerate().flat_map(of).collect()
    }

    /// Returns keys that each divide a group, so that its transactions cross ranges. Groups get new keys during a run, so the
    /// boundaries are in different generations.
    #[must_use]
    pub fn boundaries(&self, count: usize) -> Vec<bytes::Bytes> {
        let key =
            |nth: usize| format!("g{:02}.{}/{}", nth % self.groups(), nth / 2, KEYS_PER_GROUP / 2);
        (0..count).map(|nth| key(nth).into()).collect()
    }

    /// Counts an unknown outcome for the group that contains the key.
    pub fn unknown(&self, key: &[u8]) {
        let key = String::from_utf8_lossy(key);
        let Some((group, rest)) = key.strip_prefix('g').and_then(|key| key.split_once('.')) else {
            return;
        };
        let generation = rest.split('/').next().and_then(|text| text.parse::<u32>().ok());
        let group = group.parse::<usize>().ok().and_then(|group| self.groups.get(group));
        let (Some((current, unknown)), Some(generation)) = (group, generation) else { return };
        if current.load(Ordering::SeqCst) == generation
            && unknown.fetch_add(1, Ordering::SeqCst) + 1 >= UNKNOWN_MAX
            && current
                .compare_exchange(generation, generation + 1, Ordering::SeqCst, Ordering::SeqCst)
                .is_ok()
        {
            unknown.store(0, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_gets_new_keys_after_too_many_unknown_outcomes() {
        let keys = Keys::new(2);
        for _ in 1..UNKNOWN_MAX {
            keys.unknown(b"g01.0/3");
            assert_eq!(keys.prefix(1), "g01.0/");
        }
        keys.unknown(b"g01.0/");
        assert_eq!((keys.prefix(0), keys.prefix(1)), ("g00.0/".into(), "g01.1/".into()));
        // Later outcomes for the old keys do not count for the new keys.
        for _ in 0..UNKNOWN_MAX {
            keys.unknown(b"g01.0/3");
        }
        keys.unknown(b"l/1");
        assert_eq!(keys.prefix(1), "g01.1/");
    }
}
