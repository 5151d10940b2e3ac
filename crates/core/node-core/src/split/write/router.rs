//! Finds the leader of a data range for each write, whether or not this node has a replica of the range.
//!
//! For example, node d receives a put for a range on a, b and c. The router tries a, which has answered last time. Node a no
//! longer leads and refuses, so the router tries b, which answers with revision 41. The router keeps the response until the
//! sequencer on d has reached 41, so that the headers of d never go back (R3). If all nodes refuse, it pauses and begins again.
//!
//! INVARIANT: The router sends a write again only with a [proof](crate::peers::forwarder) that it has had no effect (W9).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use keyspace::split::Layout;
use keyspace::{Command, Error, Response};
use multiraft::{NodeId, RangeId};
use mvcc::Revision;
use raft::Term;
use random::Backoff;

use crate::peers::forwarder::Outcome;
use crate::{SHARDS_MAX, ShardId};

/// The first and the longest pause before a call is sent again.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(2), Duration::from_millis(50));

/// The number of ranges for which a router remembers a silent node.
const SILENT_MAX: usize = 4096;

/// Identifies a call on its node. Later calls of a router have greater ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CallId(u64);

impl CallId {
    /// The shard of its router.
    pub(crate) fn shard(self) -> ShardId {
        ShardId::of_request(self.0)
    }
}

/// A request for a data range. `C` identifies its client.
pub(super) struct Call<C> {
    pub(super) client: C,
    pub(super) sequencer: RangeId,
    pub(super) range: RangeId,
    pub(super) command: Command,
}

struct Pending<C> {
    call: Call<C>,
    began: Duration,
    /// Its entry in the timers. The forwarder and the replicas in this shard have their own deadlines.
    timer: Option<Duration>,
    /// The nodes that have refused since the last pause.
    refused: Vec<NodeId>,
    /// The last term in which each peer has refused.
    refused_terms: BTreeMap<NodeId, Term>,
    place: Place,
}

/// Where a call is.
enum Place {
    /// No node has it, and it has had no effect.
    Unsent,
    /// A peer has it, or the replica on this node. A peer may be limited to a term.
    Node(NodeId, Option<Term>),
    /// The response waits until the sequencer has this revision.
    Answered(Revision, Box<Response>),
}

/// The node that has last answered for a range.
#[derive(Clone, Copy)]
struct Leader {
    node: NodeId,
    /// The latest call that had begun by then.
    known_after: CallId,
}

/// The writes that this node has sent to data ranges.
pub(crate) struct Router<C> {
    timeout: Duration,
    last_id: CallId,
    calls: BTreeMap<CallId, Pending<C>>,
    /// The number of calls for each range.
    counts: BTreeMap<RangeId, usize>,
    timers: BTreeSet<(Duration, CallId)>,

    /// The answered calls, by sequencer and revision.
    answered: BTreeSet<(RangeId, Revision, CallId)>,
    leaders: BTreeMap<RangeId, Leader>,
    /// For each range, the node that has last left a call without an answer. It outlasts an idle time of the keyspace, or each call of a
    /// client that rarely writes would wait at the same node.
    silent: BTreeMap<RangeId, NodeId>,
    /// The ranges whose last call was late, and when that was last seen.
    stalled: BTreeMap<RangeId, Duration>,
    unsent: Vec<CallId>,
    sequencers_to_check: BTreeSet<RangeId>,
    ended: Vec<(Call<C>, Result<Response, Error>)>,
}

impl<C> Router<C> {
    /// Calls fail after `timeout`.
    pub(super) fn new(shard: ShardId, timeout: Duration) -> Self {
        Self {
            timeout,
            last_id: CallId(shard.0 as u64),
            calls: BTreeMap::new(),
            counts: BTreeMap::new(),
            timers: BTreeSet::new(),

            answered: BTreeSet::new(),
            leaders: BTreeMap::new(),
            silent: BTreeMap::new(),
            stalled: BTreeMap::new(),
            unsent: Vec::new(),
            sequencers_to_check: BTreeSet::new(),
            ended: Vec::new(),
        }
    }

    /// The calls for which the caller must now [choose](Self::choose) a node.
    pub(super) fn take_unsent(&mut self) -> Vec<CallId> {
        std::mem::take(&mut self.unsent)
    }

    /// The sequencers whose [revision](Self::sequencer_reached) the router needs, even if it has not changed.
    pub(super) fn take_sequencers_to_check(&mut self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.sequencers_to_check)
    }

    pub(super) fn check_sequencer(&mut self, sequencer: RangeId) {
        self.sequencers_to_check.insert(sequencer);
    }

    /// The calls that have ended, with their answers. Each call ends once.
    pub(super) fn take_ended(&mut self) -> Vec<(Call<C>, Result<Response, Error>)> {
        std::mem::take(&mut self.ended)
    }

    /// Adds a call, unless its range has `calls_max` already. So a range that is down leaves room for the others.
    pub(super) fn begin(&mut self, now: Duration, call: Call<C>, calls_max: usize) {
        self.last_id.0 += SHARDS_MAX as u64;
        let count = self.counts.entry(call.range).or_default();
        if *count >= calls_max {
            self.ended.push((call, Err(Error::TooManyRequests)));
            return;
        }
        *count += 1;
        self.calls.insert(
            self.last_id,
            Pending {
                call,
                began: now,
                timer: None,
                refused: Vec::new(),
                refused_terms: BTreeMap::new(),
                place: Place::Unsent,
            },
        );
        self.unsent.push(self.last_id);
    }

    /// The number of calls so far. Each attempt of a coordinator causes at least one.
    pub(crate) fn calls_begun(&self) -> u64 {
        self.last_id.0 / SHARDS_MAX as u64
    }

    pub(super) fn call(&self, id: CallId) -> &Call<C> {
        &self.calls[&id].call
    }

    /// The node that has left a call for this range without an answer, unless it has answered another since.
    pub(super) fn silent_node(&self, range: RangeId) -> Option<NodeId> {
        self.silent.get(&range).copied()
    }

    /// The node for an unsent call. `candidates` may repeat nodes, and begins with the most likely one. Without a result, the
    /// call is unsent again after a pause.
    pub(super) fn choose(
        &mut self,
        now: Duration,
        id: CallId,
        candidates: impl Iterator<Item = NodeId>,
        is_usable: impl Fn(NodeId) -> bool,
        has_room: impl Fn(NodeId, &Command) -> bool,
    ) -> Option<NodeId> {
        let pending = self.calls.get_mut(&id).expect("the call is pending");
        let leader = self.leaders.get(&pending.call.range).map(|leader| leader.node);
        let mut nodes = leader.into_iter().chain(candidates);
        let node = nodes.find(|node| !pending.refused.contains(node) && is_usable(*node));
        if node.is_some_and(|node| has_room(node, &pending.call.command)) {
            return node;
        }
        // The pause is as long as the call has waited so far, so it doubles.
        pending.refused.clear();
        let pause = BACKOFF.after_waiting(now.saturating_sub(pending.began));
        self.set_place(id, Place::Unsent, Some(now + pause));
        None
    }

    /// A call is at a node, which may evaluate it up to this term. Returns its command, and the deadline for sending it again.
    pub(super) fn sent(
        &mut self,
        id: CallId,
        node: NodeId,
        term: Option<Term>,
    ) -> (Command, Duration) {
        let before = self.set_place(id, Place::Node(node, term), None);
        assert!(matches!(before, Place::Unsent), "W9: at most one node has a write");
        let pending = &self.calls[&id];
        (pending.call.command.clone(), pending.began + self.timeout)
    }

    /// Sets a timeout for a call that is in another shard of this node. That shard would never answer if it stalled.
    pub(super) fn limit_wait(&mut self, now: Duration, id: CallId, own: NodeId) {
        self.set_place(id, Place::Node(own, None), Some(now + self.timeout));
    }

    /// Returns the previous place, and removes the call from its indexes.
    fn set_place(&mut self, id: CallId, place: Place, timer: Option<Duration>) -> Place {
        let pending = self.calls.get_mut(&id).expect("the call is pending");
        if let Some(at) = pending.timer {
            self.timers.remove(&(at, id));
        }
        if let Some(at) = timer {
            self.timers.insert((at, id));
        }
        pending.timer = timer;
        let before = std::mem::replace(&mut pending.place, place);
        if let Place::Answered(revision, _) = before {
            self.answered.remove(&(pending.call.sequencer, revision, id));
        }
        before
    }

    pub(super) fn end(&mut self, id: CallId, answer: Result<Response, Error>) {
        self.set_place(id, Place::Unsent, None);
        let call = self.calls.remove(&id).expect("the call is pending").call;
        // The count is gone if the range was deleted meanwhile.
        if let Some(count) = self.counts.get_mut(&call.range) {
            *count = count.saturating_sub(1);
        }
        self.ended.push((call, answer));
    }

    /// The forwarder has ended a call that was at a peer.
    pub(crate) fn forward_ended(&mut self, now: Duration, id: CallId, outcome: Outcome) {
        match outcome {
            Outcome::Answered(answer, _) => self.answered(now, id, answer),
            Outcome::Unknown(error) => self.answered(now, id, Err(error)),
            Outcome::MayRetry => self.try_next_node(now, id),
        }
    }

    /// The node that has a call will not execute it.
    fn try_next_node(&mut self, now: Duration, id: CallId) {
        let Place::Node(node, term) = self.set_place(id, Place::Unsent, None) else {
            unreachable!("W9: a node answers once")
        };
        let pending = self.calls.get_mut(&id).expect("the call is pending");
        self.leaders.remove(&pending.call.range);
        if now >= pending.began + self.timeout {
            return self.end(id, Err(Error::Timeout));
        }
        pending.refused.push(node);
        if let Some(term) = term {
            pending.refused_terms.insert(node, term);
        }
        self.unsent.push(id);
    }

    /// The node that has a call has answered it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn answered(&mut self, now: Duration, id: CallId, answer: Result<Response, Error>) {
        // Another shard may answer after the timeout.
        let Some(pending) = self.calls.get(&id) else { return };
        let Place::Node(node, _) = pending.place else { unreachable!("W9: a node answers once") };
        let Call { sequencer, range, .. } = pending.call;
        // Only a leader gives a definite answer.
        if answer.as_ref().is_err_and(|error| error.effect() == keyspace::Effect::Unknown) {
            self.avoid(range, node);
        } else {
            self.suggest(range, node);
            if self.silent_node(range) == Some(node) {
                self.silent.remove(&range);
            }
        }
        match answer {
            // Only these errors prove that the call has had no effect (W9).
            Err(
                Error::NotLeader
                | Error::NoReplica
                | Error::LeaderChanged
                | Error::RangeChanged
                | Error::KeyspaceNotFound,
            ) => self.try_next_node(now, id),
            Err(error) => self.end(id, Err(error)),
            Ok(mut response) => {
                let revision = response.header_mut().map_or(0, |header| header.revision);
                // broken AnswersAheadOfSequencer: let revision = 0;
                let revision = Revision(revision);
                self.stalled.remove(&range);
                self.set_place(
                    id,
                    Place::Answered(revision, Box::new(response)),
                    Some(now + self.timeout),
                );
                self.answered.insert((sequencer, revision, id));
                self.check_sequencer(sequencer);
            }
        }
    }

    /// The next calls for a range try this node last.
    fn avoid(&mut self, range: RangeId, node: NodeId) {
        self.leaders.remove(&range);
        // The count is gone if the range was deleted meanwhile.
        if self.counts.contains_key(&range) {
            if self.silent.len() >= SILENT_MAX && !self.silent.contains_key(&range) {
                self.silent.pop_first();
            }
            self.silent.insert(range, node);
        }
    }

    /// Avoids each node that has a call older than `patience`, unless the range has answered since that call began. The range may have
    /// elected another leader long before the call times out. The call itself stays where it is, because it may have arrived (W9).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn avoid_late_nodes(&mut self, now: Duration, patience: Duration) {
        // broken WaitsForTimeoutAtSilentNode: return;
        let mut silent = BTreeMap::new();
        for (&id, pending) in self.calls.iter().take_while(|(_, one)| one.began + patience <= now) {
            let range = pending.call.range;
            if let Place::Node(node, _) = pending.place
                && self.leaders.get(&range).is_none_or(|leader| leader.known_after < id)
            {
                silent.insert(range, node);
            }
        }
        for (range, node) in silent {
            self.avoid(range, node);
        }
    }

    /// Whether a peer has refused a call that was limited to this term.
    pub(super) fn has_refused_term(&self, id: CallId, peer: NodeId, term: Term) -> bool {
        self.calls[&id].refused_terms.get(&peer) == Some(&term)
    }

    /// The local replica of a range has learned of a new term, so it knows the leader better than the router does.
    pub(crate) fn term_begins(&mut self, range: RangeId) {
        self.leaders.remove(&range);
    }

    /// The next call for a range tries this node first.
    pub(crate) fn suggest(&mut self, range: RangeId, node: NodeId) {
        self.leaders.insert(range, Leader { node, known_after: self.last_id });
    }

    /// Removes each sequencer that has calls from the set.
    pub(super) fn remove_busy_sequencers(&self, sequencers: &mut BTreeSet<RangeId>) {
        let ended = self.ended.iter().map(|(call, _)| call);
        for call in self.calls.values().map(|pending| &pending.call).chain(ended) {
            sequencers.remove(&call.sequencer);
        }
    }

    /// Ends the calls whose responses have waited for this revision of a sequencer.
    pub(super) fn sequencer_reached(&mut self, sequencer: RangeId, reached: Revision) {
        let ready = (sequencer, Revision(i64::MIN), CallId(0))..=(sequencer, reached, self.last_id);
        while let Some(&(.., id)) = self.answered.range(ready.clone()).next() {
            let Place::Answered(revision, response) = self.set_place(id, Place::Unsent, None)
            else {
                unreachable!("the index has only answered calls")
            };
            assert!(revision <= reached, "R3: no response is ahead of the local sequencer");
            self.end(id, Ok(*response));
        }
    }

    /// Ends the answered calls of a sequencer that receives no more entries. Their clients would wait in vain.
    pub(super) fn sequencer_stopped(&mut self, sequencer: RangeId) {
        self.sequencer_reached(sequencer, Revision(i64::MAX));
    }

    pub(super) fn has_work(&self) -> bool {
        !self.unsent.is_empty() || !self.ended.is_empty() || !self.sequencers_to_check.is_empty()
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.timers.first().map(|&(at, _)| at)
    }

    /// Ends pauses, and fails late calls.
    pub(super) fn tick(&mut self, now: Duration) {
        while let Some(&(_, id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            let range = self.call(id).range;
            let deadline = self.calls[&id].began + self.timeout;
            let was_paused = matches!(self.set_place(id, Place::Unsent, None), Place::Unsent);
            if was_paused && now < deadline {
                self.unsent.push(id);
            } else {
                self.leaders.remove(&range);
                self.end(id, Err(Error::Timeout));
            }
        }
    }

    /// The ranges for which a call has recently waited longer than `patience`, and that have not answered one since.
    pub(super) fn stalled(&mut self, now: Duration, patience: Duration) -> Vec<RangeId> {
        let late = self.calls.values().take_while(|pending| pending.began + patience <= now);
        let unanswered = late.filter(|pending| !matches!(pending.place, Place::Answered(..)));
        self.stalled.extend(unanswered.map(|pending| (pending.call.range, now)));
        self.stalled.retain(|_, seen| now < *seen + 2 * self.timeout);
        self.stalled.keys().copied().collect()
    }

    /// Forgets the ranges that a `new` layout lacks. The catalog reports a deletion only to the shard of the range.
    pub(super) fn forget_ranges(&mut self, old: &Arc<Layout>, new: Option<&Arc<Layout>>) {
        if new.is_some_and(|new| Arc::ptr_eq(old, new)) {
            return;
        }
        for span in old.ranges() {
            match new {
                None => self.forget_calls(span.id()),
                Some(new) if new.range(span.id()).is_none() => self.forget(span.id()),
                Some(_) => {}
            }
        }
    }

    /// A range was deleted.
    pub(crate) fn forget(&mut self, range: RangeId) {
        self.silent.remove(&range);
        self.forget_calls(range);
    }

    fn forget_calls(&mut self, range: RangeId) {
        self.leaders.remove(&range);
        self.counts.remove(&range);
    }
}

#[cfg(test)]
mod tests {
    use keyspace::Request;
    use proto::etcdserverpb::{PutRequest, ResponseHeader};
    use proto::wire::PutResponse;

    use super::*;

    const SEQUENCER: RangeId = RangeId(3);
    const RANGE: RangeId = RangeId(4);
    const TIMEOUT: Duration = Duration::from_secs(7);
    const PATIENCE: Duration = Duration::from_secs(3);
    const NOW: Duration = Duration::ZERO;
    const CALL: CallId = CallId(SHARDS_MAX as u64);

    fn begin(router: &mut Router<()>) {
        let command = Request::Put(PutRequest::default()).into();
        router.begin(NOW, Call { client: (), sequencer: SEQUENCER, range: RANGE, command }, 2);
    }

    /// Sends the only unsent call to node 1 or 2.
    fn send(router: &mut Router<()>) -> Option<u64> {
        let id = router.unsent.pop().unwrap();
        let is_alone = router.calls.len() == 1;
        let node =
            router.choose(NOW, id, [1, 2].map(NodeId).into_iter(), |_| true, |_, _| is_alone)?;
        router.sent(id, node, None);
        Some(node.0)
    }

    #[test]
    fn a_write_finds_the_leader_and_its_response_waits_for_the_sequencer() {
        let mut router = Router::new(ShardId::FIRST, TIMEOUT);
        begin(&mut router);
        assert_eq!(send(&mut router), Some(1));
        router.answered(NOW, CALL, Err(Error::NotLeader));
        assert_eq!(send(&mut router), Some(2));
        let header = Some(ResponseHeader { revision: 41, ..ResponseHeader::default() });
        router.answered(NOW, CALL, Ok(Response::Put(PutResponse { header, prev_kv: None })));
        router.sequencer_reached(SEQUENCER, Revision(40));
        assert!(router.ended.is_empty());
        router.sequencer_reached(SEQUENCER, Revision(41));
        assert!(router.ended[0].1.is_ok() && router.next_deadline().is_none());
        begin(&mut router);
        assert_eq!(send(&mut router), Some(2));
    }

    #[test]
    fn every_variant_is_caught() {
        let mut search = broken::Search::new("router");
        search.variant("AnswersAheadOfSequencer", None, [0], |_| {
            a_write_finds_the_leader_and_its_response_waits_for_the_sequencer();
            Ok(())
        });
        search.variant("WaitsForTimeoutAtSilentNode", None, [0], |_| {
            a_node_with_a_late_call_is_avoided_until_it_answers();
            Ok(())
        });
        search.end();
    }

    fn put() -> Result<Response, Error> {
        Ok(Response::Put(PutResponse::default()))
    }

    #[test]
    fn a_node_with_a_late_call_is_avoided_until_it_answers() {
        let mut router = Router::new(ShardId::FIRST, TIMEOUT);
        router.suggest(RANGE, NodeId(1));
        begin(&mut router);
        send(&mut router);
        router.avoid_late_nodes(PATIENCE / 2, PATIENCE);
        assert_eq!(router.silent_node(RANGE), None);
        router.avoid_late_nodes(PATIENCE, PATIENCE);
        assert_eq!(router.silent_node(RANGE), Some(NodeId(1)));
        assert!(router.leaders.is_empty() && router.unsent.is_empty() && router.ended.is_empty());

        // The answer of another node shows the leader. It does not show that the first one works.
        begin(&mut router);
        router.sent(router.last_id, NodeId(2), None);
        router.answered(PATIENCE, router.last_id, put());
        router.avoid_late_nodes(2 * PATIENCE, PATIENCE);
        assert_eq!(router.leaders[&RANGE].node, NodeId(2));
        assert_eq!(router.silent_node(RANGE), Some(NodeId(1)));
        router.answered(2 * PATIENCE, CALL, Err(Error::NotLeader));
        assert_eq!(router.silent_node(RANGE), None);
    }

    #[test]
    fn a_leader_that_answers_other_calls_is_not_avoided() {
        let mut router = Router::new(ShardId::FIRST, TIMEOUT);
        for _ in 0..2 {
            begin(&mut router);
            router.sent(router.last_id, NodeId(1), None);
        }
        router.answered(NOW, router.last_id, put());
        router.avoid_late_nodes(PATIENCE, PATIENCE);
        assert_eq!(router.leaders[&RANGE].node, NodeId(1));
        assert_eq!(router.silent_node(RANGE), None);
    }

    #[test]
    fn a_write_that_may_have_arrived_is_not_sent_again() {
        let mut router = Router::new(ShardId::FIRST, TIMEOUT);
        begin(&mut router);
        send(&mut router);
        router.forward_ended(NOW, CALL, Outcome::Unknown(Error::TimeoutDueToConnectionLost));
        assert!(router.unsent.is_empty());
        assert_eq!(router.ended[0].1, Err(Error::TimeoutDueToConnectionLost));
    }

    #[test]
    fn a_call_in_a_stalled_shard_times_out_and_is_not_sent_again() {
        let mut router = Router::new(ShardId::FIRST, TIMEOUT);
        begin(&mut router);
        send(&mut router);
        router.limit_wait(NOW, CALL, NodeId(1));
        router.tick(TIMEOUT);
        router.answered(TIMEOUT, CALL, Err(Error::NotLeader));
        assert!(router.unsent.is_empty());
        assert!(matches!(router.ended[..], [(_, Err(Error::Timeout))]));
    }

    #[test]
    fn bytes_calls_and_time_are_limited() {
        let mut router = Router::new(ShardId::FIRST, TIMEOUT);
        for expected in [Some(1), None] {
            begin(&mut router);
            assert_eq!(send(&mut router), expected);
        }
        begin(&mut router);
        assert_eq!(router.ended.pop().unwrap().1, Err(Error::TooManyRequests));
        assert_eq!(router.stalled(TIMEOUT, TIMEOUT), [RANGE]);
        router.tick(TIMEOUT);
        router.forward_ended(TIMEOUT, CALL, Outcome::MayRetry);
        assert!(
            router.ended.len() == 2
                && router.ended.iter().all(|(_, end)| *end == Err(Error::Timeout))
        );
        assert!(router.stalled(3 * TIMEOUT, TIMEOUT).is_empty());
    }
}
