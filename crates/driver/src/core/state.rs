//! What the log determines: the state machine, and the addresses of the members.

use std::collections::BTreeMap;
use std::io;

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
    /// Stands for the list of founders, or is 0 before the first snapshot. The logs of all groups begin at the same position, so
    /// Raft itself cannot tell them apart.
    pub(super) founding: u32,
}

impl<M: StateMachine> State<M> {
    /// Restores the snapshot of a log. A founder with an empty log writes the first one.
    pub(super) fn load(
        config: &Config,
        log: &mut impl Log,
        machine: M,
    ) -> io::Result<(Self, Membership, Stored)> {
        let (founding, mut stored) = (config.founding(), log.load()?);
        let mut state = Self {
            machine,
            addresses: config.founders.clone(),
            applied: LogPosition::ORIGIN,
            founding,
        };
        if stored == Stored::default() && founding != 0 {
            state.applied = Restored::FOUNDED_AT;
            let voters =
                Membership::of_voters(config.founders.keys().copied().filter_map(ReplicaId::new));
            log.save_snapshot(stored.snapshot.insert(state.snapshot(&voters)?))?;
            log.sync()?;
        }
        let membership =
            stored.snapshot.as_ref().map(|snapshot| state.restore(snapshot)).transpose()?;
        if founding != 0 && (founding != state.founding || membership.is_none()) {
            return Err(io::Error::other(
                "this log began with other founders: keep the first list, and use add_learner and remove",
            ));
        }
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
            founding: self.founding,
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
        self.founding = image.founding;
        Membership::decode(image.membership).map_err(io::Error::other)
    }
}
