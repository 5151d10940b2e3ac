//! The shards of a process. Each is an actor with its own turns, and the queues between them have seeded delays.
//!
//! A shard can also *stall*, like a thread that gets no processor. Its inputs then wait, in their order.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ::catalog::Catalog as _;
use multiraft::{NodeId, RangeId, Replica};
use mvcc::engine::partition::Partition;
use node_core::{FirstShard, Input, Shard, ShardCount, ShardId, ShardMessage, TaskKind, Token};

use super::host::Engine;
use super::{Cluster, ProcessAction};
use crate::check::Finding;
use crate::check::unreadable;

/// The usual maximum delay of a message between shards.
const DELAY_US: u64 = 300;

/// One in this many messages takes up to a heartbeat interval instead.
const LATE_ONE_IN: u64 = 20;

/// One in this many changes of the catalog stalls a shard, for up to two election timeouts.
const STALL_ONE_IN: u64 = 40;

/// One in this many writes to a split keyspace goes to any shard, as if its frontend had an old layout.
const MISROUTED_ONE_IN: u64 = 10;

/// One in this many writes of a split or a merge stalls a shard.
const SPLIT_MERGE_STALL_ONE_IN: u64 = 4;

/// A shard and its thread.
pub(super) struct Actor {
    pub(super) shard: Shard<Engine>,
    pub(super) flush_at: Option<Duration>,
    pub(super) tick_at: Option<Duration>,
    /// The inputs that wait while it stalls.
    pub(super) stalled: Option<VecDeque<Input<Engine>>>,
    /// When its last message to each shard arrives.
    arrivals: BTreeMap<ShardId, Duration>,
}

/// All shards of a process.
pub(crate) struct Core {
    actors: Vec<Actor>,
    /// A frontend or a snapshot keeps its shard, even if its range is deleted.
    owners: BTreeMap<RangeId, ShardId>,
}

impl Core {
    pub(super) fn new(shards: Vec<Shard<Engine>>) -> Self {
        let actor = |shard| Actor {
            shard,
            flush_at: None,
            tick_at: None,
            stalled: None,
            arrivals: BTreeMap::new(),
        };
        Self { actors: shards.into_iter().map(actor).collect(), owners: BTreeMap::new() }
    }

    pub(super) fn count(&self) -> ShardCount {
        ShardCount::new(self.actors.len()).expect("the node has started")
    }

    pub(super) fn shard(&self, id: ShardId) -> &Shard<Engine> {
        &self.actors[id.0].shard
    }

    pub(super) fn shards(&self) -> impl Iterator<Item = &Shard<Engine>> {
        self.actors.iter().map(|actor| &actor.shard)
    }

    pub(super) fn first(&self) -> &Shard<Engine> {
        self.shard(ShardId::FIRST)
    }

    /// What the first shard knows about the whole node.
    pub(super) fn as_first(&self) -> FirstShard<'_, Engine> {
        self.first().as_first().expect("the shards are in order")
    }

    pub(super) fn is_stalled_for(&self, keyspace: ::catalog::KeyspaceId) -> bool {
        let needed = [ShardId::FIRST, self.count().of(keyspace)];
        needed.iter().any(|shard| self.actors[shard.0].stalled.is_some())
    }

    fn holder(&self, range: RangeId) -> Option<ShardId> {
        self.shards().position(|shard| shard.store().replica(range).is_some()).map(ShardId)
    }

    /// The shard with the replica of a range, or else the first one.
    pub(super) fn with(&self, range: RangeId) -> &Shard<Engine> {
        self.shard(self.holder(range).unwrap_or(ShardId::FIRST))
    }

    pub(super) fn with_mut(&mut self, range: RangeId) -> &mut Shard<Engine> {
        let id = self.holder(range).unwrap_or(ShardId::FIRST);
        &mut self.actors[id.0].shard
    }

    pub(super) fn replica(&self, range: RangeId) -> Option<&Replica> {
        self.shards().find_map(|shard| shard.store().replica(range))
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = (RangeId, &Replica)> {
        self.shards().flat_map(|shard| shard.store().replicas())
    }

    /// The replicas of one shard that have a placement.
    pub(super) fn placed_in(&self, shard: ShardId) -> impl Iterator<Item = (RangeId, &Replica)> {
        self.shard(shard).store().replicas().filter(|&(range, _)| range != ::catalog::SYSTEM_RANGE)
    }

    pub(super) fn machine_of(
        &self,
        range: RangeId,
    ) -> Option<&keyspace::Machine<Partition<Engine>>> {
        self.shards().find_map(|shard| shard.machine_of(range))
    }

    /// The shard that gets the inputs for a range.
    pub(super) fn owner(&mut self, range: RangeId) -> ShardId {
        let known = self.owners.get(&range).copied().or_else(|| self.holder(range));
        let owner = known.unwrap_or_else(|| self.count().of_range(&self.first().catalog(), range));
        if owner != ShardId::FIRST {
            self.owners.insert(range, owner);
        }
        owner
    }

    /// The shard for an input that names a range, or that concerns the whole node.
    fn route(&mut self, input: &Input<Engine>) -> ShardId {
        match input {
            Input::Client(range, ..) | Input::ReadIndex(range, _) => self.owner(range.id),
            // A frontend asks the shard of its keyspace.
            Input::Query(range, ..) => {
                let descriptor = self.first().catalog().descriptor(*range).ok().flatten();
                self.owner(descriptor.and_then(|found| found.sequencer()).unwrap_or(*range))
            }
            Input::Open(range, _)
            | Input::Lag(range, ..)
            | Input::Watched(range, _)
            | Input::MoveLeader(range, ..)
            | Input::SnapshotOffered(range, _)
            | Input::ImportFailed(range) => self.owner(*range),
            Input::SnapshotSent(out, _) => self.owner(out.range),
            Input::SnapshotStaged(_, envelope, _) => self.owner(envelope.range),
            Input::After(_, input) => self.route(input),
            Input::Node(_) => ShardId::FIRST,
            _ => unreachable!("the sender of this input names its shard"),
        }
    }
}

impl Cluster {
    pub(super) fn actor(&mut self, id: NodeId, shard: ShardId) -> Option<&mut Actor> {
        self.process(id)?.core.actors.get_mut(shard.0)
    }

    /// The shards of a node, if it runs.
    pub(super) fn shards_of(&self, id: NodeId) -> impl Iterator<Item = ShardId> + use<> {
        self.core(id).map(Core::count).into_iter().flat_map(ShardCount::all)
    }

    /// Passes an input to the shard that it concerns.
    pub(super) fn step(
        &mut self,
        id: NodeId,
        input: impl Into<Input<Engine>>,
    ) -> Result<(), Finding> {
        let input = input.into();
        let Some(shard) = self.process(id).map(|process| process.core.route(&input)) else {
            return Ok(());
        };
        self.step_shard(id, shard, input)
    }

    pub(super) fn step_all(
        &mut self,
        id: NodeId,
        input: impl Fn() -> Input<Engine>,
    ) -> Result<(), Finding> {
        self.shards_of(id).try_for_each(|shard| self.step_shard(id, shard, input()))
    }

    /// A frontend sends a request for the leader. In a split keyspace, it chooses the shard of the data range.
    pub(super) fn step_write(
        &mut self,
        id: NodeId,
        first: ::catalog::RangeRef,
        token: Token,
        command: keyspace::Command,
    ) -> Result<(), Finding> {
        let Some(core) = self.core(id) else { return Ok(()) };
        let count = core.count();
        let layout = core.machine_of(first.id).and_then(keyspace::Machine::layout);
        if let Some(range) = layout.and_then(|layout| layout.only_range(&command.request))
            && let Some(sequencer) =
                core.first().catalog().descriptor(first.id).map_err(unreadable)?
        {
            let is_misrouted = self.net.draw(MISROUTED_ONE_IN) == 0;
            let shard = if is_misrouted {
                ShardId(self.pick(count.get()))
            } else {
                count.of_data_range(range)
            };
            // Only a stall at the end of a run is long enough for a frontend to notice it.
            let is_stalled =
                self.healed && self.actor(id, shard).is_some_and(|actor| actor.stalled.is_some());
            if shard != count.of(sequencer.keyspace()) && !is_stalled {
                self.tally.count("write sent to a shard without its sequencer");
                return self.step_shard(
                    id,
                    shard,
                    Input::Write(sequencer.keyspace(), first, token, command),
                );
            }
        }
        self.step(id, Input::Client(first, token, command))
    }

    /// A frontend opens a range that it has found in the catalog.
    pub(super) fn step_open(
        &mut self,
        id: NodeId,
        range: RangeId,
        token: Token,
    ) -> Result<(), Finding> {
        let seen = self.core(id).map_or(0, |core| core.first().catalog().applied().index);
        self.step(id, Input::After(seen, Input::Open(range, token).into()))
    }

    pub(super) fn send_messages(
        &mut self,
        id: NodeId,
        from: ShardId,
        messages: Vec<(ShardId, ShardMessage)>,
    ) {
        for (to, message) in messages {
            let is_late = !self.healed && self.net.draw(LATE_ONE_IN) == 0;
            let at = self.now
                + self.draw_us(if is_late { self.plan.profile.heartbeat_us } else { DELAY_US });
            let Some(process) = self.process(id) else { return };
            let arrival = process.core.actors[from.0].arrivals.entry(to).or_default();
            *arrival = at.max(*arrival);
            let at = *arrival;
            // A pause of the process may reorder its actions, so the messages have a queue of their own.
            process.messages.entry((from, to)).or_default().push_back(message);
            self.post_within(id, at, ProcessAction::Message(from, to));
        }
    }

    pub(super) fn deliver_message(
        &mut self,
        id: NodeId,
        from: ShardId,
        to: ShardId,
    ) -> Result<(), Finding> {
        let message =
            self.process(id).and_then(|process| process.messages.get_mut(&(from, to))?.pop_front());
        self.step_shard(id, to, Input::Message(from, message.expect("each message has one action")))
    }

    /// The catalog of a node has changed. Sometimes one of its shards misses that for a while.
    pub(super) fn maybe_stall(&mut self, id: NodeId) {
        self.stall_one_in(id, STALL_ONE_IN);
    }

    /// A node begins the write of a split or a merge. Sometimes the shard of the old range or of the right-hand range continues much later.
    pub(super) fn maybe_stall_split_or_merge(&mut self, id: NodeId) {
        self.stall_one_in(id, SPLIT_MERGE_STALL_ONE_IN);
    }

    fn stall_one_in(&mut self, id: NodeId, one_in: u64) {
        if !self.healed && self.shards_of(id).count() > 1 && self.net.draw(one_in) == 0 {
            let shard = ShardId(self.pick(self.shards_of(id).count()));
            self.stall(id, shard);
            let at = self.now + self.draw_us(2 * self.plan.profile.election_us);
            self.post_within(id, at, ProcessAction::Resume(shard));
        }
    }

    pub(super) fn stall(&mut self, id: NodeId, shard: ShardId) {
        self.tally.count("shard stalled");
        self.trace.story(self.now, format_args!("shard {} of n{:x} stalls", shard.0, id.0));
        if let Some(actor) = self.actor(id, shard) {
            actor.stalled.get_or_insert_default();
        }
    }

    pub(super) fn resume_shard(&mut self, id: NodeId, shard: ShardId) -> Result<(), Finding> {
        let Some(inputs) = self.actor(id, shard).and_then(|actor| actor.stalled.take()) else {
            return Ok(());
        };
        self.trace.story(self.now, format_args!("shard {} of n{:x} continues", shard.0, id.0));
        for input in inputs {
            let is_split_or_merge =
                matches!(&input, Input::TaskDone(task) if task.kind == TaskKind::SplitOrMerge);
            self.step_shard(id, shard, input)?;
            if is_split_or_merge {
                self.observe_split_or_merge(id)?;
            }
        }
        self.flush(id, shard)
    }

    /// Checks that a node does not run a deleted keyspace beside a new one with its name. Both could then have a quorum.
    pub(super) fn check_names(&self, id: NodeId) -> Result<(), Finding> {
        let mut running = BTreeMap::new();
        for shard in self.core(id).into_iter().flat_map(Core::shards) {
            for (range, _) in shard.store().replicas() {
                let Some(placed) = shard.catalog().placed(range).map_err(unreadable)? else {
                    continue;
                };
                let keyspace = placed.keyspace;
                let other = *running.entry(keyspace.name.clone()).or_insert(keyspace.id());
                if other != keyspace.id() && self.catalog_has_used(id, &keyspace.name) {
                    let what = format!(
                        "n{:x} runs {other:?} and {:?} as {}",
                        id.0,
                        keyspace.id(),
                        keyspace.name
                    );
                    return Err(("a node runs one keyspace of a name", what));
                }
            }
        }
        Ok(())
    }

    /// A keyspace that was never ready has had no clients.
    fn catalog_has_used(&self, id: NodeId, name: &str) -> bool {
        self.core(id).is_some_and(|core| core.first().catalog().was_used(name) == Ok(true))
    }
}
