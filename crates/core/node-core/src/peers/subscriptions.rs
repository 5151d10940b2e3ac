//! Tells a leader on which nodes something waits for its commits, so that it [holds](super::outbox) no notice for them.
//!
//! The leader knows most of this by itself:
//!
//! | waits on a follower | why its notice leaves at once |
//! |---|---|
//! | the response to a forwarded write | the response takes it along |
//! | a linearizable read | the leader hurries it when it answers with the read index |
//! | the leader of a data range, for decisions | the sequencer's leader hurries the node that has reported the writes |
//! | any other replica of a data range | it needs no notice: the sequencer decides only committed writes |
//! | a watch or a lock; a query; the response to a write in a split keyspace | the follower *subscribes* |
//!
//! A subscription has a budget of time, which only commits use up. So an idle watch causes no message, and a node that no longer
//! waits need not say so. A follower renews its subscription when half of the budget may be gone. If a message is lost, one notice
//! is late, and causes the renewal.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use raft::{LogIndex, Term};

use crate::range::{Group, ShardState};
use crate::wire::pb;

/// A pause between two commits uses at most this part of a budget.
const PAUSES_PER_BUDGET: u32 = 4;

/// What waits on a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Waiter {
    /// A request. It ends soon, and the node may have no further one.
    Request,
    /// A watch. It lasts, so its subscription is renewed less often.
    Watch,
}

impl Waiter {
    fn budget(self, election_timeout: Duration) -> Duration {
        match self {
            Self::Request => election_timeout / 2,
            Self::Watch => election_timeout * 10,
        }
    }
}

/// The last subscription that a follower has sent.
#[derive(Clone, Copy)]
pub(crate) struct Subscribed {
    term: Term,
    waiter: Waiter,
    renew_at: Duration,
    committed: LogIndex,
}

struct Subscription {
    left: Duration,
    pause_max: Duration,
    used_at: Duration,
}

/// The subscriptions to the ranges of a shard. Each member of a range has at most one.
#[derive(Default)]
pub(crate) struct Subscriptions(BTreeMap<(RangeId, NodeId), Subscription>);

impl Subscriptions {
    fn add(&mut self, now: Duration, range: RangeId, node: NodeId, budget: Duration) {
        let pause_max = budget / PAUSES_PER_BUDGET;
        self.0.insert((range, node), Subscription { left: budget, pause_max, used_at: now });
    }

    /// A range has committed entries. Calls `hurry` for each of its subscribers.
    pub(crate) fn commit(&mut self, now: Duration, range: RangeId, mut hurry: impl FnMut(NodeId)) {
        self.retain(range, |node, subscription| {
            hurry(node);
            let pause = now.saturating_sub(subscription.used_at).min(subscription.pause_max);
            subscription.used_at = now;
            subscription.left = subscription.left.saturating_sub(pause);
            !subscription.left.is_zero()
        });
    }

    /// The replica of a range has ended, or has another role.
    pub(crate) fn forget(&mut self, range: RangeId) {
        self.retain(range, |_, _| false);
    }

    fn retain(&mut self, range: RangeId, mut stays: impl FnMut(NodeId, &mut Subscription) -> bool) {
        let of_range = (range, NodeId(0))..=(range, NodeId(u64::MAX));
        let mut ended = Vec::new();
        for (&(_, node), subscription) in self.0.range_mut(of_range) {
            if !stays(node, subscription) {
                ended.push(node);
            }
        }
        for node in ended {
            self.0.remove(&(range, node));
        }
    }
}

impl<E: Engine> ShardState<E> {
    /// Something on this node waits for the next commits of a range. Subscribes to them, unless the leader knows that.
    pub(crate) fn subscribe(&mut self, now: Duration, group: &mut Group<E>, waiter: Waiter) {
        let Some(leader) = group.leader.filter(|&leader| leader != self.config.node) else {
            return;
        };
        let committed = self.replica(group.range).raft().committed();
        let is_valid = |last: Subscribed| {
            let has_budget = now < last.renew_at || committed == last.committed;
            last.term == group.term && last.waiter >= waiter && has_budget
        };
        if group.subscribed.is_some_and(is_valid) {
            return;
        }
        let renew_at = now + waiter.budget(self.config.replica.election_timeout) / 2;
        group.subscribed = Some(Subscribed { term: group.term, waiter, renew_at, committed });
        let message = pb::Subscribe { range: group.range.0, is_watch: waiter == Waiter::Watch };
        self.frames.first(leader, group.address(), 16).subscriptions.push(message);
    }

    /// Takes the subscription of a peer, if this node leads its range.
    pub(super) fn subscribed(&mut self, now: Duration, peer: NodeId, message: pb::Subscribe) {
        let range = RangeId(message.range);
        let Some(replica) = self.store.replica(range) else { return };
        if replica.raft().is_leader() && replica.on(peer).next().is_some() {
            let waiter = if message.is_watch { Waiter::Watch } else { Waiter::Request };
            let budget = waiter.budget(self.config.replica.election_timeout);
            self.subscriptions.add(now, range, peer, budget);
            // The peer may already wait for a notice that is held.
            self.outbox.hurry(peer);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of commits with this pause between them that a subscription for one second hurries.
    fn hurried(pause_ms: u64) -> u64 {
        let mut all = Subscriptions::default();
        all.add(Duration::ZERO, RangeId(3), NodeId(1), Duration::from_secs(1));
        all.add(Duration::ZERO, RangeId(4), NodeId(2), Duration::from_secs(1));
        let mut count = 0;
        for nth in 1..=1000 {
            all.commit(Duration::from_millis(nth * pause_ms), RangeId(3), |node| count += node.0);
        }
        assert_eq!(all.0.len(), 1, "the other range keeps its subscription");
        count
    }

    #[test]
    fn only_commits_use_up_a_subscription() {
        assert_eq!([10, 250, 3_600_000].map(hurried), [100, 4, 4]);
    }
}
