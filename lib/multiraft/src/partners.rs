//! The nodes whose support a store needs.
//!
//! A leader needs the support of all its followers, and each voter may become the leader. So two nodes are *partners* if they share
//! a range in which at least one of them votes. Two learners are not, although every node is a learner of some ranges.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::replica::Replica;
use crate::types::NodeId;

/// The minimum time between two recounts. Finding former partners needs a scan of all replicas, which takes milliseconds for 100,000.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(10);

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Partners {
    nodes: BTreeSet<NodeId>,
    has_surplus: bool,
    next_recount: Duration,
}

impl Partners {
    /// Adds the partners of a replica that is new, or has a new membership.
    pub(crate) fn add(&mut self, replica: &Replica) {
        let membership = replica.raft.membership();
        let votes = membership.is_voter(replica.raft.id());
        for (id, node) in replica.nodes() {
            if membership.is_voter(id) || (votes && membership.contains(id)) {
                self.nodes.insert(node);
            }
        }
    }

    /// Requests a recount, because a replica was removed or has a new membership.
    pub(crate) fn may_have_left(&mut self) {
        self.has_surplus = true;
    }

    pub(crate) fn current<'a>(
        &mut self,
        now: Duration,
        replicas: impl Iterator<Item = &'a Replica>,
    ) -> &BTreeSet<NodeId> {
        if self.has_surplus && now >= self.next_recount {
            *self = Self { next_recount: now + RECOUNT_INTERVAL, ..Self::default() };
            for replica in replicas {
                self.add(replica);
            }
        }
        &self.nodes
    }
}
