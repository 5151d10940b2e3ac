//! The clock from which a leader takes commit times.

use std::time::Duration;

use mvcc::View;
use mvcc::engine::Engine;

use super::{ClockReading, CommitWaitSetting, Interval, TIME_MS_MAX, WAIT_MAX};
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::write_batch::WriteBatch;
use crate::machine::Machine;
use crate::meta;

/// What a state machine knows from its node.
#[derive(Default)]
pub(crate) struct TimeSource {
    origin: Option<Duration>,
    reading: Option<ClockReading>,
    commit_wait: CommitWaitSetting,
}

impl TimeSource {
    fn interval(&self, now: Duration) -> Result<Interval, Error> {
        Ok(self.reading.ok_or(Error::ClockUnbounded)?.interval(now))
    }
}

/// The time of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// 0 if the leader knows no time.
    pub(crate) time_ms: u64,
    /// The time has passed this long after the evaluation. 0 without commit-wait.
    pub(crate) wait_ms: u64,
}

/// Gives a write batch its time, if it needs one. Only then does it fail with the error of the clock.
pub(crate) fn stamp(
    write_batch: &mut WriteBatch,
    stamp: &Result<Stamp, Error>,
) -> Result<(), Error> {
    let is_timed = |key: &[u8]| {
        key == meta::AUTH
            || key == meta::GUARDS
            || key == meta::LINEAGE
            || key == meta::COMMIT_WAIT
            || key.starts_with(meta::LEASES)
    };
    if write_batch.commit.is_some() || write_batch.rows.iter().any(|(key, _)| is_timed(key)) {
        let stamp = stamp.clone()?;
        write_batch.time_ms = stamp.time_ms;
        write_batch.wait_ms = stamp.wait_ms;
    }
    Ok(())
}

/// Gives out the commit times of one leader.
#[derive(Clone)]
pub(crate) struct CommitClock {
    latest_ms: u64,
    /// The newest setting that the keyspace has stored, or is about to store.
    commit_wait: CommitWaitSetting,
}

impl CommitClock {
    /// The clock of a leader that has applied all entries of earlier leaders.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn after(view: &View) -> Result<Self, Error> {
        let latest_ms = super::latest(view)?;
        // broken ForgetsLatestCommitTime: let latest_ms = 0;
        Ok(Self { latest_ms, commit_wait: CommitWaitSetting::stored(&Draft::new(view, None))? })
    }

    pub(crate) fn handle_setting(&mut self, setting: CommitWaitSetting) {
        self.commit_wait = self.commit_wait.or_newer(setting);
    }

    fn waits(&self, source: &TimeSource) -> bool {
        source.commit_wait.or_newer(self.commit_wait).is_on
    }

    /// The time for an entry that is evaluated `now`. Only commit-wait can make this fail.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn read(&mut self, source: &TimeSource, now: Duration) -> Result<Stamp, Error> {
        if !self.waits(source) {
            if let Some(origin) = source.origin {
                self.latest_ms = next_ms(origin.saturating_add(now)).max(self.latest_ms);
            }
            return Ok(Stamp { time_ms: self.latest_ms, wait_ms: 0 });
        }
        let interval = source.interval(now)?;
        let time_ms = next_ms(interval.latest).max(self.latest_ms);
        // broken StampsEarliestTime: let time_ms = next_ms(interval.earliest).max(self.latest_ms);
        let wait = interval.until(time_ms);
        if wait > WAIT_MAX {
            return Err(Error::CommitTimeAhead);
        }
        self.latest_ms = time_ms;
        Ok(Stamp { time_ms, wait_ms: next_ms(wait) })
    }
}

/// The first whole millisecond after a time.
fn next_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis() + 1).unwrap_or(u64::MAX).min(TIME_MS_MAX)
}

impl<E: Engine> Machine<E> {
    /// Sets the clock for [commit times](crate::times). `origin` is the time since 1970 at which the monotonic time was zero. Without
    /// one, a leader repeats the latest commit time, if there is any.
    pub fn set_clock(&mut self, origin: Option<Duration>) {
        self.time_source.origin = origin;
    }

    /// Sets what the catalog of this node says about commit-wait, and the clock for it. `None` if that has no usable bound.
    pub fn set_commit_wait(&mut self, setting: CommitWaitSetting, reading: Option<ClockReading>) {
        self.time_source.commit_wait = setting;
        self.time_source.reading = reading;
    }

    /// The error with which commit-wait makes this leader refuse writes now, if it does.
    #[must_use]
    pub fn clock_refusal(&self, now: Duration) -> Option<Error> {
        self.leading.as_ref()?.clock.clone().read(&self.time_source, now).err()
    }

    /// How long this leader must wait before it evaluates [`Request::CloseTime`](crate::Request::CloseTime). Zero without commit-wait.
    ///
    /// # Errors
    /// [`Error::ClockUnbounded`], or [`Error::TimeInFuture`] if it would wait longer than [`WAIT_MAX`].
    pub fn wait_to_close(&self, now: Duration, time_ms: u64) -> Result<Duration, Error> {
        if !self.leading.as_ref().ok_or(Error::NotLeader)?.clock.waits(&self.time_source) {
            return Ok(Duration::ZERO);
        }
        let wait = self.time_source.interval(now)?.until(time_ms);
        if wait > WAIT_MAX { Err(Error::TimeInFuture) } else { Ok(wait) }
    }
}
