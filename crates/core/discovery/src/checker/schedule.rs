//! When each check runs, and which of its outcomes count.
//!
//! A new check runs at once, and then an interval after the end of each run. The limit for the rate spreads the checks out. If
//! the limits delay checks, the one that has waited longest is next.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::job::{CheckKey, Job, Outcome, SHORT_CONNECT_TIMEOUT, Verdict, active_checks};
use super::results::Finding;
use super::{POLL_INTERVAL, Summary};
use crate::records::Status;
use crate::{Limits, State, Topic, duration};

/// The pause after a comparison with the state, for each record and check. So comparisons take a small part of the time.
const COMPARE_PAUSE: Duration = Duration::from_micros(50);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RunStep {
    DueAt(Duration),
    RunningSince(Duration),
    /// The check does not run until a connectivity probe has found no fault in the network of this node.
    Unreachable,
}

#[derive(Debug)]
struct Scheduled {
    job: Job,
    step: RunStep,
    /// Whether this run follows a connectivity probe, so that the silence of its host counts.
    is_confirming: bool,
    is_forbidden: bool,
    /// The latest outcomes of one kind in a row. As in Consul, a warning is a success.
    successes: u32,
    failures: u32,
    /// From this time on, a changed output alone is written.
    output_time: Duration,
}

impl Scheduled {
    /// Counts an outcome, and returns the status whose threshold it has reached.
    #[cfg_attr(feature = "broken", broken::variants)]
    fn count(&mut self, status: Status) -> Option<Status> {
        let probe = self.job.probe();
        if status == Status::Critical {
            self.successes = 0;
            self.failures = self.failures.saturating_add(1);
            if self.failures >= probe.failures_before_critical {
                return Some(Status::Critical);
            }
            return (1..=self.failures)
                .contains(&probe.failures_before_warning)
                .then_some(Status::Warning);
        }
        self.successes = self.successes.saturating_add(1);
        // broken CountsScatteredFailures: return Some(status);
        self.failures = 0;
        (self.successes >= probe.successes_before_passing).then_some(status)
    }
}

/// The checks that the checking node runs.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    limits: Limits,
    checks: BTreeMap<CheckKey, Scheduled>,
    /// The checks in [`RunStep::DueAt`].
    queue: BTreeSet<(Duration, CheckKey)>,
    /// The checks in [`RunStep::Unreachable`], each with the time of its failure.
    unreachable_checks: BTreeMap<CheckKey, Duration>,
    skipped: usize,
    /// The index of the checks at the last comparison with the state, and the earliest time of the next.
    compared_index: Option<i64>,
    compare_time: Duration,
    /// The rate allows the next run at this time.
    start_time: Duration,
    /// The redirects that have not yet counted for the rate.
    redirects: u32,
}

impl Schedule {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Removes and adds checks, so that they are those of the state. A redefined check is a new one.
    pub(super) fn handle_state(&mut self, now: Duration, state: &State) {
        let index = Some(state.index(&Topic::Checks));
        if index == self.compared_index || now < self.compare_time {
            return;
        }
        self.checks.retain(|key, check| {
            if check.job.stored(state).is_some() {
                // The old job would keep an old version of the record in memory.
                check.job = Job::new(key.clone(), state, &self.limits).expect("it is stored");
                return true;
            }
            if let RunStep::DueAt(time) = check.step {
                self.queue.remove(&(time, key.clone()));
            }
            self.unreachable_checks.remove(key);
            false
        });
        // A node that takes over does not write all outputs again.
        let is_takeover = self.compared_index.is_none();
        let output_time = if is_takeover { self.next_output_time(now) } else { now };
        for (key, _) in active_checks(state) {
            if self.checks.len() >= self.limits.active_checks_max {
                break;
            }
            if self.checks.contains_key(&key) {
                continue;
            }
            let check = Scheduled {
                job: Job::new(key.clone(), state, &self.limits).expect("the state has this check"),
                step: RunStep::DueAt(now),
                is_confirming: false,
                is_forbidden: false,
                successes: 0,
                failures: 0,
                output_time,
            };
            self.queue.insert((now, key.clone()));
            self.checks.insert(key, check);
        }
        self.skipped = state.directory().active_checks() - self.checks.len();
        self.compared_index = index;
        let work = state.directory().records().len() + self.checks.len();
        self.compare_time = now + COMPARE_PAUSE * u32::try_from(work).unwrap_or(u32::MAX);
    }

    fn next_output_time(&self, now: Duration) -> Duration {
        now.saturating_add(duration::of_seconds(self.limits.check_output_interval_s))
    }

    /// Starts the next check, if it is due and the rate allows it.
    pub(super) fn start(&mut self, now: Duration, spacing: Duration) -> Option<Job> {
        if now < self.start_time || now < self.queue.first()?.0 {
            return None;
        }
        let requests = 1 + std::mem::take(&mut self.redirects);
        self.start_time =
            self.start_time.max(now.saturating_sub(POLL_INTERVAL)) + spacing * requests;
        let (_, key) = self.queue.pop_first()?;
        let check = self.checks.get_mut(&key).expect("the queue has only scheduled checks");
        check.step = RunStep::RunningSince(now);
        let mut job = check.job.clone();
        job.began = now;
        if check.is_confirming {
            job.connect_timeout = job.timeout.min(SHORT_CONNECT_TIMEOUT);
        }
        Some(job)
    }

    /// Plans the next run of a check. Returns the outcome if it counts.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn finish(
        &mut self,
        now: Duration,
        state: &State,
        job: Job,
        outcome: Outcome,
    ) -> Option<Finding> {
        self.redirects += outcome.redirects;
        let next_output_time = self.next_output_time(now);
        let check = self.checks.get_mut(&job.key)?;
        if check.step != RunStep::RunningSince(job.began) {
            return None;
        }
        let stored = job.stored(state);
        let is_forbidden = outcome.verdict == Verdict::Forbidden;
        // A forbidden check that has sent no request keeps its status. After a failover, all instances would otherwise be critical at once.
        let is_suspended = is_forbidden && outcome.redirects == 0;
        let status = match stored {
            Some(stored) if is_suspended => stored.status,
            _ => outcome.verdict.status(),
        };
        // As in Consul, the thresholds do not delay the first result.
        let is_first = stored.is_some_and(|stored| stored.output.is_empty());
        let reached = check.count(status);
        let counts = reached.is_some() || is_first || is_forbidden;
        let status = match (reached, stored) {
            // A failure never improves the status.
            (Some(reached), Some(stored)) if reached < status && !is_first && !is_forbidden => {
                reached.max(stored.status)
            }
            _ => status,
        };
        let is_change = stored.is_some_and(|stored| stored.status != status);
        let is_confirmed = std::mem::take(&mut check.is_confirming);
        let is_doubtful = outcome.verdict == Verdict::Unreachable && !is_confirmed;
        // broken TrustsFirstSilence: let is_doubtful = false;
        if counts && is_change && is_doubtful {
            check.step = RunStep::Unreachable;
            self.unreachable_checks.insert(job.key, now);
            return None;
        }

        let interval_min = Duration::from_millis(self.limits.check_interval_ms_min as u64);
        let time = now.saturating_add(job.probe().interval.max(interval_min));
        check.step = RunStep::DueAt(time);
        self.queue.insert((time, job.key.clone()));
        if !counts {
            return None;
        }
        // The output of a forbidden check says what to do, so it is written at once when the check becomes forbidden or allowed.
        let was_forbidden = std::mem::replace(&mut check.is_forbidden, is_forbidden);
        let is_due = is_change
            || is_first
            || was_forbidden != is_forbidden
            || stored.is_some_and(|stored| stored.is_suspended != is_suspended)
            || now >= check.output_time;
        // broken WritesEachOutput: let is_due = true;
        if is_due {
            check.output_time = next_output_time;
        }
        Some(Finding { job, status, output: outcome.output, is_doubtful, is_suspended, is_due })
    }

    pub(super) fn has_unreachable_checks(&self) -> bool {
        !self.unreachable_checks.is_empty()
    }

    /// Lets the checks that have become unreachable up to this time run again.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn confirm_unreachable_checks(&mut self, time: Duration) {
        let unreachable_checks = std::mem::take(&mut self.unreachable_checks);
        for (key, since) in unreachable_checks {
            if since > time {
                // broken ForgetsLateUnreachableChecks: continue;
                self.unreachable_checks.insert(key, since);
                continue;
            }
            let check =
                self.checks.get_mut(&key).expect("an unreachable check is a scheduled check");
            assert_eq!(check.step, RunStep::Unreachable, "an unreachable check does not run");
            check.step = RunStep::DueAt(since);
            check.is_confirming = true;
            self.queue.insert((since, key));
        }
    }

    pub(super) fn summary(&self, now: Duration) -> Summary {
        Summary {
            scheduled: self.checks.len(),
            skipped: self.skipped,
            refused: self.checks.values().filter(|check| check.is_forbidden).count(),
            delay: self.queue.first().map_or(Duration::ZERO, |(time, _)| now.saturating_sub(*time)),
            ..Summary::default()
        }
    }
}
