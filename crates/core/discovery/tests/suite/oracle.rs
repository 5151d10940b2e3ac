//! The rules for each commit and each answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use discovery::kv::{Entry, Holder};
use discovery::query::Selection;
use discovery::records::{Record, Status};
use discovery::{Limits, State};
use proto::mvccpb::{Event, event::EventType};

/// Who has made a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Author {
    Client,
    /// A client that releases or deletes entries, or that uses etcd's API.
    Releaser,
    Reconciliation,
}

struct Answer {
    index: i64,
    revision: i64,
    body: Vec<u8>,
}

pub(crate) struct Oracle {
    limits: Limits,
    /// It has each commit at once. The oracle only uses its records, and neither its agenda nor its indexes.
    current: State,
    holders: BTreeMap<String, Holder>,
    delayed_until: BTreeMap<String, Duration>,
    /// The sessions that have ever had a critical or missing check.
    failed: BTreeSet<String>,
    answers: BTreeMap<String, Vec<Answer>>,
}

impl Oracle {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            current: State::new(1, limits),
            holders: BTreeMap::new(),
            delayed_until: BTreeMap::new(),
            failed: BTreeSet::new(),
            answers: BTreeMap::new(),
        }
    }

    pub(crate) fn commit(&mut self, now: Duration, author: Author, events: &[Event]) {
        for event in events {
            let stored = event.kv.as_ref().unwrap();
            if let Some(entry) = Entry::decode(stored) {
                self.check_entry(now, author, entry);
            } else if author == Author::Reconciliation
                && event.r#type() == EventType::Put
                && let Ok(record) = Record::decode(stored, &self.limits)
            {
                self.check_expiry(&record);
            }
        }
        self.current.apply(now, events);
        for session in self.current.sessions().values() {
            let is_healthy = |id: &String| {
                let mut records = self.current.directory().with_check(&session.node, id);
                records.any(|record| record.check(id).unwrap().status != Status::Critical)
            };
            if !session.checks.iter().all(is_healthy) {
                self.failed.insert(session.id.clone());
            }
        }
    }

    fn check_entry(&mut self, now: Duration, author: Author, entry: Entry) {
        let old = self.holders.remove(&entry.key);
        let is_alive = |holder: &Holder| self.current.sessions().contains_key(&holder.id);
        if author == Author::Reconciliation {
            let ended = old
                .filter(|old| !is_alive(old))
                .expect("the reconciliation only frees entries of ended sessions");
            self.delayed_until.insert(entry.key.clone(), now + ended.lock_delay);
        } else if old != entry.holder {
            assert!(old.is_none() || author == Author::Releaser, "a session keeps its lock");
            if let Some(new) = &entry.holder {
                assert!(is_alive(new), "an ended session acquires nothing");
                let delay = self.delayed_until.get(&entry.key);
                assert!(delay.is_none_or(|until| now >= *until), "a lock-delay is observed");
            }
        }
        self.holders.extend(entry.holder.map(|holder| (entry.key, holder)));
    }

    fn check_expiry(&self, new: &Record) {
        let key = new.key();
        let old =
            self.current.directory().record(&key).expect("a deregistered instance does not return");
        for check in old.checks.iter().filter(|old| new.check(&old.id) != Some(old)) {
            assert!(
                self.current.is_overdue(&key, check),
                "only a check without a heartbeat expires"
            );
        }
    }

    /// Of two different answers, from any nodes, the later one must have a higher index. Otherwise a query would miss the change.
    pub(crate) fn answer(&mut self, target: &str, selection: &Selection, body: &[u8]) {
        let new =
            Answer { index: selection.index, revision: selection.revision, body: body.to_vec() };
        let all = self.answers.entry(target.to_owned()).or_default();
        for other in all.iter().filter(|other| other.body != new.body) {
            let (earlier, later) =
                if other.revision < new.revision { (other, &new) } else { (&new, other) };
            assert!(later.index > earlier.revision, "a change moves the index of {target}");
        }
        all.push(new);
    }

    /// A short failure of a check is only known to the nodes that run meanwhile.
    pub(crate) fn forget_failures(&mut self) {
        self.failed.clear();
    }

    /// The rules for the time when the reconciliation has nothing to do.
    pub(crate) fn check_settled(&self) {
        let sessions = self.current.sessions();
        assert!(
            self.holders.values().all(|one| sessions.contains_key(&one.id)),
            "all locks are released"
        );
        assert!(
            !self.failed.iter().any(|id| sessions.contains_key(id)),
            "a failed check ends its sessions"
        );
        for (key, record) in self.current.directory().records() {
            assert!(
                !record.checks.iter().any(|check| self.current.is_overdue(key, check)),
                "TTLs expire"
            );
        }
    }
}
