//! How a shard learns the state of a sequencer on its node.
//!
//! A shard *follows* a sequencer while it has an awake data range of it, or routes its writes. After each change, the sequencer sends a
//! *sequencer update* to these shards, including its own. The update contains a view, so the local sequencer of a data range changes only
//! with an input, and never during an evaluation. The view may be older than the sequencer itself. The protocol allows for that, because
//! any local sequencer can lag.
//!
//! INVARIANT: A sequencer does not hibernate while a shard follows it.
//!
//! INVARIANT: An update leaves a shard after the driver has published its view. So no response is ahead of what frontends read (R3).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use catalog::{KeyspaceId, RangeRef};
use keyspace::Command;
use keyspace::split::Layout;
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use mvcc::{Mirror, View};
use raft::{LogIndex, Term};

use super::Writes;
use crate::range::{Group, ShardState};
use crate::shards::exchange::Parcel;
use crate::split::SplitMessage;
use crate::{Fatal, Shard, ShardId, Token};

/// One leadership of a sequencer. It knows only the reports that it has received itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct SequencerLeader {
    pub(super) node: NodeId,
    term: Term,
}

/// The condition of the replica of a sequencer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalSequencer {
    pub(super) leader: Option<SequencerLeader>,
    pub(super) applied: LogIndex,
    /// The index of its last memtable flush.
    pub(super) durable: LogIndex,
    pub(super) generation: u64,
    /// Whether it receives no more entries.
    pub(super) is_stopped: bool,
    pub(super) is_corrupt: bool,
    pub(super) has_commit_wait: bool,
}

impl LocalSequencer {
    fn of<E: Engine>(sequencer: &Group<E>, shared: &ShardState<E>) -> Self {
        // A leader drops reports until it serves. If it is on this node, the reports can wait for that.
        let leader =
            sequencer.leader.filter(|&leader| leader != shared.config.node || sequencer.serving);
        Self {
            leader: leader.map(|node| SequencerLeader { node, term: sequencer.term }),
            applied: LogIndex(sequencer.machine.applied().index),
            durable: LogIndex(sequencer.machine.state().durable().index),
            generation: sequencer.generation,
            is_stopped: sequencer.is_removed
                || shared.node.marks.log_refuses
                || shared.node.marks.is_removed,
            is_corrupt: sequencer.is_corrupt,
            has_commit_wait: sequencer.commit_wait.is_on,
        }
    }
}

/// The data ranges that a change of their sequencer concerns.
#[derive(Clone, Default)]
enum Concerned {
    #[default]
    All,
    Only(Vec<RangeId>),
}

/// See the [module](self). The default says that the node has no replica.
#[derive(Clone, Default)]
pub(crate) struct SequencerUpdate {
    replica: Option<LocalSequencer>,
    /// The state and the layout. An uninitialized replica has none, but already knows its leader.
    state: Option<(View, Arc<Layout>)>,
    concerned: Concerned,
}

/// The shards that follow a sequencer, and what they know.
#[derive(Default)]
struct Audience {
    shards: BTreeSet<ShardId>,
    told: Option<(LocalSequencer, View)>,
    concerned: Concerned,
}

/// The audiences of the sequencers of this shard.
#[derive(Default)]
pub(crate) struct Audiences(BTreeMap<RangeId, Audience>);

impl Audiences {
    pub(crate) fn add(&mut self, sequencer: RangeId, shard: ShardId) {
        self.0.entry(sequencer).or_default().shards.insert(shard);
        self.concern_all(sequencer);
    }

    pub(crate) fn remove(&mut self, sequencer: RangeId, shard: ShardId) {
        let audience = self.0.get_mut(&sequencer).expect("the shard has followed the sequencer");
        audience.shards.remove(&shard);
        if audience.shards.is_empty() {
            self.0.remove(&sequencer);
        }
    }

    pub(crate) fn contains(&self, sequencer: RangeId) -> bool {
        self.0.contains_key(&sequencer)
    }

    /// A sequencer has changed in a way that concerns all its data ranges.
    pub(crate) fn concern_all(&mut self, sequencer: RangeId) {
        if let Some(audience) = self.0.get_mut(&sequencer) {
            audience.told = None;
            audience.concerned = Concerned::All;
        }
    }

    /// A sequencer has applied an entry.
    pub(crate) fn sequencer_applied(&mut self, sequencer: RangeId, applied: &keyspace::Applied) {
        if applied.ends_epochs {
            self.concern_all(sequencer);
        } else if let Some(Audience { concerned: Concerned::Only(ranges), .. }) =
            self.0.get_mut(&sequencer)
        {
            ranges.extend(&applied.ranges);
        }
    }
}

/// What a shard knows about a sequencer that it follows.
pub(super) struct Followed {
    pub(super) keyspace: KeyspaceId,
    pub(super) shard: ShardId,
    pub(super) replica: Option<LocalSequencer>,
    pub(super) state: Option<SequencerState>,
    /// Until the first update arrives: the writes that wait for it. The driver limits their number.
    pub(super) early_writes: Option<Vec<(RangeRef, Token, Command)>>,
    /// Whether the sequencer was told since its last update that something waits for it.
    is_awaited: bool,
    used_at: Duration,
}

pub(super) struct SequencerState {
    pub(super) mirror: Mirror,
    pub(super) layout: Arc<Layout>,
}

impl Writes {
    /// Begins or continues to follow the sequencer of a keyspace.
    pub(super) fn follow(
        &mut self,
        now: Duration,
        sequencer: RangeId,
        keyspace: KeyspaceId,
    ) -> &mut Followed {
        let followed = self.sequencers.entry(sequencer).or_insert_with(|| {
            let shard = self.shards.of(keyspace);
            self.exchange.send(shard, SplitMessage::Follow(sequencer, self.shard));
            Followed {
                keyspace,
                shard,
                replica: None,
                state: None,
                early_writes: Some(Vec::new()),
                is_awaited: false,
                used_at: now,
            }
        });
        followed.used_at = now;
        followed
    }

    /// Stops following the sequencers that nothing here needs, and that nothing has used since this time.
    pub(super) fn unfollow_idle(&mut self, since: Duration) {
        let is_idle = |&(&sequencer, followed): &(&RangeId, &Followed)| {
            followed.used_at <= since
                && followed.early_writes.is_none()
                && self.data_ranges_of(sequencer).next().is_none()
                && !self.exchange.is_silent(followed.shard)
        };
        let mut idle: BTreeSet<_> =
            self.sequencers.iter().filter(is_idle).map(|(&sequencer, _)| sequencer).collect();
        self.router.remove_busy_sequencers(&mut idle);
        for sequencer in idle {
            let followed =
                self.sequencers.remove(&sequencer).expect("the shard follows the sequencer");
            self.exchange.send(followed.shard, SplitMessage::Unfollow(sequencer, self.shard));
            if let Some(state) = followed.state {
                self.router.forget_ranges(&state.layout, None);
                self.retired.push(state.mirror.view().clone());
            }
        }
    }

    pub(super) fn sequencer_state(&self, sequencer: RangeId) -> Option<&SequencerState> {
        self.sequencers.get(&sequencer)?.state.as_ref()
    }

    /// The data ranges of a sequencer that this shard follows.
    pub(crate) fn sequencer_layout(&self, sequencer: RangeId) -> Option<&Layout> {
        self.sequencer_state(sequencer).map(|state| &*state.layout)
    }

    /// The state of a sequencer that this shard follows.
    pub(crate) fn sequencer_view(&self, sequencer: RangeId) -> Option<&View> {
        self.sequencer_state(sequencer).map(|state| state.mirror.view())
    }

    /// Sends a message that may be lost to a sequencer that this shard follows.
    pub(crate) fn tell_sequencer(&mut self, sequencer: RangeId, message: SplitMessage) {
        self.exchange.offer(self.sequencers[&sequencer].shard, message);
    }

    /// Something on the node `own` waits until a sequencer has applied more. Only a commit can use up a subscription, and causes an update.
    pub(crate) fn await_sequencer(&mut self, sequencer: RangeId, own: NodeId) {
        let Some(followed) = self.sequencers.get_mut(&sequencer) else { return };
        let leader = followed.replica.and_then(|replica| replica.leader);
        if !followed.is_awaited && leader.is_none_or(|leader| leader.node != own) {
            followed.is_awaited = true;
            self.tell_sequencer(sequencer, SplitMessage::Awaited(sequencer));
        }
    }

    /// Tells the audience of a sequencer that this node has no replica of it.
    pub(super) fn announce_absence(&mut self, sequencer: RangeId) {
        self.audiences.concern_all(sequencer);
        self.send_sequencer_update(sequencer, &SequencerUpdate::default());
    }

    fn send_sequencer_update(&mut self, sequencer: RangeId, update: &SequencerUpdate) {
        let Some(audience) = self.audiences.0.get(&sequencer) else { return };
        for &shard in &audience.shards {
            self.exchange.offer(shard, SplitMessage::SequencerUpdate(sequencer, update.clone()));
        }
    }
}

impl<E: Engine> ShardState<E> {
    /// Sends the sequencer update of a range, if it has an audience and has changed.
    pub(super) fn announce(&mut self, group: &Group<E>) {
        if !self.writes.audiences.contains(group.range) {
            return;
        }
        let replica = LocalSequencer::of(group, self);
        let view = group.machine.view();
        let audience = self.writes.audiences.0.get_mut(&group.range).expect("it was just found");
        if audience
            .told
            .as_ref()
            .is_some_and(|(told, shown)| *told == replica && shown.is_same(&view))
        {
            return;
        }
        audience.told = Some((replica, view.clone()));
        let update = SequencerUpdate {
            replica: Some(replica),
            state: group.machine.layout().map(|layout| (view, Arc::clone(layout))),
            concerned: std::mem::replace(&mut audience.concerned, Concerned::Only(Vec::new())),
        };
        self.writes.send_sequencer_update(group.range, &update);
    }
}

impl<E: Engine> Shard<E> {
    pub(in crate::split) fn announce_sequencer(&mut self, sequencer: RangeId) {
        match self.groups.get(sequencer) {
            Some(group) => self.shared.announce(group),
            None => self.shared.writes.announce_absence(sequencer),
        }
    }

    /// Takes the messages of another shard. If that shard was silent, it has missed sequencer updates. They are sent again now, because a
    /// sequencer may never have another one.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn receive_parcel(&mut self, from: ShardId, parcel: Parcel<SplitMessage>) {
        let was_silent = self.shared.writes.exchange.receive(from, parcel);
        // broken LeavesSilentShardBehind: let was_silent = false;
        if was_silent {
            for sequencer in self.shared.writes.audiences.0.keys().copied().collect::<Vec<_>>() {
                self.shared.writes.audiences.concern_all(sequencer);
                self.announce_sequencer(sequencer);
            }
        }
    }

    pub(in crate::split) fn handle_sequencer_update(
        &mut self,
        now: Duration,
        sequencer: RangeId,
        update: SequencerUpdate,
    ) -> Result<(), Fatal> {
        let writes = &mut self.shared.writes;
        let Some(followed) = writes.sequencers.get_mut(&sequencer) else { return Ok(()) };
        let keyspace = followed.keyspace;
        let early_writes = followed.early_writes.take();
        let leader = |replica: Option<LocalSequencer>| replica?.leader;
        let has_new_leader = leader(followed.replica) != leader(update.replica);
        let has_new_mirror = followed.state.is_some() != update.state.is_some();
        followed.replica = update.replica;
        followed.is_awaited = false;

        // 1. The state. Responses may have waited for it (R3).
        if let Some(old) = &followed.state {
            writes.router.forget_ranges(&old.layout, update.state.as_ref().map(|(_, new)| new));
        }
        match (&mut followed.state, update.state) {
            (Some(state), Some((view, layout))) => {
                writes.retired.extend(state.mirror.show(view));
                state.layout = layout;
            }
            (state, new) => {
                writes.retired.extend(state.take().map(|old| old.mirror.view().clone()));
                *state =
                    new.map(|(view, layout)| SequencerState { mirror: Mirror::new(view), layout });
            }
        }
        writes.router.check_sequencer(sequencer);

        // 2. The data ranges. A new leader needs all undecided reports again.
        match update.concerned {
            Concerned::Only(ranges) if !has_new_leader && !has_new_mirror => {
                let is_awake = |&range: &RangeId| writes.awake.contains(&(sequencer, range));
                writes.due_data.extend(ranges.into_iter().filter(is_awake));
            }
            _ => {
                for range in writes.data_ranges_of(sequencer).collect::<Vec<_>>() {
                    self.show_sequencer(sequencer, range);
                }
            }
        }

        // 3. The writes that have waited for the first update.
        for (sequencer, token, command) in early_writes.into_iter().flatten() {
            self.write(now, keyspace, sequencer, token, command)?;
        }
        Ok(())
    }

    /// Gives a data range access to the state of its sequencer, if this shard has one.
    pub(super) fn show_sequencer(&mut self, sequencer: RangeId, range: RangeId) {
        let group = self.groups.get_mut(range).expect("the range is awake");
        if let Some(writes) = group.machine.data_range_mut() {
            writes.set_sequencer(
                self.shared.writes.sequencer_state(sequencer).map(|state| state.mirror.reader()),
            );
        }
        self.shared.writes.due_data.insert(range);
    }
}
