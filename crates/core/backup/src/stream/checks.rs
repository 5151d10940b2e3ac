//! Begins the [presence checks](crate::presence) of a stream, and judges their results.

use std::time::Duration;

use super::{Action, Leader, Purpose, SEGMENT_ATTEMPTS, Stream, Work};
use crate::names::Directory;
use crate::progress::Progress;
use crate::slots::TargetSlots;
use crate::{BackupError, Coroutine, presence};

impl Stream {
    /// Begins to [check](presence) the objects of the chain, if the background lane is free. The range need not wake for that. The check
    /// is due for the time `late`.
    pub(crate) fn check(
        &mut self,
        time_ms: u64,
        late: Duration,
        slots: &mut TargetSlots,
    ) -> Option<Action> {
        let Progress { chain, base, segments, .. } = self.progress;
        let (wanted, base) = self.assignment.clone().zip(base)?;
        if !self.has_wanted_chain()
            || self.uses_background()
            || !slots.background.acquire(self.range)
        {
            self.evidence.postpone(late);
            return None;
        }
        let directory = Directory::new(wanted.target.archive, &wanted.keyspace, chain);
        let work = async move |io| {
            Work::Check(time_ms, presence::check(&io, &directory, base, segments, time_ms).await)
        };
        let coroutine = Coroutine::new(SEGMENT_ATTEMPTS, work);
        Some(self.background.start(Purpose::Background, &wanted.target, coroutine))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn checked(
        &mut self,
        time_ms: u64,
        listed: Result<u64, BackupError>,
    ) -> Result<(), BackupError> {
        // broken DropsErrorOfCheck: if listed.as_ref().is_err_and(BackupError::is_temporary) { return Ok(()); }
        self.listed = listed.inspect_err(|error| self.evidence.fail(error))?;
        if self.listed > self.planned_segments() {
            // The next check comes soon, in case the request to leave the archive is lost.
            self.evidence = presence::Evidence::default();
            self.settled = None;
        } else {
            self.evidence = presence::Evidence::holds(time_ms);
        }
        Ok(())
    }

    /// Whether the last check has found segments that this keyspace has never planned. Then its disks have gone back, or a copy of them
    /// runs. A leader that may have been deposed cannot tell, because its successor may have uploaded them.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn has_seen_other_history(&mut self, leader: &Leader) -> bool {
        // broken IgnoresLaterSegments: return false;
        leader.is_quiet && std::mem::take(&mut self.listed) > self.planned_segments()
    }

    fn planned_segments(&self) -> u64 {
        self.progress.segments + u64::from(self.progress.plan.is_some())
    }
}
