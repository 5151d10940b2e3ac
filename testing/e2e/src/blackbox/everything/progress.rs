//! Counts what the activities have done. An activity that does nothing violates no rule, so too little progress fails the run.

use std::fmt::Write as _;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

/// The longest time in which a count with a minimum may stay the same.
pub const STALL_MAX: Duration = Duration::from_secs(15 * 60);

/// Something that a run counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Count {
    activity: &'static str,
    what: &'static str,
    /// The least progress in an hour. It is a fraction of what two loaded cores achieve.
    per_hour_min: Option<u64>,
}

const fn count(activity: &'static str, what: &'static str, per_hour_min: Option<u64>) -> Count {
    Count { activity, what, per_hour_min }
}

pub(super) const STEPS: Count = count("faults", "steps", Some(40));
pub(super) const TENANTS: Count = count("tenants", "created, used and gone", Some(10));
pub(super) const ANSWERS: Count = count("tenants", "responses checked", Some(5_000));
pub(super) const WATCH_EVENTS: Count = count("tenants", "watch events checked", Some(5_000));
pub(super) const POD_WRITES: Count = count("kubernetes", "writes checked", Some(500));
pub(super) const POD_LISTS: Count = count("kubernetes", "lists checked", Some(500));
pub(super) const CACHED_EVENTS: Count =
    count("kubernetes", "events from the cache compared", Some(500));
pub(super) const EXPIRED_WATCHES: Count = count("kubernetes", "watches that expired", None);
pub(super) const SPLITS: Count = count("ranges", "splits of default", Some(10));
pub(super) const MERGES: Count = count("ranges", "merges in default", None);
pub(super) const RESTORES: Count = count("backups", "restores of tenants compared", Some(10));
pub(super) const LASTING_RESTORES: Count =
    count("backups", "restores of default and apps compared", Some(5));
pub(super) const LOST_MOMENTS: Count = count("backups", "moments in a gap after a full disk", None);
pub(super) const PROMOTIONS: Count = count("standby", "promotions compared", Some(10));
pub(super) const INCREMENTS: Count = count("guards", "increments kept", Some(200));
pub(super) const FENCED: Count = count("guards", "stale holders refused", Some(10));
pub(super) const REGISTRATIONS: Count = count("services", "instances found", Some(30));
pub(super) const DEREGISTRATIONS: Count = count("services", "instances gone", Some(30));

const ALL: [Count; 18] = [
    STEPS,
    TENANTS,
    ANSWERS,
    WATCH_EVENTS,
    POD_WRITES,
    POD_LISTS,
    CACHED_EVENTS,
    EXPIRED_WATCHES,
    SPLITS,
    MERGES,
    RESTORES,
    LASTING_RESTORES,
    LOST_MOMENTS,
    PROMOTIONS,
    INCREMENTS,
    FENCED,
    REGISTRATIONS,
    DEREGISTRATIONS,
];
/// The counts in the line that a run prints each minute, with their short names.
const IN_LINE: [(Count, &str); 8] = [
    (STEPS, "steps"),
    (TENANTS, "tenants"),
    (ANSWERS, "responses"),
    (POD_WRITES, "pod writes"),
    (SPLITS, "splits"),
    (RESTORES, "restores"),
    (FENCED, "fenced writes"),
    (REGISTRATIONS, "instances"),
];

impl Count {
    /// Returns the least total of a run with this duration.
    fn minimum(self, elapsed: Duration) -> u64 {
        self.per_hour_min.map_or(0, |per_hour| (per_hour * elapsed.as_secs() / 3_600).max(1))
    }
}

#[derive(Debug, Clone, Copy, Default)]
struct Total {
    amount: u64,
    /// The time of the last increase.
    changed: Duration,
}

/// The totals of a run.
#[derive(Debug, Default)]
pub struct Progress {
    began: OnceLock<Instant>,
    /// In the order of [`ALL`].
    totals: Mutex<[Total; ALL.len()]>,
}

impl Progress {
    /// Starts the clock, when the faults begin.
    pub fn begin(&self) {
        self.began.get_or_init(Instant::now);
    }

    /// Returns the time since the faults have begun.
    pub fn elapsed(&self) -> Duration {
        self.began.get().map(Instant::elapsed).unwrap_or_default()
    }

    fn totals(&self) -> MutexGuard<'_, [Total; ALL.len()]> {
        self.totals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Increases a count.
    pub fn add(&self, count: Count, amount: u64) {
        self.add_at(self.elapsed(), count, amount);
    }

    fn add_at(&self, now: Duration, count: Count, amount: u64) {
        if amount > 0 {
            let total = &mut self.totals()[index(count)];
            *total = Total { amount: total.amount + amount, changed: now };
        }
    }

    /// Returns the total of a count.
    pub fn get(&self, count: Count) -> u64 {
        self.totals()[index(count)].amount
    }

    /// Fails if a count has stayed the same for [`STALL_MAX`].
    pub fn check_stalls(&self) -> Result<()> {
        self.check_stalls_at(self.elapsed())
    }

    fn check_stalls_at(&self, now: Duration) -> Result<()> {
        for (Count { activity, what, per_hour_min }, total) in ALL.iter().zip(*self.totals()) {
            let is_stalled = per_hour_min.is_some() && now > total.changed + STALL_MAX;
            ensure!(!is_stalled, "{activity}: no {what} for {STALL_MAX:?}");
        }
        Ok(())
    }

    /// Fails if a count is below its minimum.
    pub fn check_totals(&self) -> Result<()> {
        self.check_totals_at(self.elapsed())
    }

    fn check_totals_at(&self, now: Duration) -> Result<()> {
        for count in ALL {
            let total = self.get(count);
            ensure!(total >= count.minimum(now), "{}: only {total} {}", count.activity, count.what);
        }
        Ok(())
    }

    /// Returns some totals in one line.
    pub fn line(&self) -> String {
        let totals = IN_LINE.map(|(count, name)| format!("{} {name}", self.get(count)));
        format!("{:3} min: {}", self.elapsed().as_secs() / 60, totals.join(", "))
    }

    /// Returns all totals with their minima.
    pub fn table(&self) -> String {
        let mut table = format!("{:<11} {:>9} {:>9}\n", "activity", "total", "minimum");
        for count in ALL {
            let total = self.get(count);
            let minimum = count.minimum(self.elapsed());
            let _infallible =
                writeln!(table, "{:<11} {total:>9} {minimum:>9}  {}", count.activity, count.what);
        }
        table
    }
}

fn index(count: Count) -> usize {
    ALL.iter().position(|known| *known == count).expect("each count is in the list")
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn without(missing: Count) -> Progress {
        let progress = Progress::default();
        for count in ALL.into_iter().filter(|count| *count != missing) {
            progress.add_at(HOUR, count, count.minimum(HOUR));
        }
        progress
    }

    #[test]
    fn an_activity_must_reach_its_minimum() {
        without(EXPIRED_WATCHES).check_totals_at(HOUR).unwrap();
        let progress = without(SPLITS);
        assert!(progress.check_totals_at(Duration::from_secs(1)).is_err());
        progress.add_at(HOUR, SPLITS, 9);
        assert_eq!(
            progress.check_totals_at(HOUR).unwrap_err().to_string(),
            "ranges: only 9 splits of default"
        );
    }

    #[test]
    fn early_progress_does_not_excuse_a_stall() {
        without(EXPIRED_WATCHES).check_stalls_at(HOUR).unwrap();
        let progress = without(FENCED);
        progress.add_at(HOUR / 2, FENCED, 1_000);
        progress.add_at(HOUR, FENCED, 0);
        progress.check_totals_at(HOUR).unwrap();
        assert!(progress.check_stalls_at(HOUR).is_err());
    }
}
