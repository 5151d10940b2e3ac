//! Runs the transactions over several ranges, in the memory of the root's leader (T1 to T5, T7).
//!
//! ```text
//!     Asks ---> Queued ------------------------------> Commits ---> Decided ---> response
//!      ^           `---> Holds ---(---> Measures ---)----^  |
//!      `------------- a part is refused or void, or a range is silent
//! ```
//!
//! Take `if value(a) = 1 then put a, put z`, with `a` in range A and `z` in range B.
//!
//! 1. The coordinator *asks* both ranges for their verdicts. A answers that the compare holds. Nothing waits for the
//!    transaction yet, so a range that is down delays no other.
//! 2. It numbers an *attempt*, and sends each range its *part*. A checks the compare again and commits `put a`. B commits `put z`.
//! 3. When both parts are the next undecided writes of their ranges, the root accepts them with one revision.
//! 4. The ranges apply their parts and answer. The coordinator combines the answers.
//!
//! If `a` has changed meanwhile, A refuses. The coordinator forgets the attempt, so the root makes B's part void. The next
//! attempt runs alone in A and B, which *hold* back their other writes between verdict and part. If a range has refused
//! because its share of the limits was too small, that attempt also *measures* what each range needs (`shares`).
//!
//! INVARIANT: The root accepts only attempts that its coordinator knows. So a forgotten attempt never has an effect, and the
//! protocol needs no transaction records.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use mvcc::LeaseId;

use super::messages::{AttemptId, Part, Step, StepResult};
use super::shares::{Demand, Shares};
use super::transaction::{Accepted, Purpose};
use super::{Coordinated, Path};
use crate::error::{Effect, Error};
use crate::request::{Command, Request, Response};
use crate::{Caller, Limits};

/// With this number of running expiries, further leases wait.
const EXPIRIES_MAX: usize = 256;
/// After silence, the next attempt waits twice as long, up to this factor. The ranges may only be slow.
const PATIENCE_FACTOR_MAX: u32 = 4;
/// Transactions that need a silent range may use one in this many steps, so that the others continue.
const SILENT_SHARE: usize = 4;
/// How often the coordinator checks the deadlines during its patience.
const CHECKS_PER_PATIENCE: u32 = 4;

/// Identifies a step, so that a late answer is ignored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The data range that receives the step.
    pub range: u64,
    transaction: u64,
    round: u64,
}

/// What the caller must do for a coordinator. `C` identifies a client.
#[derive(Debug)]
pub enum Action<C> {
    /// Execute this command on the leader of a data range, at most once. Pass the result to [`Coordinator::answered`].
    Send(Ticket, Command),
    /// Answer the client.
    Answer(C, Result<Response, Error>),
    /// Execute this command on the leader of the root, as the request of this client. It has had no effect yet.
    Again(C, Command),
}

enum Stage {
    Asks,
    /// Waits for attempts that run alone, or until it can run alone.
    Queued,
    Holds(AttemptId),
    Measures(AttemptId),
    Commits(AttemptId),
    Decided(Box<Accepted>),
}

impl Stage {
    fn attempt(&self) -> Option<AttemptId> {
        match *self {
            Self::Holds(attempt) | Self::Measures(attempt) | Self::Commits(attempt) => {
                Some(attempt)
            }
            Self::Asks | Self::Queued | Self::Decided(_) => None,
        }
    }
}

struct Running<C> {
    work: Coordinated,
    /// `None` if no client waits.
    client: Option<C>,
    deadline: Duration,
    stage: Stage,
    round: u64,
    /// Whether an attempt has failed, or this is a merge.
    is_alone: bool,
    /// Whether a range has needed more than its share.
    needs_trial: bool,
    patience: Duration,
    /// The ranges that have not answered in this round, and when each was last heard.
    awaited: BTreeMap<u64, Duration>,
    results: BTreeMap<u64, StepResult>,
    path: Result<Path, Error>,
}

impl<C> Running<C> {
    /// The steps of a new round, from the results of the previous one.
    fn steps(&mut self, limits: &Limits) -> Vec<(u64, Step)> {
        let mut results = std::mem::take(&mut self.results);
        let merged = results.values().find_map(|result| result.verdict.contents.clone());
        let shares = match self.stage {
            Stage::Commits(_) if self.path.is_ok() => self.divide(&results, limits),
            // A trial keeps nothing, and neither does the part of a transaction that fails.
            _ => None,
        };
        let mut steps = Vec::with_capacity(self.work.ranges.len());
        for &range in self.work.ranges.keys() {
            let mut step = Step { attempt: self.stage.attempt(), ..self.work.step(range) };
            if let Stage::Measures(_) | Stage::Commits(_) = self.stage {
                let StepResult { verdict, demand, .. } =
                    results.remove(&range).expect("each range has answered");
                let runs = |at: &u32| {
                    self.path.as_ref().is_ok_and(|path| path.operations.binary_search(at).is_ok())
                };
                step.part = Some(Part {
                    expected: verdict,
                    operations: step.piece.operations.keys().copied().filter(runs).collect(),
                    fails: self.path.is_err(),
                    share: shares
                        .map(|shares| shares.of(demand.unwrap_or_default()))
                        .unwrap_or_default(),
                    ranges: u32::try_from(self.work.ranges.len()).unwrap_or(u32::MAX),
                    is_trial: matches!(self.stage, Stage::Measures(_)),
                });
                if let Some(resize) = &mut step.resize
                    && !step.is_merged
                {
                    resize.merged.clone_from(&merged);
                }
            }
            steps.push((range, step));
        }
        steps
    }

    /// Divides the limits among the ranges (T7). Lets the transaction fail if they need more.
    fn divide(&mut self, results: &BTreeMap<u64, StepResult>, limits: &Limits) -> Option<Shares> {
        let all = Demand {
            returned_bytes: limits.response_bytes_max.min(self.work.response_bytes_max) as u64,
            kept_bytes: limits.write_batch_bytes_max as u64,
        };
        let demands = results.values().map(|result| result.demand.unwrap_or_default());
        Shares::divide(all, demands).map_err(|error| self.path = Err(error)).ok()
    }
}

/// The transactions of one root. See the description of the steps in `docs/internals/split-protocol.md`.
pub struct Coordinator<C> {
    patience: Duration,
    limits: Limits,
    running: BTreeMap<u64, Running<C>>,
    last_id: u64,
    /// The sum of the ranges of all transactions: the ordinary and the [urgent](Coordinated::is_urgent) ones. Each has its own limit.
    steps: [usize; 2],
    queue: VecDeque<u64>,
    last_attempt: AttemptId,
    attempts: BTreeMap<AttemptId, u64>,
    /// The ranges that have attempts: their number, and whether one runs alone.
    used: BTreeMap<u64, (usize, bool)>,
    expiring: BTreeSet<LeaseId>,
    /// The ranges that have not answered, and until when they count as silent. No expiry begins in them.
    silent: BTreeMap<u64, Duration>,
    check_at: Duration,
    actions: Vec<Action<C>>,
    /// The ranges whose attempt has ended, so that the root can decide their writes.
    pub(super) released: BTreeSet<u64>,
}

impl<C> Coordinator<C> {
    /// An attempt ends if one of its ranges is silent for the time `patience`.
    #[must_use]
    pub fn new(patience: Duration, limits: Limits) -> Self {
        let (running, queue, attempts, used, expiring, silent, actions, released) =
            Default::default();
        let (last_id, steps, last_attempt, check_at) = Default::default();
        Self {
            patience,
            limits,
            running,
            last_id,
            steps,
            queue,
            last_attempt,
            attempts,
            used,
            expiring,
            silent,
            check_at,
            actions,
            released,
        }
    }

    /// Begins a leadership. The attempts of a term must be numbered in ascending order, from `first` on.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn lead(&mut self, term: u64, first: u64) {
        // broken NumbersAttemptsWithoutTerm: let term = 0;
        self.last_attempt = AttemptId { term, number: first };
        self.last_id = self.last_id.max(first);
    }

    /// Ends the leadership. The decided transactions still wait for their ranges, and the others go to the next leader.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn follow(&mut self) {
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            let may_take_effect = matches!(self.running[&id].stage, Stage::Decided(_));
            // broken RepeatsDecidedTransaction: let may_take_effect = false;
            if !may_take_effect {
                self.hand_back(id);
            }
        }
    }

    /// Answers all clients, because the replica ends.
    pub fn close(&mut self) {
        while let Some(&id) = self.running.keys().next() {
            self.finish(id, Err(Error::Timeout));
        }
    }

    /// The number of transactions.
    #[must_use]
    pub fn under_way(&self) -> usize {
        self.running.len()
    }

    /// Whether a split, a merge or the transaction after a recovery is running. Only one of them does at a time.
    #[must_use]
    pub fn changes_layout(&self) -> bool {
        self.running
            .values()
            .any(|txn| matches!(txn.work.purpose, Purpose::Recovery(_) | Purpose::Resize(..)))
    }

    /// Whether the root should look for expired leases.
    #[must_use]
    pub fn takes_expiries(&self) -> bool {
        self.expiring.len() < EXPIRIES_MAX
    }

    /// Begins a transaction. After the deadline, its client has an answer, and no further attempt begins.
    pub fn begin(
        &mut self,
        now: Duration,
        work: Coordinated,
        client: Option<C>,
        deadline: Duration,
    ) {
        let is_silent = |range| self.silent.get(range).is_some_and(|&until| now < until);
        let needs_silent = work.ranges.keys().any(is_silent);
        let is_refused = self.steps[usize::from(work.is_urgent())] >= self.steps_max(needs_silent)
            || match work.purpose {
                Purpose::Expiry(lease) => needs_silent || !self.expiring.insert(lease),
                Purpose::Recovery(_) | Purpose::Resize(..) => self.changes_layout(),
                Purpose::Request(_) | Purpose::Permission(_) => false,
            };
        if is_refused {
            return self
                .actions
                .extend(client.map(|client| Action::Answer(client, Err(Error::TooManyRequests))));
        }
        self.last_id += 1;
        self.steps[usize::from(work.is_urgent())] += work.ranges.len();
        let txn = Running {
            is_alone: work.is_merge(),
            needs_trial: false,
            work,
            client,
            deadline,
            stage: Stage::Asks,
            round: 0,
            patience: self.patience,
            awaited: BTreeMap::new(),
            results: BTreeMap::new(),
            path: Ok(Path::default()),
        };
        self.running.insert(self.last_id, txn);
        self.send(now, self.last_id, Stage::Asks);
    }

    fn steps_max(&self, needs_silent: bool) -> usize {
        self.limits.max_proposals_in_flight.div_ceil(if needs_silent { SILENT_SHARE } else { 1 })
    }

    fn get(&mut self, id: u64) -> &mut Running<C> {
        self.running.get_mut(&id).expect("the transaction is running")
    }

    /// Begins a round, in which each range gets one step.
    fn send(&mut self, now: Duration, id: u64, stage: Stage) {
        let txn = self.running.get_mut(&id).expect("the transaction is running");
        (txn.stage, txn.round) = (stage, txn.round + 1);
        txn.awaited = txn.work.ranges.keys().map(|&range| (range, now)).collect();
        for (range, step) in txn.steps(&self.limits) {
            let command =
                Command { caller: txn.work.caller(), request: Request::Step(Box::new(step)) };
            self.actions
                .push(Action::Send(Ticket { range, transaction: id, round: txn.round }, command));
        }
    }

    /// Takes the result of an [`Action::Send`].
    pub fn answered(&mut self, now: Duration, ticket: Ticket, answer: Result<Response, Error>) {
        let Ticket { range, transaction: id, round } = ticket;
        if answer.is_ok() {
            self.silent.remove(&range);
        }
        let is_awaited =
            |txn: &&mut Running<C>| txn.round == round && txn.awaited.contains_key(&range);
        let Some(txn) = self.running.get_mut(&id).filter(is_awaited) else { return };
        let is_decided = matches!(txn.stage, Stage::Decided(_));
        match answer {
            Ok(Response::Step(result)) if !result.is_refused => {
                txn.awaited.remove(&range);
                txn.results.insert(range, *result);
                if txn.awaited.is_empty() {
                    self.end_round(now, id);
                }
            }
            // The committed part was void, so the entry with the decision was lost.
            Ok(Response::Step(_)) if is_decided => self.hand_back(id),
            _ if is_decided => self.finish(id, Err(Error::Timeout)),
            Ok(Response::Step(refusal)) => {
                txn.needs_trial |= refusal.demand.is_some();
                self.retry(now, id);
            }
            Err(Error::RangeChanged) => self.hand_back(id),
            // A long part continues without its client, as in a keyspace with one range.
            Err(Error::Timeout) if matches!(txn.stage, Stage::Commits(_)) => {}
            Err(error) if error.effect() == Effect::NotApplied => self.finish(id, Err(error)),
            _ => self.retry(now, id),
        }
    }

    fn end_round(&mut self, now: Duration, id: u64) {
        let txn = self.get(id);
        if let Stage::Decided(accepted) = &txn.stage {
            let (results, accepted) = (std::mem::take(&mut txn.results), Accepted::clone(accepted));
            let answer = txn
                .path
                .clone()
                .and_then(|path| txn.work.respond(&path, accepted, results).ok_or(Error::Timeout));
            return self.finish(id, answer);
        }
        txn.path = txn.work.choose(txn.results.values().map(|result| &result.verdict));
        match (&mut txn.work.purpose, &txn.stage, txn.path.as_ref().err().cloned()) {
            (Purpose::Permission(_), _, Some(denial)) => self.finish(id, Err(denial)),
            (Purpose::Permission(command), ..) => {
                command.caller = Caller::Node;
                self.hand_back(id);
            }
            (_, Stage::Asks, _) => {
                txn.stage = Stage::Queued;
                self.queue.push_back(id);
            }
            (_, &Stage::Holds(attempt), None) if txn.needs_trial => {
                self.send(now, id, Stage::Measures(attempt))
            }
            (_, &(Stage::Holds(attempt) | Stage::Measures(attempt)), _) => {
                self.send(now, id, Stage::Commits(attempt))
            }
            // No correct range reports an accepted part before the decision.
            _ => self.finish(id, Err(Error::Timeout)),
        }
    }

    /// Begins the attempts whose turn it is, and returns what the caller must do.
    pub fn take_actions(&mut self, now: Duration) -> Vec<Action<C>> {
        if self.next_deadline().is_some_and(|at| at <= now) {
            self.check_deadlines(now);
        }
        // A transaction does not overtake an earlier one in any of its ranges.
        let mut reserved = BTreeSet::new();
        for id in std::mem::take(&mut self.queue) {
            let Some(txn) = self.running.get(&id) else { continue };
            let conflicts =
                |range| self.used.get(range).is_some_and(|&(_, is_alone)| is_alone || txn.is_alone);
            if txn.work.ranges.keys().any(|range| reserved.contains(range) || conflicts(range)) {
                reserved.extend(txn.work.ranges.keys().copied());
                self.queue.push_back(id);
                continue;
            }
            for &range in txn.work.ranges.keys() {
                self.used.entry(range).or_insert((0, txn.is_alone)).0 += 1;
            }
            self.last_attempt.number += 1;
            self.attempts.insert(self.last_attempt, id);
            let stage = if txn.is_alone { Stage::Holds } else { Stage::Commits };
            self.send(now, id, stage(self.last_attempt));
        }
        std::mem::take(&mut self.actions)
    }

    /// When [`Coordinator::take_actions`] must be called, even without another event.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        (!self.running.is_empty()).then_some(self.check_at)
    }

    fn check_deadlines(&mut self, now: Duration) {
        self.check_at = now + self.patience / CHECKS_PER_PATIENCE;
        let silent_steps_max = self.steps_max(true);
        for id in self.running.keys().copied().collect::<Vec<_>>() {
            let txn = self.running.get_mut(&id).expect("the transaction is running");
            let longest = self.patience * PATIENCE_FACTOR_MAX;
            let patience = if let Stage::Asks = txn.stage { longest } else { txn.patience };
            let silent = txn
                .awaited
                .iter()
                .find(|&(_, &heard)| heard + patience <= now)
                .map(|(&range, _)| range);
            match (&txn.stage, silent) {
                (Stage::Holds(_) | Stage::Measures(_) | Stage::Commits(_), Some(_)) => {
                    txn.patience = longest.min(2 * txn.patience);
                    self.retry(now, id);
                }
                // What waits for this range must leave room for the transactions and expiries of other ranges.
                (Stage::Asks, Some(range)) => {
                    self.silent.insert(range, now + longest);
                    let others =
                        self.steps[usize::from(txn.work.is_urgent())] - txn.work.ranges.len();
                    let is_expiry = matches!(txn.work.purpose, Purpose::Expiry(_));
                    if is_expiry || others >= silent_steps_max || now >= txn.deadline {
                        self.finish(id, Err(Error::Timeout));
                    }
                }
                _ if now < txn.deadline => {}
                (Stage::Commits(_), _) => {
                    self.actions.extend(
                        txn.client.take().map(|client| Action::Answer(client, Err(Error::Timeout))),
                    );
                }
                _ => self.finish(id, Err(Error::Timeout)),
            }
        }
    }

    /// The leader of a range has reported that it works on an attempt.
    pub(super) fn heard(&mut self, now: Duration, range: u64, attempt: AttemptId) {
        let txn = self.attempts.get(&attempt).and_then(|id| self.running.get_mut(id));
        txn.and_then(|txn| txn.awaited.get_mut(&range)).into_iter().for_each(|heard| *heard = now);
    }

    /// The transaction of an attempt that the root may accept, and whether it succeeds.
    pub(super) fn committing(&self, attempt: AttemptId) -> Option<(&Coordinated, bool)> {
        let txn = &self.running[self.attempts.get(&attempt)?];
        matches!(txn.stage, Stage::Commits(_)).then_some((&txn.work, txn.path.is_ok()))
    }

    /// The root proposes to accept an attempt.
    pub(super) fn accept(&mut self, attempt: AttemptId, accepted: Accepted) {
        let id = self.attempts[&attempt];
        self.end_attempt(id);
        self.get(id).stage = Stage::Decided(Box::new(accepted));
        if self.get(id).client.is_none() {
            self.remove(id);
        }
    }

    /// A part of an attempt is void.
    pub(super) fn abort(&mut self, now: Duration, attempt: AttemptId) {
        self.retry(now, self.attempts[&attempt]);
    }

    /// The root has changed so that the request of an attempt needs a new admission.
    pub(super) fn readmit(&mut self, attempt: AttemptId) {
        self.hand_back(self.attempts[&attempt]);
    }

    fn retry(&mut self, now: Duration, id: u64) {
        if now >= self.get(id).deadline {
            return self.finish(id, Err(Error::Timeout));
        }
        self.end_attempt(id);
        self.get(id).is_alone = true;
        self.send(now, id, Stage::Asks);
    }

    fn end_attempt(&mut self, id: u64) {
        let txn = &self.running[&id];
        let Some(attempt) = txn.stage.attempt() else { return };
        assert_eq!(self.attempts.remove(&attempt), Some(id), "an attempt ends once");
        for range in txn.work.ranges.keys() {
            let (count, _) = self.used.get_mut(range).expect("the attempt uses its ranges");
            *count -= 1;
            if *count == 0 {
                self.used.remove(range);
            }
            self.released.insert(*range);
        }
    }

    fn remove(&mut self, id: u64) -> Running<C> {
        self.end_attempt(id);
        let txn = self.running.remove(&id).expect("the transaction is running");
        self.steps[usize::from(txn.work.is_urgent())] -= txn.work.ranges.len();
        if let Purpose::Expiry(lease) = txn.work.purpose {
            self.expiring.remove(&lease);
        }
        txn
    }

    fn finish(&mut self, id: u64, answer: Result<Response, Error>) {
        let client = self.remove(id).client;
        self.actions.extend(client.map(|client| Action::Answer(client, answer)));
    }

    fn hand_back(&mut self, id: u64) {
        let Running { client, work, .. } = self.remove(id);
        if let (Some(client), Purpose::Request(command) | Purpose::Permission(command)) =
            (client, work.purpose)
        {
            self.actions.push(Action::Again(client, command));
        }
    }
}
