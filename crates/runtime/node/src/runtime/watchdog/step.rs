//! Judges the samples of one thread.

use std::time::Duration;

use catalog::Owner;

/// A thread is stuck after this many samples of one step. The samples count, and not the time, because the whole process may be paused.
const STUCK_SAMPLES: u32 = 20;

/// An owner has stalled a thread after this much processor time in one step. A slow disk or a busy machine takes none.
const STALL: Duration = Duration::from_secs(10);

/// What the watchdog sees of a thread.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    /// The number of steps that the thread has begun.
    pub(super) steps: u64,
    pub(super) owner: Option<Owner>,
    /// By how much the memory of the process has changed since the last sample.
    pub(super) growth_bytes: i64,
}

/// The current step of a thread.
#[derive(Default)]
pub(super) struct ThreadStep {
    number: u64,
    samples: u32,
    /// The clock of the thread at the last sample.
    clock: Option<Duration>,
    /// The processor time of the step, without that before its second sample.
    pub(super) cpu: Duration,
    pub(super) owner: Option<Owner>,
    owner_cpu: Duration,
    /// By how much the process has grown while this owner has had the thread.
    pub(super) owner_growth_bytes: i64,
}

impl ThreadStep {
    /// Processes a sample. Returns the owner that has stalled the thread, once. Calls `clock` for the processor time only during a long
    /// step.
    pub(super) fn observe(
        &mut self,
        sample: Sample,
        clock: impl FnOnce() -> Option<Duration>,
    ) -> Option<Owner> {
        let mut spent = Duration::ZERO;
        if sample.steps == self.number {
            let before = std::mem::replace(&mut self.clock, clock());
            spent =
                self.clock.zip(before).map_or(spent, |(now, before)| now.saturating_sub(before));
            self.samples = self.samples.saturating_add(1);
            self.cpu += spent;
        } else {
            *self = Self { number: sample.steps, ..Self::default() };
        }
        if sample.owner != self.owner {
            *self = Self {
                owner: sample.owner,
                owner_cpu: Duration::ZERO,
                owner_growth_bytes: 0,
                ..*self
            };
        }
        let had_stalled = self.owner_cpu >= STALL;
        self.owner_cpu += spent;
        self.owner_growth_bytes += sample.growth_bytes;
        if !had_stalled && self.owner_cpu >= STALL { self.owner } else { None }
    }

    pub(super) fn is_stuck(&self) -> bool {
        self.samples >= STUCK_SAMPLES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes 100 samples of the step, the mirror and the processor time in seconds. Returns the stalls, and whether the thread is stuck.
    fn judge(thread: impl Fn(u64) -> (u64, u64, u64)) -> (usize, bool) {
        let mut step = ThreadStep::default();
        let observe = |(steps, mirror, cpu_s)| {
            let sample = Sample { steps, owner: Some(Owner::Mirror(mirror)), growth_bytes: 0 };
            step.observe(sample, || Some(Duration::from_secs(cpu_s)))
        };
        ((0..100).map(thread).filter_map(observe).count(), step.is_stuck())
    }

    #[test]
    fn only_one_owner_that_computes_for_long_has_an_incident() {
        assert_eq!(judge(|at| (1, 7, at)), (1, true), "one long step");
        assert_eq!(judge(|at| (at / 3, 7, at)), (0, false), "a busy thread");
        assert_eq!(judge(|_| (1, 7, 500)), (0, true), "a slow disk");
        assert_eq!(judge(|at| (1, at / 3, at)), (0, true), "many owners");
    }
}
