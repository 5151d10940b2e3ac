//! Decides which replica receives a query of this node, and when (R2).
//!
//! Queries change nothing, so they are simply retried until any replica answers. For example, node a has no replica of a range:
//!
//! 1. It asks b, the nearest replica. That one lags, and stays silent.
//! 2. After [`QueryTimeouts::silence`] it asks c. The answer is not small, so c replies [`Reply::Large`].
//! 3. The query waits for a free place among the large queries to c, and is sent again.
//! 4. A worker thread of c reads. Meanwhile c resends [`Reply::Working`], so that a does not give up.
//!
//! The two [`Window`]s for each node limit the bytes that are on their way, and the work that waits there. One keyspace gets at
//! most half of a window.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keyspace::Error;
use keyspace::split::{Answer, Query, QueryKind};
use multiraft::{NodeId, RangeId};
use prost::Message as _;

use super::held_watches::HeldWatches;
use crate::ShardCount;
use crate::Token;

/// The maximum numbers of small and of large queries that one node has been asked.
const SMALL_WINDOW: usize = 512;
const LARGE_WINDOW: usize = 8;

/// The maximum size of the pending queries of one keyspace, and of all. Each counts with [`PENDING_BYTES`] more.
const KEYSPACE_BYTES_MAX: usize = 16 << 20;
const ALL_BYTES_MAX: usize = 128 << 20;
pub(super) const PENDING_BYTES: usize = 512;

/// A query fails after this many timeouts, even if a replica still works on it.
const WORK_TIMEOUTS: u32 = 16;

/// A large query waits this many times longer for a replica, and longer with each retry. Its answer may be on a slow link, which
/// copies of it would block.
const LARGE_SILENCES: u32 = 4;

/// How long a query waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryTimeouts {
    /// For one replica, before it asks the next one.
    pub(super) silence: Duration,
    /// For all of them, before it fails.
    pub(super) timeout: Duration,
}

/// What a replica says about a query.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Reply {
    Done(Result<Answer, Error>),
    /// The node has no sound replica, or too many queries.
    Refused,
    /// The query must be sent as a large one.
    Large,
    Working,
}

/// A query on its way to a replica.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RangeQuery {
    pub(super) id: u64,
    pub(super) range: RangeId,
    pub(super) query: Query,
    pub(super) is_large: bool,
}

impl RangeQuery {
    fn is_for_watches(&self) -> bool {
        matches!(self.query.kind, Some(QueryKind::Events(_)))
    }

    pub(super) fn bytes(&self) -> usize {
        PENDING_BYTES + self.query.encoded_len()
    }
}

struct Pending {
    asked: RangeQuery,
    token: Token,
    keyspace: RangeId,
    /// See [`RangeQuery::bytes`].
    bytes: usize,
    /// The node in whose window the query is, and since when.
    target: Option<(NodeId, Duration)>,
    /// The nodes that were chosen since the last pause.
    tried: Vec<NodeId>,
    /// How often it was sent as a large query.
    large_sends: u32,
    began: Duration,
    fails_at: Duration,
    /// Its entry in [`OutgoingQueries::due`].
    due: Duration,
}

/// The queries of one size for one node, by keyspace.
#[derive(Default)]
struct Window {
    shares: BTreeMap<RangeId, Share>,
    sent: usize,
}

#[derive(Default)]
struct Share {
    waiting: BTreeSet<u64>,
    sent: usize,
}

impl Window {
    /// The keyspace that may send next: the one with the fewest sent queries, and then with the oldest waiting one.
    fn next(&self, is_large: bool) -> Option<RangeId> {
        let size = if is_large { LARGE_WINDOW } else { SMALL_WINDOW };
        let open =
            self.shares.iter().filter(|(_, share)| self.sent < size && share.sent < size / 2);
        let ranked = open
            .filter_map(|(&keyspace, share)| Some((share.sent, share.waiting.first()?, keyspace)));
        ranked.min().map(|(.., keyspace)| keyspace)
    }

    fn take(&mut self, is_large: bool) -> Option<u64> {
        let share = self.shares.get_mut(&self.next(is_large)?)?;
        self.sent += 1;
        share.sent += 1;
        share.waiting.pop_first()
    }

    fn remove(&mut self, keyspace: RangeId, id: u64) {
        let share = self.shares.get_mut(&keyspace).expect("the query is in this window");
        if !share.waiting.remove(&id) {
            self.sent -= 1;
            share.sent -= 1;
        }
        if share.sent == 0 && share.waiting.is_empty() {
            self.shares.remove(&keyspace);
        }
    }
}

/// The pending queries of this node. See the [module](self).
pub(crate) struct OutgoingQueries {
    timeouts: QueryTimeouts,
    pending: BTreeMap<u64, Box<Pending>>,
    /// When each query needs another replica.
    due: BTreeSet<(Duration, u64)>,
    /// By node, and by whether they are for large queries.
    windows: BTreeMap<(NodeId, bool), Window>,
    keyspace_bytes: BTreeMap<RangeId, usize>,
    all_bytes: usize,
    /// The share of this shard in [`ALL_BYTES_MAX`]. One keyspace gets at most half of it.
    all_bytes_max: usize,
    /// The nodes that have been silent, and until when other replicas are preferred.
    silent: BTreeMap<NodeId, Duration>,
    answers: Vec<(Token, Result<Answer, Error>)>,
    watches: HeldWatches,
}

impl OutgoingQueries {
    pub(crate) fn new(timeouts: QueryTimeouts, shards: ShardCount) -> Self {
        Self {
            all_bytes_max: ALL_BYTES_MAX / shards.get(),
            timeouts,
            pending: BTreeMap::new(),
            due: BTreeSet::new(),
            windows: BTreeMap::new(),
            keyspace_bytes: BTreeMap::new(),
            all_bytes: 0,
            silent: BTreeMap::new(),
            answers: Vec::new(),
            watches: HeldWatches::default(),
        }
    }

    /// Adds a query with a new id. `keyspace` is the sequencer of its range.
    pub(super) fn add(
        &mut self,
        now: Duration,
        token: Token,
        keyspace: RangeId,
        asked: RangeQuery,
    ) {
        let used = self.keyspace_bytes.get(&keyspace).copied().unwrap_or(0);
        if used >= KEYSPACE_BYTES_MAX.min(self.all_bytes_max / 2)
            || self.all_bytes >= self.all_bytes_max
        {
            return self.answers.push((token, Err(Error::TooManyRequests)));
        }
        let bytes = asked.bytes();
        self.keyspace_bytes.insert(keyspace, used + bytes);
        self.all_bytes += bytes;
        if asked.is_for_watches() {
            self.watches.asked(now, asked.range);
        }
        let id = asked.id;
        let fails_at = now + self.timeouts.timeout;
        let new = Pending {
            asked,
            token,
            keyspace,
            bytes,
            target: None,
            tried: Vec::new(),
            large_sends: 0,
            began: now,
            fails_at,
            due: now,
        };
        assert!(self.pending.insert(id, Box::new(new)).is_none(), "each query has its own id");
        self.due.insert((now, id));
    }

    /// The range of a pending query.
    pub(super) fn range_of(&self, id: u64) -> Option<RangeId> {
        Some(self.pending.get(&id)?.asked.range)
    }

    /// Processes a reply. An answer also counts if it comes from a replica for which the query no longer waits.
    pub(super) fn replied(&mut self, now: Duration, from: NodeId, id: u64, reply: Reply) {
        let Some(pending) = self.pending.get_mut(&id) else { return };
        let QueryTimeouts { silence, timeout } = self.timeouts;
        // This is `None` if the query has moved on to another node.
        let since = pending.target.filter(|&(node, _)| node == from).map(|(_, since)| since);
        match reply {
            Reply::Done(result) => self.finish(id, result),
            Reply::Refused if since.is_some() => {
                self.leave_window(id);
                self.set_due(id, now);
            }
            Reply::Large if !pending.asked.is_large => {
                self.leave_window(id);
                self.get(id).asked.is_large = true;
                self.enter_window(now, id, from);
            }
            Reply::Working => {
                pending.fails_at = (now + timeout).min(pending.began + WORK_TIMEOUTS * timeout);
                // A replica whose disk hangs would reply `Working` for ever.
                if since.is_some_and(|since| now < since + timeout / 2) {
                    let due = pending.due.max(now + LARGE_SILENCES * silence);
                    self.set_due(id, due);
                }
            }
            Reply::Refused | Reply::Large => {}
        }
    }

    /// Returns the queries to send now. `replicas` returns the nodes that may have a range, the best one first.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        mut replicas: impl FnMut(RangeId) -> Result<Vec<NodeId>, Error>,
    ) -> Vec<(NodeId, RangeQuery)> {
        self.silent.retain(|_, until| now < *until);
        // 1. Each query that is new, refused or overdue enters the window of its next replica. The queries for one range share the
        // search for its replicas.
        let mut found = BTreeMap::new();
        while let Some(&(due, id)) = self.due.first()
            && due <= now
        {
            let pending = self.get(id);
            let range = pending.asked.range;
            match found.entry(range).or_insert_with(|| replicas(range)) {
                Ok(_) if now >= pending.fails_at => {
                    self.finish(id, Err(Error::TimeoutWaitAppliedIndex))
                }
                Ok(nodes) => self.choose(now, id, nodes),
                Err(error) => self.finish(id, Err(error.clone())),
            }
        }
        // 2. The windows send as many as they have room for.
        let mut sent = Vec::new();
        for (&(node, is_large), window) in &mut self.windows {
            while let Some(id) = window.take(is_large) {
                sent.push((node, self.pending[&id].asked.clone()));
            }
        }
        // 3. The replica's time to answer begins now.
        for (_, asked) in &sent {
            let pending = self.get(asked.id);
            pending.large_sends += u32::from(asked.is_large);
            let silences = (LARGE_SILENCES * pending.large_sends).max(1);
            self.set_due(asked.id, now + silences * self.timeouts.silence);
        }
        sent
    }

    /// The results since the last call. Each query has exactly one.
    pub(super) fn take_answers(&mut self) -> Vec<(Token, Result<Answer, Error>)> {
        std::mem::take(&mut self.answers)
    }

    /// When [`OutgoingQueries::poll`] or [`OutgoingQueries::take_answers`] has something to do.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let may_send =
            self.windows.iter().any(|(&(_, is_large), window)| window.next(is_large).is_some());
        if may_send || !self.answers.is_empty() {
            return Some(Duration::ZERO);
        }
        self.due.first().map(|due| due.0)
    }

    /// The ranges for whose events the watches of this node have waited for `patience`.
    pub(crate) fn holding_up_watches(&mut self, now: Duration, patience: Duration) -> Vec<RangeId> {
        self.watches.ranges(now, patience, self.timeouts.timeout)
    }

    fn get(&mut self, id: u64) -> &mut Pending {
        self.pending.get_mut(&id).expect("the query is pending")
    }

    /// Moves a query to the next replica that it has not tried. After the last one, it pauses and begins again.
    fn choose(&mut self, now: Duration, id: u64, nodes: &[NodeId]) {
        let silence = self.timeouts.silence;
        // A query that is still in a window has had no reply.
        if let Some(node) = self.leave_window(id) {
            self.silent.insert(node, now + 4 * silence);
        }
        let tried = &mut self.pending.get_mut(&id).expect("the query is pending").tried;
        let untried = nodes.iter().filter(|node| !tried.contains(node));
        if let Some(&node) = untried.min_by_key(|node| self.silent.contains_key(node)) {
            tried.push(node);
            self.enter_window(now, id, node);
        } else {
            tried.clear();
            self.set_due(id, now + silence / 4);
        }
    }

    fn enter_window(&mut self, now: Duration, id: u64, node: NodeId) {
        let pending = self.pending.get_mut(&id).expect("the query is pending");
        assert!(pending.target.replace((node, now)).is_none(), "a query is in one window");
        let window = self.windows.entry((node, pending.asked.is_large)).or_default();
        window.shares.entry(pending.keyspace).or_default().waiting.insert(id);
        self.set_due(id, now + self.timeouts.silence);
    }

    fn leave_window(&mut self, id: u64) -> Option<NodeId> {
        let pending = self.pending.get_mut(&id)?;
        let (node, _) = pending.target.take()?;
        let key = (node, pending.asked.is_large);
        let window = self.windows.get_mut(&key).expect("the query is in this window");
        window.remove(pending.keyspace, id);
        if window.shares.is_empty() {
            self.windows.remove(&key);
        }
        Some(node)
    }

    fn set_due(&mut self, id: u64, at: Duration) {
        let pending = self.get(id);
        let at = at.min(pending.fails_at);
        let before = std::mem::replace(&mut pending.due, at);
        if before != at {
            assert!(self.due.remove(&(before, id)), "each query has a deadline");
            self.due.insert((at, id));
        }
    }

    fn finish(&mut self, id: u64, result: Result<Answer, Error>) {
        self.leave_window(id);
        let Pending { asked, token, keyspace, bytes, due, .. } =
            *self.pending.remove(&id).expect("the query is pending");
        self.due.remove(&(due, id));
        self.all_bytes -= bytes;
        if asked.is_for_watches() && result.is_ok() {
            self.watches.answered(asked.range);
        }
        let used = self.keyspace_bytes.get_mut(&keyspace).expect("the query was counted");
        *used -= bytes;
        if *used == 0 {
            self.keyspace_bytes.remove(&keyspace);
        }
        self.answers.push((token, result));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Adds queries of these keyspaces, with the ids 0, 1 and so on.
    fn queries(keyspaces: impl IntoIterator<Item = u64>, is_large: bool) -> OutgoingQueries {
        let mut queries = OutgoingQueries::new(
            QueryTimeouts { silence: ms(100), timeout: ms(1000) },
            ShardCount::ONE,
        );
        (0..).zip(keyspaces).for_each(|(id, keyspace)| {
            queries.add(ms(0), Token(id), RangeId(keyspace), asked(id, is_large))
        });
        queries
    }

    fn asked(id: u64, is_large: bool) -> RangeQuery {
        RangeQuery { id, range: RangeId(9), query: Query::default(), is_large }
    }

    /// The nodes and ids of the sent queries. The nodes 1 and 2 have replicas.
    fn poll(queries: &mut OutgoingQueries, now_ms: u64) -> Vec<(u64, u64)> {
        let sent = queries.poll(ms(now_ms), |_| Ok(vec![NodeId(1), NodeId(2)]));
        sent.into_iter().map(|(node, asked)| (node.0, asked.id)).collect()
    }

    fn done() -> Reply {
        Reply::Done(Ok(Answer::default()))
    }

    #[test]
    fn a_silent_replica_is_avoided_but_its_late_answer_counts_once() {
        let queries = &mut queries([1], false);
        assert_eq!(
            [0, 99, 100].map(|now| poll(queries, now)),
            [vec![(1, 0)], vec![], vec![(2, 0)]]
        );
        queries.replied(ms(110), NodeId(1), 0, done());
        queries.replied(ms(110), NodeId(2), 0, Reply::Done(Err(Error::Compacted)));
        assert_eq!(queries.take_answers(), [(Token(0), Ok(Answer::default()))]);
        assert_eq!(
            (queries.next_deadline(), queries.all_bytes, queries.windows.len()),
            (None, 0, 0)
        );
        queries.add(ms(120), Token(1), RangeId(1), asked(1, false));
        assert_eq!(poll(queries, 120), [(2, 1)]);
    }

    #[test]
    fn refusals_lead_to_the_next_replica_then_to_a_pause_and_then_to_an_error() {
        let queries = &mut queries([1], false);
        for node in [1, 2] {
            assert_eq!(poll(queries, 0), [(node, 0)]);
            queries.replied(ms(0), NodeId(node), 0, Reply::Refused);
        }
        assert_eq!([0, 25, 1000].map(|now| poll(queries, now)), [vec![], vec![(1, 0)], vec![]]);
        assert_eq!(queries.take_answers(), [(Token(0), Err(Error::TimeoutWaitAppliedIndex))]);
    }

    #[test]
    fn long_work_outlasts_the_timeout_but_not_for_ever() {
        let queries = &mut queries([1], false);
        poll(queries, 0);
        queries.replied(ms(0), NodeId(1), 0, Reply::Large);
        assert_eq!(queries.poll(ms(0), |_| unreachable!()), [(NodeId(1), asked(0, true))]);
        let ended = (0..20_000).step_by(50).find(|&now| {
            queries.replied(ms(now), NodeId(1), 0, Reply::Working);
            assert!(poll(queries, now).is_empty() || now > 500, "the work is not repeated at once");
            !queries.take_answers().is_empty()
        });
        assert_eq!(ended, Some(16_000));
    }

    #[test]
    fn a_large_answer_has_time_to_cross_a_slow_link() {
        let queries = &mut queries([1], true);
        assert!((0..1000).filter(|&now| !poll(queries, now).is_empty()).eq([0, 400]));
    }

    #[test]
    fn keyspaces_share_a_window() {
        assert_eq!(poll(&mut queries([1; 20], true), 0).len(), LARGE_WINDOW / 2);
        let queries = &mut queries([[1; 20], [2; 20]].concat(), true);
        assert_eq!(poll(queries, 0).len(), LARGE_WINDOW);
        queries.add(ms(1), Token(40), RangeId(3), asked(40, true));
        assert_eq!(poll(queries, 1), []);
        queries.replied(ms(2), NodeId(1), 0, done());
        assert_eq!(poll(queries, 2), [(1, 40)]);
    }

    #[test]
    fn only_the_keyspace_with_too_many_queries_is_refused() {
        let most = KEYSPACE_BYTES_MAX / PENDING_BYTES;
        let mut queries = queries(std::iter::repeat_n(1, most + 1).chain([2]), false);
        assert_eq!(queries.take_answers(), [(Token(most as u64), Err(Error::TooManyRequests))]);
    }
}
