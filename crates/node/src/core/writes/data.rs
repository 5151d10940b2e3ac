//! Drives a replica of a data range: its leader reports writes to the root, and notes the decisions.

use std::time::Duration;

use etcd::Request;
use etcd::split::{LeaderFacts, Report};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use raft::{LogIndex, Payload, RoleKind, Term};

use super::patience;
use crate::core::Fatal;
use crate::core::range::table::state_error;
use crate::core::range::{Group, Turn};

/// The number of regular reports within the patience of the coordinator.
const REPORTS_PER_PATIENCE: u32 = 3;
/// A leader that cannot commit an entry for this many election timeouts takes part in no transaction, so that it does not
/// hold up other ranges.
const STUCK_AFTER_TIMEOUTS: u32 = 2;

/// What the core keeps for a replica of a data range.
pub(in crate::core) struct DataReplica {
    pub(in crate::core) root: RangeId,
    /// When the leader sends its next regular report. `None` while it has nothing to say.
    pub(in crate::core) report_at: Option<Duration>,
    /// The term of this leader, and the root's leader and term, for which it has reported.
    reported_for: Option<(Term, NodeId, Term)>,
    /// Whether requests wait for a change of the range or its root.
    pub(in crate::core) has_waiting: bool,
    /// An index at which the root had forgotten a decision whose note is lost.
    forgotten_at: Option<u64>,
    /// The term and index of the entry that makes such writes void. The leader serves when it has applied it.
    pub(in crate::core) voiding: (Term, LogIndex),
}

impl DataReplica {
    pub(super) fn new(root: RangeId) -> Self {
        Self {
            root,
            report_at: None,
            reported_for: None,
            has_waiting: false,
            forgotten_at: None,
            voiding: Default::default(),
        }
    }
}

/// The replica of the root on this node.
#[derive(Clone, Copy)]
pub(super) struct LocalRoot {
    /// Its leader and term. This node counts only while it serves.
    pub(super) leader: Option<(NodeId, Term)>,
    pub(super) applied: u64,
    pub(super) durable: u64,
}

impl<E: Engine> Group<E> {
    /// The root for a data range, and otherwise the range itself. All ranges of a keyspace have the same.
    pub(in crate::core) fn first_range(&self) -> RangeId {
        self.data.as_ref().map_or(self.range, |data| data.root)
    }

    pub(in crate::core) fn is_split(&self) -> bool {
        self.data.is_some() || self.root.is_some()
    }

    fn data_mut(&mut self) -> &mut DataReplica {
        self.data.as_mut().expect("this is a data range")
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Whether the leader of a data range must evaluate this request later.
    pub(in crate::core) fn waits_for_root(&mut self, now: Duration, request: &Request) -> bool {
        let waits = self.group.waits_for_span(request);
        if self.group.data.is_none() {
            return waits;
        }
        let waits = waits
            || (matches!(request, Request::Step(_)) && self.is_stuck(now))
            || self.group.machine.must_wait(now, request, patience(&self.shared.config));
        self.group.data_mut().has_waiting |= waits;
        waits
    }

    fn is_stuck(&self, now: Duration) -> bool {
        let (config, deadline) =
            (&self.shared.config, self.group.routes.deadline_after(self.raft().committed()));
        deadline.is_some_and(|at| {
            at + STUCK_AFTER_TIMEOUTS * config.replica.election_timeout
                <= now + config.request_timeout
        })
    }

    /// Applies the writes that the root has decided. On the leader, continues the waiting requests, and returns the reports
    /// for the root's leader.
    pub(super) fn advance_data(
        &mut self,
        now: Duration,
        root: Option<LocalRoot>,
    ) -> Result<Vec<Report>, Fatal> {
        self.continue_applying(now)?;
        if std::mem::take(&mut self.group.data_mut().has_waiting) {
            self.route_waiting(now);
        }
        let report_at = self.group.data_mut().report_at.take();
        if self.group.role != RoleKind::Leader {
            return Ok(Vec::new());
        }
        // With the writes in flight, the root knows the new size as soon as it has decided them.
        let size_bytes =
            self.group.size_bytes().map_err(state_error)? + self.group.machine.in_flight_bytes();
        let facts = LeaderFacts {
            term: self.group.term.0,
            size_bytes,
            is_unclear: self.group.check.is_unclear,
        };
        let (mut reports, is_due) = (Vec::new(), report_at.is_some_and(|at| at <= now));
        if is_due && self.group.may_propose() {
            let note = self.group.machine.note(now, self.shared.config.replica.election_timeout);
            if let Some(note) = note.map_err(state_error)? {
                self.propose(now, vec![Payload::Data(note)], None);
            }
        }
        if is_due && self.group.machine.is_unsettled(facts) | self.group.busy.is_some() {
            let report = self.group.machine.regular_report(now, facts, self.group.busy.is_some());
            reports.extend(report.filter(|_| !self.is_stuck(now)));
        }
        let leader =
            root.and_then(|root| root.leader).map(|(node, term)| (self.group.term, node, term));
        let is_new = std::mem::replace(&mut self.group.data_mut().reported_for, leader) != leader;
        let view = self.group.machine.view();
        if let Some(writes) = self.group.machine.data_range_mut() {
            is_new.then(|| writes.report_again());
            reports.extend(std::iter::from_fn(|| writes.report(&view, facts)));
        }
        let is_unsettled = || self.group.busy.is_some() || self.group.machine.is_unsettled(facts);
        let next =
            || is_unsettled().then(|| now + patience(&self.shared.config) / REPORTS_PER_PATIENCE);
        self.group.data_mut().report_at = report_at.filter(|_| !is_due).or_else(next);
        Ok(reports)
    }

    /// After a recovery, makes the writes void whose decisions are lost. Returns whether this waits for a checkpoint of the
    /// root. Without one, a restart would replay the root's log, find the decisions, and apply the writes after all.
    pub(super) fn void_lost_writes(&mut self, now: Duration, root: LocalRoot) -> bool {
        let term = self.group.term;
        let may_propose =
            self.group.role == RoleKind::Leader && self.group.data_mut().voiding.0 != term;
        let writes = self.group.machine.data_range().filter(|_| may_propose);
        let Some(note) = writes.and_then(|writes| writes.void_lost_writes(term.0)) else {
            self.group.data_mut().forgotten_at = None;
            return false;
        };
        if root.durable < *self.group.data_mut().forgotten_at.get_or_insert(root.applied) {
            return true;
        }
        if let Ok(proposed) = self.raft_mut().propose(now, vec![Payload::Data(note)]) {
            self.group.data_mut().voiding = (term, proposed.first_index);
        }
        false
    }
}
