//! Commit-wait: an option that orders the commit times of different keyspaces (Spanner, §4.1.2; `docs/design/lineage.md#commit-wait`).
//!
//! - **C1.** The leader gives an entry a time after the `latest` of its [`Interval`]. Without an interval, it refuses the write.
//! - **C2.** No replica applies the entry before that time has passed. Clients see only applied entries.
//! - **C3.** A read at a time first *closes* it: after that, no further write can appear with a time up to this one.
//!
//! The entry also says how far its time was from the leader's `earliest`. A replica that has had the entry for that long needs no
//! wall clock for C2. So no clock can stop a replica for longer than [`WAIT_MAX`].

use std::time::Duration;

use bytes::Bytes;
use mvcc::View;
use prost::Message as _;

use crate::error::Error;
use crate::kv::draft::Draft;
use crate::kv::write_batch::WriteBatch;
use crate::meta;

/// Commit-wait uses no clock with a larger error.
pub const CLOCK_ERROR_MAX: Duration = Duration::from_millis(500);

/// No write and no read waits longer for a time. This exceeds what a wrong clock can add before its peers outvote it.
pub const WAIT_MAX: Duration = Duration::from_secs(3);

/// By how much a monotonic clock may be fast or slow, in parts per million. Spanner assumes the same.
pub const DRIFT_PPM_MAX: u32 = 200;

/// The largest error of a duration that a monotonic clock has measured.
fn drift(measured: Duration) -> Duration {
    measured / (1_000_000 / DRIFT_PPM_MAX - 1) + Duration::from_nanos(1)
}

/// Two times since 1970, between which the true time lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Interval {
    /// The true time is at least this.
    pub earliest: Duration,
    /// The true time is at most this.
    pub latest: Duration,
}

impl Interval {
    /// How long it takes at most until a time has passed.
    pub(super) fn until(self, time_ms: u64) -> Duration {
        let left = Duration::from_millis(time_ms).saturating_sub(self.earliest);
        if left.is_zero() { left } else { left + 2 * drift(left) }
    }
}

/// What a wall clock with a known error has shown. The monotonic clock continues from there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockReading {
    /// The monotonic time of the reading.
    pub at: Duration,
    /// The time since 1970.
    pub unix_time: Duration,
    /// Its largest possible distance from the true time.
    pub error: Duration,
}

impl ClockReading {
    /// The interval at a monotonic time. It widens with the age of the reading.
    #[must_use]
    pub fn interval(&self, now: Duration) -> Interval {
        let time = self.unix_time.saturating_add(now).saturating_sub(self.at);
        let error = self.error.saturating_add(drift(now.abs_diff(self.at)));
        Interval { earliest: time.saturating_sub(error), latest: time.saturating_add(error) }
    }
}

/// Whether a keyspace has the option, according to one state of the catalog.
///
/// The catalog of a leader may lag. So a change is also stored in the keyspace, and each leader follows the newer of the two.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CommitWaitSetting {
    /// The setting.
    #[prost(bool, tag = "1")]
    pub is_on: bool,
    /// The revision of that catalog.
    #[prost(int64, tag = "2")]
    pub catalog_revision: i64,
}

impl CommitWaitSetting {
    pub(super) fn stored(state: &Draft<'_>) -> Result<Self, Error> {
        let row = state.meta_get(meta::COMMIT_WAIT)?.unwrap_or_default();
        Self::decode(row).map_err(|error| Error::Storage(error.to_string()))
    }

    pub(super) fn or_newer(self, other: Self) -> Self {
        if other.catalog_revision > self.catalog_revision { other } else { self }
    }

    /// Whether the option applies, given the state of the keyspace's first range.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn applies(self, view: &View) -> Result<bool, Error> {
        Ok(self.or_newer(Self::stored(&Draft::new(view, None))?).is_on)
    }

    /// Makes a setting replace the one in a state. It must be from a linearizable read of the catalog after that state was taken.
    /// Its revision can still be the lower one, if a recovery of the catalog has lost revisions.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn superseding(mut self, view: &View) -> Result<Self, Error> {
        let stored = Self::stored(&Draft::new(view, None))?;
        if stored.is_on != self.is_on {
            self.catalog_revision =
                self.catalog_revision.max(stored.catalog_revision.saturating_add(1));
        }
        Ok(self)
    }

    /// Evaluates [`Request::SetCommitWait`](crate::Request::SetCommitWait). The entry has a time, so it waits for all earlier ones.
    pub(crate) fn store(self, draft: &mut Draft<'_>) -> Result<(), Error> {
        let newest = self.or_newer(Self::stored(draft)?);
        draft.set(meta::COMMIT_WAIT.into(), Some(newest.encode_to_vec().into()));
        Ok(())
    }
}

/// How long a replica must hold a committed entry before it applies it (C2). Zero for an entry without commit-wait. `interval`
/// returns that of its own clock, if it has one.
pub fn wait_of_entry(write_batch: &Bytes, interval: impl FnOnce() -> Option<Interval>) -> Duration {
    let Some(stamp) = WriteBatch::waiting_stamp_of(write_batch) else { return Duration::ZERO };
    let whole = Duration::from_millis(stamp.wait_ms).min(WAIT_MAX);
    interval().map_or(whole, |interval| interval.until(stamp.time_ms).min(whole))
}

/// Whether a state alone proves that a time is closed (C3), because it has a later one.
///
/// # Errors
/// If the state cannot be read.
pub fn is_closed(view: &View, time_ms: u64) -> Result<bool, Error> {
    Ok(time_ms < super::latest(view)?)
}
