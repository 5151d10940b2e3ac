//! What the log determines: the state machine, and the addresses of the members.

use std::collections::BTreeMap;
use std::io;

use prost::Message as _;
use raft::encoding::Encode as _;
use raft::{Entry, LogPosition, Membership, Payload};

use super::wire::{Action, Image, Proposal, Ticket};
use crate::{Snapshot, StateMachine};

pub(super) struct State<M> {
    pub(super) machine: M,
    /// All present and former members.
    pub(super) addresses: BTreeMap<u64, String>,
    pub(super) applied: LogPosition,
}

impl<M: StateMachine> State<M> {
    /// Returns the ticket and the output, if the entry has a proposal.
    pub(super) fn apply(
        &mut self,
        entry: Entry,
    ) -> io::Result<Option<(Ticket, Option<M::Output>)>> {
        self.applied = entry.position();
        let Proposal { ticket, action, .. } = match entry.payload {
            Payload::Empty => return Ok(None),
            Payload::Data(data) => Proposal::decode(data)?,
            Payload::Membership(change) => Proposal::decode(change.context.clone())?,
        };
        match action.ok_or_else(|| {
            io::Error::other(format!("entry {} is from a later version", entry.index))
        })? {
            Action::Command(command) => {
                return Ok(Some((ticket, Some(self.machine.apply(&command)))));
            }
            Action::AddLearner(learner) => self.addresses.extend([(learner.id, learner.address)]),
            Action::Promote(_) | Action::Remove(_) => {}
        }
        Ok(Some((ticket, None)))
    }

    pub(super) fn snapshot(&self, membership: &Membership) -> io::Result<Snapshot> {
        let image = Image {
            membership: membership.encode(),
            addresses: self.addresses.clone(),
            machine: self.machine.snapshot()?.into(),
        };
        Ok(Snapshot { position: self.applied, data: image.encode_to_vec().into() })
    }

    pub(super) fn restore(&mut self, snapshot: &Snapshot) -> io::Result<Membership> {
        let image = Image::decode(snapshot.data.clone())?;
        let named = |error: io::Error| {
            io::Error::new(
                error.kind(),
                format!("the state machine cannot restore a snapshot: {error}"),
            )
        };
        self.machine.restore(&image.machine).map_err(named)?;
        (self.addresses, self.applied) = (image.addresses, snapshot.position);
        Membership::decode(image.membership).map_err(io::Error::other)
    }
}
