//! The leader's decision about a proposal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message as _;
use raft::{Input, LogIndex, MembershipChange, MembershipStep, Payload, Raft, Refused, ReplicaId};

use super::MEMBERS_MAX;
use super::wire::{Action, Learner, Proposal, Refusal};
use crate::config::{NAME_BYTES_MAX, SESSIONS_MAX};

/// The maximum number of processes (starts of replicas) whose tickets a leader tracks in one term. At this limit, it transfers its
/// leadership.
const PROCESSES_MAX: usize = 10_000;

/// An empty entry that the leader has appended after a change of the members was requested. A member that stores it has worked since
/// then. Its earlier answers prove nothing: it may have failed a moment before the request.
struct Probe {
    index: LogIndex,
    /// The proposer repeats its request until it has a result. A later request needs a new probe.
    expires: Duration,
}

/// The leader's state for one term. It is not stored, because a replica that restarts never leads in that term again.
#[derive(Default)]
pub(super) struct Admission {
    term: raft::Term,
    /// The highest ticket of each process.
    tickets: BTreeMap<u64, u64>,
    /// When each member was last heard.
    pub(super) heard: BTreeMap<ReplicaId, Duration>,
    /// The commit index at the last two ticks. A learner has caught up if its log reaches the older index.
    committed: [Option<LogIndex>; 2],
    /// The probes, by the member that is to be promoted or removed.
    probes: BTreeMap<ReplicaId, Probe>,
}

impl Admission {
    pub(super) fn tick(&mut self, now: Duration, raft: &Raft) {
        self.enter(raft);
        self.probes.retain(|_, probe| now < probe.expires);
        self.committed = [self.committed[1], Some(raft.committed())];
    }

    fn enter(&mut self, raft: &Raft) {
        if std::mem::replace(&mut self.term, raft.term()) != raft.term() {
            self.tickets.clear();
            self.probes.clear();
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.tickets.len() >= PROCESSES_MAX
    }

    /// Records the ticket, and returns whether this replica must append or refuse the proposal. If not, the replica must not answer,
    /// because a copy of the proposal may be in the log.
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
        &mut self,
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

    /// Returns the membership change that an action needs. Returns `None` if it needs none, for example because it has already happened.
    fn step(
        &mut self,
        now: Duration,
        raft: &mut Raft,
        addresses: &BTreeMap<u64, String>,
        action: Option<&Action>,
    ) -> Result<Option<MembershipStep>, Refusal> {
        match action {
            None | Some(Action::Recover(_)) => {
                Err(Refusal::for_good("the leader does not know this request"))
            }
            Some(Action::Command(command)) if command.data.len() > crate::FRAME_BYTES_MAX / 2 => {
                Err(Refusal::for_good("the command is too large"))
            }
            Some(Action::OpenSession(count_max)) if *count_max > SESSIONS_MAX => {
                Err(Refusal::for_good("sessions_max is too large"))
            }
            Some(Action::Command(_) | Action::OpenSession(_)) => Ok(None),
            Some(Action::Lead(id)) if *id == raft.id().get() => Ok(None),
            Some(Action::Lead(id)) => Err(self.transfer(now, raft, replica(*id)?)),
            Some(_) if raft.membership_change_possible_at(now).is_none() => {
                Err(Refusal::for_now(Refused::MembershipPending))
            }
            Some(Action::AddLearner(learner)) => add_learner(raft, addresses, learner),
            Some(Action::Promote(id)) => self.promote(now, raft, replica(*id)?),
            Some(Action::Remove(id)) if addresses.contains_key(id) => {
                self.remove(now, raft, replica(*id)?)
            }
            Some(Action::Remove(id)) => {
                Err(Refusal::for_good(format!("replica {id} is no member")))
            }
        }
    }

    /// Whether a member responds and has the recent entries. Responses alone are not enough: a member with a hanging disk still responds.
    fn keeps_up(&self, now: Duration, raft: &Raft, id: ReplicaId) -> bool {
        let is_heard =
            self.heard.get(&id).is_some_and(|&at| now < at + raft.config().election_timeout);
        let wanted = self.committed[0].unwrap_or(raft.committed());
        id == raft.id()
            || (is_heard && raft.peers().any(|peer| peer.id == id && peer.matched >= wanted))
    }

    /// The members that keep up, and have worked since the promotion or the removal of `subject` was first requested.
    fn working(
        &mut self,
        now: Duration,
        raft: &mut Raft,
        subject: ReplicaId,
    ) -> Result<BTreeSet<ReplicaId>, Refusal> {
        let index = match self.probes.get(&subject) {
            Some(probe) => probe.index,
            None => raft.propose(now, vec![Payload::Empty]).map_err(Refusal::for_now)?.first_index,
        };
        let expires = now + raft.config().election_timeout;
        self.probes.insert(subject, Probe { index, expires });
        let proven = raft.peers().filter(|peer| peer.matched >= index).map(|peer| peer.id);
        Ok(proven.chain([raft.id()]).filter(|&id| self.keeps_up(now, raft, id)).collect())
    }

    /// Begins a leadership transfer, but only if it can succeed, because the group accepts no proposals during a transfer. Always returns a
    /// refusal, so that the proposer retries at the new leader.
    fn transfer(&self, now: Duration, raft: &mut Raft, to: ReplicaId) -> Refusal {
        if !raft.membership().is_voter(to) {
            return Refusal::for_good(format!("replica {to} is no voter"));
        }
        if let Some(target) = raft.transfer_target() {
            return Refusal::for_now(format!("replica {target} has not taken over yet"));
        }
        if !self.keeps_up(now, raft, to) {
            return Refusal::for_now(format!("replica {to} is down or behind"));
        }
        match raft.step(now, Input::TransferLeadership { to }) {
            Ok(()) => Refusal {
                has_begun: true,
                ..Refusal::for_now(format!("replica {to} has not taken over yet"))
            },
            Err(stopped) => Refusal::for_now(stopped),
        }
    }

    fn promote(
        &mut self,
        now: Duration,
        raft: &mut Raft,
        id: ReplicaId,
    ) -> Result<Option<MembershipStep>, Refusal> {
        if !raft.membership().contains(id) {
            Err(Refusal::for_good(format!("replica {id} is no member")))
        } else if raft.membership().is_voter(id) {
            Ok(None)
        } else if self.working(now, raft, id)?.contains(&id) {
            self.probes.remove(&id);
            Ok(Some(MembershipStep::AddVoter(id)))
        } else {
            Err(Refusal::for_now(format!(
                "learner {id} has not caught up: the status of the leader shows its progress, and this request can be retried"
            )))
        }
    }

    fn remove(
        &mut self,
        now: Duration,
        raft: &mut Raft,
        id: ReplicaId,
    ) -> Result<Option<MembershipStep>, Refusal> {
        if !raft.membership().contains(id) {
            return Ok(None);
        }
        let working = self.working(now, raft, id)?;
        let remaining: Vec<_> =
            raft.membership().voters.iter().filter(|&&voter| voter != id).collect();
        let keeping_up = remaining.iter().filter(|&&voter| working.contains(voter)).count();
        // Raft itself refuses to remove the last voter.
        if !remaining.is_empty() && 2 * keeping_up <= remaining.len() {
            return Err(Refusal::for_now(
                "too few of the remaining voters keep up: remove the failed ones first",
            ));
        }
        self.probes.remove(&id);
        Ok(Some(MembershipStep::Remove(id)))
    }
}

fn add_learner(
    raft: &Raft,
    addresses: &BTreeMap<u64, String>,
    learner: &Learner,
) -> Result<Option<MembershipStep>, Refusal> {
    let id = replica(learner.id)?;
    match addresses.get(&learner.id) {
        Some(known) if *known == learner.address && raft.membership().contains(id) => Ok(None),
        Some(_) => Err(Refusal::for_good(format!(
            "the id {id} was removed, or has another address: choose a new one"
        ))),
        None if !(1..=NAME_BYTES_MAX).contains(&learner.address.len()) => {
            Err(Refusal::for_good("an address needs 1 to 255 bytes"))
        }
        None if raft.membership().members().len() >= MEMBERS_MAX => {
            Err(Refusal::for_good(format!("the group has {MEMBERS_MAX} members already")))
        }
        None => Ok(Some(MembershipStep::AddLearner(id))),
    }
}

fn replica(id: u64) -> Result<ReplicaId, Refusal> {
    ReplicaId::new(id).ok_or_else(|| Refusal::for_good("the id of a replica must not be 0"))
}
