//! The requests of this replica's clients, from their arrival to their answer.
//!
//! Each attempt of a proposal has a ticket, and is valid in one term. The leader puts the ticket into the entry, so this replica
//! finds the output when it applies the entry itself. Terms never decrease along the log. So if it applies an entry of a later
//! term first, the attempt is lost for good, and another one is safe. Reads have no effect, and are simply retried.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft::Entry;

use super::wire::{Action, Packet, Proposal, ReadIndex, Refusal, Ticket};
use super::{Answer, Reply};
use crate::{Error, Reason};

/// If the oldest attempt has no entry for this many ticks, the first attempts are sent again. The leader ignores copies.
const RESEND_TICKS: u64 = 10;
const RESENT_MAX: usize = 64;
/// Each accepted proposal releases this many postponed ones, so their rate doubles with each round trip.
const RELEASED_PER_ENTRY: usize = 2;

#[derive(Default)]
struct Open {
    deadline: Duration,
    /// `None` for a read.
    action: Option<Action>,
    /// The ticket number of the attempt whose outcome is unknown.
    attempt: Option<u64>,
    refusal: Option<String>,
    /// Whether the request may have an effect even if its entry is never committed, as a leadership transfer does.
    has_begun: bool,
    /// The entry for which a confirmed read waits.
    read_index: Option<u64>,
}

#[derive(Clone, Copy)]
struct Attempt {
    request: u64,
    term: u64,
    /// Whether its entry has reached this replica. A copy would then only burden the link.
    is_logged: bool,
}

pub(super) struct Requests<O> {
    last: Ticket,
    open: BTreeMap<u64, Open>,
    deadlines: BTreeSet<(Duration, u64)>,
    unsent: BTreeSet<u64>,
    /// Changes of the members or of the leader that were refused, and wait for the next tick.
    refused: BTreeSet<u64>,
    /// Commands and new sessions that were refused. A leader that refuses one refuses all, and their copies would fill its link.
    /// So a tick releases at most one, and the others follow when the leader accepts proposals again.
    postponed: BTreeSet<u64>,
    /// The attempts by ticket number. Their terms never decrease in this order.
    attempts: BTreeMap<u64, Attempt>,
    /// For each read without a read index, the number of the last ticket before it. The read may use the read index of any later ticket.
    unconfirmed: BTreeMap<u64, u64>,
    /// The reads that have a read index, as pairs of index and request id.
    confirmed: BTreeSet<(u64, u64)>,
    needs_index: bool,
    /// The oldest attempt, and the number of ticks for which it has been the oldest.
    oldest: Option<u64>,
    oldest_ticks: u64,
    resent: BTreeSet<u64>,
    answers: Vec<Answer<O>>,
}

impl<O> Requests<O> {
    pub(super) fn new(process: u64) -> Self {
        Self {
            last: Ticket { process, number: 0 },
            open: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            unsent: BTreeSet::new(),
            refused: BTreeSet::new(),
            postponed: BTreeSet::new(),
            attempts: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            confirmed: BTreeSet::new(),
            needs_index: false,
            oldest: None,
            oldest_ticks: 0,
            resent: BTreeSet::new(),
            answers: Vec::new(),
        }
    }

    pub(super) fn next_ticket(&mut self) -> Ticket {
        self.last.number += 1;
        self.last
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn take_answers(&mut self) -> Vec<Answer<O>> {
        std::mem::take(&mut self.answers)
    }

    /// Answers a request instead of adding it.
    pub(super) fn refuse(&mut self, id: u64, reason: Reason) {
        self.answers.push((id, Err(Error::NoEffect(reason))));
    }

    pub(super) fn add_proposal(&mut self, id: u64, deadline: Duration, action: Action) {
        self.unsent.insert(id);
        self.add(id, Open { deadline, action: Some(action), ..Open::default() });
    }

    /// Adds a request that has had its effect in memory, and succeeds when this replica has committed an entry as the leader.
    pub(super) fn add_confirmation(&mut self, id: u64, deadline: Duration, own_id: u64) {
        self.unsent.insert(id);
        let action = Some(Action::Lead(own_id));
        self.add(id, Open { deadline, action, has_begun: true, ..Open::default() });
    }

    /// Adds a read. Without an index, it asks the leader for one.
    pub(super) fn add_read(&mut self, id: u64, deadline: Duration, read_index: Option<u64>) {
        if let Some(index) = read_index {
            self.confirmed.insert((index, id));
        } else {
            self.unconfirmed.insert(id, self.last.number);
            self.needs_index = true;
        }
        self.add(id, Open { deadline, read_index, ..Open::default() });
    }

    fn add(&mut self, id: u64, open: Open) {
        self.deadlines.insert((open.deadline, id));
        let replaced = self.open.insert(id, open);
        assert!(replaced.is_none(), "each request has its own id");
    }

    /// The next packet for the leader of this term.
    pub(super) fn next_packet(&mut self, term: u64) -> Option<Packet> {
        if std::mem::take(&mut self.needs_index) {
            return Some(Packet::Read(self.next_ticket()));
        }
        while let Some(number) = self.resent.pop_first() {
            if let Some(&Attempt { request, term, .. }) = self.attempts.get(&number) {
                let ticket = Ticket { number, ..self.last };
                let action = self.open[&request].action.clone();
                return Some(Packet::Propose(Proposal { ticket, term, action }));
            }
        }
        let request = self.unsent.pop_first()?;
        let ticket = self.next_ticket();
        let open = self.open.get_mut(&request)?;
        open.attempt = Some(ticket.number);
        self.attempts.insert(ticket.number, Attempt { request, term, is_logged: false });
        Some(Packet::Propose(Proposal { ticket, term, action: open.action.clone() }))
    }

    /// Ends requests whose time is over, and retries what may be retried.
    pub(super) fn tick(&mut self, now: Duration, explain: impl Fn(Option<String>) -> String) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= now
        {
            let refusal = self.open[&id].refusal.clone();
            self.fail(id, Reason::Timeout(explain(refusal)));
        }
        let missing = self.attempts.iter().filter(|(_, attempt)| !attempt.is_logged);
        let mut missing = missing.map(|(&number, _)| number).peekable();
        let oldest = missing.peek().copied();
        self.oldest_ticks = if oldest == self.oldest { self.oldest_ticks + 1 } else { 1 };
        self.oldest = oldest;
        let is_resend_due = self.oldest_ticks.is_multiple_of(RESEND_TICKS);
        if is_resend_due {
            self.resent = missing.take(RESENT_MAX).collect();
        }
        self.unsent.append(&mut self.refused);
        // On a slow link, the proposal of the last tick may still be under way. A lost one must not hold up the others.
        if oldest.is_none() || is_resend_due {
            self.release_postponed(1);
        }
        self.needs_index = !self.unconfirmed.is_empty();
    }

    fn release_postponed(&mut self, count: usize) {
        for _ in 0..count {
            let Some(id) = self.postponed.pop_first() else { return };
            self.unsent.insert(id);
        }
    }

    pub(super) fn on_logged(&mut self, entries: &[Entry]) {
        for entry in entries {
            if let Ok(Some(Proposal { ticket, .. })) = Proposal::of(entry)
                && ticket.process == self.last.process
                && let Some(attempt) = self.attempts.get_mut(&ticket.number)
            {
                attempt.is_logged = true;
                self.release_postponed(RELEASED_PER_ENTRY);
            }
        }
    }

    pub(super) fn on_refusal(&mut self, Refusal { ticket, reason, is_final, has_begun }: Refusal) {
        let Some((id, open)) = self.end_attempt(ticket) else { return };
        open.has_begun |= has_begun;
        if is_final {
            return self.fail(id, Reason::Invalid(reason));
        }
        open.refusal = Some(reason);
        if matches!(open.action, Some(Action::Command(_) | Action::OpenSession(_))) {
            self.postponed.insert(id);
        } else {
            self.refused.insert(id);
        }
    }

    pub(super) fn on_read_index(&mut self, ReadIndex { ticket, index }: ReadIndex) {
        while let Some((&id, &before)) = self.unconfirmed.first_key_value()
            && ticket.process == self.last.process
            && before < ticket.number
        {
            self.unconfirmed.remove(&id);
            self.confirmed.insert((index, id));
            self.open.get_mut(&id).expect("an unconfirmed read is open").read_index = Some(index);
        }
    }

    /// Returns the reads that the state machine can serve. They stay open, so they time out if it hangs.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn take_reads(&mut self, applied: u64) -> Vec<u64> {
        let mut ready = Vec::new();
        // broken ReadsWithoutWaiting: let applied = u64::MAX;
        while let Some(&(index, id)) = self.confirmed.first()
            && index <= applied
        {
            self.confirmed.pop_first();
            ready.push(id);
        }
        ready
    }

    pub(super) fn on_read(&mut self, id: u64) {
        self.finish(id, Ok(Reply::Done));
    }

    /// Handles the result of an applied proposal. Finishes the request if the ticket belongs to an open attempt of this replica.
    pub(super) fn on_reply(&mut self, ticket: Ticket, reply: Result<Reply<O>, Error>) {
        if let Some((id, _)) = self.end_attempt(ticket) {
            self.finish(id, reply);
        }
    }

    /// Retries the attempts of terms before `term`, which are lost. The caller has applied an entry of `term`, and has passed in all
    /// replies up to that entry.
    pub(super) fn on_applied(&mut self, term: u64) {
        while let Some((&number, attempt)) = self.attempts.first_key_value()
            && attempt.term < term
            && let Some((id, open)) = self.end_attempt(Ticket { number, ..self.last })
        {
            // A transfer of the leadership may have caused the new term.
            open.has_begun |= matches!(open.action, Some(Action::Lead(_)));
            self.unsent.insert(id);
        }
    }

    /// Fails the attempts of `term` and earlier terms: a snapshot has replaced their entries, so their outcome is unknown.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_snapshot(&mut self, term: u64) {
        // broken RetriesAfterSnapshot: return;
        while let Some((_, &attempt)) = self.attempts.first_key_value()
            && attempt.term <= term
        {
            self.fail(attempt.request, Reason::Skipped);
        }
    }

    pub(super) fn fail_all(&mut self, reason: &Reason) {
        while let Some((&id, _)) = self.open.first_key_value() {
            self.fail(id, reason.clone());
        }
    }

    fn end_attempt(&mut self, ticket: Ticket) -> Option<(u64, &mut Open)> {
        if ticket.process != self.last.process {
            return None;
        }
        let id = self.attempts.remove(&ticket.number)?.request;
        let open = self.open.get_mut(&id)?;
        open.attempt = None;
        Some((id, open))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn fail(&mut self, id: u64, reason: Reason) {
        let open = &self.open[&id];
        let is_unknown = open.attempt.is_some() || open.has_begun;
        // broken DeniesUnknownEffect: let is_unknown = false;
        let error = if is_unknown { Error::Unknown(reason) } else { Error::NoEffect(reason) };
        self.finish(id, Err(error));
    }

    fn finish(&mut self, id: u64, result: Result<Reply<O>, Error>) {
        let Some(open) = self.open.remove(&id) else { return };
        self.deadlines.remove(&(open.deadline, id));
        self.unsent.remove(&id);
        self.refused.remove(&id);
        self.postponed.remove(&id);
        self.unconfirmed.remove(&id);
        if let Some(number) = open.attempt {
            self.attempts.remove(&number);
        }
        if let Some(index) = open.read_index {
            self.confirmed.remove(&(index, id));
        }
        self.answers.push((id, result));
    }
}
