//! Drives a replica of a data range: its leader reports writes to the sequencer, and records the decisions.

use std::time::Duration;

use keyspace::Request;
use keyspace::split::{LeaderFacts, Report, WriteId};
use multiraft::RangeId;
use mvcc::engine::Engine;
use raft::multi::Hosted as _;
use raft::{LogIndex, LogPosition, Payload, RoleKind, Term};

use super::patience;
use super::sequencer_update::{LocalSequencer, SequencerLeader};
use crate::Fatal;
use crate::range::table::state_error;
use crate::range::{Group, Turn};

/// The number of regular reports within the patience of the coordinator.
const REPORTS_PER_PATIENCE: u32 = 3;
/// A leader that cannot commit an entry for this many election timeouts takes part in no transaction, so that it does not
/// hold up other ranges.
const STUCK_AFTER_TIMEOUTS: u32 = 2;

/// What the core keeps for a replica of a data range.
pub(crate) struct DataReplica {
    pub(crate) sequencer: RangeId,
    /// When the leader sends its next regular report. `None` while it has nothing to say.
    pub(crate) report_at: Option<Duration>,
    /// The term in which this leader has last reported, and the receiver.
    reported_for: Option<(Term, SequencerLeader)>,
    /// Whether requests wait for a change of the range or its sequencer.
    pub(crate) has_waiting: bool,
    /// An index at which the sequencer had forgotten a decision whose resolution record is lost.
    forgotten_at: Option<LogIndex>,
    /// The term and index of the entry that aborts such writes. The leader serves when it has applied it.
    pub(crate) aborting: Option<(Term, LogIndex)>,
}

impl DataReplica {
    pub(super) fn new(sequencer: RangeId) -> Self {
        Self {
            sequencer,
            report_at: None,
            reported_for: None,
            has_waiting: false,
            forgotten_at: None,
            aborting: None,
        }
    }
}

impl<E: Engine> Group<E> {
    /// Whether the leader of a data range must send regular reports.
    fn has_to_report(&self, facts: LeaderFacts) -> bool {
        self.busy.is_some() || self.machine.is_unsettled(facts)
    }

    fn data_mut(&mut self) -> &mut DataReplica {
        self.range_role.data_mut().expect("this is a data range")
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Whether the leader of a data range must evaluate this request later.
    pub(crate) fn waits_for_sequencer(&mut self, now: Duration, request: &Request) -> bool {
        let waits = self.group.waits_for_span(request);
        if !self.group.is_data_range() {
            return waits;
        }
        let waits = waits
            || (matches!(request, Request::Subrequest(_)) && self.is_stuck(now))
            || self.group.machine.must_wait(now, request, patience(&self.shared.config));
        self.group.data_mut().has_waiting |= waits;
        waits
    }

    /// Whether the oldest uncommitted proposal has waited for [`STUCK_AFTER_TIMEOUTS`].
    fn is_stuck(&self, now: Duration) -> bool {
        let config = &self.shared.config;
        let Some(deadline) = self.group.routes.deadline_after(self.raft().committed()) else {
            return false;
        };
        let proposed_at = deadline.saturating_sub(config.settings.request_timeout);
        now >= proposed_at + STUCK_AFTER_TIMEOUTS * config.replica.election_timeout
    }

    /// Applies the writes that the sequencer has decided. On the leader, continues the waiting requests, and returns the reports
    /// for the sequencer's leader.
    pub(super) fn advance_data(
        &mut self,
        now: Duration,
        sequencer: Option<LocalSequencer>,
    ) -> Result<Vec<Report>, Fatal> {
        // 1. Each replica applies the decided writes. Requests may have waited for that (W1).
        self.continue_applying(now)?;
        self.commit_decided(now);
        if std::mem::take(&mut self.group.data_mut().has_waiting) {
            self.route_waiting(now);
        }
        let report_at = self.group.data_mut().report_at.take();
        if self.group.role != RoleKind::Leader {
            return Ok(Vec::new());
        }
        // With the writes in flight, the sequencer knows the new size as soon as it has decided them.
        let size_bytes =
            self.group.size_bytes().map_err(state_error)? + self.group.machine.in_flight_bytes();
        let facts = LeaderFacts {
            term: self.group.term.0,
            size_bytes,
            is_unclear: self.group.check.is_unclear,
        };

        // 2. At regular times, the leader records the decisions that no write has carried (W7), and reports its state (W8, T4).
        let mut reports = Vec::new();
        let is_due = report_at.is_some_and(|at| at <= now);
        if is_due {
            self.propose_resolution(now)?;
            reports.extend(self.regular_report(now, facts));
        }

        // 3. It reports each committed write at once, and all undecided ones again when either side has a new leadership.
        let receiver = sequencer
            .and_then(|sequencer| sequencer.leader)
            .map(|leader| (self.group.term, leader));
        let is_new_receiver = self.group.data_mut().reported_for != receiver;
        self.group.data_mut().reported_for = receiver;
        let view = self.group.machine.view();
        if let Some(writes) = self.group.machine.data_range_mut() {
            if is_new_receiver {
                writes.report_again();
            }
            while let Some(report) = writes.report(&view, facts) {
                reports.push(report);
            }
        }

        // 4. The timer runs only while there is something to report, so that an idle range can hibernate.
        if report_at.is_some() && !is_due {
            self.group.data_mut().report_at = report_at;
        } else if self.group.has_to_report(facts) {
            let interval = patience(&self.shared.config) / REPORTS_PER_PATIENCE;
            self.group.data_mut().report_at = Some(now + interval);
        }
        Ok(reports)
    }

    /// The sequencer decides only committed writes (W8). So a follower need not wait for the commit notice of its leader.
    fn commit_decided(&mut self, now: Duration) {
        let Some(writes) = self.group.machine.data_range() else { return };
        let WriteId { term, index } = writes.last_decided();
        let decided = LogPosition::new(index, term);
        if decided.index > self.raft().committed() && decided.index <= self.raft().last().index {
            self.raft_mut().learn_commit_in_term(now, decided);
        }
    }

    fn propose_resolution(&mut self, now: Duration) -> Result<(), Fatal> {
        let compaction_delay = self.shared.config.replica.election_timeout;
        if self.group.may_propose()
            && let Some(resolution) =
                self.group.machine.resolution(now, compaction_delay).map_err(state_error)?
        {
            self.propose(now, vec![Payload::Data(resolution)], None);
        }
        Ok(())
    }

    fn regular_report(&mut self, now: Duration, facts: LeaderFacts) -> Option<Report> {
        if !self.group.has_to_report(facts) {
            return None;
        }
        let report = self.group.machine.regular_report(now, facts, self.group.busy.is_some());
        // A leader that cannot commit stays silent, so that the coordinator gives up its attempts.
        if self.is_stuck(now) { None } else { report }
    }

    /// After a recovery, aborts the writes whose decisions are lost. Returns whether this waits for a memtable flush of the
    /// sequencer. Without one, a restart would replay the sequencer's log, find the decisions, and apply the writes after all.
    pub(super) fn abort_lost_writes(&mut self, now: Duration, sequencer: LocalSequencer) -> bool {
        let term = self.group.term;
        let has_proposed = self.group.data_mut().aborting.is_some_and(|(of, _)| of == term);
        let resolution = match self.group.machine.data_range() {
            Some(writes) if self.group.role == RoleKind::Leader && !has_proposed => {
                writes.abort_lost_writes(term.0)
            }
            _ => None,
        };
        let Some(resolution) = resolution else {
            self.group.data_mut().forgotten_at = None;
            return false;
        };
        if sequencer.durable < *self.group.data_mut().forgotten_at.get_or_insert(sequencer.applied)
        {
            return true;
        }
        if let Ok(proposed) = self.raft_mut().propose(now, vec![Payload::Data(resolution)]) {
            self.group.data_mut().aborting = Some((term, proposed.first_index));
        }
        false
    }
}
