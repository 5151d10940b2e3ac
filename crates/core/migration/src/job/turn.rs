//! A *turn* is a job's permit to hold a large batch of events in memory.
//!
//! After an outage, all jobs of a node receive their largest batches at once, so only a few of them may hold one at a time. A source can
//! stop in the middle of a batch. So a turn has a time limit, after which the session ends and frees its memory.

use std::time::Duration;

use super::{Replica, Setback, Stop};
use crate::time::{Clock, until};

/// The time in which a large batch must arrive and be written.
const TURN_MAX: Duration = Duration::from_secs(20);

/// The maximum wait for a turn. It is longer than the turn of another job. Together with this job's own turn, it is shorter than the time
/// after which the watch counts as stalled.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// See the [module](self).
pub(super) struct Turn<'a, C, R: Replica> {
    clock: &'a C,
    replica: &'a R,
    /// The permission, and when it ends.
    held: Option<(R::Turn, Duration)>,
}

impl<'a, C: Clock, R: Replica> Turn<'a, C, R> {
    /// Creates a turn that is not held yet.
    pub(super) fn new(clock: &'a C, replica: &'a R) -> Self {
        Self { clock, replica, held: None }
    }

    /// Waits for the turn, unless the job has it.
    pub(super) async fn take(&mut self) -> Result<(), Stop> {
        if self.held.is_none() {
            let permit = until(self.clock.sleep(WAIT_MAX), self.replica.turn()).await;
            let permit = permit.ok_or(crate::source::CallError::NoMemory)?;
            self.held = Some((permit, self.clock.now() + TURN_MAX));
        }
        Ok(())
    }

    pub(super) fn is_held(&self) -> bool {
        self.held.is_some()
    }

    pub(super) fn release(&mut self) {
        self.held = None;
    }

    /// Runs `work`, and fails if the turn ends first. There is no time limit while the turn is not held.
    pub(super) async fn limit<T>(&self, work: impl Future<Output = T>) -> Result<T, Stop> {
        let Some((_, end)) = self.held else { return Ok(work.await) };
        until(self.clock.sleep(end.saturating_sub(self.clock.now())), work)
            .await
            .ok_or(Stop::Failed(Setback::SlowBatch(TURN_MAX)))
    }
}
