//! The requests of this replica's clients, from their arrival to their answer.
//!
//! Each attempt of a proposal has a ticket, and is valid in one term. The leader puts the ticket into the entry, so this replica
//! finds the output when it applies the entry itself. Terms never decrease along the log. So if it applies an entry of a later
//! term first, the attempt is lost for good, and another one is safe. Reads have no effect, and are simply repeated.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Answer;
use super::wire::{Action, Packet, Proposal, ReadIndex, Refusal, Ticket};
use crate::{Error, Reason};

/// If the oldest attempt has no result for this many ticks, the first attempts are sent again. The leader ignores copies.
const RESEND_TICKS: u64 = 10;
const RESENT_MAX: usize = 64;

struct Open {
    deadline: Duration,
    /// `None` for a read.
    action: Option<Action>,
    /// The ticket's number and the term of an attempt whose fate is unknown.
    attempt: Option<(u64, u64)>,
    refusal: Option<String>,
}

pub(super) struct Requests<O> {
    last: Ticket,
    /// Ids and deadlines ascend together.
    open: BTreeMap<u64, Open>,
    unsent: BTreeSet<u64>,
    /// Proposals that were refused, and wait for the next tick.
    refused: BTreeSet<u64>,
    /// The proposal of each attempt. Numbers and terms ascend together.
    attempts: BTreeMap<u64, u64>,
    /// For each read without an index, the last ticket before it. The index of any later ticket is good for it.
    unconfirmed: BTreeMap<u64, u64>,
    confirmed: BTreeMap<u64, u64>,
    needs_index: bool,
    /// The oldest attempt, and the number of ticks for which it has been that.
    oldest: (u64, u64),
    resent: BTreeSet<u64>,
    pub(super) answers: Vec<Answer<O>>,
}

impl<O> Requests<O> {
    pub(super) fn new(process: u64) -> Self {
        let (open, unsent, refused, attempts, unconfirmed, confirmed, answers) = Default::default();
        Self {
            last: Ticket { process, number: 0 },
            open,
            unsent,
            refused,
            attempts,
            unconfirmed,
            confirmed,
            needs_index: false,
            oldest: (0, 0),
            resent: BTreeSet::new(),
            answers,
        }
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last.number += 1;
        self.last
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn add(&mut self, id: u64, deadline: Duration, action: Option<Action>) {
        if action.is_some() {
            self.unsent.insert(id);
        } else {
            self.unconfirmed.insert(id, self.last.number);
            self.needs_index = true;
        }
        self.open.insert(id, Open { deadline, action, attempt: None, refusal: None });
    }

    /// The next packet for the leader of this term.
    pub(super) fn next_packet(&mut self, term: u64) -> Option<Packet> {
        if std::mem::take(&mut self.needs_index) {
            return Some(Packet::Read(self.next_ticket()));
        }
        while let Some(id) = self.resent.pop_first().map(|number| self.attempts.get(&number)) {
            if let Some(&Open { attempt: Some((number, term)), ref action, .. }) =
                id.map(|id| &self.open[id])
            {
                return Some(Packet::Propose(Proposal {
                    ticket: Ticket { number, ..self.last },
                    term,
                    action: action.clone(),
                }));
            }
        }
        let (id, ticket) = (self.unsent.pop_first()?, self.next_ticket());
        let open = self.open.get_mut(&id)?;
        open.attempt = Some((ticket.number, term));
        self.attempts.insert(ticket.number, id);
        Some(Packet::Propose(Proposal { ticket, term, action: open.action.clone() }))
    }

    /// Ends requests whose time is over, and repeats what may be repeated.
    pub(super) fn tick(&mut self, now: Duration, explain: impl Fn(Option<String>) -> String) {
        while let Some((&id, open)) =
            self.open.first_key_value().filter(|(_, open)| open.deadline <= now)
        {
            let refusal = open.refusal.clone();
            self.fail(id, Reason::Timeout(explain(refusal)));
        }
        let first = self.attempts.keys().next().copied().unwrap_or(0);
        self.oldest = (first, if first == self.oldest.0 { self.oldest.1 + 1 } else { 1 });
        if self.oldest.1.is_multiple_of(RESEND_TICKS) {
            self.resent = self.attempts.keys().copied().take(RESENT_MAX).collect();
        }
        self.unsent.append(&mut self.refused);
        self.needs_index = !self.unconfirmed.is_empty();
    }

    pub(super) fn on_refusal(&mut self, Refusal { ticket, reason, is_final }: Refusal) {
        let Some((id, open)) = self.end_attempt(ticket) else { return };
        if is_final {
            return self.fail(id, Reason::Invalid(reason));
        }
        open.refusal = Some(reason);
        self.refused.insert(id);
    }

    pub(super) fn on_read_index(&mut self, ReadIndex { ticket, index }: ReadIndex) {
        while let Some(first) = self
            .unconfirmed
            .first_entry()
            .filter(|first| ticket.process == self.last.process && *first.get() < ticket.number)
        {
            self.confirmed.insert(first.remove_entry().0, index);
        }
    }

    /// The replica has applied the entry of any replica's proposal.
    pub(super) fn on_output(&mut self, ticket: Ticket, output: Option<O>) {
        if let Some((id, _)) = self.end_attempt(ticket) {
            self.finish(id, Ok(output));
        }
    }

    /// The replica has applied all entries up to this one.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_applied(&mut self, index: u64, term: u64) {
        // broken ReadsWithoutWaiting: let index = u64::MAX;
        while let Some((&id, _)) =
            self.confirmed.first_key_value().filter(|(_, wanted)| **wanted <= index)
        {
            self.finish(id, Ok(None));
        }
        while let Some((number, id)) = self.first_attempt_before(term) {
            self.end_attempt(Ticket { number, ..self.last });
            self.unsent.insert(id);
        }
    }

    /// A snapshot has replaced entries of this term and earlier ones.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_snapshot(&mut self, term: u64) {
        // broken RepeatsAfterSnapshot: return;
        while let Some((_, id)) = self.first_attempt_before(term.saturating_add(1)) {
            self.fail(id, Reason::Skipped);
        }
    }

    pub(super) fn fail_all(&mut self, reason: &Reason) {
        while let Some((&id, _)) = self.open.first_key_value() {
            self.fail(id, reason.clone());
        }
    }

    fn first_attempt_before(&self, term: u64) -> Option<(u64, u64)> {
        let (&number, &id) = self.attempts.first_key_value()?;
        (self.open[&id].attempt?.1 < term).then_some((number, id))
    }

    fn end_attempt(&mut self, ticket: Ticket) -> Option<(u64, &mut Open)> {
        let id = (ticket.process == self.last.process)
            .then(|| self.attempts.remove(&ticket.number))??;
        let open = self.open.get_mut(&id)?;
        open.attempt = None;
        Some((id, open))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn fail(&mut self, id: u64, reason: Reason) {
        let is_unknown =
            self.open[&id].attempt.and_then(|(number, _)| self.attempts.remove(&number)).is_some();
        // broken DeniesUnknownEffect: let is_unknown = false;
        self.finish(
            id,
            Err(if is_unknown { Error::Unknown(reason) } else { Error::NoEffect(reason) }),
        );
    }

    fn finish(&mut self, id: u64, result: Result<Option<O>, Error>) {
        self.open.remove(&id);
        self.unsent.remove(&id);
        self.refused.remove(&id);
        self.unconfirmed.remove(&id);
        self.confirmed.remove(&id);
        self.answers.push((id, result));
    }
}
