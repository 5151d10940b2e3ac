//! Checks that a member's promises are on its disk when it sends them.
//!
//! If a member sends a promise before it is durable, a power failure can break it. But this only causes visible damage
//! if the failure comes at the right time and another member relies on the promise. So this module checks every message
//! when it is sent:
//!
//! - The term and the vote of a member are on disk when it votes or requests votes (Raft, figure 2: "updated on stable
//!   storage before responding").
//! - A member only votes for a candidate whose log is at least as up-to-date as its own (§5.4.1).
//! - Acknowledged entries and the current term are on disk (§5.3).
//! - A replica that supports a leader has stored this, with the term and the epoch in its message.
//! - A store that supports another one has stored the epoch and the duration. A store that requests support has stored
//!   the epoch of its request, which no earlier process has used.

use multiraft::NodeId;
use multiraft::liveness;
use raft::multi::Epoch;
use raft::{Body, LogPosition, Message, ReplicaId, Term};

use super::{Finding, Rules};
use crate::cluster::host::Host;
use crate::cluster::mirror::Mirror;

impl Rules {
    /// Checks a consensus message when it is sent. `log` is the durable log of its sender.
    pub(crate) fn sent(&mut self, log: &Mirror, message: &Message) -> Result<(), Finding> {
        let Message { from: id, to, term, .. } = *message;
        let stored = log.hard_state;
        match &message.body {
            Body::Vote { last, .. } => {
                let asked = self.asked.entry((id, term)).or_insert(*last);
                *asked = (*asked).max(*last);
                let own = stored.vote.is_some_and(|vote| vote == id);
                let stands = stored.term > term || (stored.term == term && own);
                promised(stands, || format!("{id} requests votes of term {term}"), log)
            }
            Body::VoteResponse { granted: true, .. } => {
                let given = stored.vote.is_some_and(|vote| vote == to);
                let stands = stored.term > term || (stored.term == term && given);
                promised(stands, || format!("{id} votes for {to} in term {term}"), log)?;
                self.up_to_date(id, to, term)
            }
            Body::AppendAccepted { matched, .. } => {
                let last = log.last();
                let stands = stored.term > term || (stored.term == term && last.index >= *matched);
                promised(
                    stands,
                    || format!("{id} acknowledges entries up to {matched} in term {term}"),
                    log,
                )
            }
            Body::Fortified { epoch } => {
                // The replica may already have stored the end of its support before this message is sent.
                let bound = log.bound.is_some_and(|(bound_in, leader_support)| {
                    bound_in == term
                        && leader_support.leader == message.to
                        && leader_support.epoch >= *epoch
                });
                let stands = stored.term > term || bound;
                let what = || format!("{id} supports {to} in term {term} and {epoch:?}");
                promised(stands, what, log)
            }
            _ => Ok(()),
        }
    }

    /// Checks a liveness message when it is sent.
    pub(crate) fn sent_liveness(
        host: &Host,
        to: NodeId,
        message: &liveness::Message,
    ) -> Result<(), Finding> {
        let record = &host.record;
        let stands = match message {
            liveness::Message::Heartbeat { epoch, .. } => {
                record.asked >= *epoch && *epoch > host.asked_before
            }
            liveness::Message::Support { epoch, .. } => {
                record.supported.get(&to).is_some_and(|supported| {
                    supported.epoch > *epoch
                        || (supported.epoch == *epoch && supported.promise.is_some())
                })
            }
            // A store promises nothing to an unknown store, which may request support for any epoch.
            liveness::Message::Refusal { epoch } => {
                let supported = record.supported.get(&to);
                supported.map_or(Epoch(0), |supported| supported.epoch) >= *epoch
            }
        };
        if stands {
            return Ok(());
        }
        let what =
            format!("{} sends {message:?} to {}, but has stored {record:?}", host.id.0, to.0);
        Err(("promises are durable", what))
    }

    /// Records the end of a member's log when it stores a vote. When the vote is sent, the log may already contain
    /// entries of the next leader.
    pub(crate) fn stores_vote(
        &mut self,
        node: NodeId,
        to: ReplicaId,
        term: Term,
        last: LogPosition,
    ) {
        // The ids of a range increase, so the highest one on the node is its current replica.
        if let Some((&id, _)) = self.replicas.iter().rfind(|(_, checked)| checked.node == node) {
            self.voted_at.entry((id, to, term)).or_insert(last);
        }
    }

    fn up_to_date(&self, id: ReplicaId, to: ReplicaId, term: Term) -> Result<(), Finding> {
        let Some(&last) = self.voted_at.get(&(id, to, term)) else { return Ok(()) };
        let Some(&asked) = self.asked.get(&(to, term)) else { return Ok(()) };
        if (asked.term, asked.index) >= (last.term, last.index) {
            return Ok(());
        }
        let what = format!(
            "the log of {id} ends at {last}, but it votes for {to}, whose log ends at {asked}"
        );
        Err(("votes only for up-to-date logs", what))
    }
}

fn promised(stands: bool, what: impl FnOnce() -> String, log: &Mirror) -> Result<(), Finding> {
    if stands {
        return Ok(());
    }
    let (stored, last): (_, LogPosition) = (log.hard_state, log.last());
    let what = format!("replica {}, but has stored {stored:?} and a log up to {last}", what());
    Err(("promises are durable", what))
}
