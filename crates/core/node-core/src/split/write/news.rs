//! How a shard learns the state of a root on its node.
//!
//! A shard *follows* a root while it has an awake data range of it, or routes its writes. After each change, the root sends its *news*
//! to these shards, including its own. The news contain a view, so the local root of a data range changes only with an input, and
//! never during an evaluation. It may be older than the root itself. The protocol allows for that, because any local root can lag.
//!
//! INVARIANT: A root does not sleep while a shard follows it.
//!
//! INVARIANT: News leave a shard after the driver has published their view. So no response is ahead of what frontends read (R3).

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

/// One leadership of a root. It knows only the reports that it has received itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RootLeader {
    pub(super) node: NodeId,
    term: Term,
}

/// The condition of the replica of a root.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct LocalRoot {
    pub(super) leader: Option<RootLeader>,
    pub(super) applied: LogIndex,
    /// The index of its last checkpoint.
    pub(super) durable: LogIndex,
    pub(super) generation: u64,
    /// Whether it receives no more entries.
    pub(super) is_stopped: bool,
    pub(super) is_damaged: bool,
    pub(super) has_commit_wait: bool,
}

impl LocalRoot {
    fn of<E: Engine>(root: &Group<E>, shared: &ShardState<E>) -> Self {
        // A leader drops reports until it serves. If it is on this node, the reports can wait for that.
        let leader = root.leader.filter(|&leader| leader != shared.config.node || root.serving);
        Self {
            leader: leader.map(|node| RootLeader { node, term: root.term }),
            applied: LogIndex(root.machine.applied().index),
            durable: LogIndex(root.machine.state().durable().index),
            generation: root.generation,
            is_stopped: root.is_removed
                || shared.node.marks.log_refuses
                || shared.node.marks.is_removed,
            is_damaged: root.is_damaged,
            has_commit_wait: root.commit_wait.is_on,
        }
    }
}

/// The data ranges that a change of their root concerns.
#[derive(Clone, Default)]
enum Concerned {
    #[default]
    All,
    Only(Vec<RangeId>),
}

/// See the [module](self). The default says that the node has no replica.
#[derive(Clone, Default)]
pub(crate) struct RootNews {
    replica: Option<LocalRoot>,
    /// A blank replica has none, but already knows its leader.
    state: Option<(View, Arc<Layout>)>,
    concerned: Concerned,
}

/// The shards that follow a root, and what they know.
#[derive(Default)]
struct Audience {
    shards: BTreeSet<ShardId>,
    told: Option<(LocalRoot, View)>,
    concerned: Concerned,
}

/// The audiences of the roots of this shard.
#[derive(Default)]
pub(crate) struct Audiences(BTreeMap<RangeId, Audience>);

impl Audiences {
    pub(crate) fn add(&mut self, root: RangeId, shard: ShardId) {
        self.0.entry(root).or_default().shards.insert(shard);
        self.concern_all(root);
    }

    pub(crate) fn remove(&mut self, root: RangeId, shard: ShardId) {
        let audience = self.0.get_mut(&root).expect("the shard has followed the root");
        audience.shards.remove(&shard);
        if audience.shards.is_empty() {
            self.0.remove(&root);
        }
    }

    pub(crate) fn contains(&self, root: RangeId) -> bool {
        self.0.contains_key(&root)
    }

    /// A root has changed in a way that concerns all its data ranges.
    pub(crate) fn concern_all(&mut self, root: RangeId) {
        if let Some(audience) = self.0.get_mut(&root) {
            audience.told = None;
            audience.concerned = Concerned::All;
        }
    }

    /// A root has applied an entry.
    pub(crate) fn root_applied(&mut self, root: RangeId, applied: &keyspace::Applied) {
        if applied.ends_epochs {
            self.concern_all(root);
        } else if let Some(Audience { concerned: Concerned::Only(ranges), .. }) =
            self.0.get_mut(&root)
        {
            ranges.extend(&applied.ranges);
        }
    }
}

/// What a shard knows about a root that it follows.
pub(super) struct Followed {
    pub(super) keyspace: KeyspaceId,
    pub(super) shard: ShardId,
    pub(super) replica: Option<LocalRoot>,
    pub(super) state: Option<RootState>,
    /// Until the first news arrive: the writes that wait for them. The driver limits their number.
    pub(super) early_writes: Option<Vec<(RangeRef, Token, Command)>>,
    /// Whether the root was told since its last news that something waits for it.
    is_awaited: bool,
    used_at: Duration,
}

pub(super) struct RootState {
    pub(super) mirror: Mirror,
    pub(super) layout: Arc<Layout>,
}

impl Writes {
    /// Begins or continues to follow the root of a keyspace.
    pub(super) fn follow(
        &mut self,
        now: Duration,
        root: RangeId,
        keyspace: KeyspaceId,
    ) -> &mut Followed {
        let followed = self.roots.entry(root).or_insert_with(|| {
            let shard = self.shards.of(keyspace);
            self.exchange.send(shard, SplitMessage::Follow(root, self.shard));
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

    /// Stops following the roots that nothing here needs, and that nothing has used since this time.
    pub(super) fn unfollow_idle(&mut self, since: Duration) {
        let is_idle = |&(&root, followed): &(&RangeId, &Followed)| {
            followed.used_at <= since
                && followed.early_writes.is_none()
                && self.data_ranges_of(root).next().is_none()
                && !self.exchange.is_silent(followed.shard)
        };
        let mut idle: BTreeSet<_> =
            self.roots.iter().filter(is_idle).map(|(&root, _)| root).collect();
        self.router.remove_busy_roots(&mut idle);
        for root in idle {
            let followed = self.roots.remove(&root).expect("the shard follows the root");
            self.exchange.send(followed.shard, SplitMessage::Unfollow(root, self.shard));
            if let Some(state) = followed.state {
                self.router.forget_ranges(&state.layout, None);
                self.retired.push(state.mirror.view().clone());
            }
        }
    }

    pub(super) fn root_state(&self, root: RangeId) -> Option<&RootState> {
        self.roots.get(&root)?.state.as_ref()
    }

    /// The data ranges of a root that this shard follows.
    pub(crate) fn root_layout(&self, root: RangeId) -> Option<&Layout> {
        self.root_state(root).map(|state| &*state.layout)
    }

    /// The state of a root that this shard follows.
    pub(crate) fn root_view(&self, root: RangeId) -> Option<&View> {
        self.root_state(root).map(|state| state.mirror.view())
    }

    /// Sends a message that may be lost to a root that this shard follows.
    pub(crate) fn tell_root(&mut self, root: RangeId, message: SplitMessage) {
        self.exchange.offer(self.roots[&root].shard, message);
    }

    /// Something on the node `own` waits until a root has applied more. Only a commit can use up a subscription, and causes news.
    pub(crate) fn await_root(&mut self, root: RangeId, own: NodeId) {
        let Some(followed) = self.roots.get_mut(&root) else { return };
        let leader = followed.replica.and_then(|replica| replica.leader);
        if !followed.is_awaited && leader.is_none_or(|leader| leader.node != own) {
            followed.is_awaited = true;
            self.tell_root(root, SplitMessage::Awaited(root));
        }
    }

    /// Tells the audience of a root that this node has no replica of it.
    pub(super) fn announce_absence(&mut self, root: RangeId) {
        self.audiences.concern_all(root);
        self.send_news(root, &RootNews::default());
    }

    fn send_news(&mut self, root: RangeId, news: &RootNews) {
        let Some(audience) = self.audiences.0.get(&root) else { return };
        for &shard in &audience.shards {
            self.exchange.offer(shard, SplitMessage::News(root, news.clone()));
        }
    }
}

impl<E: Engine> ShardState<E> {
    /// Sends the news of a range, if it has an audience and has changed.
    pub(super) fn announce(&mut self, group: &Group<E>) {
        if !self.writes.audiences.contains(group.range) {
            return;
        }
        let replica = LocalRoot::of(group, self);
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
        let news = RootNews {
            replica: Some(replica),
            state: group.machine.layout().map(|layout| (view, Arc::clone(layout))),
            concerned: std::mem::replace(&mut audience.concerned, Concerned::Only(Vec::new())),
        };
        self.writes.send_news(group.range, &news);
    }
}

impl<E: Engine> Shard<E> {
    pub(in crate::split) fn announce_root(&mut self, root: RangeId) {
        match self.groups.get(root) {
            Some(group) => self.shared.announce(group),
            None => self.shared.writes.announce_absence(root),
        }
    }

    /// Takes the messages of another shard. If that was silent, it has missed news, and a root may never have further ones.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn receive_parcel(&mut self, from: ShardId, parcel: Parcel<SplitMessage>) {
        let was_silent = self.shared.writes.exchange.receive(from, parcel);
        // broken LeavesSilentShardBehind: let was_silent = false;
        if was_silent {
            for root in self.shared.writes.audiences.0.keys().copied().collect::<Vec<_>>() {
                self.shared.writes.audiences.concern_all(root);
                self.announce_root(root);
            }
        }
    }

    pub(in crate::split) fn follow_news(
        &mut self,
        now: Duration,
        root: RangeId,
        news: RootNews,
    ) -> Result<(), Fatal> {
        let writes = &mut self.shared.writes;
        let Some(followed) = writes.roots.get_mut(&root) else { return Ok(()) };
        let keyspace = followed.keyspace;
        let early_writes = followed.early_writes.take();
        let leader = |replica: Option<LocalRoot>| replica?.leader;
        let has_new_leader = leader(followed.replica) != leader(news.replica);
        let has_new_mirror = followed.state.is_some() != news.state.is_some();
        followed.replica = news.replica;
        followed.is_awaited = false;

        // 1. The state. Responses may have waited for it (R3).
        if let Some(old) = &followed.state {
            writes.router.forget_ranges(&old.layout, news.state.as_ref().map(|(_, new)| new));
        }
        match (&mut followed.state, news.state) {
            (Some(state), Some((view, layout))) => {
                writes.retired.extend(state.mirror.show(view));
                state.layout = layout;
            }
            (state, new) => {
                writes.retired.extend(state.take().map(|old| old.mirror.view().clone()));
                *state = new.map(|(view, layout)| RootState { mirror: Mirror::new(view), layout });
            }
        }
        writes.router.check_root(root);

        // 2. The data ranges. A new leader needs all undecided reports again.
        match news.concerned {
            Concerned::Only(ranges) if !has_new_leader && !has_new_mirror => {
                let is_awake = |&range: &RangeId| writes.awake.contains(&(root, range));
                writes.due_data.extend(ranges.into_iter().filter(is_awake));
            }
            _ => {
                for range in writes.data_ranges_of(root).collect::<Vec<_>>() {
                    self.show_root(root, range);
                }
            }
        }

        // 3. The writes that have waited for the first news.
        for (root, token, command) in early_writes.into_iter().flatten() {
            self.write(now, keyspace, root, token, command)?;
        }
        Ok(())
    }

    /// Gives a data range access to the state of its root, if this shard has one.
    pub(super) fn show_root(&mut self, root: RangeId, range: RangeId) {
        let group = self.groups.get_mut(range).expect("the range is awake");
        if let Some(writes) = group.machine.data_range_mut() {
            writes.set_root(self.shared.writes.root_state(root).map(|state| state.mirror.reader()));
        }
        self.shared.writes.due_data.insert(range);
    }
}
