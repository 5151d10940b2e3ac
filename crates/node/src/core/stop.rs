//! A planned stop, which fails no request.
//!
//! 1. The member transfers its leaderships ([`Input::StepDown`](super::Input::StepDown)). It still serves its clients
//!    and forwards their requests to the new leader.
//! 2. The driver stops accepting requests of clients, and waits for the responses.
//! 3. [`Core::close`] answers what other members have forwarded. Its last message to each of them names the last
//!    forwarded request that this member has received. The other member then knows that later ones were not executed,
//!    and sends them to the new leader.
//!
//! A removed member does not apply later entries, but still waits for the responses to the requests that it has
//! forwarded. One of them may be its own removal.

use std::collections::BTreeMap;
use std::time::Duration;

use etcd::Error;
use mvcc::engine::Engine;
use raft::{Input, RoleKind};
use store::{NodeId, RangeId};

use super::group::Turn;
use super::route::Unrouted;
use super::{Core, Fatal, Frames, Origin, Token};
use crate::wire::pb;

/// The maximum time that a removed member waits for responses of the leader. The leader keeps the connection for
/// longer (`FAREWELL`).
const REMOVED_WAIT: Duration = Duration::from_secs(1);

impl<E: Engine> Core<E> {
    /// This member has applied its removal from the cluster, or a peer has reported it.
    pub(super) fn removed(&mut self, now: Duration) {
        self.shared.removed_until.get_or_insert(now + REMOVED_WAIT);
        self.answer_without_applying();
    }

    /// Sends the responses of all ranges that only wait until this member has applied them.
    pub(super) fn answer_without_applying(&mut self) {
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                turn.answer_without_applying();
            }
        }
    }

    /// Whether this member was removed from the cluster and does not wait for responses any more.
    pub(super) fn ends_after_removal(&self, now: Duration) -> bool {
        let waits = || self.groups.values().any(|group| group.routes.has_forwarded());
        self.shared.removed_until.is_some_and(|until| until <= now || !waits())
    }

    /// Transfers the leadership of all ranges. Answers the request when the system range has another leader.
    pub(super) fn step_down(&mut self, now: Duration, token: Token) -> Result<(), Fatal> {
        self.shared.nodes.is_stopping = true;
        for range in self.groups() {
            let origin = if range == self.shared.config.system_range {
                Origin::Local(token)
            } else {
                Origin::None
            };
            self.touched.insert(range);
            if let Some(mut turn) = self.turn(range) {
                turn.step_down(now, origin)?;
            }
        }
        Ok(())
    }

    /// Whether this member still waits for proposals, so that it does not know their outcome yet.
    #[must_use]
    pub fn has_proposals_in_flight(&self) -> bool {
        self.groups.values().any(|group| group.routes.in_flight() > 0)
    }

    /// Ends the work for other members, and returns the last frames for them. The core must not be used after this.
    pub fn close(&mut self) -> Frames {
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range) {
                turn.answer_peers();
            }
        }
        let peers: Vec<NodeId> = self.shared.heard_since.keys().copied().collect();
        for peer in peers {
            let last_forward = self.shared.last_forwards.get(&peer).copied().unwrap_or_default();
            self.shared.frames.bulk(peer, 16).closing = Some(pb::Closing { last_forward });
        }
        std::mem::take(&mut self.shared.frames).encode(self.shared.sender())
    }

    /// A process of a peer has stopped, and has not received forwarded requests after `closing.last_forward`.
    pub(super) fn peer_closes(
        &mut self,
        now: Duration,
        peer: NodeId,
        process: u32,
        closing: pb::Closing,
    ) {
        self.shared.unreachable.insert(peer);
        for range in self.groups() {
            self.touched.insert(range);
            if let Some(mut turn) = self.turn(range) {
                let last = closing.last_forward;
                for id in turn.group.routes.forwarded_after(last, peer, process) {
                    turn.not_received(id);
                }
                turn.route_waiting_for_other(now, peer);
            }
        }
    }

    /// This frame was never sent to the peer, because there was no connection. So its requests can be sent again.
    pub(super) fn undelivered(&mut self, now: Duration, peer: NodeId, forwards: Vec<pb::Forward>) {
        self.shared.unreachable.insert(peer);
        let mut ranges: BTreeMap<_, Vec<u64>> = BTreeMap::new();
        for forward in forwards {
            ranges.entry(RangeId(forward.range)).or_default().push(forward.id);
        }
        for (range, ids) in ranges {
            self.touched.insert(range);
            if let Some(mut turn) = self.turn(range) {
                ids.into_iter().for_each(|id| turn.not_received(id));
                turn.route_waiting_for_other(now, peer);
            }
        }
    }

    /// A frame of this peer has arrived, so it can be reached again.
    pub(super) fn reachable(&mut self, now: Duration, peer: NodeId) {
        if !self.shared.unreachable.remove(&peer) {
            return;
        }
        for range in self.groups() {
            if let Some(mut turn) = self.turn(range).filter(|turn| turn.group.leader == Some(peer))
            {
                turn.route_waiting(now);
                self.touched.insert(range);
            }
        }
    }
}

impl<E: Engine> Turn<'_, E> {
    fn step_down(&mut self, now: Duration, origin: Origin) -> Result<(), Fatal> {
        let is_alone = self.raft().membership().voters.len() == 1;
        if self.group.role != RoleKind::Leader || is_alone {
            self.answer(origin, Ok(etcd::Response::Stored));
            return Ok(());
        }
        let Some(to) = self.successor() else {
            self.answer(origin, Err(Error::Unhealthy));
            return Ok(());
        };
        self.group.transfers.push((origin, to));
        Ok(self.raft_mut().step(now, Input::TransferLeadership { to })?)
    }

    /// The leader has not received this forwarded request. It waits for the next leader, or for a connection.
    fn not_received(&mut self, id: u64) {
        if let Some(forwarded) = self.group.routes.take_forwarded(id) {
            self.request_waits(forwarded.origin, forwarded.command, forwarded.route_by);
        }
    }

    /// Continues the waiting requests if there is a leader other than this unreachable peer.
    fn route_waiting_for_other(&mut self, now: Duration, peer: NodeId) {
        if self.group.leader.is_some_and(|leader| leader != peer) {
            self.route_waiting(now);
        }
    }

    /// Answers all requests that peers have forwarded. The outcome of a proposal in flight is unknown.
    fn answer_peers(&mut self) {
        let routes = &mut self.group.routes;
        let mut answers: Vec<(Origin, Error)> = Vec::new();
        answers.extend(routes.unrouted.drain(..).filter_map(|(_, what)| match what {
            Unrouted::Request(origin, _) => Some((origin, Error::NotLeader)),
            Unrouted::ReadIndex(_) => None,
        }));
        answers.extend(routes.queued.drain(..).map(|(_, (origin, _))| (origin, Error::NotLeader)));
        let in_flight = routes.in_flight.drain(..).filter_map(|proposal| proposal.waiting);
        answers.extend(in_flight.map(|(origin, _)| (origin, Error::Timeout)));
        for (origin, error) in answers {
            if let Origin::Peer(..) = origin {
                self.answer(origin, Err(error));
            }
        }
    }
}
