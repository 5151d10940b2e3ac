//! Runs the transactions over several ranges, in the memory of the sequencer's leader (T1 to T5, T7).
//!
//! ```text
//!     Asking ---> Queued ---------------------------------> Committing ---> Decided ---> response
//!       ^            `---> Holding ---(---> Measuring ---)----^  |
//!       `--------------------------------------------------------'  an intent is refused or aborted, or a range is silent
//! ```
//!
//! Take `if value(a) = 1 then put a, put z`, with `a` in range A and `z` in range B.
//!
//! 1. The coordinator *asks* both ranges for their prepare results. A answers that the compare holds. Nothing waits for the
//!    transaction yet, so a range that is down delays no other transaction.
//! 2. It numbers an *attempt*, and sends each range its *intent*. A checks the compare again and commits `put a`. B commits `put z`.
//! 3. When both intents are the next undecided writes of their ranges, the sequencer accepts them with one revision.
//! 4. The ranges apply their intents and answer. The coordinator combines the answers.
//!
//! If `a` has changed meanwhile, A refuses. The coordinator forgets the attempt, so the sequencer aborts B's intent. The next
//! attempt is exclusive in A and B, which *hold* back their other writes between prepare result and intent. If a range has refused
//! because its share of the limits was too small, that attempt also *measures* what each range needs (`shares`).
//!
//! INVARIANT: The sequencer accepts only attempts that its coordinator knows. So a forgotten attempt never has an effect, and the
//! protocol needs no transaction records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mvcc::LeaseId;
use random::Backoff;

use super::RangeId;
use super::locks::{LockMode, RangeLocks};
use super::merging::Page;
use super::messages::{AttemptId, Intent, Subrequest, Subresponse};
use super::shares::{IntentSize, Shares};
use super::transaction::{Accepted, Purpose};
use super::{Branches, DistributedTxn};
use crate::error::{Effect, Error};
use crate::request::{Command, Request, Response};
use crate::{Caller, Limits};

/// The maximum number of lease expiries that run at the same time. Further expired leases wait.
const EXPIRIES_MAX: usize = 256;
/// After a range has timed out, the next attempt has twice the timeout, up to this factor. The range may only be slow.
const PATIENCE_FACTOR_MAX: u32 = 4;
/// Transactions that need a silent range may use only `1 / SILENT_SHARE` of the limit for subrequests, so that the others continue.
const SILENT_SHARE: usize = 4;
/// How often the coordinator checks the deadlines within one timeout (`patience`).
const CHECKS_PER_PATIENCE: u32 = 4;

/// Identifies a subrequest, so that a late answer is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubrequestId {
    /// The data range that receives the subrequest.
    pub range: RangeId,
    transaction: TxnId,
    round: u64,
}

/// What the caller must do for a coordinator. `C` identifies a client.
#[derive(Debug)]
pub enum CoordinatorAction<C> {
    /// Execute this command on the leader of a data range, at most once. Pass the result to [`Coordinator::answered`].
    Send(SubrequestId, Command),
    /// Answer the client.
    Answer(C, Result<Response, Error>),
    /// Execute this command on the leader of the sequencer, as the request of this client. It has had no effect yet.
    Again(C, Command),
}

/// Identifies a transaction in one coordinator, through all its attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TxnId(u64);

/// What a transaction waits for.
enum Stage {
    /// The prepare results of its ranges.
    Asking,
    /// The locks of its ranges.
    Queued,
    /// The prepare results of ranges that hold back their other writes.
    Holding(AttemptId),
    /// The sizes of its intents in a trial.
    Measuring(AttemptId),
    /// The decision of the sequencer about its intents.
    Committing(AttemptId),
    /// The responses of the ranges, which they send when they have applied their intents.
    Decided(Box<Accepted>),
}

impl Stage {
    fn attempt(&self) -> Option<AttemptId> {
        match *self {
            Self::Holding(attempt) | Self::Measuring(attempt) | Self::Committing(attempt) => {
                Some(attempt)
            }
            Self::Asking | Self::Queued | Self::Decided(_) => None,
        }
    }
}

/// A transaction whose intents the sequencer may accept.
pub(super) struct Committing<'a> {
    pub(super) txn: &'a DistributedTxn,
    /// Whether the transaction succeeds. If not, its intents are empty, and only serialize its error with the other writes.
    pub(super) succeeds: bool,
    /// Whether it is a step of a merge, but not the last step.
    pub(super) continues_merge: bool,
}

/// How far a merge has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeProgress {
    /// The [number](super::LayoutChange::number) of the merge.
    pub number: u64,
    /// The percentage of the keys that the left range has staged.
    pub percent: u64,
}

/// A transaction with its progress. In each *round*, it sends one subrequest to each of its ranges.
struct Running<C> {
    txn: DistributedTxn,
    /// `None` if no client waits.
    client: Option<C>,
    deadline: Duration,
    stage: Stage,
    round: u64,
    mode: LockMode,
    /// Whether a range has needed more than its share.
    needs_trial: bool,
    /// The timeout after which an attempt ends if one of its ranges is silent.
    patience: Duration,
    /// The ranges that have not answered in this round, and when each was last heard.
    awaited: BTreeMap<RangeId, Duration>,
    /// The responses of the ranges that have answered in this round.
    responses: BTreeMap<RangeId, Subresponse>,
    /// What the transaction does according to the last prepare results, or the error for its client.
    branches: Result<Branches, Error>,
    /// The progress after this attempt, if it is a step of a merge, but not the last one.
    merge_progress: Option<MergeProgress>,
}

impl<C> Running<C> {
    /// The subrequests of a new round, from the responses of the previous one.
    fn subrequests(&mut self, limits: &Limits) -> Vec<(RangeId, Subrequest)> {
        let mut responses = std::mem::take(&mut self.responses);
        let mut prepare_results =
            responses.values().filter_map(|response| response.prepare_result.merge.as_ref());
        let cursor = prepare_results.find_map(|prepare_result| prepare_result.cursor.clone());
        let page = responses.values_mut().find_map(|response| response.page.take());
        let page = if self.branches.is_ok() { page } else { None };
        self.merge_progress = match (&self.txn.purpose, &page) {
            (Purpose::SplitOrMerge(change, _), Some(page)) if !page.is_last => {
                Some(MergeProgress { number: change.number, percent: page.percent() })
            }
            _ => None,
        };
        let shares = match self.stage {
            Stage::Committing(_) if self.branches.is_ok() => self.divide(&responses, limits),
            // The limits do not apply to a trial or to the intents of a failing transaction, because neither keeps a result.
            _ => None,
        };
        let mut subrequests = Vec::with_capacity(self.txn.ranges.len());
        for &range in self.txn.ranges.keys() {
            let mut subrequest =
                Subrequest { attempt: self.stage.attempt(), ..self.txn.subrequest(range) };
            if let Stage::Measuring(_) | Stage::Committing(_) = self.stage {
                let previous =
                    responses.remove(&range).expect("T1: an intent follows a prepare result");
                subrequest.intent = Some(self.intent(&subrequest, previous, shares));
            }
            // In a merge, the right range gets the cursor of the left range. The left range then gets the page after this cursor (P7).
            if let Some(step) = &mut subrequest.merge {
                let is_left = step.merged.id() == range;
                match self.stage {
                    Stage::Holding(_) if !is_left => step.after.clone_from(&cursor),
                    Stage::Committing(_) if is_left => step.page = page.as_deref().cloned(),
                    Stage::Committing(_) => step.page = page.as_deref().map(Page::without_records),
                    _ => {}
                }
            }
            subrequests.push((range, subrequest));
        }
        subrequests
    }

    fn intent(
        &self,
        subrequest: &Subrequest,
        previous: Subresponse,
        shares: Option<Shares>,
    ) -> Intent {
        let operations = match &self.branches {
            Ok(branches) => {
                let own = subrequest.sub_txn.operations.keys().copied();
                own.filter(|position| branches.operations.binary_search(position).is_ok()).collect()
            }
            Err(_) => Vec::new(),
        };
        let size = previous.size.unwrap_or_default();
        Intent {
            expected: previous.prepare_result,
            operations,
            fails: self.branches.is_err(),
            share: shares.map(|shares| shares.of(size)).unwrap_or_default(),
            ranges: u32::try_from(self.txn.ranges.len()).unwrap_or(u32::MAX),
            is_trial: matches!(self.stage, Stage::Measuring(_)),
        }
    }

    /// Divides the limits among the ranges (T7). If they need more in total, sets the error of the transaction and returns `None`.
    fn divide(
        &mut self,
        responses: &BTreeMap<RangeId, Subresponse>,
        limits: &Limits,
    ) -> Option<Shares> {
        assert_eq!(responses.len(), self.txn.ranges.len(), "T7: all ranges share the limits");
        let all = IntentSize {
            returned_bytes: limits.response_bytes_max.min(self.txn.response_bytes_max) as u64,
            kept_bytes: limits.write_batch_bytes_max as u64,
        };
        let sizes = responses.values().map(|response| response.size.unwrap_or_default());
        match Shares::divide(all, sizes) {
            Ok(shares) => Some(shares),
            Err(error) => {
                self.branches = Err(error);
                None
            }
        }
    }

    /// The first range that has neither answered nor reported for this long.
    fn silent_range(&self, now: Duration, patience: Duration) -> Option<RangeId> {
        let (&range, _) = self.awaited.iter().find(|&(_, &heard)| heard + patience <= now)?;
        Some(range)
    }
}

/// The number of subrequests of all running transactions, one for each of their ranges. [Urgent](DistributedTxn::is_urgent) transactions
/// have their own limit, so that a flood of other transactions cannot delay keep-alives and expiries.
#[derive(Default)]
struct SubrequestCounts {
    ordinary: usize,
    urgent: usize,
}

impl SubrequestCounts {
    /// The count to which a transaction belongs.
    fn of(&mut self, txn: &DistributedTxn) -> &mut usize {
        if txn.is_urgent() { &mut self.urgent } else { &mut self.ordinary }
    }
}

/// The transactions of one sequencer. `docs/design/splits.md` has a picture of one.
pub struct Coordinator<C> {
    patience: Duration,
    limits: Limits,
    running: BTreeMap<TxnId, Running<C>>,
    last_id: TxnId,
    counts: SubrequestCounts,
    /// The transactions that wait for locks, the oldest first. Some may have ended.
    queue: VecDeque<TxnId>,
    locks: RangeLocks,
    last_attempt: AttemptId,
    /// The known attempts. Each has the locks of its ranges.
    attempts: BTreeMap<AttemptId, TxnId>,
    /// The leases that have a running expiry.
    expiring: BTreeSet<LeaseId>,
    /// The ranges that have not answered, and until when they count as silent. No expiry begins in them.
    silent: BTreeMap<RangeId, Duration>,
    check_at: Duration,
    actions: Vec<CoordinatorAction<C>>,
    /// The ranges whose attempt has ended, so that the sequencer can decide their writes.
    released: BTreeSet<RangeId>,
    merge_progress: Option<MergeProgress>,
}

impl<C> Coordinator<C> {
    /// An attempt ends if one of its ranges is silent for the time `patience`.
    #[must_use]
    pub fn new(patience: Duration, limits: Limits) -> Self {
        Self {
            patience,
            limits,
            running: BTreeMap::new(),
            last_id: TxnId(0),
            counts: SubrequestCounts::default(),
            queue: VecDeque::new(),
            locks: RangeLocks::default(),
            last_attempt: AttemptId::default(),
            attempts: BTreeMap::new(),
            expiring: BTreeSet::new(),
            silent: BTreeMap::new(),
            check_at: Duration::ZERO,
            actions: Vec::new(),
            released: BTreeSet::new(),
            merge_progress: None,
        }
    }

    /// Begins a leadership. The attempts of a term must be numbered in ascending order, from `first` on.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn lead(&mut self, term: u64, first: u64) {
        // broken NumbersAttemptsWithoutTerm: let term = 0;
        self.last_attempt = AttemptId { term, number: first };
        self.last_id = self.last_id.max(TxnId(first));
    }

    /// Ends the leadership. The decided transactions still wait for their ranges, and the others go to the next leader.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn follow(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            let may_take_effect = matches!(self.running[&id].stage, Stage::Decided(_));
            // broken RetriesDecidedTransaction: let may_take_effect = false;
            if !may_take_effect {
                self.hand_back(id);
            }
        }
        assert!(self.attempts.is_empty(), "T4: no attempt survives its leadership");
    }

    /// Answers all clients, because the replica ends.
    pub fn close(&mut self) {
        while let Some(&id) = self.running.keys().next() {
            self.finish(id, Err(Error::Timeout));
        }
    }

    /// The number of running transactions.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.running.len()
    }

    /// Whether a split, a merge or the transaction after a recovery is running. Only one of them does at a time.
    #[must_use]
    pub fn changes_layout(&self) -> bool {
        self.running.values().any(|running| running.txn.changes_layout())
    }

    /// The progress after the last step of a merge that this coordinator has run, and that has not ended the merge.
    #[must_use]
    pub fn merge_progress(&self) -> Option<MergeProgress> {
        self.merge_progress
    }

    /// Whether the sequencer should look for expired leases.
    #[must_use]
    pub fn takes_expiries(&self) -> bool {
        self.expiring.len() < EXPIRIES_MAX
    }

    /// Begins a transaction. After the deadline, its client has an answer, and no further attempt begins.
    pub fn begin(
        &mut self,
        now: Duration,
        txn: DistributedTxn,
        client: Option<C>,
        deadline: Duration,
    ) {
        assert!(!txn.ranges.is_empty(), "the sequencer executes a request without ranges alone");
        if !self.has_room_for(now, &txn) {
            self.answer(client, Err(Error::TooManyRequests));
            return;
        }
        if let Purpose::Expiry(lease) = txn.purpose {
            self.expiring.insert(lease);
        }
        *self.counts.of(&txn) += txn.ranges.len();
        self.last_id.0 += 1;
        let running = Running {
            // A merge needs a range without writes in flight, so an optimistic attempt would rarely succeed.
            mode: if txn.is_merge() { LockMode::Exclusive } else { LockMode::Shared },
            txn,
            client,
            deadline,
            stage: Stage::Asking,
            round: 0,
            needs_trial: false,
            patience: self.patience,
            awaited: BTreeMap::new(),
            responses: BTreeMap::new(),
            branches: Ok(Branches::default()),
            merge_progress: None,
        };
        self.running.insert(self.last_id, running);
        self.begin_round(now, self.last_id, Stage::Asking);
    }

    fn has_room_for(&mut self, now: Duration, txn: &DistributedTxn) -> bool {
        let is_silent = |range| self.silent.get(range).is_some_and(|&until| now < until);
        let needs_silent = txn.ranges.keys().any(is_silent);
        let count_max = if needs_silent {
            self.silent_count_max()
        } else {
            self.limits.max_proposals_in_flight
        };
        if *self.counts.of(txn) >= count_max {
            return false;
        }
        match txn.purpose {
            // The sequencer checks the lease again later.
            Purpose::Expiry(lease) => !needs_silent && !self.expiring.contains(&lease),
            Purpose::Recovery(..) | Purpose::SplitOrMerge(..) => !self.changes_layout(),
            Purpose::Request(_) | Purpose::Permission(_) => true,
        }
    }

    /// With this many subrequests running, the coordinator admits no further transaction that needs a silent range.
    fn silent_count_max(&self) -> usize {
        self.limits.max_proposals_in_flight.div_ceil(SILENT_SHARE)
    }

    fn get(&mut self, id: TxnId) -> &mut Running<C> {
        self.running.get_mut(&id).expect("the transaction is running")
    }

    /// Enters a stage, and sends each range its subrequest.
    fn begin_round(&mut self, now: Duration, id: TxnId, stage: Stage) {
        let running = self.running.get_mut(&id).expect("the transaction is running");
        running.stage = stage;
        running.round += 1;
        running.awaited = running.txn.ranges.keys().map(|&range| (range, now)).collect();
        for (range, subrequest) in running.subrequests(&self.limits) {
            let id = SubrequestId { range, transaction: id, round: running.round };
            let request = Request::Subrequest(Box::new(subrequest));
            self.actions
                .push(CoordinatorAction::Send(id, Command::new(running.txn.caller(), request)));
        }
    }

    /// Takes the result of a [`CoordinatorAction::Send`].
    pub fn answered(&mut self, now: Duration, sent: SubrequestId, answer: Result<Response, Error>) {
        let SubrequestId { range, transaction: id, round } = sent;
        if answer.is_ok() {
            self.silent.remove(&range);
        }
        // The transaction may have ended, or begun again.
        let Some(running) = self.running.get_mut(&id) else { return };
        if running.round != round || !running.awaited.contains_key(&range) {
            return;
        }
        let is_decided = matches!(running.stage, Stage::Decided(_));
        match answer {
            Ok(Response::Subrequest(response)) if !response.is_refused => {
                running.awaited.remove(&range);
                running.responses.insert(range, *response);
                if running.awaited.is_empty() {
                    self.end_round(now, id);
                }
            }
            // The committed intent was aborted, so the entry with the decision was lost.
            Ok(Response::Subrequest(_)) if is_decided => self.hand_back(id),
            // The transaction may have taken effect, so it must not run again (W9).
            _ if is_decided => self.finish(id, Err(Error::Timeout)),
            // In all other cases the sequencer has not decided yet, so forgetting the attempt aborts it.
            Ok(Response::Subrequest(refusal)) => {
                running.needs_trial |= refusal.size.is_some();
                self.retry(now, id);
            }
            // The request needs a plan for the new layout.
            Err(Error::RangeChanged) => self.hand_back(id),
            // A slow intent continues after the timeout, as a long request does in a single-range keyspace.
            Err(Error::Timeout) if matches!(running.stage, Stage::Committing(_)) => {}
            Err(error) if error.effect() == Effect::NotApplied => self.finish(id, Err(error)),
            _ => self.retry(now, id),
        }
    }

    /// Continues a transaction whose ranges have all answered.
    fn end_round(&mut self, now: Duration, id: TxnId) {
        let running = self.get(id);
        assert_eq!(running.responses.len(), running.txn.ranges.len(), "each range has answered");
        if let Stage::Decided(accepted) = &running.stage {
            let responses = std::mem::take(&mut running.responses);
            let answer = match &running.branches {
                Ok(branches) => running
                    .txn
                    .respond(branches, Accepted::clone(accepted), responses)
                    .ok_or(Error::Timeout),
                Err(error) => Err(error.clone()),
            };
            self.finish(id, answer);
            return;
        }
        running.branches = running.txn.choose(running.responses.values());
        if let Purpose::Permission(command) = &mut running.txn.purpose {
            if let Err(denial) = running.branches.clone() {
                self.finish(id, Err(denial));
            } else {
                // All permissions are checked. With this caller, the sequencer does not ask the ranges again.
                command.caller = Caller::Node;
                self.hand_back(id);
            }
            return;
        }
        match running.stage {
            // A failing transaction also needs an attempt, because its prepare results are from different times (W4).
            Stage::Asking => {
                running.stage = Stage::Queued;
                self.queue.push_back(id);
            }
            Stage::Holding(attempt) if running.needs_trial && running.branches.is_ok() => {
                self.begin_round(now, id, Stage::Measuring(attempt));
            }
            Stage::Holding(attempt) | Stage::Measuring(attempt) => {
                self.begin_round(now, id, Stage::Committing(attempt));
            }
            // No correct range reports an accepted intent before the decision.
            Stage::Committing(_) => self.finish(id, Err(Error::Timeout)),
            Stage::Queued | Stage::Decided(_) => {
                unreachable!("these stages await no prepare result")
            }
        }
    }

    /// Checks the deadlines, begins the queued attempts whose locks are free, and returns what the caller must do.
    pub fn take_actions(&mut self, now: Duration) -> Vec<CoordinatorAction<C>> {
        if self.next_deadline().is_some_and(|at| at <= now) {
            self.check_at = now + self.patience / CHECKS_PER_PATIENCE;
            for id in self.running.keys().copied().collect::<Vec<_>>() {
                self.check_deadlines(now, id);
            }
        }
        // A transaction does not overtake an earlier one in any of its ranges. Otherwise shared attempts would starve an exclusive one.
        let mut reserved = BTreeSet::new();
        for id in std::mem::take(&mut self.queue) {
            let Some(Running { txn, mode, .. }) = self.running.get(&id) else { continue };
            let is_free = |range: &RangeId| {
                !reserved.contains(range) && self.locks.is_available(*range, *mode)
            };
            if txn.ranges.keys().all(is_free) {
                self.begin_attempt(now, id);
            } else {
                reserved.extend(txn.ranges.keys().copied());
                self.queue.push_back(id);
            }
        }
        std::mem::take(&mut self.actions)
    }

    fn begin_attempt(&mut self, now: Duration, id: TxnId) {
        let Running { txn, mode, stage, .. } = &self.running[&id];
        assert!(matches!(stage, Stage::Queued), "a transaction has one attempt at a time");
        for &range in txn.ranges.keys() {
            self.locks.acquire(range, *mode);
        }
        self.last_attempt.number += 1;
        let attempt = self.last_attempt;
        let latest = self.attempts.keys().next_back();
        assert!(
            latest.is_none_or(|&latest| latest < attempt),
            "T2: the numbers of attempts increase"
        );
        self.attempts.insert(attempt, id);
        let stage = match mode {
            LockMode::Shared => Stage::Committing(attempt),
            LockMode::Exclusive => Stage::Holding(attempt),
        };
        self.begin_round(now, id, stage);
    }

    /// When [`Coordinator::take_actions`] must be called, even without another event.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        (!self.running.is_empty()).then_some(self.check_at)
    }

    /// Handles a silent range of a transaction, or else its deadline.
    fn check_deadlines(&mut self, now: Duration, id: TxnId) {
        let patience_max = self.patience * PATIENCE_FACTOR_MAX;
        let silent_count_max = self.silent_count_max();
        let running = self.running.get_mut(&id).expect("the transaction is running");
        let is_late = now >= running.deadline;
        if running.stage.attempt().is_some()
            && running.silent_range(now, running.patience).is_some()
        {
            // The attempt holds up the writes of its other ranges (T4).
            running.patience =
                Backoff::doubling(self.patience, patience_max).after(running.patience);
            self.retry(now, id);
        } else if let Stage::Asking = running.stage
            && let Some(range) = running.silent_range(now, patience_max)
        {
            // No write waits for this transaction. But it counts for the limits that the transactions and expiries of other ranges need.
            self.silent.insert(range, now + patience_max);
            let others = *self.counts.of(&running.txn) - running.txn.ranges.len();
            let is_expiry = matches!(running.txn.purpose, Purpose::Expiry(_));
            if is_expiry || others >= silent_count_max || is_late {
                self.finish(id, Err(Error::Timeout));
            }
        } else if is_late && let Stage::Committing(_) = running.stage {
            // All ranges still work on their intents, so the attempt continues without its client.
            let client = running.client.take();
            self.answer(client, Err(Error::Timeout));
        } else if is_late {
            self.finish(id, Err(Error::Timeout));
        }
    }

    /// Restarts the timeout for a range whose leader has reported that it still works on the attempt.
    pub(super) fn heard(&mut self, now: Duration, range: RangeId, attempt: AttemptId) {
        if let Some(&id) = self.attempts.get(&attempt)
            && let Some(heard) = self.get(id).awaited.get_mut(&range)
        {
            *heard = now;
        }
    }

    pub(super) fn has_released_ranges(&self) -> bool {
        !self.released.is_empty()
    }

    /// The ranges of the attempts that have ended since the last call.
    pub(super) fn take_released_ranges(&mut self) -> BTreeSet<RangeId> {
        std::mem::take(&mut self.released)
    }

    /// The transaction of an attempt, if the sequencer may accept it.
    pub(super) fn committing(&self, attempt: AttemptId) -> Option<Committing<'_>> {
        let running = &self.running[self.attempts.get(&attempt)?];
        matches!(running.stage, Stage::Committing(_)).then_some(Committing {
            txn: &running.txn,
            succeeds: running.branches.is_ok(),
            continues_merge: running.merge_progress.is_some(),
        })
    }

    /// Marks an attempt as decided, because the sequencer proposes to accept it.
    pub(super) fn accept(&mut self, attempt: AttemptId, accepted: Accepted) {
        let id = self.attempts[&attempt];
        self.end_attempt(id);
        self.get(id).stage = Stage::Decided(Box::new(accepted));
        self.merge_progress = self.get(id).merge_progress.or(self.merge_progress);
        if self.get(id).client.is_none() {
            self.remove(id);
        }
    }

    /// Retries the transaction of an attempt, because one of its intents is aborted.
    pub(super) fn abort(&mut self, now: Duration, attempt: AttemptId) {
        self.retry(now, self.attempts[&attempt]);
    }

    /// Ends an attempt whose request must be admitted again, because the state of the sequencer has changed.
    pub(super) fn readmit(&mut self, attempt: AttemptId) {
        self.hand_back(self.attempts[&attempt]);
    }

    /// Forgets the attempt of a transaction, and begins again with the same plan.
    fn retry(&mut self, now: Duration, id: TxnId) {
        assert!(
            !matches!(self.get(id).stage, Stage::Decided(_)),
            "W9: no attempt follows a decision"
        );
        if now >= self.get(id).deadline {
            self.finish(id, Err(Error::Timeout));
            return;
        }
        self.end_attempt(id);
        self.get(id).mode = LockMode::Exclusive;
        self.begin_round(now, id, Stage::Asking);
    }

    /// Forgets the attempt of a transaction, if it has one. The caller must then change its stage, or remove it.
    fn end_attempt(&mut self, id: TxnId) {
        let running = &self.running[&id];
        let Some(attempt) = running.stage.attempt() else { return };
        assert_eq!(self.attempts.remove(&attempt), Some(id), "an attempt ends once");
        for &range in running.txn.ranges.keys() {
            self.locks.release(range);
            self.released.insert(range);
        }
    }

    fn remove(&mut self, id: TxnId) -> Running<C> {
        self.end_attempt(id);
        let running = self.running.remove(&id).expect("the transaction is running");
        *self.counts.of(&running.txn) -= running.txn.ranges.len();
        if let Purpose::Expiry(lease) = running.txn.purpose {
            assert!(self.expiring.remove(&lease), "a lease has one expiry at a time");
        }
        running
    }

    fn answer(&mut self, client: Option<C>, answer: Result<Response, Error>) {
        if let Some(client) = client {
            self.actions.push(CoordinatorAction::Answer(client, answer));
        }
    }

    fn finish(&mut self, id: TxnId, answer: Result<Response, Error>) {
        let client = self.remove(id).client;
        self.answer(client, answer);
    }

    /// Ends a transaction that has had no effect, so that the sequencer's leader admits and plans its request again. The sequencer retries
    /// its own transactions by itself.
    fn hand_back(&mut self, id: TxnId) {
        let Running { client, txn, .. } = self.remove(id);
        if let Some(client) = client
            && let Purpose::Request(command) | Purpose::Permission(command) = txn.purpose
        {
            self.actions.push(CoordinatorAction::Again(client, command));
        }
    }
}
