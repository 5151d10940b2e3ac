//! Runs [`Routine`]s. Each moves between the core and a task.
//!
//! The task resumes the routine until it needs an effect. The core begins that effect, and the next task with its result. So no thread
//! waits for the network, and the simulator can lose, delay and repeat each request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use backup::store::{Location, StoreRequest};
use backup::{Effect, EffectResult, Routine, RoutineStep};
use mvcc::engine::Engine;

use crate::core::task::Then;
use crate::core::{Fatal, Shard, Task, TaskKind, Token};

/// The tokens of routines are above those of the driver, and below those of loads.
const TOKENS: std::ops::Range<u64> = 1 << 62..1 << 63;

/// A request to an object store. The driver must answer it once, with [`Input::StoreAnswered`](crate::core::Input::StoreAnswered).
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
    routine: Routine<Then<E>>,
}

/// The routines that wait for an effect. Their owners limit their number.
pub(super) struct Routines<E: Engine> {
    last_token: u64,
    waiting: BTreeMap<Token, Hosted<E>>,
    pauses: BTreeSet<(Duration, Token)>,
}

impl<E: Engine> Default for Routines<E> {
    fn default() -> Self {
        Self { last_token: TOKENS.start, waiting: BTreeMap::new(), pauses: BTreeSet::new() }
    }
}

impl<E: Engine> Routines<E> {
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.pauses.first().map(|&(end, _)| end)
    }
}

impl<E: Engine> Hosted<E> {
    fn resume(mut self, result: EffectResult) -> Task<E> {
        if self.routine.is_cancelled() {
            return Task::free((self, result));
        }
        Task::paced(self.kind, move |pause| {
            let step = self.routine.resume(result);
            pause();
            Box::new(move |core, now| core.routine_stopped(now, self, step))
        })
    }
}

impl<E: Engine> Shard<E> {
    /// Runs a routine in tasks of this kind, and then its result on this thread, unless it was cancelled.
    pub(in crate::core) fn start_routine(
        &mut self,
        kind: TaskKind,
        location: Arc<Location>,
        routine: Routine<Then<E>>,
    ) {
        self.shared
            .output
            .tasks
            .push(Hosted { kind, location, routine }.resume(EffectResult::Continue));
    }

    fn routine_stopped(
        &mut self,
        now: Duration,
        hosted: Hosted<E>,
        step: RoutineStep<Then<E>>,
    ) -> Result<(), Fatal> {
        if hosted.routine.is_cancelled() {
            self.shared.output.tasks.push(Task::free((hosted, step)));
            return Ok(());
        }
        let effect = match step {
            RoutineStep::Done(then) => return then(self, now),
            RoutineStep::Needs(effect) => effect,
        };
        let routines = &mut self.backups.routines;
        routines.last_token += 1;
        let token = Token(routines.last_token);
        let location = Arc::clone(&hosted.location);
        routines.waiting.insert(token, hosted);
        match effect {
            Effect::Store(request) => {
                self.shared.output.store_calls.push(StoreCall { token, location, request })
            }
            Effect::Query(range, query) => self.query(now, range, token, *query)?,
            Effect::Sleep(time) => {
                routines.pauses.insert((now + time, token));
            }
        }
        Ok(())
    }

    pub(in crate::core) fn effect_ended(&mut self, token: Token, result: EffectResult) {
        let hosted =
            self.backups.routines.waiting.remove(&token).expect("each effect has one result");
        self.shared.output.tasks.push(hosted.resume(result));
    }

    /// Resumes the routines whose queries or pauses have ended. The core calls this in each turn.
    pub(in crate::core) fn continue_routines(&mut self, now: Duration) {
        if self.backups.routines.waiting.is_empty() {
            return;
        }
        let is_own = |(token, _): &mut (Token, _)| TOKENS.contains(&token.0);
        for (token, answer) in self.shared.output.answers.extract_if(.., is_own).collect::<Vec<_>>()
        {
            self.effect_ended(token, EffectResult::Answer(answer));
        }
        while let Some(&(_, token)) =
            self.backups.routines.pauses.first().filter(|&&(end, _)| end <= now)
        {
            self.backups.routines.pauses.pop_first();
            self.effect_ended(token, EffectResult::Continue);
        }
    }
}
