//! Keeps every request that a shard has sent to another node, until it knows the outcome.
//!
//! A follower (`range/route`) and the router of split keyspaces only choose the node. The limits, the timeouts and the decision to
//! retry a request are here, so clients see the same failover before and after a split.
//!
//! etcd's requests have no ids, so nothing could detect a second execution. A node therefore sends a write again only with a proof
//! that the first attempt has failed:
//!
//! | proof | why it holds |
//! |---|---|
//! | the peer refuses the request | it has not proposed it |
//! | the transport [returns](Forwarder::undelivered) its frame | the request has never left this node |
//! | the peer [has missed](Forwarder::missed) it | that process never executes it afterwards |
//! | an election [has overtaken](Forwarder::overtaken) it | the log has no place left for its entry |
//!
//! An example of the last proof: a follower whose log ends at index 7 forwards a put in term 3, and the leader freezes. The put can
//! only get an index above 7, and only in term 3. The next leader commits index 8 in term 4. Terms never decrease in a log, so the
//! put will never be committed, and the follower sends it to the new leader.

use std::collections::BTreeMap;
use std::time::Duration;

use keyspace::{Command, Error, Request, Response};
use multiraft::{NodeId, RangeId};
use prost::Message as _;
use raft::{LogIndex, LogPosition};

use super::outbox::{Outbox, Urgency};
use crate::wire::OUTBOUND_BYTES_MAX;
use crate::wire::{self, pb};
use crate::{Address, CoreSettings, Origin, ShardCount, ShardId};

/// The size of a keyspace's requests that a peer has not answered, from which further ones wait.
///
/// The transport drops frames for which its queue has no space, and then the client would wait until its deadline. With this much
/// smaller limit, later requests also do not wait long if the link is slow: 1.3 s at 50 Mbit/s.
pub(crate) const FORWARDED_BYTES_MAX: usize = OUTBOUND_BYTES_MAX / 8;

/// Short requests have half as much room in addition, so that they do not wait for long ones. They keep leases and locks alive.
const SHORT_BYTES: usize = 4 << 10;

/// All keyspaces together may have this many times the limit at one peer. With the entries of Raft, that fits into its queue.
const PEER_FACTOR: usize = 3;

/// A keyspace with less than this part of the limit never waits for others.
const SPARED_FRACTION: usize = 128;

/// A request that has timed out may still occupy a slow link. It counts until its reply, or for this many timeouts in all.
const LATE_TIMEOUTS: u32 = 4;

/// Where a request goes.
#[derive(Clone, Copy)]
pub(crate) struct Destination {
    pub(crate) peer: NodeId,
    pub(crate) range: RangeId,
    /// For a call of the router: the sequencer of this data range.
    pub(crate) sequencer: Option<RangeId>,
    pub(crate) address: Address,
    pub(crate) has_commit_wait: bool,
}

/// A request for a peer, and the conditions under which the peer may evaluate it.
pub(crate) struct Forward {
    pub(crate) origin: Origin,
    pub(crate) command: Command,
    pub(crate) to: Destination,
    /// The process of the peer, if this shard knows it. No other one executes the request.
    pub(crate) process: Option<u32>,
    /// The peer refuses the request if its range has a later generation.
    pub(crate) generation: Option<u64>,
    /// The last term in which the peer may evaluate the request, and an index that precedes its entry if that is ever committed.
    pub(crate) after: Option<LogPosition>,
    /// The deadline for sending it again.
    pub(crate) route_by: Duration,
}

/// How a forwarded request has ended.
#[derive(Debug, PartialEq)]
pub(crate) enum Outcome {
    /// The answer of the peer, and the index that it had applied.
    Answered(Result<Response, Error>, LogIndex),
    /// The request has had no effect, or a second execution does no harm.
    MayRetry,
    /// It may have an effect or not.
    Unknown(Error),
}

/// What a request occupies at its peer.
#[derive(Clone, Copy)]
struct Charge {
    to: Destination,
    bytes: usize,
    sent_at: Duration,
}

/// The size of the requests that one peer has not answered.
#[derive(Default)]
struct Unanswered {
    all: usize,
    by_range: BTreeMap<RangeId, usize>,
    /// The calls of the router.
    by_sequencer: BTreeMap<RangeId, usize>,
}

/// See the [module](self).
pub(crate) struct Forwarder {
    timeout: Duration,
    shards: ShardCount,
    paced_from: usize,
    /// By id, which is also the order of their deadlines.
    pending: BTreeMap<u64, (Forward, Charge)>,
    late: BTreeMap<u64, Charge>,
    unanswered: BTreeMap<NodeId, Unanswered>,
}

impl Forwarder {
    pub(crate) fn new(settings: &CoreSettings) -> Self {
        Self {
            timeout: settings.request_timeout,
            shards: settings.shards,
            paced_from: settings.paced_from,
            pending: BTreeMap::new(),
            late: BTreeMap::new(),
            unanswered: BTreeMap::new(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether a request may be sent now. Otherwise it must wait until other requests of its keyspace at this peer have ended.
    pub(crate) fn has_room(&self, to: Destination, request: &Request) -> bool {
        let Some(sent) = self.unanswered.get(&to.peer) else { return true };
        let of_range = sent.by_range.get(&to.range).copied().unwrap_or(0);
        let of_keyspace = to
            .sequencer
            .map_or(of_range, |sequencer| sent.by_sequencer.get(&sequencer).copied().unwrap_or(0));
        // Each shard routes writes of a split keyspace, so each has an equal part of its limit. Only one has its coordinator.
        let is_shared = to.sequencer.is_some() && !matches!(request, Request::Subrequest(_));
        let of_keyspace = if is_shared { of_keyspace * self.shards.get() } else { of_keyspace };
        if of_keyspace < FORWARDED_BYTES_MAX / SPARED_FRACTION {
            return true;
        }
        let is_short = wire::request::encoded_len(request) <= SHORT_BYTES;
        let limit = if is_short { FORWARDED_BYTES_MAX * 3 / 2 } else { FORWARDED_BYTES_MAX };
        // A data range without a quorum keeps its calls until their timeout. So it gets half of the limit, and beyond the limit
        // each other range can still send one call at a time.
        if of_range == 0 {
            return of_keyspace < 2 * limit && sent.all < PEER_FACTOR * limit;
        }
        let range_limit = if to.sequencer.is_some() { limit / 2 } else { limit };
        let shard_limit = (PEER_FACTOR * limit / self.shards.get()).max(limit);
        of_range < range_limit && of_keyspace < limit && sent.all < shard_limit
    }

    /// Adds a request with a new id to the next frame for its peer.
    pub(crate) fn send(&mut self, now: Duration, id: u64, forward: Forward, outbox: &mut Outbox) {
        assert!(!matches!(forward.origin, Origin::Peer(..)), "a request is forwarded only once");
        assert!(self.pending.last_key_value().is_none_or(|(&last, _)| last < id), "ids increase");
        let to = forward.to;
        let (kind, request) = wire::request::encode_request(&forward.command.request);
        let message = pb::Forward {
            id,
            kind,
            request,
            range: to.range.0,
            process: forward.process.unwrap_or_default(),
            caller: wire::request::encode_caller(&forward.command.caller),
            fencing_tokens: forward.command.fencing_tokens.as_slice().to_vec(),
            generation: forward.generation.unwrap_or(pb::Forward::ANY),
            term: forward.after.map_or(pb::Forward::ANY, |after| after.term.0),
        };
        let bytes = message.encoded_len();
        // Other requests keep leases alive, or hold up the writes of a range while they are under way (T3).
        let is_plain = matches!(
            forward.command.request,
            Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_)
        );
        let is_paced = is_plain && self.pending.len() >= self.paced_from;
        let urgency = if !is_paced {
            Urgency::Now
        } else if to.has_commit_wait {
            Urgency::Soon
        } else {
            Urgency::Paced
        };
        outbox.forward(now, to.peer, to.address, message, urgency);
        let sent = self.unanswered.entry(to.peer).or_default();
        sent.all += bytes;
        *sent.by_range.entry(to.range).or_default() += bytes;
        if let Some(sequencer) = to.sequencer {
            *sent.by_sequencer.entry(sequencer).or_default() += bytes;
        }
        self.pending.insert(id, (forward, Charge { to, bytes, sent_at: now }));
    }

    fn release(&mut self, Charge { to, bytes, .. }: Charge) {
        let subtract = |sizes: &mut BTreeMap<RangeId, usize>, range| {
            let size = sizes.get_mut(&range).expect("the request was counted");
            *size -= bytes;
            if *size == 0 {
                sizes.remove(&range);
            }
        };
        let sent = self.unanswered.get_mut(&to.peer).expect("the request was counted");
        sent.all -= bytes;
        subtract(&mut sent.by_range, to.range);
        if let Some(sequencer) = to.sequencer {
            subtract(&mut sent.by_sequencer, sequencer);
        }
    }

    /// Ends the request with this id, if it is at this peer. `None` also if it has timed out.
    fn take(&mut self, peer: NodeId, id: u64) -> Option<Forward> {
        if self.pending.get(&id).is_some_and(|(forward, _)| forward.to.peer == peer) {
            let (forward, charge) = self.pending.remove(&id)?;
            self.release(charge);
            return Some(forward);
        }
        if self.late.get(&id)?.to.peer == peer {
            let charge = self.late.remove(&id)?;
            self.release(charge);
        }
        None
    }

    /// Ends the requests for which `decide` returns an outcome, in the order in which they were sent.
    fn end_where(
        &mut self,
        decide: impl Fn(u64, &Forward, Duration) -> Option<Outcome>,
    ) -> Vec<(Forward, Outcome)> {
        let mut decided = Vec::new();
        for (&id, (forward, charge)) in &self.pending {
            if let Some(outcome) = decide(id, forward, charge.sent_at) {
                decided.push((forward.to.peer, id, outcome));
            }
        }
        decided
            .into_iter()
            .filter_map(|(peer, id, outcome)| Some((self.take(peer, id)?, outcome)))
            .collect()
    }

    pub(super) fn replied(
        &mut self,
        peer: NodeId,
        reply: pb::ForwardReply,
    ) -> Option<(Forward, Outcome)> {
        let forward = self.take(peer, reply.id)?;
        let answer = match (reply.response, reply.error) {
            // A response of a newer version may be unreadable although the request was executed.
            (Some(bytes), None) => {
                wire::request::decode_response(reply.kind, bytes).map_err(|_| Error::Timeout)
            }
            (_, Some(error)) => Err(wire::request::decode_error(error)),
            (None, None) => Err(Error::Timeout),
        };
        Some((forward, Outcome::Answered(answer, LogIndex(reply.applied))))
    }

    /// The frame with this request has never left this node.
    pub(super) fn undelivered(&mut self, peer: NodeId, id: u64) -> Option<(Forward, Outcome)> {
        Some((self.take(peer, id)?, Outcome::MayRetry))
    }

    /// Ends the requests that a shard of this process of the peer has not received.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn missed(
        &mut self,
        peer: NodeId,
        process: u32,
        missed: &pb::Missed,
    ) -> Vec<(Forward, Outcome)> {
        let Some(own) = self.pending.keys().next().map(|&id| ShardId::of_request(id)) else {
            return Vec::new();
        };
        if missed.up_to.is_some_and(|fence| ShardId::of_request(fence) != own) {
            return Vec::new();
        }
        let arrived =
            missed.after.iter().copied().filter(|&id| ShardId::of_request(id) == own).max();
        self.end_where(|id, forward, _| {
            let has_keyspace =
                forward.to.address.0.checked_rem(missed.shards) == Some(missed.shard);
            // broken TrustsOtherShardOfPeer: let has_keyspace = true;
            let is_there =
                forward.to.peer == peer && forward.process == Some(process) && has_keyspace;
            let is_missed = arrived < Some(id) && missed.up_to.is_none_or(|fence| id <= fence);
            (is_there && is_missed).then_some(Outcome::MayRetry)
        })
    }

    /// Ends the requests that cannot be in the log of their range, as this committed entry proves.
    pub(crate) fn overtaken(
        &mut self,
        range: RangeId,
        entry: LogPosition,
    ) -> Vec<(Forward, Outcome)> {
        // Thousands of ranges may have an election at once, and most have no requests.
        if !self.unanswered.values().any(|sent| sent.by_range.contains_key(&range)) {
            return Vec::new();
        }
        self.end_where(|_, forward, _| {
            (forward.to.range == range && overtakes(entry, forward.after?))
                .then_some(Outcome::MayRetry)
        })
    }

    /// Ends the requests of a replica that ends. The calls of the router need no local replica.
    pub(crate) fn abandon(&mut self, range: RangeId) -> Vec<(Forward, Outcome)> {
        self.end_where(|_, Forward { to, .. }, _| {
            (to.range == range && to.sequencer.is_none())
                .then_some(Outcome::Unknown(Error::Timeout))
        })
    }

    /// The connection was lost at this time. A later write may be on a new connection, so it keeps waiting.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn connection_lost(
        &mut self,
        peer: NodeId,
        lost_at: Duration,
    ) -> Vec<(Forward, Outcome)> {
        let retries_writes = false;
        // broken ResendsForwardedRequest: let retries_writes = true;
        self.end_where(|_, forward, sent_at| {
            if forward.to.peer != peer {
                None
            } else if retries_writes || forward.command.request.is_retryable() {
                Some(Outcome::MayRetry)
            } else {
                (sent_at <= lost_at).then_some(Outcome::Unknown(Error::TimeoutDueToConnectionLost))
            }
        })
    }

    /// Forgets the requests that have timed out on the way to a peer. Returns their ranges, which have room again.
    pub(super) fn forget_late_at(&mut self, peer: NodeId) -> Vec<RangeId> {
        let lost: Vec<_> = self
            .late
            .iter()
            .filter(|(_, charge)| charge.to.peer == peer)
            .map(|(&id, charge)| (id, charge.to.range))
            .collect();
        for &(id, _) in &lost {
            self.take(peer, id);
        }
        lost.into_iter().map(|(_, range)| range).collect()
    }

    /// Forgets a request that has timed out long ago. Returns its range, which has room again.
    pub(super) fn pop_forgotten(&mut self, now: Duration) -> Option<RangeId> {
        let charge = self
            .late
            .first_entry()
            .filter(|first| first.get().sent_at + LATE_TIMEOUTS * self.timeout <= now)?
            .remove();
        self.release(charge);
        Some(charge.to.range)
    }

    pub(super) fn pop_timed_out(&mut self, now: Duration) -> Option<(Forward, Outcome)> {
        let first = self
            .pending
            .first_entry()
            .filter(|first| first.get().1.sent_at + self.timeout <= now)?;
        let (id, (forward, charge)) = first.remove_entry();
        self.late.insert(id, charge);
        Some((forward, Outcome::Unknown(Error::Timeout)))
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        let pending =
            self.pending.first_key_value().map(|(_, (_, charge))| charge.sent_at + self.timeout);
        let late = self
            .late
            .first_key_value()
            .map(|(_, charge)| charge.sent_at + LATE_TIMEOUTS * self.timeout);
        pending.into_iter().chain(late).min()
    }
}

/// Whether a committed entry leaves no place in the log for a request with this [`Forward::after`].
#[cfg_attr(feature = "broken", broken::variants)]
fn overtakes(entry: LogPosition, after: LogPosition) -> bool {
    // broken RetriesInNextTerm: return after.term < entry.term;
    after.term < entry.term && entry.index <= after.index.plus(1)
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::PutRequest;

    use super::*;

    const PEER: NodeId = NodeId(2);
    const RANGE: RangeId = RangeId(4);
    const TIMEOUT: Duration = Duration::from_secs(7);

    /// Sends puts with a quarter of the limit each, as long as there is room. Returns their number.
    fn fill(forwarder: &mut Forwarder, sequencer: Option<u64>, range: RangeId) -> usize {
        let to = Destination {
            peer: PEER,
            range,
            sequencer: sequencer.map(RangeId),
            address: Address(5),
            has_commit_wait: false,
        };
        let put = Request::Put(PutRequest {
            value: vec![0; FORWARDED_BYTES_MAX / 4].into(),
            ..PutRequest::default()
        });
        let before = forwarder.pending.len();
        while forwarder.has_room(to, &put) {
            let after = Some(LogPosition::new(7, 3));
            let forward = Forward {
                origin: Origin::None,
                command: put.clone().into(),
                to,
                process: Some(1),
                generation: None,
                after,
                route_by: TIMEOUT,
            };
            forwarder.send(
                Duration::ZERO,
                16 * (forwarder.pending.len() as u64 + 1),
                forward,
                &mut Outbox::new(Duration::ZERO),
            );
        }
        forwarder.pending.len() - before
    }

    /// It has the ids 16, 32, 48 and 64.
    fn with_four_puts() -> Forwarder {
        let mut forwarder = Forwarder::new(&CoreSettings::default());
        assert_eq!(fill(&mut forwarder, None, RANGE), 4);
        forwarder
    }

    #[test]
    fn a_write_is_sent_again_only_if_the_log_of_its_range_has_no_place_for_it() {
        let mut forwarder = with_four_puts();
        let entries = [(RangeId(5), 8, 4), (RANGE, 6, 3), (RANGE, 9, 4), (RANGE, 8, 4)];
        let ended = entries.map(|(range, index, term)| {
            forwarder.overtaken(range, LogPosition::new(index, term)).len()
        });
        assert_eq!(ended, [0, 0, 0, 4]);
    }

    #[test]
    fn a_write_that_may_have_arrived_is_not_sent_again() {
        let (_, outcome) = with_four_puts().connection_lost(PEER, TIMEOUT).remove(0);
        assert_eq!(outcome, Outcome::Unknown(Error::TimeoutDueToConnectionLost));
    }

    #[test]
    fn a_shard_of_the_peer_speaks_only_for_its_keyspaces_and_to_the_sender_of_the_fence() {
        let mut forwarder = with_four_puts();
        let mut missed = |shard, shards, up_to| {
            forwarder
                .missed(PEER, 1, &pb::Missed { after: vec![16, 65], up_to, shard, shards })
                .len()
        };
        assert_eq!([missed(0, 3, None), missed(0, 0, None), missed(2, 3, Some(81))], [0; 3]);
        assert_eq!([missed(2, 3, Some(48)), missed(2, 3, None)], [2, 1]);
    }

    #[test]
    fn ranges_without_a_quorum_leave_room_for_other_ranges_and_keyspaces() {
        let mut forwarder = Forwarder::new(&CoreSettings::default());
        assert!(
            (11..=17)
                .map(|range| fill(&mut forwarder, Some(10), RangeId(range)))
                .eq([2, 2, 1, 1, 1, 1, 0])
        );
        assert_eq!([20, 21].map(|range| fill(&mut forwarder, None, RangeId(range))), [4, 1]);
    }

    #[test]
    fn a_request_that_has_timed_out_occupies_its_room_for_a_while() {
        let mut forwarder = with_four_puts();
        while forwarder.pop_timed_out(TIMEOUT).is_some() {}
        assert!(forwarder.is_idle() && fill(&mut forwarder, None, RANGE) == 0);
        while forwarder.pop_forgotten(LATE_TIMEOUTS * TIMEOUT).is_some() {}
        assert_eq!(fill(&mut forwarder, None, RANGE), 4);
    }
}
