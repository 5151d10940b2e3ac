//! Runs the coroutines of a stream, and pauses after their failures.

use std::sync::Arc;
use std::time::Duration;

use super::{Action, Finished, Purpose, Work};
use crate::coroutine::BACKOFF;
use crate::{BackupError, Coroutine, Running, Target};

/// Runs one coroutine at a time, with pauses after failures.
#[derive(Default)]
pub(super) struct Lane {
    pub(super) running: Option<Running>,
    pub(super) failures: u32,
    error: Option<String>,
    pub(super) paused_until: Duration,
}

impl Lane {
    pub(super) fn is_ready(&self, now: Duration) -> bool {
        self.running.is_none() && self.paused_until <= now
    }

    pub(super) fn start(
        &mut self,
        purpose: Purpose,
        target: &Arc<Target>,
        coroutine: Coroutine<Work>,
    ) -> Action {
        assert!(self.running.is_none(), "a lane has one coroutine");
        self.running = Some(coroutine.running());
        Action::Run(purpose, Arc::clone(target), coroutine.map(Finished))
    }

    pub(super) fn end(&mut self, now: Duration, error: Option<&BackupError>) {
        let failures = self.failures.saturating_add(1);
        *self = error.map_or_else(Self::default, |error| Self {
            running: None,
            failures,
            error: Some(error.to_string()),
            paused_until: now + BACKOFF.after_failures(failures),
        });
    }

    pub(super) fn error(&self) -> Option<String> {
        self.running.as_ref().and_then(Running::failure).or_else(|| self.error.clone())
    }
}
