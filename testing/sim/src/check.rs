//! The rules that must hold after every event.
//!
//! The checks do not trust the members. They compare them with copies of what was written to their logs, count quorums
//! themselves, and remember all entries and commits that any member has ever had.
//!
//! Each range has its own `Rules`. They identify replicas by their ids, because a node may have several in turn.
//!
//! - Raft, figure 3: at most one leader per term, log matching, leader completeness, state machine safety.
//! - A committed entry is durable on a quorum, and a leader only commits entries of its own term by counting. Term and
//!   vote never regress, not even after a restart. There is at most one uncommitted membership change.
//! - What a member promises in a message is on its disk (`check/sent.rs`).
//! - A reopened log contains everything that was durable. Of the later writes, it may contain the oldest ones, each
//!   completely or not at all ([`cluster`](crate::cluster)).
//! - All responses and watch events of a keyspace are consistent with a single strictly serializable store
//!   ([`judge`](crate::judge)).
//! - All replicas apply the same changes at the same revision, have identical states at the same applied index, and skip
//!   no revision.
//! - The commit times in a log never decrease, whatever the clocks show.
//! - After all faults are repaired, the cluster serves requests within a limit, and all replicas have the same state.

mod sent;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use mvcc::Commit;
use raft::multi::Hosted as _;
use raft::{
    Entry, HardState, LogIndex, LogPosition, Membership, Payload, Raft, ReplicaId, RoleKind, Term,
};

use crate::cluster::host::Host;

/// A violation of a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the rule. Shrinking preserves it.
    pub rule: &'static str,
    /// What was observed.
    pub what: String,
    /// The simulated time.
    pub at: Duration,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.6} s: {}", self.rule, self.at.as_secs_f64(), self.what)
    }
}

/// The name of a violated rule and a description. The caller adds the time.
pub(crate) type Finding = (&'static str, String);

pub(crate) fn unreadable(error: impl fmt::Display) -> Finding {
    ("states can be read", error.to_string())
}

/// Adds the place to a finding.
pub(crate) fn in_range(node: NodeId, range: RangeId) -> impl Fn(Finding) -> Finding {
    move |(rule, what)| (rule, format!("n{:x}, range {}: {what}", node.0, range.0))
}

/// A replica at its last check.
struct Checked {
    node: NodeId,
    /// The process of that node.
    incarnation: u64,
    hard_state: HardState,
    membership: Membership,
    /// The index up to which its committed entries have been checked.
    commit: u64,
    /// The next check has nothing to do while this is the same.
    inputs: Option<Inputs>,
}

/// All that the check of a replica depends on: its term, vote and role, the ends of its log, its commit index, the index of its
/// membership, and the number of membership changes in all logs.
type Inputs = (Term, Option<ReplicaId>, RoleKind, [LogPosition; 2], [LogIndex; 2], usize);

/// What a replica has done since its last check.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) has_voted: bool,
    pub(crate) has_committed_as_leader: bool,
    pub(crate) elected_in: Option<Term>,
}

/// What the replicas of one range have ever written, committed and applied.
#[derive(Default)]
pub(crate) struct Rules {
    /// Every replica that has ever run.
    replicas: BTreeMap<ReplicaId, Checked>,
    leaders: BTreeMap<Term, ReplicaId>,
    /// Every entry that was appended to any log: its payload, and the position of the entry before it.
    written: BTreeMap<LogPosition, (Payload, LogPosition)>,
    /// For each of them, the latest commit time up to it.
    times_ms: BTreeMap<LogPosition, u64>,

    /// For each committed entry, its term and the term in which the first member had committed it.
    committed: BTreeMap<LogIndex, (Term, Term)>,
    /// The commit at each revision and the time at which the first member had applied it.
    pub(crate) commits: BTreeMap<i64, (Arc<Commit>, Duration)>,
    revision_max: i64,
    /// The last log position of each candidate, by replica and term.
    asked: BTreeMap<(ReplicaId, Term), LogPosition>,
    /// The last log position of each voter when it has stored its vote, by voter, candidate and term.
    voted_at: BTreeMap<(ReplicaId, ReplicaId, Term), LogPosition>,
    /// The positions of all membership changes in any log, and the members that have appended each.
    changes: BTreeMap<LogPosition, BTreeSet<NodeId>>,
    /// The hash of the state at each applied index and compaction, and the member that has reported it.
    hashes: BTreeMap<u64, BTreeMap<mvcc::Revision, (u32, NodeId)>>,
    pub(crate) states_compared: u64,
    /// The number of entries that were overwritten.
    pub(crate) overwritten: u64,
    /// The number of log truncations.
    pub(crate) truncated: u64,
}

impl Rules {
    pub(crate) fn elections(&self) -> u64 {
        self.leaders.len() as u64
    }

    /// The latest revision that any replica has applied.
    pub(crate) fn revision(&self) -> i64 {
        let known = self.commits.last_key_value().map(|(&revision, _)| revision);
        known.unwrap_or(mvcc::Revision::FIRST.0).max(self.revision_max)
    }

    /// A node has applied this revision. Its commit may be compacted before it can be compared.
    pub(crate) fn applied_revision(&mut self, revision: i64) {
        self.revision_max = self.revision_max.max(revision);
    }

    pub(crate) fn max_committed(&self) -> u64 {
        self.committed.last_key_value().map_or(0, |(index, _)| index.0)
    }

    /// Whether the content of a committed entry after an index is unknown. A power failure has then interrupted its write on the only
    /// replica, and the disk has kept it.
    pub(crate) fn has_unseen_entry_after(&self, index: u64) -> bool {
        let mut committed = self.committed.range(LogIndex(index + 1)..);
        committed
            .any(|(&index, &(term, _))| !self.written.contains_key(&LogPosition { index, term }))
    }

    /// The write batches of the committed entries after an index.
    pub(crate) fn committed_after(
        &self,
        index: u64,
    ) -> impl Iterator<Item = (LogPosition, &bytes::Bytes)> {
        self.committed.range(LogIndex(index + 1)..).filter_map(|(&index, &(term, _))| {
            let position = LogPosition { index, term };
            let (Payload::Data(batch), _) = self.written.get(&position)? else { return None };
            Some((position, batch))
        })
    }

    /// Log matching: two entries with the same position have the same payload and the same predecessor.
    pub(crate) fn appended(
        &mut self,
        id: NodeId,
        mut before: LogPosition,
        entries: &[Entry],
    ) -> Result<(), Finding> {
        for entry in entries {
            if matches!(entry.payload, Payload::Membership(_)) {
                self.changes.entry(entry.position()).or_default().insert(id);
            }
            let mine = (entry.payload.clone(), before);
            let known = self.written.entry(entry.position()).or_insert_with(|| mine.clone());
            if *known != mine {
                let what = format!(
                    "member {} has {} after {before}, another member has it after {}",
                    id.0,
                    entry.position(),
                    known.1
                );
                return Err(("log matching", what));
            }
            self.time_follows(before, entry)?;
            before = entry.position();
        }
        Ok(())
    }

    fn time_follows(&mut self, before: LogPosition, entry: &Entry) -> Result<(), Finding> {
        let latest_ms = self.times_ms.get(&before).copied().unwrap_or(0);
        let time_ms = match &entry.payload {
            Payload::Data(write_batch) => {
                keyspace::times::time_of_entry(write_batch).unwrap_or(latest_ms)
            }
            _ => latest_ms,
        };
        if time_ms < latest_ms {
            let what = format!("{} has the time {time_ms} after {latest_ms}", entry.position());
            return Err(("commit times never decrease", what));
        }
        self.times_ms.insert(entry.position(), time_ms);
        Ok(())
    }

    /// A crash can undo a forced removal together with its term. The next attempt then has the same positions.
    /// Entries that any other member has appended remain known.
    pub(crate) fn forget_membership_entries(&mut self, crashed: NodeId) {
        for (position, members) in &mut self.changes {
            if members.iter().eq([&crashed]) {
                members.clear();
                self.written.remove(position);
            }
        }
    }

    /// All members must apply the same commit at the same revision.
    pub(crate) fn published(
        &mut self,
        id: NodeId,
        commit: &Arc<Commit>,
        now: Duration,
    ) -> Result<(), Finding> {
        let revision = commit.revision.0;
        let (known, _) = self.commits.entry(revision).or_insert_with(|| (Arc::clone(commit), now));
        if known == commit {
            return Ok(());
        }
        let what = format!(
            "revision {revision} is {commit:?} on member {}, but {known:?} on another one",
            id.0
        );
        Err(("identical states", what))
    }

    /// Members that have applied the same entries must have identical states.
    ///
    /// After a disk `was_full`, a compaction may take effect before its entry ([`mvcc::Job::omit_compacted`]). Such a state is compared when it
    /// has reached that entry, and at the end.
    pub(crate) fn state(
        &mut self,
        id: NodeId,
        view: &mvcc::View,
        was_full: bool,
    ) -> Result<(), Finding> {
        let applied = view.applied().index;
        let hash = view.hash().map_err(unreadable)?;
        let known = self.hashes.entry(applied).or_default();
        let any = known.values().next().copied().filter(|_| !was_full);
        match known.insert(view.compacted(), (hash, id)).or(any) {
            Some((other, whose)) if other != hash => {
                let what = format!("{} and {} differ at applied index {applied}", id.0, whose.0);
                Err(("identical states", what))
            }
            known => {
                self.states_compared += u64::from(known.is_some_and(|(_, whose)| whose != id));
                Ok(())
            }
        }
    }

    /// There is at most one uncommitted membership change in each log.
    fn one_change(&self, raft: &Raft) -> Result<(), Finding> {
        let beyond = LogPosition::new(raft.committed().0 + 1, 0);
        let open = self.changes.range(beyond..).map(|(position, _)| position);
        let open: Vec<_> = open.filter(|at| raft.term_at(at.index) == Some(at.term)).collect();
        if open.len() < 2 {
            return Ok(());
        }
        let what = format!(
            "replica {} has {open:?}, but has only committed up to {}",
            raft.id(),
            raft.committed()
        );
        Err(("one membership change at a time", what))
    }

    /// Revisions have no gaps. The first commit after the bootstrap has revision 2.
    pub(crate) fn no_gap(revisions: impl Iterator<Item = i64>) -> Result<(), Finding> {
        for (expected, revision) in (2..).zip(revisions) {
            if revision != expected {
                let what = format!("revision {} is followed by {revision}", expected - 1);
                return Err(("no revision gaps", what));
            }
        }
        Ok(())
    }

    /// Checks a replica after an event on its node.
    pub(crate) fn after_event(
        &mut self,
        hosts: &BTreeMap<NodeId, Host>,
        (host, range): (&Host, RangeId),
        raft: &Raft,
    ) -> Result<Progress, Finding> {
        let (id, ends) = (raft.id(), [raft.truncated(), raft.last()]);
        let indexes = [raft.committed(), raft.membership_index()];
        let inputs =
            Some((raft.term(), raft.vote(), raft.role(), ends, indexes, self.changes.len()));
        let is_same = |last: &Checked| {
            (last.node, last.incarnation, last.inputs) == (host.id, host.incarnation, inputs)
        };
        if self.replicas.get(&id).is_some_and(is_same) {
            return Ok(Progress::default());
        }
        // A new process continues with what is durable. No other replica has received a promise that was not.
        let started = |commit| Checked {
            node: host.id,
            incarnation: host.incarnation,
            hard_state: host.mirror.current(range).hard_state,
            membership: raft.membership().clone(),
            commit,
            inputs,
        };
        let mut checked = match self.replicas.remove(&id) {
            Some(checked) if checked.node != host.id => {
                let what = format!("replica {id} has run on n{:x}", checked.node.0);
                return Err(("the id of a replica is never used again", what));
            }
            Some(checked) if checked.incarnation == host.incarnation => checked,
            earlier => started(earlier.map_or(0, |earlier| earlier.commit)),
        };
        let before = checked.hard_state;
        let (term, vote, commit) = (raft.term(), raft.vote(), raft.committed());
        let seen = HardState { term, vote, commit, leader_support: raft.leader_support() };
        let revoted = seen.term == before.term && before.vote.is_some() && seen.vote != before.vote;
        if seen.term < before.term || revoted {
            let what = format!("replica {id}: {before:?}, then {seen:?}");
            return Err(("term and vote never regress", what));
        }
        let leads = raft.role() == RoleKind::Leader;
        let progress = Progress {
            has_voted: vote.is_some() && vote != before.vote,
            has_committed_as_leader: leads && commit.0 > checked.commit,
            elected_in: (leads && self.leads(raft)?).then_some(term),
        };
        self.one_change(raft)?;
        if let Some(at) = self.commits_are_stable(raft, checked.commit)? {
            let nodes = self.replicas.iter().map(|(&id, other)| (id, other.node));
            let holds = |(_, node): &(_, NodeId)| hosts[node].mirror.latest(range).holds(at);
            let holders = nodes.chain([(id, host.id)]).filter(holds).map(|(id, _)| id).collect();
            is_on_quorum(at, &holders, [&checked.membership, raft.membership()])?;
        }
        (checked.hard_state, checked.commit) = (seen, commit.0.max(checked.commit));
        checked.inputs = inputs;
        if checked.membership != *raft.membership() {
            checked.membership = raft.membership().clone();
        }
        self.replicas.insert(id, checked);
        Ok(progress)
    }

    /// Checks a leader. Returns whether it is new.
    fn leads(&mut self, raft: &Raft) -> Result<bool, Finding> {
        let (id, term) = (raft.id(), raft.term());
        match self.leaders.insert(term, id) {
            Some(leader) if leader == id => return Ok(false),
            Some(other) => {
                let what = format!("replicas {other} and {id} lead term {term}");
                return Err(("one leader per term", what));
            }
            None => {}
        }
        for (&index, &(committed, seen_in)) in self.committed.range(raft.truncated().index..) {
            if seen_in < term && raft.term_at(index) != Some(committed) {
                let what = format!(
                    "replica {id} leads term {term} without {index}@{committed}, committed by term {seen_in}"
                );
                return Err(("leader completeness", what));
            }
        }
        Ok(true)
    }

    /// Committed entries never change. Returns the last one, if no replica has committed it before.
    fn commits_are_stable(
        &mut self,
        raft: &Raft,
        checked: u64,
    ) -> Result<Option<LogPosition>, Finding> {
        let (id, commit, known) = (raft.id(), raft.committed(), self.max_committed());
        for index in (checked + 1).max(raft.truncated().index.0)..=commit.0 {
            let index = LogIndex(index);
            let Some(term) = raft.term_at(index) else {
                return Err((
                    "committed entries never change",
                    format!("entry {index} is not in the log"),
                ));
            };
            let (first, _) = *self.committed.entry(index).or_insert((term, raft.term()));
            if first != term {
                let what = format!("entry {index} has term {first}, but {term} on replica {id}");
                return Err(("committed entries never change", what));
            }
        }
        let Some(term) = raft.term_at(commit) else { return Ok(None) };
        if commit.0 <= known || commit == raft.truncated().index {
            return Ok(None);
        }
        if raft.role() == RoleKind::Leader && term != raft.term() {
            let what = format!("replica {id} leads {} and commits {commit}@{term}", raft.term());
            return Err(("leaders only count entries of their own term", what));
        }
        Ok(Some(LogPosition { index: commit, term }))
    }
}

/// A committed entry is durable on a quorum of the membership before or after the event.
fn is_on_quorum(
    at: LogPosition,
    holders: &BTreeSet<ReplicaId>,
    memberships @ [_, after]: [&Membership; 2],
) -> Result<(), Finding> {
    if memberships.iter().any(|membership| is_quorum(membership, |id| holders.contains(id))) {
        return Ok(());
    }
    Err((
        "durable quorum",
        format!("{at} is committed, but only {holders:?} of {after} hold it on disk"),
    ))
}

pub(crate) fn is_quorum(membership: &Membership, has: impl Fn(&ReplicaId) -> bool) -> bool {
    let is_majority = |voters: &BTreeSet<ReplicaId>| {
        voters.is_empty() || 2 * voters.iter().filter(|id| has(id)).count() > voters.len()
    };
    is_majority(&membership.voters) && is_majority(&membership.voters_outgoing)
}
