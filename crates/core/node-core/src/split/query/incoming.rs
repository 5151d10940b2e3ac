//! The queries that the replicas of this node have received, and not answered yet.
//!
//! For example, a query needs revision 41, and the replica has 38. The query waits here until the replica has applied 41. If that
//! takes long, it is dropped without a reply, because its sender has asked other replicas meanwhile. While a worker thread
//! answers a query, its sender is reminded regularly, and copies of the query are ignored.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::{NodeId, RangeId};

use super::outgoing::{QueryTimeouts, RangeQuery};
use crate::ShardCount;

/// The maximum size of the queries that wait for one replica, and for all.
const RANGE_BYTES_MAX: usize = 4 << 20;
const ALL_BYTES_MAX: usize = 64 << 20;

/// The maximum number of queries of one keyspace that worker threads have. Each of them pins a view.
const RUNNING_MAX: usize = 32;

#[derive(Default)]
struct Waiting {
    /// The waiting queries, each with its time of arrival and its sender.
    queries: Vec<(Duration, NodeId, RangeQuery)>,
    bytes: usize,
}

/// See the [module](self).
pub(crate) struct IncomingQueries {
    silence: Duration,
    /// The share of this shard in [`ALL_BYTES_MAX`].
    bytes_max: usize,
    waiting: BTreeMap<RangeId, Waiting>,
    bytes: usize,
    /// The keyspace of each query that a worker thread has.
    running: BTreeMap<(NodeId, u64), RangeId>,
    reminds_at: Duration,
}

impl IncomingQueries {
    pub(crate) fn new(timeouts: QueryTimeouts, shards: ShardCount) -> Self {
        Self {
            bytes_max: ALL_BYTES_MAX / shards.get(),
            silence: timeouts.silence,
            waiting: BTreeMap::new(),
            bytes: 0,
            running: BTreeMap::new(),
            reminds_at: Duration::ZERO,
        }
    }

    /// Keeps a query until its replica can answer. Returns false if there is no room.
    pub(super) fn hold(&mut self, now: Duration, from: NodeId, asked: RangeQuery) -> bool {
        let of_range = self.waiting.entry(asked.range).or_default();
        let has_room = of_range.bytes < RANGE_BYTES_MAX && self.bytes < self.bytes_max;
        if has_room {
            of_range.bytes += asked.bytes();
            self.bytes += asked.bytes();
            of_range.queries.push((now, from, asked));
        }
        has_room
    }

    /// Returns the queries that need not wait any longer. `view` is `None` for a replica that has ended or hibernates.
    pub(super) fn release(
        &mut self,
        now: Duration,
        view: impl Fn(RangeId) -> Option<mvcc::View>,
    ) -> Vec<(NodeId, RangeQuery)> {
        let mut released = Vec::new();
        self.waiting.retain(|&range, of_range| {
            let view = view(range);
            let is_old = |since: Duration| now >= since + 2 * self.silence;
            let ends = |(since, _, asked): &mut (Duration, NodeId, RangeQuery)| {
                is_old(*since) || view.as_ref().is_none_or(|own| asked.query.is_answerable_in(own))
            };
            for (since, from, asked) in of_range.queries.extract_if(.., ends) {
                of_range.bytes -= asked.bytes();
                self.bytes -= asked.bytes();
                if !is_old(since) {
                    released.push((from, asked));
                }
            }
            !of_range.queries.is_empty()
        });
        released
    }

    pub(super) fn is_running(&self, from: NodeId, id: u64) -> bool {
        self.running.contains_key(&(from, id))
    }

    /// Records that a worker thread receives a query. Returns false if its keyspace has too many.
    pub(super) fn begin(
        &mut self,
        now: Duration,
        from: NodeId,
        id: u64,
        keyspace: RangeId,
    ) -> bool {
        if self.running.is_empty() {
            self.reminds_at = now + self.silence / 2;
        }
        let has_room =
            self.running.values().filter(|&&other| other == keyspace).count() < RUNNING_MAX;
        if has_room {
            self.running.insert((from, id), keyspace);
        }
        has_room
    }

    pub(super) fn end(&mut self, from: NodeId, id: u64) {
        assert!(self.running.remove(&(from, id)).is_some(), "the query has begun");
    }

    /// The queries whose senders must now hear that the work continues.
    pub(super) fn reminders(&mut self, now: Duration) -> Vec<(NodeId, u64)> {
        if now < self.reminds_at {
            return Vec::new();
        }
        self.reminds_at = now + self.silence / 2;
        self.running.keys().copied().collect()
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        (!self.running.is_empty()).then_some(self.reminds_at)
    }
}

#[cfg(test)]
mod tests {
    use keyspace::split::Query;
    use mvcc::Revision;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TIMEOUTS: QueryTimeouts = QueryTimeouts { silence: SECOND, timeout: Duration::MAX };
    const PEER: NodeId = NodeId(1);

    fn asked(range: u64, needs: i64) -> RangeQuery {
        RangeQuery {
            id: 1,
            range: RangeId(range),
            query: Query { needs, ..Query::default() },
            is_large: false,
        }
    }

    fn state_at(revision: i64) -> mvcc::View {
        let mut state = mvcc::State::open(mvcc::engine::mem::MemEngine::new().into()).unwrap();
        let commit = Some(mvcc::Commit::new(Revision(revision), Vec::new()).into());
        state.apply(mvcc::Batch { index: 1, commit, ..Default::default() });
        state.view()
    }

    #[test]
    fn queries_wait_for_their_revision_within_limits() {
        let mut all = IncomingQueries::new(TIMEOUTS, ShardCount::ONE);
        assert!((0..100_000).any(|_| !all.hold(SECOND, PEER, asked(1, 50))));
        assert!(all.hold(SECOND, PEER, asked(2, 41)));
        assert_eq!(all.release(SECOND, |_| Some(state_at(40))), []);
        assert_eq!(all.release(SECOND, |_| Some(state_at(41))), [(PEER, asked(2, 41))]);
        assert_eq!(all.release(3 * SECOND, |_| Some(state_at(41))), []);
        assert_eq!((all.bytes, all.waiting.len()), (0, 0));
    }

    #[test]
    fn the_senders_of_running_queries_are_reminded() {
        let mut all = IncomingQueries::new(TIMEOUTS, ShardCount::ONE);
        let begun: Vec<u64> =
            (0..100).filter(|&id| all.begin(SECOND, PEER, id, RangeId(1))).collect();
        assert_eq!(begun.len(), RUNNING_MAX);
        assert!(all.begin(SECOND, PEER, 100, RangeId(2)));
        begun.into_iter().for_each(|id| all.end(PEER, id));
        assert_eq!(all.reminders(SECOND), []);
        assert_eq!(all.reminders(all.next_deadline().unwrap()), [(PEER, 100)]);
    }
}
