//! What the log determines: the state machine, and the addresses of the members.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;

use prost::Message as _;
use raft::encoding::Encode as _;
use raft::{Entry, LogPosition, Membership, Payload, ReplicaId, Restored};

use super::wire::{Action, Image, Proposal, Ticket};
use crate::{Config, Log, Snapshot, StateMachine, Stored};

pub(super) struct State<M> {
    pub(super) machine: M,
    /// All present and former members.
    pub(super) addresses: BTreeMap<u64, String>,
    pub(super) applied: LogPosition,
    /// The random identity of the group, or `None` while the log is empty. The logs of all groups begin at the same position, so
    /// Raft itself cannot tell them apart.
    pub(super) group: Option<NonZeroU64>,
}

/// The snapshot with which the log of a new group begins. `group` is its identity, and must be random.
///
/// [`Request::Found`](super::Request::Found) calls this for one voter. A test can save the result in several empty logs, to begin
/// with several voters. A program must not: a voter that gets this snapshot twice has forgotten its promises.
///
/// # Errors
/// If the state machine fails.
pub fn first_snapshot(
    group: NonZeroU64,
    voters: BTreeMap<u64, String>,
    machine: &impl StateMachine,
) -> io::Result<Snapshot> {
    let image = Image {
        group: group.get(),
        membership: Membership::of_voters(voters.keys().copied().filter_map(ReplicaId::new))
            .encode(),
        addresses: voters,
        machine: machine.snapshot()?.into(),
    };
    Ok(Snapshot { position: Restored::FOUNDED_AT, data: image.encode_to_vec().into() })
}

impl<M: StateMachine> State<M> {
    /// Restores the snapshot of a log, if it has one.
    pub(super) fn load(
        config: &Config,
        log: &mut impl Log,
        machine: M,
    ) -> io::Result<(Self, Membership, Stored)> {
        let stored = log.load()?;
        let mut state =
            Self { machine, addresses: BTreeMap::new(), applied: LogPosition::ORIGIN, group: None };
        let membership =
            stored.snapshot.as_ref().map(|snapshot| state.restore(snapshot)).transpose()?;
        if let Some(known) =
            state.addresses.get(&config.id).filter(|known| **known != config.address)
        {
            return Err(io::Error::other(format!(
                "the group knows this replica at {known}: keep that address, or replace the replica"
            )));
        }
        Ok((state, membership.unwrap_or_default(), stored))
    }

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
            group: self.group.map_or(0, NonZeroU64::get),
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
        self.group = NonZeroU64::new(image.group);
        Membership::decode(image.membership).map_err(io::Error::other)
    }
}
