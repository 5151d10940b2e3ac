//! Collects what the leaders of all ranges have found about the progress of their followers.
//!
//! A node *lags* if any of its voters does. Counting each range separately would need a report that grows with the ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::NodeId;

/// A voter must store a committed entry within this many election timeouts. A request waits a little longer than that.
const PATIENCE_TIMEOUTS: u32 = 5;
/// The minimum of that time. Shards look at their followers only twice a second.
const PATIENCE_MIN: Duration = Duration::from_secs(2);

/// The time in which a voter must store a committed entry.
#[must_use]
pub fn lag_patience(election_timeout: Duration) -> Duration {
    (PATIENCE_TIMEOUTS * election_timeout).max(PATIENCE_MIN)
}

/// The lagging nodes, by who has found them.
#[derive(Default)]
pub(crate) struct Lag {
    of_shards: BTreeMap<usize, BTreeSet<NodeId>>,
    /// With the time of the report. Only reports that name a node are kept.
    of_peers: BTreeMap<NodeId, (Duration, Vec<u64>)>,
}

impl Lag {
    pub(crate) fn shard_reports(&mut self, shard: usize, nodes: BTreeSet<NodeId>) {
        self.of_shards.insert(shard, nodes);
    }

    pub(crate) fn peer_reports(&mut self, now: Duration, peer: NodeId, nodes: Vec<u64>) {
        if nodes.is_empty() {
            self.of_peers.remove(&peer);
        } else {
            self.of_peers.insert(peer, (now, nodes));
        }
    }

    /// What this node has found, for its report.
    pub(crate) fn own(&self) -> BTreeSet<u64> {
        self.of_shards.values().flatten().map(|node| node.0).collect()
    }

    /// All lagging nodes. The report of a peer that has fallen silent counts until the new leaders of its ranges can know.
    pub(crate) fn all(&mut self, now: Duration, election_timeout: Duration) -> BTreeSet<u64> {
        self.of_peers.retain(|_, (at, _)| now < *at + 2 * lag_patience(election_timeout));
        let mut all = self.own();
        all.extend(self.of_peers.values().flat_map(|(_, nodes)| nodes));
        all
    }
}
