//! The part of a node in the jobs that [load](catalog::Load) new keyspaces.
//!
//! ```text
//! Claiming ---> Waiting ---> (a copy: Reading) ---> Writing ---> Ended
//! ```
//!
//! The node resends the report for its stage until the record of the job shows the effect of that report, or names another range.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use catalog::{Job, JobAction, JobChange, JobState, KeyspaceId, Load, LoadedState, Work};
use keyspace::Error;
use multiraft::{NodeId, RangeId};

use crate::LoadError;

/// The maximum number of keyspaces without data that a node writes at a time.
const LOADS_AT_ONCE: usize = 4;

/// What control shares with the thread that writes.
#[derive(Default)]
pub struct Progress {
    /// What the thread has written.
    pub bytes: AtomicU64,
    /// The load must fail beyond this, because the disk has no more free space for it.
    pub bytes_max: AtomicU64,
    /// Whether the job has ended.
    pub is_cancelled: AtomicBool,
    /// The size of the complete range.
    pub size_bytes: OnceLock<u64>,
    /// What the other ranges of the job, and the replicas of its source, must know.
    pub state: OnceLock<LoadedState>,
}

/// Allows one thread to write the data of a range.
pub struct Permit {
    /// The id of the job.
    pub job: u64,
    /// The new range.
    pub range: RangeId,
    /// The record of its job.
    pub load: Load,
    /// Where the thread reports.
    pub progress: Arc<Progress>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    Claiming,
    /// Waits for a free thread, or for the data of the client. Holds the time at which the wait began.
    Waiting(Duration),
    /// Waits for the read index of the source.
    Reading,
    Writing,
    /// The load has ended. Holds the action and the error for the final report.
    Ended(JobAction, String),
}

struct Attempt {
    load: Load,
    stage: Stage,
    progress: Arc<Progress>,
    total_bytes: u64,
    report_at: Duration,
}

impl Attempt {
    fn end(&mut self, action: JobAction, error: impl ToString) {
        self.stage = Stage::Ended(action, error.to_string());
        self.report_at = Duration::ZERO;
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.progress.is_cancelled.store(true, Relaxed);
    }
}

/// The attempts that the catalog has assigned to this node.
#[derive(Default)]
pub(crate) struct Loads {
    attempts: BTreeMap<u64, Attempt>,
    /// The ranges that threads write. Their jobs may have ended.
    written: BTreeSet<RangeId>,
    /// What the disk could take at its last measurement.
    free_space_bytes: Option<u64>,
}

impl Loads {
    pub(crate) fn jobs(&self) -> impl Iterator<Item = u64> {
        self.attempts.keys().copied()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.attempts.is_empty()
    }

    pub(crate) fn written(&self) -> &BTreeSet<RangeId> {
        &self.written
    }

    /// Sets the free space of the disk. Until the next measurement, all loads together may use half of it. So a load that does not fit
    /// fails before the writes of other keyspaces do.
    pub(crate) fn set_free_space(&mut self, free_space_bytes: u64) {
        self.free_space_bytes = Some(free_space_bytes);
        self.share_free_space();
    }

    fn share_free_space(&self) {
        let share_bytes =
            self.free_space_bytes.unwrap_or(u64::MAX) / 2 / self.written.len().max(1) as u64;
        for Attempt { progress, .. } in self.attempts.values() {
            progress
                .bytes_max
                .store(progress.bytes.load(Relaxed).saturating_add(share_bytes), Relaxed);
        }
    }

    /// Starts, advances or drops this node's attempt after the record of a job has changed. `own` has the id of this node and the number of
    /// its process.
    pub(crate) fn observe(&mut self, now: Duration, id: u64, job: Option<Job>, own: (NodeId, u32)) {
        let load = match job.filter(|job| job.state() == JobState::Running).and_then(|job| job.work)
        {
            Some(Work::Load(load)) if load.node == own.0.0 && !load.is_loaded => load,
            _ => return drop(self.attempts.remove(&id)),
        };
        if self.attempts.get(&id).is_none_or(|attempt| attempt.load.range != load.range) {
            let stage = Stage::Claiming;
            let progress = Arc::default();
            self.attempts.insert(
                id,
                Attempt { load: load.clone(), stage, progress, total_bytes: 0, report_at: now },
            );
        }
        let attempt = self.attempts.get_mut(&id).filter(|attempt| attempt.stage == Stage::Claiming);
        match attempt.zip(load.process) {
            Some((attempt, process)) if process == own.1 => attempt.stage = Stage::Waiting(now),
            Some((attempt, _)) => attempt.end(JobAction::Retry, Error::LoadInterrupted),
            None => {}
        }
    }

    /// The waiting attempts of one kind that may begin now.
    fn next(&self, is_copy: bool, at_once: usize) -> Vec<u64> {
        let of_kind = self.attempts.iter().filter(|(_, one)| {
            !one.load.is_streamed && (one.load.source != 0 || one.load.backup.is_some()) == is_copy
        });
        let running = of_kind
            .clone()
            .filter(|(_, one)| matches!(one.stage, Stage::Reading | Stage::Writing))
            .count();
        let waiting = of_kind.filter(|(_, one)| matches!(one.stage, Stage::Waiting(_)));
        waiting.map(|(&id, _)| id).take(at_once.saturating_sub(running)).collect()
    }

    /// Begins the next copies, and returns each job with the source keyspace for which it needs a read index. That is `None` for a backup,
    /// and for a data range, because the read index of its sequencer covers it.
    pub(crate) fn next_copies(&mut self, at_once: usize) -> Vec<(u64, Option<KeyspaceId>)> {
        let next = self.next(true, at_once);
        let read = |id| {
            let attempt = self.attempts.get_mut(&id)?;
            attempt.stage = Stage::Reading;
            Some((id, self.source(id)))
        };
        next.into_iter().filter_map(read).collect()
    }

    /// The jobs without data that should [begin](Loads::begin).
    pub(crate) fn next_empty(&self) -> Vec<u64> {
        self.next(false, LOADS_AT_ONCE)
    }

    /// The keyspace whose first range a job must read on this node.
    pub(crate) fn source(&self, job: u64) -> Option<KeyspaceId> {
        self.attempts
            .get(&job)
            .filter(|attempt| attempt.load.written == 0 && attempt.load.source != 0)
            .map(|attempt| KeyspaceId(attempt.load.source))
    }

    pub(crate) fn source_failed(&mut self, job: u64, error: &Error) {
        if let Some(attempt) = self.attempts.get_mut(&job).filter(|one| one.stage == Stage::Reading)
        {
            attempt.end(JobAction::Retry, error);
        }
    }

    /// Permits the write, unless the job has ended or has another attempt.
    pub(crate) fn begin(&mut self, job: u64, total_bytes: u64) -> Option<Permit> {
        let attempt = self.attempts.get_mut(&job)?;
        match attempt.stage {
            Stage::Waiting(_) if attempt.load.source == 0 => {}
            Stage::Reading => {}
            _ => return None,
        }
        attempt.stage = Stage::Writing;
        attempt.total_bytes =
            attempt.load.backup.as_ref().map_or(total_bytes, |source| source.bytes);
        attempt.report_at = Duration::ZERO;
        let range = RangeId(attempt.load.range);
        let is_new = self.written.insert(range);
        assert!(is_new, "one thread writes a range");
        let permit = Permit {
            job,
            range,
            load: attempt.load.clone(),
            progress: Arc::clone(&attempt.progress),
        };
        self.share_free_space();
        Some(permit)
    }

    pub(crate) fn ended(&mut self, range: RangeId, result: Result<(), LoadError>) {
        let was_written = self.written.remove(&range);
        assert!(was_written, "the core has permitted this load");
        let Some(attempt) = self.attempts.values_mut().find(|one| one.load.range == range.0) else {
            return;
        };
        match result {
            Ok(()) => attempt.end(JobAction::Loaded, ""),
            Err(
                error @ (LoadError::Cluster(Error::NoSpace | Error::Storage(_))
                | LoadError::Source(_)
                | LoadError::Store(_)),
            ) => attempt.end(JobAction::Retry, error),
            Err(error @ LoadError::OverQuota(_)) => attempt.end(JobAction::Pause, error),
            Err(error) => attempt.end(JobAction::Fail, error),
        }
    }

    /// Ends the restores whose client has not begun to send within this time.
    pub(crate) fn expire(&mut self, now: Duration, patience: Duration) {
        for attempt in self.attempts.values_mut().filter(|one| one.load.is_streamed) {
            if matches!(attempt.stage, Stage::Waiting(since) if since + patience <= now) {
                attempt.end(JobAction::Fail, Error::LoadInterrupted);
            }
        }
    }

    /// The reports to send now.
    pub(crate) fn reports(
        &mut self,
        now: Duration,
        pause: Duration,
        process: u32,
    ) -> Vec<JobChange> {
        let report = |(&job, attempt): (&u64, &mut Attempt)| {
            let done = attempt.progress.bytes.load(Relaxed);
            let state = attempt.progress.state.get().cloned();
            let (action, error) = match &attempt.stage {
                Stage::Claiming => (JobAction::Claim, ""),
                Stage::Writing if done > 0 || state.is_some() => (JobAction::Progress, ""),
                Stage::Ended(action, error) => (*action, error.as_str()),
                _ => return None,
            };
            attempt.report_at = now + pause;
            let range = attempt.load.range;
            let total = attempt.total_bytes;
            let error = error.to_owned();
            let size_bytes = attempt.progress.size_bytes.get().copied().unwrap_or_default();
            Some(JobChange {
                size_bytes,
                range,
                process,
                done,
                total,
                error,
                state,
                ..JobChange::new(action, job)
            })
        };
        self.attempts
            .iter_mut()
            .filter(|(_, attempt)| attempt.report_at <= now)
            .filter_map(report)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: (NodeId, u32) = (NodeId(1), 77);
    const NOW: Duration = Duration::ZERO;

    fn job(range: u64, process: Option<u32>) -> Option<Job> {
        let load = Load { node: 1, source: 2, range, process, ..Load::default() };
        Some(Job { work: Some(Work::Load(load)), ..Job::default() })
    }

    fn actions(loads: &mut Loads) -> Vec<JobAction> {
        loads.reports(NOW, Duration::from_secs(1), OWN.1).iter().map(JobChange::action).collect()
    }

    #[test]
    fn only_the_process_with_the_claim_writes() {
        let mut loads = Loads::default();
        loads.observe(NOW, 5, job(9, None), OWN);
        assert_eq!(
            (actions(&mut loads), loads.next_copies(LOADS_AT_ONCE)),
            (vec![JobAction::Claim], vec![])
        );
        loads.observe(NOW, 5, job(9, Some(76)), OWN);
        assert_eq!(
            (actions(&mut loads), loads.next_copies(LOADS_AT_ONCE)),
            (vec![JobAction::Retry], vec![])
        );
        loads.observe(NOW, 5, job(10, Some(77)), OWN);
        assert_eq!(loads.next_copies(LOADS_AT_ONCE), [(5, Some(KeyspaceId(2)))]);
        assert_eq!(loads.begin(5, 0).unwrap().range, RangeId(10));
        loads.ended(RangeId(10), Ok(()));
        assert_eq!(actions(&mut loads), [JobAction::Loaded]);
    }

    #[test]
    fn all_loads_together_take_half_of_the_free_space() {
        let mut loads = Loads::default();
        loads.set_free_space(1000);
        (0..2).for_each(|id| loads.observe(NOW, id, job(10 + id, Some(77)), OWN));
        loads.next_copies(LOADS_AT_ONCE);
        let first = loads.begin(0, 0).unwrap().progress;
        assert_eq!(first.bytes_max.load(Relaxed), 500);
        first.bytes.store(400, Relaxed);
        loads.set_free_space(600);
        let second = loads.begin(1, 0).unwrap().progress;
        assert_eq!([first, second].map(|one| one.bytes_max.load(Relaxed)), [550, 150]);
    }

    #[test]
    fn a_cancelled_load_keeps_its_range_until_its_thread_ends() {
        let mut loads = Loads::default();
        (0..6).for_each(|id| loads.observe(NOW, id, job(10 + id, Some(77)), OWN));
        assert_eq!(loads.next_copies(LOADS_AT_ONCE).len(), LOADS_AT_ONCE);
        let permit = loads.begin(0, 0).unwrap();
        loads.observe(NOW, 0, None, OWN);
        assert!(
            permit.progress.is_cancelled.load(Relaxed) && loads.written.contains(&permit.range)
        );
        loads.ended(permit.range, Err(Error::JobCancelled.into()));
        assert!(!loads.written.contains(&permit.range));
    }
}
