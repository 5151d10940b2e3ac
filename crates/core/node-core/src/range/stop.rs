//! A planned stop, which fails no request.
//!
//! 1. The member transfers its leaderships ([`Input::StepDown`](crate::Input::StepDown)). It still serves its clients
//!    and forwards their requests to the new leader.
//! 2. The driver stops accepting requests of clients, and waits for the responses.
//! 3. [`Shard::close`] answers what other members have forwarded. Its last message to each of them names the last
//!    forwarded request that this member has received. The other member then knows that later ones were not executed,
//!    and sends them to the new leader.
//!
//! A removed member does not apply later entries, but still waits for the responses to the requests that it has
//! forwarded. One of them may be its own removal.

use std::time::Duration;

use keyspace::Error;
use mvcc::engine::Engine;
use raft::{Input, RoleKind};

use crate::range::Turn;
use crate::range::route::Unrouted;
use crate::{Fatal, Origin};

impl<E: Engine> Turn<'_, E> {
    pub(crate) fn step_down(&mut self, now: Duration, origin: Origin) -> Result<(), Fatal> {
        let is_alone = self.raft().membership().voters.len() == 1;
        if self.group.role != RoleKind::Leader || is_alone {
            self.answer(origin, Ok(keyspace::Response::Stored));
            return Ok(());
        }
        let Some(to) = self.successor() else {
            self.answer(origin, Err(Error::Unhealthy));
            return Ok(());
        };
        self.group.transfers.push((origin, to));
        Ok(self.raft_mut().step(now, Input::TransferLeadership { to })?)
    }

    /// Answers all requests that peers have forwarded. The outcome of a proposal in flight is unknown.
    pub(crate) fn answer_peers(&mut self) {
        self.end_transactions();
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
