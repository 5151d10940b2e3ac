//! Writes to split keyspaces. The protocol is in [`keyspace::split`]; this module connects its parts with the ranges of a node.
//!
//! ```text
//!     client --> sequencer on this node --one range--> router --> leader of the data range --report--> leader of the sequencer
//!                     |                                  ^                                                    |
//!                     `--several--> coordinator ---------'     each replica applies <-- its local sequencer <-'
//! ```
//!
//! | part | work |
//! |---|---|
//! | `calls`, `router` | take the writes of clients, and find the leader of their data range |
//! | `sequencer_update` | shows a sequencer to the shards with its data ranges |
//! | `data` | applies decided writes; on the leader, sends reports and proposes resolution records |
//! | `sequencer` | on the leader, proposes decisions and coordinates transactions |
//!
//! A sequencer and its data ranges never call each other, because they can be in different shards. They exchange [`SplitMessage`]s.

mod calls;
mod data;
mod router;
mod sequencer;
mod sequencer_update;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use catalog::{Catalog as _, Placed};
use keyspace::split::{DataRange, Report, SubrequestId};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use mvcc::engine::Engine;
use prost::Message as _;

pub use self::calls::Redirect;
pub(crate) use self::data::DataReplica;
pub(crate) use self::router::CallId;
use self::router::{Call, Router};
pub(crate) use self::sequencer::SequencerReplica;
pub(crate) use self::sequencer_update::SequencerUpdate;
use self::sequencer_update::{Audiences, Followed};
use super::{RangeRole, SplitMessage};
use crate::peers::subscriptions::Waiter;
use crate::range::table::state_error;
use crate::range::{Group, ShardState, Turn};
use crate::shards::exchange::Exchange;
use crate::wire::pb;
use crate::{Address, CoreConfig, Fatal, Problem, ProblemKind, Shard, ShardCount, ShardId, Token};

/// A range is stalled if a write has waited for this many election timeouts. An election takes up to two.
const STALLED_AFTER_TIMEOUTS: u32 = 3;

/// For how long an attempt or a hold survives the silence of the other side (T4).
fn patience(config: &CoreConfig) -> Duration {
    config.replica.election_timeout / 2
}

/// The recipient of the answer to a call of the router.
pub(crate) enum Recipient {
    Client(Token),
    Coordinator(SubrequestId),
}

/// What the data ranges of one keyspace have used of the current turn. They share it, so that splitting gains no larger share of the core.
#[derive(Default)]
pub(crate) struct TurnUsage {
    pub(crate) requests: u64,
    pub(crate) work_bytes: u64,
    /// The work for small queries. It counts separately, so that readers cannot stop the writes.
    query_bytes: u64,
    urgent_query_bytes: u64,
}

impl TurnUsage {
    /// The work so far for queries like this one. Lists must not push the pages of synced watches to the worker threads.
    pub(crate) fn query_bytes(&mut self, is_urgent: bool) -> &mut u64 {
        if is_urgent { &mut self.urgent_query_bytes } else { &mut self.query_bytes }
    }
}

/// What a shard keeps for all split keyspaces.
pub(crate) struct Writes {
    shard: ShardId,
    shards: ShardCount,
    pub(crate) router: Router<Recipient>,
    pub(crate) exchange: Exchange<SplitMessage>,
    pub(crate) audiences: Audiences,
    /// The sequencers that this shard follows.
    sequencers: BTreeMap<RangeId, Followed>,
    /// Their old views, for another thread to free.
    retired: Vec<View>,
    /// The ranges of split keyspaces that are awake, each after its sequencer.
    awake: BTreeSet<(RangeId, RangeId)>,
    /// The data ranges and the sequencers that had an event.
    due_data: BTreeSet<RangeId>,
    due_sequencers: BTreeSet<RangeId>,
    /// By sequencer.
    pub(crate) shares: BTreeMap<RangeId, TurnUsage>,
}

impl Writes {
    pub(crate) fn new(shard: ShardId, config: &CoreConfig) -> Self {
        Self {
            shard,
            shards: config.settings.shards,
            router: Router::new(shard, config.settings.request_timeout),
            exchange: Exchange::new(shard, config.settings.shards, config.replica.election_timeout),
            audiences: Audiences::default(),
            retired: Vec::new(),
            sequencers: BTreeMap::new(),
            awake: BTreeSet::new(),
            due_data: BTreeSet::new(),
            due_sequencers: BTreeSet::new(),
            shares: BTreeMap::new(),
        }
    }

    pub(crate) fn has_work(&self) -> bool {
        self.exchange.has_arrived()
            || !(self.due_data.is_empty() && self.due_sequencers.is_empty())
            || self.router.has_work()
            || self.must_free_views()
    }

    /// Whether old views wait to be freed. A view pins files of all ranges, so freeing it cannot wait for the next write.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn must_free_views(&self) -> bool {
        // broken KeepsViewOfIdleSequencer: return false;
        !self.retired.is_empty()
    }

    #[cfg(test)]
    pub(crate) fn has_views(&self) -> bool {
        !(self.retired.is_empty() && self.sequencers.is_empty())
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        if self.has_work() {
            return Some(Duration::ZERO);
        }
        self.router.next_deadline().into_iter().chain(self.exchange.next_deadline()).min()
    }

    fn data_ranges_of(&self, sequencer: RangeId) -> impl Iterator<Item = RangeId> {
        let all = self.awake.range((sequencer, RangeId(0))..=(sequencer, RangeId(u64::MAX)));
        all.map(|&(_, range)| range).filter(move |&range| range != sequencer)
    }

    /// Whether the protocol needs nothing more from a range, so that it may hibernate.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn is_settled<E: Engine>(&self, group: &Group<E>) -> bool {
        let is_settled = match &group.range_role {
            RangeRole::Whole => true,
            RangeRole::Sequencer(sequencer) => !sequencer.is_unsettled,
            // The sequencer keeps a decision until the range reports its resolution record (W8).
            RangeRole::Data(data) => {
                data.report_at.is_none()
                    && group.machine.data_range().is_none_or(DataRange::is_recorded)
            }
        };
        // broken FollowedSequencerHibernates: return is_settled;
        is_settled && !self.audiences.contains(group.range)
    }
}

impl<E: Engine> Shard<E> {
    /// Connects a state that was just opened or installed with the other ranges of its keyspace. A data range has a `sequencer`.
    pub(crate) fn connect_range(
        &mut self,
        now: Duration,
        range: RangeId,
        sequencer: Option<RangeId>,
    ) -> Result<(), Fatal> {
        let group = self.groups.get_mut(range).expect("the range is awake");
        group.machine.read_role().map_err(state_error)?;
        if let Some(sequencer) = sequencer {
            // A snapshot replaces the state, but the replica keeps its role.
            if !group.is_data_range() {
                group.range_role = RangeRole::Data(Box::new(DataReplica::new(sequencer)));
            }
            self.shared.writes.awake.insert((sequencer, range));
            self.shared.writes.follow(now, sequencer, group.keyspace_id);
            self.show_sequencer(sequencer, range);
        } else if group.machine.layout().is_some() {
            match group.range_role.sequencer_mut() {
                // The snapshot may contain a compaction.
                Some(sequencer) => sequencer.is_unsettled = true,
                None => {
                    group.range_role =
                        RangeRole::Sequencer(Box::new(SequencerReplica::new(&self.shared.config)))
                }
            }
            self.shared.writes.awake.insert((range, range));
            self.shared.writes.audiences.concern_all(range);
        }
        Ok(())
    }

    /// The state of a range was closed.
    pub(crate) fn disconnect_range(&mut self, group: &Group<E>) {
        self.shared.writes.awake.remove(&(group.first_range(), group.range));
        self.shared.writes.announce_absence(group.range);
    }

    /// Processes the events of all split keyspaces. Their consequences are output of the store, or mark other ranges.
    pub(crate) fn advance_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        self.shared.writes.router.tick(now);
        if !self.shared.writes.has_work() {
            return Ok(());
        }
        // Each step produces the input of the next one. So a report reaches a local sequencer in the turn in which its write is committed.
        //
        // 1. Data ranges apply decided writes, answer them, and report new ones.
        self.deliver_split_messages(now)?;
        while let Some(range) = self.shared.writes.due_data.pop_first() {
            self.advance_data(now, range)?;
        }
        // 2. Their reports reach the sequencers, and their answers reach clients and coordinators.
        self.deliver_split_messages(now)?;
        self.take_answers(now)?;
        // 3. Sequencers decide, and their coordinators begin the next rounds.
        while let Some(sequencer) = self.shared.writes.due_sequencers.pop_first() {
            for (id, command) in
                self.complete_turn(now, sequencer, |turn| turn.advance_sequencer(now))?
            {
                let call = Call {
                    client: Recipient::Coordinator(id),
                    sequencer,
                    range: id.range,
                    command,
                };
                self.shared.begin_call(now, self.groups[sequencer].keyspace_id, call);
            }
        }
        // 4. The router sends the new calls, and those that a node has refused. It needs the latest layouts.
        self.deliver_split_messages(now)?;
        for call in self.shared.writes.router.take_unsent() {
            self.send_call(now, call);
        }
        if !self.shared.writes.retired.is_empty() {
            let views = std::mem::take(&mut self.shared.writes.retired);
            self.free_with_files(views);
        }
        self.deliver_split_messages(now)
    }

    /// Works on a range, if it is awake, and leaves no mark that would cause the same work again.
    fn complete_turn<T: Default>(
        &mut self,
        now: Duration,
        range: RangeId,
        work: impl FnOnce(&mut Turn<'_, E>) -> Result<T, Fatal>,
    ) -> Result<T, Fatal> {
        let Some(mut turn) = self.turn(range) else { return Ok(T::default()) };
        let result = work(&mut turn)?;
        turn.begin_reads(now)?;
        turn.begin_transfer(now)?;
        turn.shared.announce(turn.group);
        self.touched.remove(range);
        Ok(result)
    }

    fn advance_data(&mut self, now: Duration, range: RangeId) -> Result<(), Fatal> {
        let Some(sequencer) = self.groups.get(range).map(Group::first_range) else { return Ok(()) };
        let own = self.shared.config.node;
        let local = self.shared.writes.sequencers[&sequencer].replica;
        let (reports, needs_memtable_flush) = self.complete_turn(now, range, |turn| {
            let reports = turn.advance_data(now, local)?;
            let needs_memtable_flush = match local {
                Some(local) => turn.abort_lost_writes(now, local),
                None => false,
            };
            Ok((reports, needs_memtable_flush))
        })?;
        let waits = |group: &Group<E>| group.range_role.data().is_some_and(|data| data.has_waiting);
        if self.groups.get(range).is_some_and(waits) {
            self.shared.writes.await_sequencer(sequencer, own);
        }
        if needs_memtable_flush {
            self.shared.writes.tell_sequencer(sequencer, SplitMessage::MemtableFlush(sequencer));
        }
        // Without a leader the reports are lost. The range resends them for the next one.
        let Some(leader) = local.and_then(|local| Some(local.leader?.node)) else { return Ok(()) };
        for report in reports {
            if leader == own {
                self.shared
                    .writes
                    .tell_sequencer(sequencer, SplitMessage::Report(sequencer, own, report));
            } else {
                let report = pb::WriteReport { sequencer: sequencer.0, report };
                let address = Address::of(self.groups[range].keyspace_id);
                self.shared
                    .frames
                    .first(leader, address, report.encoded_len())
                    .write_reports
                    .push(report);
            }
        }
        Ok(())
    }

    /// A request waits until the local replica of a range has applied more.
    pub(crate) fn subscribe(&mut self, now: Duration, range: RangeId) {
        if let Some(group) = self.groups.get_mut(range) {
            self.shared.subscribe(now, group, Waiter::Request);
        }
    }

    /// Takes the report of a data range, if this node leads its sequencer.
    pub(super) fn receive_report(
        &mut self,
        now: Duration,
        sequencer: RangeId,
        from: NodeId,
        report: Report,
    ) -> Result<(), Fatal> {
        self.wake(now, sequencer)?;
        let Some(Group { range_role, machine, .. }) = self.groups.get_mut(sequencer) else {
            return Ok(());
        };
        let Some(layout) = machine.layout() else { return Ok(()) };
        let Some(SequencerReplica { reports: Some(reports), reporters, coordinator, .. }) =
            range_role.sequencer_mut()
        else {
            return Ok(());
        };
        if from == self.shared.config.node {
            reporters.remove(&report.range());
        } else if reporters.insert(report.range(), from) != Some(from) {
            // The range may have been merged. A new leader may wait for decisions that only the previous one was told.
            reporters.retain(|&range, _| layout.range(range).is_some());
            self.shared.outbox.hurry(from);
        }
        reports.receive(now, report, coordinator);
        self.shared.writes.due_sequencers.insert(sequencer);
        Ok(())
    }

    /// Lets leaders report new sizes and apply the compactions of their sequencers, and lets the router avoid silent nodes. The core calls
    /// this regularly.
    pub(crate) fn settle_writes(&mut self, now: Duration) -> Result<(), Fatal> {
        let patience = STALLED_AFTER_TIMEOUTS * self.shared.config.replica.election_timeout;
        self.shared.writes.router.avoid_late_nodes(now, patience);
        for (sequencer, range) in self.shared.writes.awake.clone() {
            if range == sequencer {
                self.wake_uncompacted(sequencer)?;
            } else if self.ranges.led.contains(&range) {
                self.shared.writes.due_data.insert(range);
                self.yield_if_stalled(now, range, self.shared.writes.sequencers[&sequencer].shard)?;
            }
        }
        for range in self.shared.split_merge.applying.clone() {
            if let Some(right_hand) = self.right_hand_of(range) {
                self.yield_if_stalled(
                    now,
                    range,
                    self.shared.writes.shards.of_data_range(right_hand),
                )?;
            }
        }
        self.shared
            .writes
            .unfollow_idle(now.saturating_sub(self.shared.config.settings.range_hibernate_after));
        Ok(())
    }

    /// Wakes the data ranges that this node leads, and that have not applied the compaction of their sequencer.
    fn wake_uncompacted(&mut self, sequencer: RangeId) -> Result<(), Fatal> {
        let group = self.groups.get_mut(sequencer).expect("the sequencer is awake");
        if group.range_role.sequencer().is_none_or(|sequencer| !sequencer.is_unsettled) {
            return Ok(());
        }
        let ranges = group.uncompacted().map_err(state_error)?;
        group.range_role.sequencer_mut().expect("this is a sequencer").is_unsettled =
            !ranges.is_empty();
        let Writes { exchange, shards, .. } = &mut self.shared.writes;
        for range in ranges {
            exchange.offer(shards.of_data_range(range), SplitMessage::Uncompacted(range));
        }
        Ok(())
    }

    /// The data ranges that hold up the writes or the watches of this node.
    pub(crate) fn stalled_ranges(&mut self, now: Duration) -> Result<Vec<Problem>, Fatal> {
        let patience = STALLED_AFTER_TIMEOUTS * self.shared.config.replica.election_timeout;
        let writes = self.shared.writes.router.stalled(now, patience);
        let watches = self.outgoing_queries.holding_up_watches(now, patience);
        let mut found = self.describe_stalled(writes, "writes")?;
        found.extend(self.describe_stalled(watches, "watches")?);
        Ok(found)
    }

    /// One problem for each keyspace whose data ranges hold up `what`. There is none if the sequencer has no leader, which stops
    /// all its ranges, or for a range that was lost.
    fn describe_stalled(&self, ranges: Vec<RangeId>, what: &str) -> Result<Vec<Problem>, Fatal> {
        let has_leader = |sequencer| match self.shared.store.replica(sequencer) {
            Some(own) => own.raft().leader().is_some(),
            None => self
                .shared
                .writes
                .sequencers
                .get(&sequencer)
                .and_then(|sequencer| sequencer.replica?.leader)
                .is_some(),
        };
        let catalog = self.catalog();
        let mut by_sequencer = BTreeMap::<_, Vec<_>>::new();
        for range in ranges {
            if let Some(range) = catalog.descriptor(range).map_err(state_error)?
                && let Some(sequencer) =
                    range.sequencer().filter(|&sequencer| has_leader(sequencer))
                && !range.placement.is_lost(&self.shared.node.nodes.all)
            {
                by_sequencer.entry(sequencer).or_default().push(range);
            }
        }
        let bound = |key: &Bytes| if key.is_empty() { String::new() } else { mvcc::shown_key(key) };
        let mut found = Vec::new();
        for (sequencer, ranges) in by_sequencer {
            let Some(Placed { keyspace, .. }) = self.placed(sequencer)? else { continue };
            let name = &keyspace.name;
            let first = &ranges[0];
            let id = first.id().0;
            let start = bound(&first.start);
            let end = bound(&first.end);
            let others = match ranges.len() - 1 {
                0 => String::new(),
                count => format!(", like {count} more"),
            };
            let text = format!(
                "range {id} of keyspace {name}, with the keys {start}..{end}, holds up {what}{others}"
            );
            let remedy = "`quorate range list` shows its nodes: start those that are down, and check their disks and load";
            found.push(
                Problem::new(ProblemKind::StalledRange, &format!("{name}/{what}"), text, remedy)
                    .of([name]),
            );
        }
        Ok(found)
    }
}

impl<E: Engine> ShardState<E> {
    /// A range has had an event.
    pub(crate) fn mark_split(&mut self, group: &Group<E>) {
        if group.is_data_range() {
            self.writes.due_data.insert(group.range);
        } else if group.is_sequencer() {
            self.writes.due_sequencers.insert(group.range);
        }
        self.announce(group);
    }
}
