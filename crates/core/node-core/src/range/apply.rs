//! Applies committed entries to the state, and starts or stops serving requests when the role changes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use keyspace::Error;
use multiraft::NodeId;
use mvcc::engine::Engine;
use raft::encoding::Encode as _;
use raft::multi::Hosted as _;
use raft::{Entry, Event, LogIndex, LogPosition, Membership, Payload, RoleKind};

use crate::range::table::state_error;
use crate::range::{ShardState, Turn};
use crate::{Fatal, Origin};
use keyspace::split::WriteId;

/// The row of the state that contains the group's membership as of the applied index.
pub(crate) const MEMBERSHIP_ROW: &[u8] = b"raft/membership";

/// Why the membership of a state is not known.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The state engine cannot read the row.
    #[error(transparent)]
    Read(#[from] mvcc::ReadError),
    /// The row does not contain a valid membership.
    #[error(transparent)]
    Malformed(#[from] raft::encoding::Malformed),
}

impl From<MembershipError> for Fatal {
    fn from(error: MembershipError) -> Self {
        Self::State(error.to_string())
    }
}

/// The membership that a state contains, or an empty one if the state is new.
///
/// # Errors
/// If the row cannot be read or decoded.
pub fn stored_membership(view: &mvcc::View) -> Result<Membership, MembershipError> {
    let Some(row) = view.meta_get(MEMBERSHIP_ROW)? else { return Ok(Membership::default()) };
    Ok(Membership::decode(row)?)
}

/// The row that stores a membership.
pub fn membership_row(membership: &Membership) -> (Bytes, Option<Bytes>) {
    (Bytes::from_static(MEMBERSHIP_ROW), Some(membership.encode()))
}

impl<E: Engine> Turn<'_, E> {
    /// Processes events of consensus. Returns the membership changes by the index of their entry.
    pub(crate) fn take_events(
        &mut self,
        now: Duration,
        events: Vec<Event>,
    ) -> BTreeMap<LogIndex, Membership> {
        let mut memberships = BTreeMap::new();
        let mut transfer_ended = false;
        for event in events {
            #[warn(clippy::wildcard_enum_match_arm, reason = "a new variant needs a decision")]
            match event {
                Event::Role { role, term, leader } => {
                    self.role_changed(now, role, term, leader.map(|id| self.node_of(id)));
                }
                Event::TermCommitted { .. }
                | Event::SupportRequested { .. }
                | Event::EntriesLost { .. } => {}
                Event::Membership { index, membership } => {
                    self.set_nodes(&membership);
                    memberships.insert(index, membership);
                }
                Event::TransferEnded { to, outcome } => {
                    let over = |(_, target): &mut (Origin, raft::ReplicaId)| *target == to;
                    let origins: Vec<_> = self.group.transfers.extract_if(.., over).collect();
                    for (origin, _) in origins {
                        let answer = match outcome {
                            raft::TransferOutcome::Yielded => Ok(keyspace::Response::Stored),
                            raft::TransferOutcome::Aborted => Err(Error::Timeout),
                            raft::TransferOutcome::Refused => Err(Error::BadLeaderTransferee),
                        };
                        self.answer(origin, answer);
                    }
                    transfer_ended = true;
                }
                _ => {}
            }
        }
        // Wait until all events are processed. The event that ends this member's leadership may follow the event that
        // ends the transfer, and no request may be evaluated between them.
        if transfer_ended {
            self.route_waiting(now);
        }
        memberships
    }

    fn role_changed(
        &mut self,
        now: Duration,
        role: RoleKind,
        term: raft::Term,
        leader: Option<NodeId>,
    ) {
        let led = self.group.role == RoleKind::Leader && self.group.term == term;
        if !(led && role == RoleKind::Leader) {
            self.hand_over_leases(now);
            self.retire();
        }
        self.log_leader(term, leader);
        let before = std::mem::replace(&mut self.group.leader, leader);
        self.group.role = role;
        self.group.term = term;
        self.shared.writes.audiences.concern_all(self.group.range);
        if let Some(before) = before.filter(|&before| Some(before) != leader) {
            self.read_indexes_lost(now, before);
        }
        if leader.is_some_and(|leader| leader != self.shared.config.node) {
            self.route_waiting(now);
        }
    }

    /// Counts and logs changes of the leader.
    fn log_leader(&mut self, term: raft::Term, leader: Option<NodeId>) {
        if leader.is_some() && leader != self.group.leader {
            self.group.leader_changes += 1;
            let leader = leader.map_or(0, |node| node.0);
            let leader = format_args!("{leader:x}");
            if self.is_logged() {
                tracing::info!(
                    keyspace = self.group.keyspace,
                    range = self.group.range.0,
                    leader,
                    term = term.0,
                    "leader elected"
                );
            }
        } else if leader.is_none() && self.group.leader.is_some() && self.is_logged() {
            tracing::warn!(
                keyspace = self.group.keyspace,
                range = self.group.range.0,
                term = term.0,
                "leader lost"
            );
        }
    }

    /// Stops serving. Proposals that are not applied yet may never be committed.
    pub(crate) fn retire(&mut self) {
        if let Some(to) = self.group.transfer_waits.take() {
            self.group.transfers.retain(|&transfer| transfer != (Origin::None, to));
        }
        self.postpone_long();
        if std::mem::take(&mut self.group.serving) {
            self.group.machine.follow();
            if let Some(sequencer) = self.group.range_role.sequencer_mut() {
                sequencer.follow();
            }
            self.scans_wait();
            self.abort_speculative();
        }
    }

    /// Applies committed entries, in order.
    pub(crate) fn apply(
        &mut self,
        now: Duration,
        entries: Vec<Entry>,
        memberships: Option<&BTreeMap<LogIndex, Membership>>,
    ) -> Result<(), Fatal> {
        self.group.used_at = now;
        self.shared.pins.applied(
            now,
            self.group.range,
            &entries,
            &self.shared.config,
            self.shared.others.pinned_bytes,
        );
        for entry in entries {
            let membership = match &entry.payload {
                Payload::Membership(_) => memberships.and_then(|known| known.get(&entry.index)),
                Payload::Empty | Payload::Data(_) => None,
            };
            if let Some(writes) = self.group.machine.data_range_mut() {
                let id = WriteId { term: entry.term.0, index: entry.index.0 };
                let write_batch =
                    if let Payload::Data(data) = &entry.payload { data } else { &Bytes::new() };
                writes
                    .commit(id, write_batch)
                    .map_err(|error| Fatal::State(format!("entry {}: {error}", id.index)))?;
            }
            self.hold_until_passed(now, &entry);
            self.group.applying.push(entry, membership.cloned());
        }
        self.continue_applying(now)
    }

    /// Applies as many committed entries as one turn of the core allows (see `long.rs`).
    pub(crate) fn continue_applying(&mut self, now: Duration) -> Result<(), Fatal> {
        let turn = self.shared.turn;
        if std::mem::replace(&mut self.group.applying.turn, turn) != turn {
            self.group.applying.left = self.shared.config.settings.apply_at_once;
        }
        if let Some(writes) = self.group.machine.data_range_mut() {
            self.group.applying.undecided =
                writes.first_undecided().map_err(state_error)?.map(|id| LogIndex(id.index));
        }
        self.group.applying.held.release(now);
        let mut last = None;
        while self.group.applying.left > 0
            && let Some((entry, membership)) = self.group.applying.next()
        {
            let position = entry.position();
            let LogPosition { index, term } = position;
            assert_eq!(
                index.0,
                self.group.machine.applied().index + 1,
                "entries are applied without gaps"
            );
            let write_batch = match entry.payload {
                Payload::Empty => Bytes::new(),
                Payload::Data(write_batch) => write_batch,
                Payload::Membership(change) => change.context.clone(),
            };
            let row = membership.as_ref().map(membership_row);
            let machine = &mut self.group.machine;
            self.shared.holds.offer(self.group.range, || machine.view());
            let id = WriteId { term: term.0, index: index.0 };
            if let Some(split_or_merge) =
                machine.split_or_merge_in(id, &write_batch).map_err(state_error)?
            {
                self.group.applying.split_or_merge = Some((position, split_or_merge));
                self.shared.split_merge.applying.insert(self.group.range);
                break;
            }
            if machine.is_long(&write_batch) {
                let insertion = machine.begin_apply(index.0, term.0, write_batch, row);
                self.insert(position, insertion, membership.is_some());
                continue;
            }
            let applied = machine
                .apply_with(now, index.0, term.0, &write_batch, row)
                .map_err(|error| Fatal::State(format!("entry {index}: {error}")))?;
            let left = self.group.applying.left;
            self.group.applying.left = left.saturating_sub(1 + applied.changes());
            self.entry_applied(now, position, membership.is_some(), applied)?;
            last = Some(index);
        }
        last.map_or(Ok(()), |last| self.applied_up_to(now, last))?;
        self.look_for_resolution();
        Ok(())
    }

    /// If the next write has no decision, asks for the committed entries beyond the usual limit. One may have its resolution record (W7).
    #[cfg_attr(feature = "broken", broken::variants)]
    fn look_for_resolution(&mut self) {
        // broken NeverReadsAhead: return;
        if self.group.applying.lacks_decision()
            && self.group.applying.last() < Some(self.raft().committed())
        {
            self.raft_mut().read_ahead();
        }
    }

    /// Publishes the commit of an applied entry, reports changed members, and answers the request that has proposed it.
    pub(crate) fn entry_applied(
        &mut self,
        now: Duration,
        position: LogPosition,
        membership: bool,
        applied: keyspace::Applied,
    ) -> Result<(), Fatal> {
        let range = self.group.range;
        if self.group.serving {
            self.hurry_notices(&applied);
        }
        if let Some(sequencer) = self.group.range_role.sequencer_mut() {
            sequencer.is_unsettled |= applied.compacted.is_some();
            self.shared.writes.audiences.sequencer_applied(range, &applied);
        }
        if let Some(commit) = applied.commit {
            if range == catalog::SYSTEM_RANGE {
                self.shared.catalog_changes.add(&commit, membership);
            }
            self.shared.output.published.push((range, commit));
        }
        if applied.changes_users {
            self.shared.users_changed |= self.is_logged();
            // A node that restarts without a quorum must still know this change of users.
            self.raft_mut().step(now, raft::Input::WriteCommit)?;
        }
        if applied.changes_check {
            self.read_check(true)?;
        }
        self.proposal_applied(position.index, position.term, applied.decision);
        self.retry_overtaken(now, position);
        Ok(())
    }

    /// The leader has applied an entry. Sends commit notices at once to the nodes that need the entry but have no subscription.
    fn hurry_notices(&mut self, applied: &keyspace::Applied) {
        let ShardState { store, outbox, config, .. } = &mut *self.shared;
        let sequencer = self.group.range_role.sequencer();
        // Each node checks users. In a split keyspace, a write is aborted if its leader has missed a lease or an alarm (W3).
        let is_only_decisions = !applied.ranges.is_empty() && !applied.ends_epochs;
        if applied.changes_users || (sequencer.is_some() && !is_only_decisions) {
            let replica = store.replica(self.group.range).expect("a group has its replica");
            for (_, node) in replica.nodes().filter(|&(_, node)| node != config.node) {
                outbox.hurry(node);
            }
        } else if let Some(sequencer) = sequencer {
            for node in applied.ranges.iter().filter_map(|range| sequencer.reporters.get(range)) {
                outbox.hurry(*node);
            }
        }
    }

    /// Reads the latest corruption check, and acts on its result. If it `may_begin` with the last applied entry, this is the
    /// state to hash.
    pub(crate) fn read_check(&mut self, may_begin: bool) -> Result<(), Fatal> {
        let range = self.group.range;
        let own = self.raft().id().get();
        let view = self.group.machine.view();
        let mut check = keyspace::Check::of(&view).map_err(state_error)?;
        self.shared.checks.observe(range, own, &check, may_begin.then_some(view));
        let before = &self.group.check;
        let hashes = std::mem::take(&mut check.hashes);
        let shown = || {
            let node = |id| raft::ReplicaId::new(id).map_or(0, |id| self.node_of(id).0);
            hashes
                .iter()
                .map(|(&id, hash)| format!("{:x}: {hash:08x}", node(id)))
                .collect::<Vec<_>>()
                .join(", ")
        };
        let is_new = |id: &&u64| may_begin && !before.corrupt.contains(id);
        for id in check.corrupt.iter().filter(is_new).filter_map(|&id| raft::ReplicaId::new(id)) {
            let node = self.node_of(id);
            let name = self.shared.node.nodes.get(node).map_or("", |node| &node.name);
            tracing::error!(
                keyspace = self.group.keyspace,
                range = range.0,
                node = format_args!("{:x} ({name})", node.0),
                hashes = shown(),
                "found data inconsistency: the replica on the named node is corrupt. See docs/guides/runbooks.md"
            );
        }
        if check.is_unclear && !before.is_unclear {
            tracing::error!(
                keyspace = self.group.keyspace,
                range = range.0,
                hashes = shown(),
                "found data inconsistency, and no majority has the same data: the keyspace refuses writes. See \
                 docs/guides/runbooks.md"
            );
        }
        if check.corrupt.iter().any(|&id| self.has_replica(id)) {
            self.shared.catalog_changes.ranges.insert(range);
        }
        self.group.is_corrupt |= check.corrupt.contains(&own);
        self.group.check = check;
        if self.group.is_corrupt && range == catalog::SYSTEM_RANGE {
            Err(Fatal::Corrupt)
        } else {
            Ok(())
        }
    }

    fn has_replica(&self, id: u64) -> bool {
        raft::ReplicaId::new(id).is_some_and(|id| self.raft().membership().contains(id))
    }

    /// Shows the entries up to `last` to readers, reports them to consensus, and continues the reads and requests that
    /// waited for them.
    pub(crate) fn applied_up_to(&mut self, now: Duration, last: LogIndex) -> Result<(), Fatal> {
        assert_eq!(last.0, self.group.machine.applied().index, "readers see the reported entry");
        self.group.machine.state_mut().publish();
        self.raft_mut().step(now, raft::Input::Applied(last))?;
        self.complete_confirmed_reads();
        self.serve_if_ready(now)?;
        self.continue_long(now);
        self.admit_writes(now);
        self.limit_log_cache();
        Ok(())
    }

    /// Starts serving when this member leads and has applied an entry of its own term.
    pub(crate) fn serve_if_ready(&mut self, now: Duration) -> Result<(), Fatal> {
        let leads = self.group.role == RoleKind::Leader && !self.group.serving;
        let own_term_applied = self.group.machine.applied().term == self.group.term.0;
        let applied = (self.group.term, LogIndex(self.group.machine.applied().index));
        if leads
            && own_term_applied
            && self
                .group
                .range_role
                .data()
                .is_none_or(|data| data.aborting.is_none_or(|entry| entry <= applied))
        {
            let lead = self.group.machine.lead(now, self.group.term.0);
            lead.map_err(|error| Fatal::State(error.to_string()))?;
            self.group.serving = true;
            self.take_over_leases();
            self.lead_sequencer();
            // With a full disk, the requests that waited for a leader wait until the end of the transfer.
            if !self.hand_over_if_full(now)? {
                self.route_waiting(now);
            }
        }
        Ok(())
    }
}
