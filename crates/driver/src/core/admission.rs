//! The leader's decision about a proposal.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;
use raft::{LogIndex, MembershipChange, MembershipStep, Payload, Raft, Refused, ReplicaId};

use super::MEMBERS_MAX;
use super::wire::{Action, Learner, Proposal, Refusal};
use crate::config::NAME_BYTES_MAX;

/// The leader remembers this many starts of replicas in a term. Then it passes its leadership on.
const PROCESSES_MAX: usize = 10_000;

/// What the leader of one term knows. It leads no more after a restart, so this needs no disk.
#[derive(Default)]
pub(super) struct Admission {
    term: raft::Term,
    /// The highest ticket of each process.
    tickets: BTreeMap<u64, u64>,
    /// When each member was last heard.
    pub(super) heard: BTreeMap<ReplicaId, Duration>,
    /// The commit index at the last two ticks. A learner has caught up if it has the older one.
    committed: [Option<LogIndex>; 2],
}

impl Admission {
    pub(super) fn tick(&mut self, raft: &Raft) {
        self.enter(raft);
        self.committed = [self.committed[1], Some(raft.committed())];
    }

    fn enter(&mut self, raft: &Raft) {
        if std::mem::replace(&mut self.term, raft.term()) != raft.term() {
            self.tickets.clear();
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.tickets.len() >= PROCESSES_MAX
    }

    /// Whether this replica must append or refuse a proposal. Otherwise a copy of it may be in the log, so it must stay silent.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn is_new(&mut self, raft: &Raft, Proposal { ticket, term, .. }: &Proposal) -> bool {
        self.enter(raft);
        let is_responsible = raft.is_leader() && raft.term().0 == *term;
        // broken AppendsInAnyTerm: let is_responsible = raft.is_leader();
        if !is_responsible || (self.is_full() && !self.tickets.contains_key(&ticket.process)) {
            return false;
        }
        let highest = self.tickets.entry(ticket.process).or_default();
        // broken AppendsDuplicates: return true;
        std::mem::replace(highest, ticket.number.max(*highest)) < ticket.number
    }

    pub(super) fn append(
        &self,
        now: Duration,
        raft: &mut Raft,
        addresses: &BTreeMap<u64, String>,
        proposal: &Proposal,
    ) -> Result<(), Refusal> {
        let context = proposal.encode_to_vec().into();
        let payload = match self.step(now, raft, addresses, proposal.action.as_ref())? {
            Some(step) => {
                Payload::membership(MembershipChange { context, ..MembershipChange::of([step]) })
            }
            None => Payload::Data(context),
        };
        raft.propose(now, vec![payload]).map(drop).map_err(|refused| match refused {
            Refused::Membership(_) => Refusal::for_good(refused),
            _ => Refusal::for_now(refused),
        })
    }

    /// The change of the membership that an action needs. One that has happened before needs none.
    fn step(
        &self,
        now: Duration,
        raft: &mut Raft,
        addresses: &BTreeMap<u64, String>,
        action: Option<&Action>,
    ) -> Result<Option<MembershipStep>, Refusal> {
        let (action, number) = match action
            .ok_or_else(|| Refusal::for_good("the leader does not know this request"))?
        {
            Action::Command(command) if command.len() > crate::FRAME_BYTES_MAX / 2 => {
                return Err(Refusal::for_good("the command is too large"));
            }
            Action::Command(_) => return Ok(None),
            action @ (Action::AddLearner(Learner { id, .. })
            | Action::Promote(id)
            | Action::Remove(id)) => (action, id),
        };
        let id = ReplicaId::new(*number)
            .ok_or_else(|| Refusal::for_good("the id of a replica must not be 0"))?;
        raft.membership_change_possible_at(now)
            .ok_or_else(|| Refusal::for_now(Refused::MembershipPending))?;
        let (members, known) = (raft.membership(), addresses.get(number));
        // A replica with a hanging disk still answers heartbeats.
        let keeps_up = |id: ReplicaId| {
            let is_heard =
                self.heard.get(&id).is_some_and(|&at| now < at + raft.config().election_timeout);
            let wanted = self.committed[0].unwrap_or(raft.committed());
            id == raft.id()
                || (is_heard && raft.peers().any(|peer| peer.id == id && peer.matched >= wanted))
        };
        let remaining = || members.voters.iter().filter(|&&voter| voter != id);
        match action {
            Action::AddLearner(new) if members.contains(id) && known == Some(&new.address) => {
                Ok(None)
            }
            Action::AddLearner(_) if known.is_some() => Err(Refusal::for_good(format!(
                "the id {id} was removed, or has another address: choose a new one"
            ))),
            Action::AddLearner(new) if !(1..=NAME_BYTES_MAX).contains(&new.address.len()) => {
                Err(Refusal::for_good("an address needs 1 to 255 bytes"))
            }
            Action::AddLearner(_) if members.members().len() >= MEMBERS_MAX => {
                Err(Refusal::for_good(format!("the group has {MEMBERS_MAX} members already")))
            }
            Action::AddLearner(_) => Ok(Some(MembershipStep::AddLearner(id))),
            Action::Remove(_) if known.is_some() && !members.contains(id) => Ok(None),
            _ if !members.contains(id) => {
                Err(Refusal::for_good(format!("replica {id} is no member")))
            }
            Action::Promote(_) if members.is_voter(id) => Ok(None),
            Action::Promote(_) if keeps_up(id) => Ok(Some(MembershipStep::AddVoter(id))),
            Action::Promote(_) => Err(Refusal::for_now(format!("learner {id} has not caught up"))),
            _ if remaining().count() > 0
                && 2 * remaining().filter(|&&id| keeps_up(id)).count() <= remaining().count() =>
            {
                Err(Refusal::for_now(
                    "too few of the remaining voters keep up: remove the failed ones first",
                ))
            }
            _ => Ok(Some(MembershipStep::Remove(id))),
        }
    }
}
