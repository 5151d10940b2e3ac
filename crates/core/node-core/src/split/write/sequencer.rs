//! Drives the sequencer of a split keyspace: its leader proposes decisions, and coordinates transactions.

use std::collections::BTreeMap;
use std::time::Duration;

use keyspace::split::{
    Coordinator, CoordinatorAction, DistributedTxn, Layout, RangeRow, Reports, SubrequestId,
};
use keyspace::{Command, Error};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use raft::{LogIndex, Payload};

use super::patience;
use crate::backpressure::QUEUES_OF_CHANGES;
use crate::range::flight::InFlightBytes;
use crate::range::table::state_error;
use crate::range::{Group, Turn};
use crate::split::split_or_merge::MergePolicy;
use crate::{CoreConfig, Fatal, Origin};

/// The number of rounds of decisions that a sequencer has in flight. Later reports wait, and share the next round, because each
/// round costs messages and a sync on all nodes of the keyspace.
const ROUNDS_MAX: usize = 2;
/// The maximum number of entries in a round.
const ROUND_ENTRIES_MAX: usize = 64;
/// A round ends with the entry at which it reaches this size. So consensus has room for all rounds in flight.
const ROUND_BYTES: usize = 4 << 20;

/// A client of a transaction.
pub(crate) struct TxnClient {
    origin: Origin,
    /// Its request must be evaluated by then.
    deadline: Duration,
    _memory: InFlightBytes,
}

/// What the core keeps for a replica of a sequencer.
pub(crate) struct SequencerReplica {
    pub(crate) coordinator: Coordinator<TxnClient>,
    /// The reports of the data ranges. `None` unless this replica leads and serves.
    pub(super) reports: Option<Reports>,
    /// The peer from which each data range has last reported. Its leader there waits for the decisions.
    pub(crate) reporters: BTreeMap<RangeId, NodeId>,
    /// The last entries of the latest rounds, the oldest first.
    rounds: [LogIndex; ROUNDS_MAX],
    /// When the last round has begun, and until when [backpressure](crate::backpressure) holds the next one.
    decided_at: Duration,
    paused_until: Option<Duration>,
    /// Whether some data ranges may not have applied a compaction yet. The sequencer does not hibernate meanwhile.
    pub(crate) is_unsettled: bool,
    pub(crate) merge_policy: MergePolicy,
}

impl SequencerReplica {
    pub(super) fn new(config: &CoreConfig) -> Self {
        let coordinator = Coordinator::new(patience(config), config.machine.limits.clone());
        Self {
            coordinator,
            reports: None,
            reporters: BTreeMap::new(),
            rounds: Default::default(),
            decided_at: Duration::ZERO,
            paused_until: None,
            is_unsettled: true,
            merge_policy: MergePolicy::default(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.coordinator.next_deadline().into_iter().chain(self.paused_until).min()
    }

    /// See [`Reports::restore_layout`].
    pub(crate) fn restore_layout(&mut self, old: &Layout, new: Layout, last_change: u64) {
        if let Some(reports) = &mut self.reports {
            reports.restore_layout(old, new, last_change);
        }
    }

    /// See [`Reports::announce_recoveries`].
    pub(crate) fn announce_recoveries(&mut self, count: u64, fork: keyspace::timelines::Fork) {
        if let Some(reports) = &mut self.reports {
            reports.announce_recoveries(count, fork);
        }
    }

    pub(crate) fn follow(&mut self) {
        self.reports = None;
        self.paused_until = None;
        self.reporters.clear();
        self.merge_policy = MergePolicy::default();
        self.coordinator.follow();
    }
}

impl<E: Engine> Group<E> {
    /// The data ranges that have not applied the compaction of this sequencer.
    pub(super) fn uncompacted(&self) -> Result<Vec<RangeId>, Error> {
        let view = self.machine.view();
        let mut found = Vec::new();
        for span in self.machine.layout().into_iter().flat_map(|layout| layout.ranges()) {
            if RangeRow::of(&view, span.id())?.needs_compaction(&view) {
                found.push(span.id());
            }
        }
        Ok(found)
    }
}

impl<E: Engine> Turn<'_, E> {
    /// Begins a transaction over several ranges. Without a deadline, no client waits.
    pub(crate) fn coordinate(
        &mut self,
        now: Duration,
        mut work: DistributedTxn,
        origin: Origin,
        deadline: Option<Duration>,
    ) {
        let sequencer =
            self.group.range_role.sequencer_mut().expect("only a sequencer has transactions");
        // The headers of the responses to its operations need space, too.
        work.limit_response(origin.response_bytes_max().saturating_sub(work.memory_bytes()));
        let memory = self.shared.flight.charge(self.group.range, work.memory_bytes());
        let client = deadline.map(|deadline| TxnClient { origin, deadline, _memory: memory });
        sequencer.coordinator.begin(
            now,
            work,
            client,
            deadline.unwrap_or(now + self.shared.config.settings.request_timeout),
        );
    }

    /// Begins to decide and to coordinate, if this is a sequencer.
    pub(crate) fn lead_sequencer(&mut self) {
        let Some((sequencer, layout)) =
            self.group.range_role.sequencer_mut().zip(self.group.machine.layout())
        else {
            return;
        };
        sequencer.reports = Some(Reports::new(layout));
        sequencer.rounds = Default::default();
        // A sequencer may wake several times in a term, and each earlier attempt has caused a call.
        sequencer.coordinator.lead(self.group.term.0, self.shared.writes.router.calls_begun());
        self.shared.writes.audiences.concern_all(self.group.range);
    }

    /// Proposes decisions, and answers the clients of transactions. Returns the subrequests for data ranges.
    pub(super) fn advance_sequencer(
        &mut self,
        now: Duration,
    ) -> Result<Vec<(SubrequestId, Command)>, Fatal> {
        let mut subrequests = Vec::new();
        // An attempt that ends lets the sequencer decide more, and a decision may let an attempt begin.
        loop {
            self.take_actions(now, &mut subrequests);
            if !self.decide(now)? {
                return Ok(subrequests);
            }
        }
    }

    /// Whether consensus would accept a round of any size. A refused round loses the transactions that it has accepted. Their next attempts
    /// follow the round that aborts their intents, and so could be refused for ever.
    fn has_room_for_round(&self) -> bool {
        let proposed = self.raft().proposed_bytes();
        // The last entry of a round is shorter than all of `ROUND_BYTES`.
        proposed == 0 || proposed + 2 * ROUND_BYTES <= self.raft().config().uncommitted_bytes_max
    }

    /// Returns whether there was anything to look at.
    fn decide(&mut self, now: Duration) -> Result<bool, Fatal> {
        let may_propose =
            self.group.may_propose() && !self.group.is_corrupt && self.has_room_for_round();
        // A round that only waits for its time costs nothing more. If it counted, later writes would wait twice.
        let ended = if self.group.applying.waits_for_time() {
            self.raft().committed().0
        } else {
            self.group.machine.applied().index
        };
        // The pause is limited, so that the coordinator does not mistake it for the silence of a range.
        let pause = self
            .shared
            .delays
            .delay(self.group.range, &QUEUES_OF_CHANGES)
            .min(patience(&self.shared.config) / 3);
        let Group { range_role, machine, .. } = &mut *self.group;
        let Some(SequencerReplica {
            coordinator,
            reports: Some(reports),
            rounds,
            decided_at,
            paused_until,
            ..
        }) = range_role.sequencer_mut()
        else {
            return Ok(false);
        };
        let are_all_in_flight = rounds[0].0 > ended;
        *paused_until =
            (!pause.is_zero() && now < *decided_at + pause).then_some(*decided_at + pause);
        if !may_propose
            || paused_until.is_some()
            || are_all_in_flight
            || !reports.has_updates(coordinator)
            || machine.clock_refusal(now).is_some()
        {
            return Ok(false);
        }
        let mut payloads = Vec::new();
        let mut bytes = 0;
        while reports.has_updates(coordinator)
            && payloads.len() < ROUND_ENTRIES_MAX
            && bytes < ROUND_BYTES
        {
            if let Some(entry) = machine.decide(now, reports, coordinator).map_err(state_error)? {
                bytes += entry.len();
                payloads.push(Payload::Data(entry));
            }
        }
        if !payloads.is_empty() {
            *decided_at = now;
            self.propose(now, payloads, None);
            let last = self.raft().last().index;
            let rounds =
                &mut self.group.range_role.sequencer_mut().expect("this is a sequencer").rounds;
            // This round replaces the oldest one.
            rounds[0] = last;
            rounds.rotate_left(1);
        }
        Ok(true)
    }

    fn take_actions(&mut self, now: Duration, subrequests: &mut Vec<(SubrequestId, Command)>) {
        // A request that runs again may begin a new transaction, which has further actions.
        while let Some(sequencer) = self.group.range_role.sequencer_mut() {
            let actions = sequencer.coordinator.take_actions(now);
            if actions.is_empty() {
                break;
            }
            for action in actions {
                match action {
                    CoordinatorAction::Send(id, command) => subrequests.push((id, command)),
                    CoordinatorAction::Answer(TxnClient { origin, .. }, answer) => {
                        self.answer(origin, answer)
                    }
                    CoordinatorAction::Again(TxnClient { origin, deadline, .. }, command) => {
                        self.request_until(now, origin, command, deadline)
                    }
                }
            }
        }
    }

    /// Answers the clients of all transactions, because the replica or the process ends.
    pub(crate) fn end_transactions(&mut self) {
        let Some(sequencer) = self.group.range_role.sequencer_mut() else { return };
        sequencer.follow();
        sequencer.coordinator.close();
        for action in sequencer.coordinator.take_actions(Duration::ZERO) {
            match action {
                CoordinatorAction::Send(..) => {}
                CoordinatorAction::Answer(TxnClient { origin, .. }, answer) => {
                    self.answer(origin, answer)
                }
                CoordinatorAction::Again(TxnClient { origin, deadline, .. }, command) => {
                    self.request_waits(origin, command, deadline)
                }
            }
        }
    }
}
