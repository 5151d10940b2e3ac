//! How a request goes to another node, and when this node knows that it has had no effect there.
//!
//! etcd's requests have no ids, so nothing could detect a second execution. A node therefore sends a write again only with a proof that
//! the first attempt has failed. Whole keyspaces (`route`) and the router of split ones use the same proofs, so their clients see the
//! same failover:
//!
//! | proof | why it holds |
//! |---|---|
//! | the peer refuses the request | it has not proposed it |
//! | the peer [has missed](Sent::is_missed) it | that process never executes it afterwards |
//! | an election [has overtaken](Sent::is_overtaken_by) it | the log has no place left for its entry |
//!
//! An example of the last proof: a follower whose log ends at index 7 forwards a put in term 3, and the leader freezes. The put can only
//! get an index above 7, and only in term 3. The next leader commits index 8 in term 4. Terms never decrease in a log, so the put will
//! never be committed, and the follower sends it to the new leader.

use std::time::Duration;

use etcd::{Command, Error, Request, Response};
use multiraft::{NodeId, RangeId};
use mvcc::engine::Engine;
use prost::Message as _;
use raft::LogPosition;

use super::NodeState;
use crate::transport::OUTBOUND_BYTES_MAX;
use crate::wire::{self, pb};

/// The maximum size of the requests that are being forwarded to the leader. At least one is always forwarded.
///
/// The transport drops frames for which its queue has no space, and then the client would wait until its deadline. With
/// this much smaller limit, later requests also do not wait long if the link is slow: 1.3 s at 50 Mbit/s.
pub(super) const FORWARDED_BYTES_MAX: usize = OUTBOUND_BYTES_MAX / 8;
/// Short requests may use half of the remaining space, so that they do not wait for long ones. Clients keep leases and
/// locks alive with short requests.
const SHORT_BYTES: usize = 4 << 10;
const SHORT_FORWARDED_BYTES_MAX: usize = FORWARDED_BYTES_MAX + FORWARDED_BYTES_MAX / 2;

/// This request waits while that many bytes are being forwarded to its leader.
pub(in crate::core) fn forwarded_bytes_max(request: &Request) -> usize {
    if wire::request::encoded_len(request) <= SHORT_BYTES {
        SHORT_FORWARDED_BYTES_MAX
    } else {
        FORWARDED_BYTES_MAX
    }
}

/// The answer in the reply to a forwarded request.
pub(in crate::core) fn answer_of(reply: pb::ForwardReply) -> Result<Response, Error> {
    match (reply.response, reply.error) {
        // A response of a newer version may be unreadable although the request was executed.
        (Some(bytes), None) => {
            wire::request::decode_response(reply.kind, bytes).map_err(|_| Error::Timeout)
        }
        (_, Some(error)) => Err(wire::request::decode_error(error)),
        (None, None) => Err(Error::Timeout),
    }
}

/// Where a request goes, and under which conditions the peer may evaluate it.
pub(in crate::core) struct Destination {
    pub(in crate::core) node: NodeId,
    pub(in crate::core) range: RangeId,
    /// The peer refuses the request if its range has a later generation.
    pub(in crate::core) generation: Option<u64>,
    /// See [`Sent::after`].
    pub(in crate::core) after: Option<LogPosition>,
}

/// How a request has left this node.
#[derive(Clone, Copy)]
pub(in crate::core) struct Sent {
    /// The reply has the same id. Later requests have greater ones.
    pub(in crate::core) id: u64,
    /// The process of the peer, or 0 if this node has not received its number.
    pub(in crate::core) process: u32,
    pub(in crate::core) at: Duration,
    pub(in crate::core) bytes: usize,
    /// The last term in which the peer may evaluate the request, and an index that precedes its entry if that is ever committed.
    pub(in crate::core) after: Option<LogPosition>,
}

impl Sent {
    /// Whether this committed entry of its range proves that the request is not in the log.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(in crate::core) fn is_overtaken_by(&self, entry: LogPosition) -> bool {
        let Some(after) = self.after else { return false };
        // broken RepeatsInNextTerm: return after.term < entry.term;
        after.term < entry.term && entry.index <= after.index.plus(1)
    }

    /// Whether the request is among those that this process of its peer has not received.
    pub(in crate::core) fn is_missed(&self, process: u32, missed: pb::Missed) -> bool {
        self.process == process && missed.after < self.id && self.id <= missed.up_to
    }

    /// Whether its sender stops waiting, because the connection was lost at this time. A later write may be on a new connection, so it
    /// keeps waiting. A request that may be repeated need not.
    pub(in crate::core) fn ends_with_connection(
        &self,
        request: &Request,
        lost_at: Duration,
    ) -> bool {
        self.at <= lost_at || request.may_be_repeated()
    }
}

impl<E: Engine> NodeState<E> {
    /// The [`Sent::after`] of a request that goes to `node` now. `None` without a replica of the range.
    pub(in crate::core) fn position_before(
        &self,
        range: RangeId,
        node: NodeId,
    ) -> Option<LogPosition> {
        let replica = self.store.replica(range)?;
        let raft = replica.raft();
        let leads = raft.leader().and_then(|leader| replica.node_of(leader)) == Some(node);
        // The leader of this term has all entries of its term. Any other node may still lead an earlier term, with a shorter log.
        let has_last_entry = leads && raft.last().term == raft.term();
        let index = if has_last_entry { raft.last().index } else { raft.applied() };
        Some(LogPosition { index, term: raft.term() })
    }

    /// Adds a request to the next frame for a peer.
    pub(in crate::core) fn forward(
        &mut self,
        now: Duration,
        to: &Destination,
        command: &Command,
    ) -> Sent {
        let id = self.id();
        let process = self.processes.get(&to.node).copied().unwrap_or_default();
        let (kind, request) = wire::request::encode_request(&command.request);
        let forward = pb::Forward {
            id,
            kind,
            request,
            range: to.range.0,
            process,
            caller: wire::request::encode_caller(&command.caller),
            generation: to.generation.unwrap_or(pb::Forward::ANY),
            term: to.after.map_or(pb::Forward::ANY, |after| after.term.0),
        };
        let bytes = forward.encoded_len();
        self.frames.bulk(to.node, bytes).forwards.push(forward);
        Sent { id, process, at: now, bytes, after: to.after }
    }
}
