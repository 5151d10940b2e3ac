//! Carries the requests of clients to the node that serves them, as [`node_core::routing`] decides.
//!
//! A forwarded call and its response each take the time of a message. They need a link that works in both directions, or a relay.

use std::time::Duration;

use keyspace::{Error, Response, Route};
use multiraft::{NodeId, RangeId};
use node_core::routing::{self, Refusal, RouteStep, Search};

use super::frontends::Opener;
use super::{Action, Cluster};
use crate::check::Finding;

/// The way of one request.
pub(crate) struct Way {
    /// The node that the client has called.
    pub(super) entry: NodeId,
    search: Search,
    /// Whether the node that has the request must accept it without a leader.
    insists: bool,
    /// When a replica has first failed the request.
    failed_at: Option<Duration>,
}

impl Way {
    pub(super) fn new(entry: NodeId, election_timeout: Duration) -> Self {
        Self { entry, search: Search::new(election_timeout), insists: false, failed_at: None }
    }
}

/// The next step of a request.
pub(crate) enum Hop {
    /// Its entry node continues the search.
    Search,
    /// It arrives at this node.
    Arrive(NodeId),
    /// Its entry node learns of a refusal.
    Refused(NodeId, Refusal),
    /// Its node sends it to its replica again.
    Retry,
}

impl Cluster {
    /// Whether a connection between two nodes works, through the relay that the first one has chosen.
    pub(super) fn connects(&self, from: NodeId, to: NodeId) -> bool {
        let is_linked = |one, other| self.net.reaches(one, other) && self.net.reaches(other, one);
        match self.core(from).and_then(|core| core.first().relay_to(to)) {
            Some(relay) => {
                self.core(relay).is_some() && is_linked(from, relay) && is_linked(relay, to)
            }
            None => is_linked(from, to),
        }
    }

    /// The nodes that `at` would ask for a range, in order.
    pub(super) fn candidates(&self, at: NodeId, range: RangeId) -> Result<Vec<u64>, Finding> {
        let (Some(core), Some(catalog)) = (self.core(at), self.catalog(at)) else {
            return Ok(Vec::new());
        };
        let find = |placement| {
            routing::candidates(
                &placement,
                &core.as_first().control().view().nodes.all,
                at.0,
                false,
            )
        };
        Ok(catalog.placement(range)?.map(find).unwrap_or_default())
    }

    fn has_leader(&self, at: NodeId, range: RangeId) -> bool {
        let replica = self.core(at).and_then(|core| core.replica(range));
        replica.is_some_and(|replica| replica.raft().leader().is_some())
    }

    /// Lets the node that a client has called serve the request, or begins the search for another one.
    pub(super) fn enter(&mut self, number: u64) -> Result<(), Finding> {
        let Some(op) = self.clients.op(number) else { return Ok(()) };
        let (at, range, is_local) = (op.at, op.range(), op.request.route() == Route::Here);
        let placement =
            self.catalog(at).map(|catalog| catalog.placement(range)).transpose()?.flatten();
        if placement.is_some_and(|placement| placement.serving().all(|one| one.node != at.0)) {
            return self.hop(number, Hop::Search);
        }
        let has_others = self.candidates(at, range)?.iter().any(|&node| node != at.0);
        if has_others && !is_local && !self.has_leader(at, range) {
            return self.hop(number, Hop::Refused(at, Refusal::NoLeader));
        }
        self.clients.op_mut(number).into_iter().for_each(|op| op.way.insists = true);
        self.open(at, range, Opener::Request(number))
    }

    fn hop_later(&mut self, number: u64, hop: Hop) {
        let (least, more) = self.plan.profile.delay_us;
        let at = self.now + Duration::from_micros(least) + self.draw_us(more);
        self.post(at, Action::Hop(number, hop));
    }

    pub(super) fn hop(&mut self, number: u64, hop: Hop) -> Result<(), Finding> {
        let Some(op) = self.clients.op(number).filter(|op| op.outcome.is_none()) else {
            return Ok(());
        };
        let (entry, range, elapsed) = (op.way.entry, op.range(), self.now - op.invoked);
        let node = match hop {
            Hop::Arrive(node) => node,
            Hop::Retry => op.at,
            Hop::Search | Hop::Refused(..) => entry,
        };
        if let Some(host) = self.hosts.get(&node).filter(|host| host.paused_until > self.now) {
            self.post(host.paused_until, Action::Hop(number, hop));
            return Ok(());
        }
        match hop {
            Hop::Arrive(_) if self.core(node).is_none() || !self.connects(entry, node) => {
                self.hop_later(number, Hop::Refused(node, Refusal::Absent));
            }
            Hop::Arrive(_) => {
                self.tally.count("request forwarded");
                let incarnation = self.hosts[&node].incarnation;
                self.clients
                    .op_mut(number)
                    .into_iter()
                    .for_each(|op| (op.at, op.incarnation) = (node, incarnation));
                return self.open(node, range, Opener::Request(number));
            }
            // The process may have ended during the pause.
            Hop::Retry
                if self.hosts[&node].incarnation != op.incarnation || self.core(node).is_none() => {
            }
            Hop::Retry => return self.open(node, range, Opener::Request(number)),
            Hop::Refused(..) | Hop::Search => {
                let candidates = self.candidates(entry, range)?;
                let Some(op) = self.clients.op_mut(number) else { return Ok(()) };
                if let Hop::Refused(by, why) = hop {
                    op.way.search.refused(by.0, why);
                }
                match op.way.search.next(elapsed, &candidates) {
                    RouteStep::Ask { node, insists } => {
                        op.way.insists = insists;
                        self.hop_later(number, Hop::Arrive(NodeId(node)));
                    }
                    RouteStep::Pause(pause) => {
                        self.post(self.now + pause, Action::Hop(number, Hop::Search))
                    }
                    RouteStep::GiveUp => self.respond(number, Err(Error::NoReplica)),
                }
            }
        }
        Ok(())
    }

    /// Returns true if the node that has a request refuses it.
    pub(super) fn refuses(&mut self, number: u64) -> bool {
        let Some(op) = self.clients.op(number) else { return true };
        let refusal = routing::refusal(self.has_leader(op.at, op.range()), op.way.insists);
        refusal.inspect(|&why| self.leave(number, why)).is_some()
    }

    /// The request returns to its entry node without an effect.
    fn leave(&mut self, number: u64, why: Refusal) {
        let Some(op) = self.clients.op_mut(number) else { return };
        let by = std::mem::replace(&mut op.at, op.way.entry);
        self.tally.count("request refused by a node");
        self.hop_later(number, Hop::Refused(by, why));
    }

    /// A replica has answered a request. Its node retries it, or returns the answer to the entry node.
    pub(super) fn answered(&mut self, number: u64, answer: Result<Response, Error>) {
        let Some(op) = self.clients.op_mut(number) else { return };
        let (entry, at, failed_at) =
            (op.way.entry, op.at, *op.way.failed_at.get_or_insert(self.now));
        let (elapsed, timeout) = (self.now - failed_at, self.plan.profile.election());
        match answer {
            Err(Error::NoReplica) => self.leave(number, Refusal::Absent),
            _ if !self.connects(entry, at) => self.connection_lost(number),
            Err(error) => match routing::retry_after(&error, elapsed, timeout) {
                Some(pause) => {
                    self.tally.count("request retried");
                    self.post(self.now + pause, Action::Hop(number, Hop::Retry));
                }
                None => self.respond(number, Err(error)),
            },
            answer => self.respond(number, answer),
        }
    }

    /// The entry node has lost its connection to the node that has a request.
    pub(super) fn connection_lost(&mut self, number: u64) {
        match self.clients.op(number).map(|op| op.request.route()) {
            Some(Route::Leader) => self.respond(number, Err(Error::TimeoutDueToConnectionLost)),
            _ => self.leave(number, Refusal::Absent),
        }
    }
}
