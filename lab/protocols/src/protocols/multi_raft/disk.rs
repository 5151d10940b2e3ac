//! The disk of a server: for each replica its log, and the keys that the applied entries have written.

use std::collections::{BTreeMap, BTreeSet};

use multiraft::GroupWrite;
use raft::{Entry, LogPosition, Membership, ReplicaId, Restored};

use super::ids::{Key, Range};
use super::message::Content;

/// The state machine of a range, which a snapshot transfers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(super) is_split: bool,
    pub(super) keys: BTreeSet<Key>,
}

#[derive(Clone, Debug)]
pub(crate) struct ReplicaDisk {
    pub(super) id: ReplicaId,
    /// Its `applied` and `membership` belong to `state`.
    pub(super) log: Restored,
    pub(super) state: State,
}

impl ReplicaDisk {
    pub(super) fn bootstrap(id: ReplicaId, membership: Membership, keys: BTreeSet<Key>) -> Self {
        Self { id, log: Restored::bootstrap(membership), state: State { is_split: false, keys } }
    }

    /// A replica that waits for its first snapshot.
    pub(super) fn empty(id: ReplicaId) -> Self {
        Self { id, log: Restored::uninitialized(), state: State::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.log.membership.voters.is_empty()
    }

    pub(super) fn last(&self) -> LogPosition {
        self.log.entries.last().map_or(self.log.truncated, Entry::position)
    }

    pub(super) fn restored(&self) -> Restored {
        let Restored { mut hard_state, membership, truncated, applied, entries, .. } =
            self.log.clone();
        hard_state.commit = hard_state.commit.max(applied);
        Restored { applied, ..Restored::from_entries(hard_state, membership, truncated, entries) }
    }

    /// `received` is the state that has arrived with the snapshot of this write.
    pub(super) fn write(&mut self, write: &GroupWrite, received: Option<&State>) {
        let log = &mut self.log;
        log.hard_state = write.hard_state.unwrap_or(log.hard_state);
        if let Some(snapshot) = &write.snapshot {
            self.state =
                received.expect("a snapshot is written in the step of its arrival").clone();
            log.truncated = snapshot.position;
            log.applied = snapshot.position.index;
            log.membership = snapshot.membership.clone();
            log.entries.clear();
        }
        if let Some(first) = write.entries.first() {
            log.entries.retain(|entry| entry.index < first.index);
        }
        log.entries.extend_from_slice(&write.entries);
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    /// Whether the server has not joined the cluster yet.
    pub(super) is_spare: bool,
    pub(super) replicas: BTreeMap<Range, ReplicaDisk>,
    /// The last replica of each range that the server has erased. A late message must not create it again.
    erased: BTreeMap<Range, ReplicaId>,
}

impl Disk {
    pub(super) fn new(is_spare: bool, replicas: BTreeMap<Range, ReplicaDisk>) -> Self {
        Self { is_spare, replicas, erased: BTreeMap::new() }
    }

    /// The range that has this key, as far as this server knows.
    pub(super) fn range_of(&self, key: Key) -> Range {
        let first = Range::first_of(key);
        let is_split = self.replicas.get(&first).is_some_and(|own| own.state.is_split);
        match first.child() {
            Some(child) if !child.keys(false).contains(&key.0) => first,
            Some(child) if is_split || self.replicas.contains_key(&child) => child,
            _ => first,
        }
    }

    /// Whether this replica is newer than each one of its range that the server has or had.
    pub(super) fn is_new(&self, range: Range, id: ReplicaId) -> bool {
        self.replicas.get(&range).is_none_or(|own| own.id < id)
            && self.erased.get(&range).is_none_or(|&erased| erased < id)
    }

    pub(super) fn erase(&mut self, range: Range) {
        if let Some(own) = self.replicas.remove(&range) {
            self.erased.insert(range, own.id);
        }
    }

    /// What a committed entry does to the state of its replica. Each replica of the range gets the same result.
    pub(super) fn content(&self, range: Range, entry: &Entry) -> Content {
        let ReplicaDisk { log, state, .. } = &self.replicas[&range];
        match Content::of(&entry.payload) {
            Content::Key(key) if !range.keys(state.is_split).contains(&key.0) => Content::Skipped,
            Content::Split if state.is_split || is_moving(&log.membership) => Content::Skipped,
            content => content,
        }
    }

    /// Gives the upper keys of a range to a new replica with the same members. Returns its range, unless the server has
    /// already received it as a snapshot, or has erased it.
    pub(super) fn split(&mut self, range: Range) -> Option<Range> {
        let child = range.child()?;
        let parent = self.replicas.get_mut(&range)?;
        parent.state.is_split = true;
        let keys = parent.state.keys.split_off(&Key(*child.keys(false).start()));
        let mut new = ReplicaDisk::bootstrap(parent.id, parent.log.membership.clone(), keys);
        match self.replicas.get(&child) {
            // A message of the new range has arrived first. The replica may have voted since then.
            Some(early) if early.id == new.id && early.is_empty() => {
                new.log.hard_state.term = new.log.hard_state.term.max(early.log.hard_state.term);
                new.log.hard_state.vote = early.log.hard_state.vote;
            }
            _ if self.is_new(child, new.id) => {}
            _ => return None,
        }
        self.replicas.insert(child, new);
        Some(child)
    }
}

pub(super) fn is_moving(membership: &Membership) -> bool {
    membership.is_joint() || !membership.learners.is_empty()
}
