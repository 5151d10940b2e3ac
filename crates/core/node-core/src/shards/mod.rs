//! How the shards of a node work together. They share no mutable state, and exchange only [`ShardMessage`]s.
//!
//! ```text
//!     first shard                                                 each other shard
//!     catalog, default, control,   ---- NodeStateUpdate ---->     its ranges
//!     store liveness               <------- Report ----------
//! ```
//!
//! A *node state update* has a view of the catalog, the [view of the node](control::NodeView), the support of the peers, and what the other
//! shards use. A *report* answers it with what this shard uses. Both describe a state, so a later one replaces all earlier ones.
//! They are sent in each heartbeat interval, and at once if the receiver must react. No request of a client waits for either.
//!
//! | part | work |
//! |---|---|
//! | `address` | which shard has a range, and which gets a reply |
//! | `role` | the state that only the first shard has, and the state that only the others have |
//! | `siblings` | in the first shard: what each other shard knows, and whether it is stalled |
//! | `uplink` | in each other shard: the last node state update, and when to report |
//! | `exchange` | carries the messages between the ranges of a split keyspace |
//! | `slots` | lets the shards take turns where a node does one thing at a time |
//! | `first` | connects the first shard with control |
//! | `status` | what the driver reads from the first shard |
//!
//! A shard sees the catalog later than the first one, like a node that lags. `docs/design/shards.md` lists the rules that order the shards.
//!
//! INVARIANT: The driver passes the writes of a turn to the log before it sends the messages of this turn. So the log has a
//! cause before its effect: the creation of a keyspace precedes its first entry.

pub(super) mod address;
pub(super) mod exchange;
mod first;
pub(super) mod role;
mod siblings;
pub(super) mod slots;
pub(super) mod status;
mod uplink;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use catalog::{RangeRef, SYSTEM_RANGE};
use control::{NodeView, Problem, RangeLoad, Usage};
use keyspace::{Error, Request};
use multiraft::{NodeId, RangeId, SupportView};
use mvcc::View;
use mvcc::engine::Engine;

use self::role::ShardRole;
use self::slots::{Slot, SlotRequest};
use super::cluster::lifecycle::CatalogChanges;
use super::peers::contacts::Heard;
use super::{Fatal, Origin, Shard, ShardId};
use crate::boot::Recovered;
use crate::disk::HAND_OVERS_AT_ONCE;
use crate::wire::pb;

/// A message between two shards of a node. The driver must deliver each one, in the order in which its sender has returned them.
pub struct ShardMessage(Body);

impl fmt::Debug for ShardMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Body::NodeStateUpdate(_) => "NodeStateUpdate",
            Body::Report { .. } => "Report",
            _ => "ShardMessage",
        })
    }
}

pub(super) enum Body {
    NodeStateUpdate(Box<NodeStateUpdate>),
    /// It answers this number of node state updates.
    Report {
        report: Box<Report>,
        updates: usize,
    },
    Notice(Notice),
    Slot(SlotRequest),
    Granted(Slot),
    /// See [`control::Command::ReadSource`].
    ReadSource {
        job: u64,
        range: RangeRef,
    },
    Source {
        job: u64,
        result: Result<(View, u64), Error>,
    },
    /// What would be a part of a frame if the receiver were on another node.
    Section(Box<pb::Section>),
    Parcel(exchange::Parcel<super::split::SplitMessage>),
}

/// A message that a shard sends to the first one regularly, so a single one may be dropped.
pub(super) enum Notice {
    /// A request for the catalog.
    Ask(Box<Request>),
    Problems(Vec<Problem>),
    /// The nodes whose voters do not keep up.
    Lagging(BTreeSet<NodeId>),
    Loads(Vec<RangeLoad>),
    Backups(backup::Report),
    /// See [`multiraft::Store::partners`].
    Partners(BTreeSet<NodeId>),
}

/// What the first shard tells another one.
pub(super) struct NodeStateUpdate {
    pub(super) common: Common,
    handover: Handover,
    /// The sum of all shards but the receiver.
    others: Usage,
    /// The number of deletions of keyspaces that all shards but the receiver have handled.
    deleted_by_others: u64,
}

/// The part of a node state update that is the same for all receivers.
#[derive(Clone)]
pub(super) struct Common {
    pub(super) node: Arc<NodeView>,
    pub(super) catalog: CatalogCopy,
    support: Option<SupportView>,
    heard: Vec<Heard>,
}

/// The catalog, as the first shard had it at the end of a turn.
#[derive(Clone)]
pub(super) struct CatalogCopy {
    view: View,
    /// The index up to which it is in the state engine.
    durable: u64,
    /// Changes when the view reads from a new snapshot of the engine.
    snapshot: u64,
    /// See [`control::Control::loading`].
    loading: BTreeSet<RangeId>,
}

/// What has happened to the ranges of one shard since its last node state update.
#[derive(Default)]
pub(super) struct Handover {
    changes: CatalogChanges,
    /// What the disks have of them. The first shard keeps this until the catalog names their keyspaces.
    recovered: BTreeMap<RangeId, Recovered>,
    pub(super) partitions: BTreeSet<u64>,
}

/// What a shard tells the first one.
#[derive(Clone, Default)]
pub(super) struct Report {
    usage: Usage,
    counts: Counts,
    progress: Progress,
}

/// The facts in a report for which the first shard may be waiting.
#[derive(Clone, Default, PartialEq, Eq)]
struct Progress {
    rounds_done: u64,
    /// Replicas wait until the state engine has the catalog up to this index.
    needs_durable: u64,
    deleted_keyspaces: u64,
    state_refuses: bool,
    refused_keyspaces: Vec<u64>,
    /// Whether the shard knows that its node was removed, and waits for no further response.
    may_end: bool,
}

/// What the [status](super::MemberStatus) counts in each shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of ranges that have a replica.
    pub ranges: usize,
    /// How many of them this node leads.
    pub ranges_led: usize,
    /// How many of those it has yet to adapt to their placements.
    pub ranges_unconverged: usize,
    /// The number of ranges that refuse writes, because their replicas differ and no majority has the same data.
    pub ranges_unclear: usize,
    /// The number of corruption checks for which this process has computed a hash.
    pub hashes_computed: u64,
    /// The size of the written memtables that corruption checks keep in memory.
    pub checks_pinned_bytes: usize,
    /// The number of local clients' requests that were not committed in time, or whose leader was lost.
    pub proposals_failed: u64,
    /// The number of splits and merges that this process has applied.
    pub splits_and_merges: u64,
    /// The number of consensus messages for other nodes.
    pub raft_messages: u64,
    /// How often a range lease confirmed leadership for reads.
    pub confirmed_by_lease: u64,
    /// How often a quorum confirmed leadership for reads.
    pub confirmed_by_quorum: u64,
    /// The number of committed entries that leaders have held for commit-wait.
    pub commit_waits: u64,
    /// The sum of these waits.
    pub commit_waited: Duration,
    /// The work that follows the writes.
    pub queues: super::QueueCounts,
}

impl Counts {
    fn add(&mut self, other: &Self) {
        self.queues.add(&other.queues);
        self.ranges += other.ranges;
        self.ranges_led += other.ranges_led;
        self.ranges_unconverged += other.ranges_unconverged;
        self.ranges_unclear += other.ranges_unclear;
        self.hashes_computed += other.hashes_computed;
        self.checks_pinned_bytes += other.checks_pinned_bytes;
        self.proposals_failed += other.proposals_failed;
        self.raft_messages += other.raft_messages;
        self.splits_and_merges += other.splits_and_merges;
        self.confirmed_by_lease += other.confirmed_by_lease;
        self.confirmed_by_quorum += other.confirmed_by_quorum;
        self.commit_waits += other.commit_waits;
        self.commit_waited += other.commit_waited;
    }
}

impl<E: Engine> Shard<E> {
    /// The catalog, as far as this shard knows it.
    #[must_use]
    pub fn catalog(&self) -> View {
        match &self.shared.node {
            ShardRole::First(_) => self.groups[SYSTEM_RANGE].machine.view(),
            ShardRole::Other { uplink, .. } => uplink.catalog().view.clone(),
        }
    }

    /// The index up to which the catalog is in the state engine.
    pub(super) fn catalog_durable(&self) -> u64 {
        match &self.shared.node {
            ShardRole::First(_) => self.groups[SYSTEM_RANGE].machine.state().durable().index,
            ShardRole::Other { uplink, .. } => uplink.catalog().durable,
        }
    }

    /// Whether a thread writes the data of a new keyspace into this range.
    pub(super) fn is_loading(&self, range: RangeId) -> bool {
        match &self.shared.node {
            ShardRole::First(first) => first.control.loading().contains(&range),
            ShardRole::Other { uplink, .. } => uplink.catalog().loading.contains(&range),
        }
    }

    /// What this shard uses.
    fn usage(&self, now: Duration) -> Usage {
        Usage {
            memtable_bytes: self.backlog.memtable_bytes(),
            changed_ranges: self.backlog.changed_ranges(),
            ranges_awake: self.groups.len(),
            pinned_bytes: self.shared.pins.excess_bytes(now, &self.shared.config),
            engine_writes: self.backlog.writes_done(),
            requests: self.shared.split_merge.requests,
            request_at: self.shared.contention.request_at(),
            applied_at: self.applied_at,
            is_splitting_or_merging: !self.shared.split_merge.applying.is_empty(),
            is_behind: !self.ranges.behind.is_empty(),
            is_catching_up: !self.catch_up.is_over(),
            replay: self.quarantine.replay(),
        }
    }

    /// What all shards use, as far as this one knows.
    pub(super) fn total_usage(&self, now: Duration) -> Usage {
        let mut total = self.usage(now);
        total.add(&self.shared.others);
        total
    }

    /// The counts of this shard alone.
    #[must_use]
    pub fn counts(&self) -> Counts {
        Counts {
            ranges: self.shared.store.replica_count(),
            ranges_led: self.ranges.led.len(),
            ranges_unconverged: self.moves.unconverged.len(),
            ranges_unclear: self.shared.checks.unclear().len(),
            hashes_computed: self.shared.checks.hashes_computed(),
            checks_pinned_bytes: self.shared.checks.pinned_bytes(),
            proposals_failed: self.shared.proposals_failed,
            raft_messages: self.shared.raft_messages + self.shared.outbox.messages_sent,
            splits_and_merges: self.shared.split_merge.applied,
            confirmed_by_lease: self.shared.confirmed_by_lease,
            queues: self.queues.counts,
            commit_waits: self.shared.commit_waits,
            commit_waited: self.shared.commit_waited,
            confirmed_by_quorum: self.shared.confirmed_by_quorum,
        }
    }

    pub(super) fn report(&self, now: Duration) -> Report {
        let progress = Progress {
            rounds_done: self.backlog.rounds_done(),
            needs_durable: self.lifecycle.needs_durable,
            deleted_keyspaces: self.shared.deleted_keyspaces,
            state_refuses: self.backlog.lacks_space,
            refused_keyspaces: self.growth.refused().to_vec(),
            may_end: self.marks.is_removed && self.shared.forwarder.is_idle(),
        };
        Report { usage: self.usage(now), counts: self.counts(), progress }
    }

    /// Sends a message. A shard processes its own at once.
    pub(super) fn tell(&mut self, now: Duration, to: ShardId, body: Body) -> Result<(), Fatal> {
        if to == self.shared.shard {
            return self.receive_message(now, to, ShardMessage(body));
        }
        self.shared.output.messages.push((to, ShardMessage(body)));
        Ok(())
    }

    /// Passes a notice to the first shard, unless that has been silent for long.
    pub(super) fn notify(&mut self, now: Duration, notice: Notice) {
        match &self.shared.node {
            ShardRole::First(_) => self.receive_notice(now, ShardId::FIRST, notice),
            ShardRole::Other { uplink, .. } if uplink.is_alive(now) => {
                self.shared
                    .output
                    .messages
                    .push((ShardId::FIRST, ShardMessage(Body::Notice(notice))));
            }
            ShardRole::Other { .. } => {}
        }
    }

    /// Gives up the leaderships of this shard if the first one has been stalled for long.
    ///
    /// The followers replace most leaders much earlier, when the heartbeats of the node stop. But a replica can still win an election
    /// after that, or receive a transfer. It would then serve writes with an old catalog: no replica of its range could move, and
    /// neither could those of its data ranges, which wait for their sequencer. That is less urgent than an outage, so the shard is patient.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn watch_first_shard(&mut self, now: Duration) -> Result<(), Fatal> {
        // broken LeadsWithoutFirstShard: return Ok(());
        let ShardRole::Other { uplink, .. } = &mut self.shared.node else { return Ok(()) };
        if uplink.is_alive(now) {
            return Ok(());
        }
        // The whole process may have been paused, which only a probe can tell.
        let exchange = &mut self.shared.writes.exchange;
        exchange.watch(ShardId::FIRST);
        if !exchange.is_silent(ShardId::FIRST) || !uplink.begin_transfers(now) {
            return Ok(());
        }
        let is_shared = |&range: &RangeId| self.raft_of(range).membership().voters.len() > 1;
        let shared = self.ranges.led.iter().copied().filter(is_shared);
        for range in shared.take(HAND_OVERS_AT_ONCE).collect::<Vec<_>>() {
            self.wake(now, range)?;
            self.yield_if_stalled(now, range, ShardId::FIRST)?;
        }
        Ok(())
    }

    /// Transfers the leadership of a range that needs a silent shard. Its followers still hear from it, so they would not replace it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn yield_if_stalled(
        &mut self,
        now: Duration,
        range: RangeId,
        needed: ShardId,
    ) -> Result<(), Fatal> {
        // broken LeadsBesideStalledSequencer: return Ok(());
        self.shared.writes.exchange.watch(needed);
        if self.shared.writes.exchange.is_silent(needed)
            && let Some(mut turn) = self.turn(range).filter(|turn| turn.group.transfers.is_empty())
            // Before that, a leader does not know which follower has its log.
            && turn.raft().is_term_committed()
        {
            turn.step_down(now, Origin::None)?;
        }
        Ok(())
    }

    pub(super) fn receive_message(
        &mut self,
        now: Duration,
        from: ShardId,
        message: ShardMessage,
    ) -> Result<(), Fatal> {
        match message.0 {
            Body::NodeStateUpdate(update) => self.handle_node_state_update(now, *update)?,
            Body::Report { report, updates } => self.handle_report(now, from, *report, updates)?,
            Body::Notice(notice) => self.receive_notice(now, from, notice),
            Body::Slot(request) => {
                let first = self.shared.node.first_mut().ok_or(Fatal::WrongShard)?;
                if let Some((to, slot)) = first.arbiter.handle(from, request) {
                    self.tell(now, to, Body::Granted(slot))?;
                }
            }
            Body::Granted(slot) => self.slots.granted(slot),
            Body::Parcel(parcel) => self.receive_parcel(from, parcel),
            Body::ReadSource { job, range } => self.read_source(now, job, range)?,
            Body::Source { job, result } => {
                let first = self.shared.node.first_mut().ok_or(Fatal::WrongShard)?;
                first.control.source_read(job, result);
            }
            Body::Section(section) => {
                self.take_section(now, self.shared.config.node, self.process(), *section)?
            }
        }
        Ok(())
    }

    pub(super) fn handle_node_state_update(
        &mut self,
        now: Duration,
        update: NodeStateUpdate,
    ) -> Result<(), Fatal> {
        let NodeStateUpdate { common, mut handover, others, deleted_by_others } = update;

        // 1. The catalog. The old view may be the last user of some files of the engine.
        let snapshot = common.catalog.snapshot;
        let ShardRole::Other { view, uplink } = &mut self.shared.node else {
            return Err(Fatal::WrongShard);
        };
        *view = common.node;
        let old = uplink.handle_catalog(now, common.catalog);
        if old.snapshot != snapshot {
            self.free_with_files(old);
        }
        self.lifecycle.recovered.append(&mut handover.recovered);
        self.ranges.partitions.append(&mut handover.partitions);
        self.shared.catalog_changes.merge(handover.changes);

        // 2. The support, before new replicas ask for it.
        if let Some(support) = common.support {
            self.shared.store.handle_support(now, support);
        }
        self.handle_others(others, deleted_by_others);
        self.handle_catalog(now)?;

        // 3. A shard with idle ranges receives no frames, so it would never notice that a peer has returned.
        for heard in common.heard {
            self.heard(now, heard);
        }
        self.handle_view(now)?;

        // 4. Inputs that have waited for this catalog.
        for (index, input) in std::mem::take(&mut self.postponed) {
            self.step(now, super::Input::After(index, input))?;
        }
        Ok(())
    }

    fn handle_others(&mut self, others: Usage, deleted_keyspaces: u64) {
        if others.engine_writes != self.shared.others.engine_writes {
            self.engine_changes();
        }
        if let Some(at) = others.request_at {
            self.shared.contention.other_shard_had_request(at);
        }
        self.shared.others = others;
        let mut released = self.lifecycle.others_have_deleted(deleted_keyspaces);
        self.shared.catalog_changes.ranges.append(&mut released);
    }

    /// Lets the ranges react to the changes in the view of the node.
    pub(super) fn handle_view(&mut self, now: Duration) -> Result<(), Fatal> {
        let new = self.shared.node.marks;
        let old = std::mem::replace(&mut self.marks, new);
        if new == old {
            return Ok(());
        }
        if new.nodes != old.nodes {
            self.moves.unconverged.extend(&self.ranges.led);
        }
        if new.clock_jumps != old.clock_jumps {
            self.moves.unconverged.extend(&self.ranges.led);
            self.moves.after_clock_jump.clone_from(&self.ranges.led);
        }
        if new.relays != old.relays {
            self.handle_relays(now);
        }
        // In both cases, this node will not apply the entries for which responses wait.
        if (new.log_refuses && !old.log_refuses) || (new.is_removed && !old.is_removed) {
            self.answer_without_applying();
        }
        if new.is_log_too_long && !new.is_disk_full && new.measurements != old.measurements {
            self.shorten_log(now)?;
        }
        if new.is_disk_full && !old.is_disk_full {
            self.disk_fills(now)?;
        }
        if new.measurements != old.measurements {
            // The regular duties need the wall-clock time and the size of the disk.
            if old.measurements == 0 {
                self.timers.start_duties(now, self.shared.node.is_first());
            }
            self.disks_measured(now)?;
        }
        Ok(())
    }

    /// Adds the messages for other shards to the output. This ends a turn.
    pub(super) fn send_messages(&mut self, now: Duration) {
        let report = self.report(now);
        match &mut self.shared.node {
            ShardRole::First(_) => {
                // The other messages of this turn may depend on the catalog.
                for (to, update) in self.due_node_state_updates(&report) {
                    let message = ShardMessage(Body::NodeStateUpdate(update.into()));
                    self.shared.output.messages.insert(0, (to, message));
                }
            }
            ShardRole::Other { uplink, .. } => {
                if let Some(body) = uplink.report(now, report) {
                    self.shared.output.messages.push((ShardId::FIRST, ShardMessage(body)));
                }
            }
        }
        // The driver takes the snapshots to send after the flush. All other slots have had their chance.
        self.slots.release_unused(|slot| self.outgoing.waits_for(slot));
        let messages = &mut self.shared.output.messages;
        for request in self.slots.take_requests() {
            messages.push((ShardId::FIRST, ShardMessage(Body::Slot(request))));
        }
        let exchange = &mut self.shared.writes.exchange;
        for (to, parcel) in exchange.take_parcels(now) {
            messages.push((to, ShardMessage(Body::Parcel(parcel))));
        }
        for section in self.shared.frames.take_sections(self.shared.config.node) {
            let to = self.shared.config.settings.shards.at(address::Address(section.address));
            // Like a frame, a section may be lost.
            exchange.watch(to);
            if !exchange.is_silent(to) {
                messages.push((to, ShardMessage(Body::Section(section.into()))));
            }
        }
    }
}
