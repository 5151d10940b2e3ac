//! Runs [`Coroutine`]s. Each moves between the core and a task.
//!
//! The task resumes the coroutine until it needs an effect. The core begins that effect, and the next task with its result. So no thread
//! waits for the network, and the simulator can lose, delay and repeat each request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use backup::store::{Location, StoreRequest};
use backup::{Coroutine, CoroutineStep, Effect, EffectResult, Purpose};
use multiraft::RangeId;
use mvcc::engine::Engine;

use crate::task::Then;
use crate::{Fatal, Shard, Task, TaskKind, Token};

/// The tokens of coroutines are above those of the driver, and below those of loads.
const TOKENS: std::ops::Range<u64> = 1 << 62..1 << 63;

/// A request to an object store. The driver must answer it once, with [`Input::StoreAnswered`](crate::Input::StoreAnswered).
#[derive(Clone, Debug)]
pub struct StoreCall {
    /// Identifies the answer.
    pub token: Token,
    /// The store.
    pub location: Arc<Location>,
    /// What to do.
    pub request: StoreRequest,
}

struct Hosted<E: Engine> {
    kind: TaskKind,
    location: Arc<Location>,
    coroutine: Coroutine<Then<E>>,
    /// If it writes a segment: the first range of its keyspace, and since when it has waited for nothing but this node.
    segment_of: Option<RangeId>,
    works_since: Option<Duration>,
}

/// The coroutines that wait for an effect. Their owners limit their number.
pub(super) struct Coroutines<E: Engine> {
    last_token: u64,
    waiting: BTreeMap<Token, Hosted<E>>,
    pauses: BTreeSet<(Duration, Token)>,
}

impl<E: Engine> Default for Coroutines<E> {
    fn default() -> Self {
        Self { last_token: TOKENS.start, waiting: BTreeMap::new(), pauses: BTreeSet::new() }
    }
}

impl<E: Engine> Coroutines<E> {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.pauses.first().map(|&(end, _)| end)
    }
}

impl<E: Engine> Hosted<E> {
    fn resume(mut self, result: EffectResult) -> Task<E> {
        if self.coroutine.is_cancelled() {
            return Task::free((self, result));
        }
        // The workers take the keyspaces in turn, so a segment does not wait behind all full backups.
        let range = self.segment_of;
        let mut task = Task::paced(self.kind, move |pause| {
            let step = self.coroutine.resume(result);
            pause();
            Box::new(move |core, now| core.coroutine_stopped(now, self, step))
        });
        task.range = range;
        task
    }
}

impl<E: Engine> Shard<E> {
    /// Runs a coroutine in tasks of this kind, and then its result on this thread, unless it was cancelled.
    pub(crate) fn start_coroutine(
        &mut self,
        kind: TaskKind,
        location: Arc<Location>,
        coroutine: Coroutine<Then<E>>,
    ) {
        let hosted = Hosted { kind, location, coroutine, segment_of: None, works_since: None };
        self.shared.output.tasks.push(hosted.resume(EffectResult::Continue));
    }

    /// Like `start_coroutine`, for a coroutine of a stream. The work for a segment counts for [backpressure](crate::backpressure).
    pub(super) fn start_for_stream(
        &mut self,
        now: Duration,
        range: RangeId,
        purpose: Purpose,
        location: Arc<Location>,
        coroutine: Coroutine<Then<E>>,
    ) {
        let segment_of = (purpose == Purpose::Segment).then_some(range);
        let hosted = Hosted {
            kind: TaskKind::Urgent,
            location,
            coroutine,
            segment_of,
            works_since: Some(now),
        };
        self.shared.output.tasks.push(hosted.resume(EffectResult::Continue));
    }

    fn coroutine_stopped(
        &mut self,
        now: Duration,
        mut hosted: Hosted<E>,
        step: CoroutineStep<Then<E>>,
    ) -> Result<(), Fatal> {
        if hosted.coroutine.is_cancelled() {
            self.shared.output.tasks.push(Task::free((hosted, step)));
            return Ok(());
        }
        if let Some((range, since)) = hosted.segment_of.zip(hosted.works_since.take()) {
            self.queues.backups.entry(range).or_default().add_work(now.saturating_sub(since));
        }
        let effect = match step {
            CoroutineStep::Done(then) => return then(self, now),
            CoroutineStep::Needs(effect) => effect,
        };
        if matches!(&effect, Effect::Query(range, _) if self.is_served_locally(*range)) {
            hosted.works_since = Some(now);
        }
        let coroutines = &mut self.backups.coroutines;
        coroutines.last_token += 1;
        let token = Token(coroutines.last_token);
        let location = Arc::clone(&hosted.location);
        coroutines.waiting.insert(token, hosted);
        match effect {
            Effect::Store(request) => {
                self.shared.output.store_calls.push(StoreCall { token, location, request })
            }
            Effect::Query(range, query) => self.query(now, range, token, *query)?,
            Effect::Sleep(time) => {
                coroutines.pauses.insert((now + time, token));
            }
        }
        Ok(())
    }

    pub(crate) fn effect_ended(&mut self, now: Duration, token: Token, result: EffectResult) {
        let mut hosted =
            self.backups.coroutines.waiting.remove(&token).expect("each effect has one result");
        // A query that takes longer has waited for a replica that lags or has failed.
        let silence = self.shared.config.replica.election_timeout / 4;
        hosted.works_since =
            hosted.works_since.filter(|&since| now < since + silence).or(Some(now));
        self.shared.output.tasks.push(hosted.resume(result));
    }

    /// Resumes the coroutines whose queries or pauses have ended. The core calls this in each turn.
    pub(crate) fn continue_coroutines(&mut self, now: Duration) {
        if self.backups.coroutines.waiting.is_empty() {
            return;
        }
        let is_own = |(token, _): &mut (Token, _)| TOKENS.contains(&token.0);
        for (token, answer) in self.shared.output.answers.extract_if(.., is_own).collect::<Vec<_>>()
        {
            self.effect_ended(now, token, EffectResult::Answer(answer));
        }
        while let Some(&(_, token)) =
            self.backups.coroutines.pauses.first().filter(|&&(end, _)| end <= now)
        {
            self.backups.coroutines.pauses.pop_first();
            self.effect_ended(now, token, EffectResult::Continue);
        }
    }
}
