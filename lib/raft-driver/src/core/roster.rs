//! The identity of the group, and the addresses of its members.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::num::NonZeroU64;

use raft::encoding::Encode as _;
use raft::{Entry, Membership, Payload, ReplicaId};

use super::MEMBERS_MAX;
use super::wire::{Action, Header, Proposal};

#[derive(Default)]
pub(super) struct Roster {
    /// The random identity of the group, or `None` while the log is empty. Raft itself cannot tell the logs of two groups apart.
    pub(super) group: Option<NonZeroU64>,
    /// All present and former members, up to the last delivered entry.
    pub(super) addresses: BTreeMap<u64, String>,
    /// The learners that any entry has added, committed or not.
    proposed: BTreeSet<u64>,
    /// The addresses that senders have named. A replica that is behind needs them to answer a new member.
    senders: BTreeMap<u64, String>,
}

impl Roster {
    pub(super) fn restore(&mut self, header: &Header) {
        self.group = NonZeroU64::new(header.group);
        self.addresses.clone_from(&header.addresses);
    }

    pub(super) fn header(&self, membership: &Membership) -> Header {
        Header {
            group: self.group.map_or(0, NonZeroU64::get),
            membership: membership.encode(),
            addresses: self.addresses.clone(),
            sessions: Vec::new(),
        }
    }

    /// Takes entries that have entered the log, or that a start has found there.
    pub(super) fn on_logged(&mut self, entries: &[Entry]) -> io::Result<()> {
        for entry in entries.iter().filter(|entry| matches!(entry.payload, Payload::Membership(_)))
        {
            match Proposal::of(entry)?.and_then(|proposal| proposal.action) {
                Some(Action::AddLearner(learner)) => {
                    self.proposed.insert(learner.id);
                }
                // This cannot wait for the delivery. The old group must never learn of the entries that a recovery has committed.
                Some(Action::Recover(group)) => self.group = NonZeroU64::new(group),
                _ => {}
            }
        }
        Ok(())
    }

    pub(super) fn on_delivered(&mut self, proposal: &Proposal) {
        if let Some(Action::AddLearner(learner)) = &proposal.action {
            self.addresses.insert(learner.id, learner.address.clone());
        }
    }

    pub(super) fn on_frame(&mut self, from: ReplicaId, address: String) {
        if self.senders.len() > 2 * MEMBERS_MAX {
            self.senders.clear();
        }
        self.senders.insert(from.get(), address);
    }

    pub(super) fn address_of(&self, id: ReplicaId) -> Option<String> {
        self.addresses.get(&id.get()).or(self.senders.get(&id.get())).cloned()
    }

    /// Every replica that can be a member at the end of the log, if `delivered` is the membership so far.
    pub(super) fn possible_members(&self, delivered: &Membership) -> BTreeSet<ReplicaId> {
        let undelivered = self.proposed.iter().filter(|id| !self.addresses.contains_key(id));
        undelivered.copied().filter_map(ReplicaId::new).chain(delivered.members()).collect()
    }
}
