//! A simple model of a node's log, which the simulator updates with each write. The checks trust this model, and not what the
//! node says about its log.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use multiraft::RangeId;
use raft::multi::{GroupId, LeaderSupport};
use raft::{HardState, LogIndex, LogPosition, Term};
use storage::log::{GroupWrite, RecoveredGroup};

/// The group of the log that contains the liveness record. It belongs to no range.
const LIVENESS: GroupId = GroupId(0);

static EMPTY: LazyLock<Mirror> = LazyLock::new(Mirror::default);

/// The model of one replica's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Mirror {
    pub(crate) hard_state: HardState,
    pub(crate) truncated: LogPosition,
    /// The terms of all entries after `truncated`, by index.
    pub(crate) terms: BTreeMap<u64, u64>,
    /// The last support for a leader that was stored, and its term. The replica may have withdrawn it since.
    pub(crate) bound: Option<(Term, LeaderSupport)>,
    /// Whether the node has erased this log. The other fields keep their last values, because messages of the replica may
    /// still be sent or received.
    pub(crate) is_forgotten: bool,
}

impl Mirror {
    /// Updates the model with a write.
    fn apply(&mut self, write: &GroupWrite) {
        if write.forget {
            self.is_forgotten = true;
            return;
        }
        if self.is_forgotten {
            *self = Self::default();
        }
        if let Some(reset) = write.reset {
            self.truncated = reset;
            self.terms.clear();
        }
        if let Some(first) = write.entries.first() {
            self.terms.split_off(&first.index.0);
        }
        self.terms.extend(write.entries.iter().map(|entry| (entry.index.0, entry.term.0)));
        if let Some(hard_state) = write.hard_state {
            self.hard_state = hard_state;
            let bound =
                hard_state.leader_support.map(|leader_support| (hard_state.term, leader_support));
            self.bound = bound.or(self.bound);
        }
        if let Some(to) = write.truncate_to.filter(|to| to.index > self.truncated.index) {
            self.terms = self.terms.split_off(&(to.index.0 + 1));
            self.truncated = to;
        }
    }

    /// The last entry.
    pub(crate) fn last(&self) -> LogPosition {
        self.before(LogIndex(u64::MAX))
    }

    /// Whether the log contains this entry, or has contained it before it was truncated.
    pub(crate) fn holds(&self, at: LogPosition) -> bool {
        at.index <= self.truncated.index || self.terms.get(&at.index.0) == Some(&at.term.0)
    }

    /// The position of the entry before `index`.
    pub(crate) fn before(&self, index: LogIndex) -> LogPosition {
        match self.terms.range(..index.0).next_back() {
            Some((&index, &term)) => LogPosition::new(index, term),
            None => self.truncated,
        }
    }

    /// Whether a reopened log matches the model exactly.
    fn is(&self, found: &RecoveredGroup) -> bool {
        let last = self.terms.last_key_value().map_or(self.truncated.index.0, |(&index, _)| index);
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for (&index, &term) in &self.terms {
            if runs.last().is_none_or(|&(_, run)| run != term) {
                runs.push((index, term));
            }
        }
        let found_runs: Vec<_> =
            found.terms.iter().map(|(index, term)| (index.0, term.0)).collect();
        (found.hard_state, found.truncated, found.last_index.0)
            == (self.hard_state, self.truncated, last)
            && runs == found_runs
    }
}

/// The models of all logs on a node. A node has at most one replica of a range at a time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Mirrors(BTreeMap<RangeId, Mirror>);

impl Mirrors {
    pub(crate) fn apply(&mut self, write: &GroupWrite) {
        self.0.entry(write.group.into()).or_default().apply(write);
    }

    /// The log of a range, even if it was erased.
    pub(crate) fn latest(&self, range: RangeId) -> &Mirror {
        self.0.get(&range).unwrap_or(&EMPTY)
    }

    /// The log of a range. It is empty if it was erased.
    pub(crate) fn current(&self, range: RangeId) -> &Mirror {
        self.0.get(&range).filter(|mirror| !mirror.is_forgotten).unwrap_or(&EMPTY)
    }

    /// The ranges whose logs are not erased.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = RangeId> {
        self.0.iter().filter(|(_, mirror)| !mirror.is_forgotten).map(|(&range, _)| range)
    }

    /// Whether a reopened log matches all models exactly.
    pub(crate) fn are(&self, found: &BTreeMap<GroupId, RecoveredGroup>) -> bool {
        let absent = RecoveredGroup::default();
        let mut ranges = self.ranges().chain(found.keys().map(|&group| group.into()));
        ranges.all(|range| self.current(range).is(found.get(&range.group()).unwrap_or(&absent)))
    }

    /// A start empties a log that is behind its state. Follows this change if the log now begins at another position.
    pub(crate) fn restart(&mut self, range: RangeId, truncated: LogPosition, stored: HardState) {
        let before = self.current(range);
        if before.truncated != truncated {
            let bound = before.bound;
            self.0.insert(
                range,
                Mirror { hard_state: stored, truncated, bound, ..Mirror::default() },
            );
        }
    }
}

/// The writes of ranges, without those of the liveness record.
pub(crate) fn of_ranges(mut groups: Vec<GroupWrite>) -> Vec<GroupWrite> {
    groups.retain(|write| write.group != LIVENESS);
    groups
}
