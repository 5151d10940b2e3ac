//! Decides which node runs the active checks of a keyspace, when they run, and which results are written.
//!
//! Each node has one [`Checker`] for each open keyspace. Its host calls [`Checker::poll`], executes the [`Task`]s, and passes
//! their results to [`Checker::finish`].
//!
//! - `leadership`: The *checking node* holds the key [`layout::CHECKER`](crate::layout::CHECKER) with a lease.
//! - `schedule`: It runs each check after its interval, and counts its successes and failures.
//! - `results`: It writes what has changed, if it still holds the key.
//! - `connectivity_probe`: Before it writes that a host is unreachable, it finds out whether its own network has failed.
//!
//! Caveat: The counts for the thresholds are only in memory. They begin again when another node takes over.

mod connectivity_probe;
mod job;
mod leadership;
mod results;
mod schedule;
#[cfg(test)]
mod tests;

use std::time::Duration;

use proto::etcdserverpb as pb;

pub use self::connectivity_probe::Reach;
use self::connectivity_probe::{Challenger, Prober};
pub use self::job::{Job, Outcome, Verdict};
pub use self::leadership::LEASE_TTL;
pub(crate) use self::leadership::Seat;
use self::leadership::{Leadership, Wish};
use self::results::Results;
use self::schedule::Schedule;
use crate::{Error, Limits, State};

/// The longest time between two calls of [`Checker::poll`], unless the checker [is idle](Checker::is_idle).
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Work for the host. Each task must end, with the [`Done`] of the same name.
#[derive(Debug)]
pub enum Task {
    /// Creates a lease with [`LEASE_TTL`].
    Grant,
    /// Renews a lease.
    Renew(i64),
    /// Ends a lease.
    Revoke(i64),
    /// Writes the key of the checking node.
    Claim(pb::TxnRequest),
    /// Writes results.
    Write(pb::TxnRequest),
    /// Runs a check.
    Run(Job),
    /// Connects to the hosts of these checks at the same time, and sends nothing.
    ConnectivityProbe(Vec<Job>),
}

/// The result of a [`Task`].
#[derive(Debug)]
pub enum Done {
    /// The id of the lease.
    Grant(Result<i64, Error>),
    /// Whether the lease still exists.
    Renew(Result<bool, Error>),
    /// The lease has ended, or will expire.
    Revoke,
    /// The revision in the response, whether the comparisons have held or not.
    Claim(Result<i64, Error>),
    /// The revision in the response, whether the comparisons have held or not.
    Write(Result<i64, Error>),
    /// What the check has found.
    Run(Job, Outcome),
    /// How many hosts have accepted or refused the connection.
    ConnectivityProbe(Reach),
}

/// What one keyspace may use of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    running_max: usize,
    /// The average time between two requests.
    spacing: Duration,
}

impl Share {
    /// The equal share of each of the keyspaces that a node checks.
    #[must_use]
    pub fn among(keyspaces: usize, limits: &Limits) -> Self {
        // Half stays free for the next keyspace, which would otherwise wait for the timeouts of the first.
        let part = |all: usize| (all / keyspaces.max(2)).max(1);
        let rate = u32::try_from(part(limits.checks_per_s_max)).unwrap_or(u32::MAX);
        Self {
            running_max: part(limits.running_checks_max),
            spacing: Duration::from_secs(1) / rate,
        }
    }
}

/// What an operator should know about the checks of a keyspace on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// The checks that this node runs.
    pub scheduled: usize,
    /// The checks that do not run, because there are more than `active_checks_max`.
    pub skipped: usize,
    /// The checks whose address is not allowed.
    pub refused: usize,
    /// For how long the next check has been due.
    pub delay: Duration,
    /// The last connectivity probe, if many hosts have not answered it.
    pub poor_reach: Option<Reach>,
    /// Why the last attempt to write has failed.
    pub error: Option<Error>,
}

#[derive(Debug)]
struct Checking {
    schedule: Schedule,
    results: Results,
    prober: Prober,
}

#[derive(Debug)]
enum Role {
    Standby(Challenger),
    Checking(Box<Checking>),
}

/// The tasks that have not ended. They outlive a role, so that a change of roles cannot exceed a limit.
#[derive(Debug, Default)]
struct Unfinished {
    runs: usize,
    has_connectivity_probe: bool,
    has_write: bool,
}

/// The active checks of one keyspace on one node.
#[derive(Debug)]
pub struct Checker {
    limits: Limits,
    leadership: Leadership,
    role: Role,
    unfinished: Unfinished,
}

impl Checker {
    /// The checker of the node with this name.
    #[must_use]
    pub fn new(node: String, limits: Limits) -> Self {
        let role = Role::Standby(Challenger::default());
        Self { limits, leadership: Leadership::new(node), role, unfinished: Unfinished::default() }
    }

    /// Returns the tasks that are due.
    pub fn poll(&mut self, now: Duration, state: &State, share: Share) -> Vec<Task> {
        let seat = state.seat();
        self.set_role(self.leadership.holds(now, seat));
        let mut tasks = Vec::new();
        let unfinished = &mut self.unfinished;
        let mut sample = None;
        let wish = match &mut self.role {
            Role::Standby(challenger) => {
                if !unfinished.has_connectivity_probe {
                    sample = challenger.begin_connectivity_probe(now, seat);
                }
                if challenger.reaches_more(seat) { Wish::Take } else { Wish::Hold(None) }
            }
            Role::Checking(checking) => {
                let Checking { schedule, results, prober } = &mut **checking;
                schedule.handle_state(now, state);
                if let Some(time) = prober.take_clearance(now, seat) {
                    schedule.confirm_unreachable_checks(time);
                }
                if !unfinished.has_connectivity_probe {
                    sample = prober.begin_connectivity_probe(
                        now,
                        state,
                        schedule.has_unreachable_checks(),
                    );
                }
                while unfinished.runs < share.running_max
                    && !results.is_full()
                    && let Some(job) = schedule.start(now, share.spacing)
                {
                    unfinished.runs += 1;
                    tasks.push(Task::Run(job));
                }
                if !unfinished.has_write
                    && let Some(txn) = results.batch(now, state)
                {
                    unfinished.has_write = true;
                    tasks.push(Task::Write(txn));
                }
                Wish::Hold(prober.indirect_probe().cloned())
            }
        };
        if let Some(sample) = sample {
            unfinished.has_connectivity_probe = true;
            tasks.push(Task::ConnectivityProbe(connectivity_probe::jobs(
                &sample,
                state,
                &self.limits,
            )));
        }
        let wish = if state.directory().active_checks() == 0 { Wish::Leave } else { wish };
        tasks.extend(self.leadership.poll(now, state, wish));
        tasks
    }

    fn set_role(&mut self, holds_key: bool) {
        if !holds_key && self.is_checking() {
            self.role = Role::Standby(Challenger::default());
        } else if holds_key && !self.is_checking() {
            self.role = Role::Checking(Box::new(Checking {
                schedule: Schedule::new(self.limits),
                results: Results::new(self.limits),
                prober: Prober::default(),
            }));
        }
    }

    /// Takes the result of a task.
    pub fn finish(&mut self, now: Duration, state: &State, done: Done) {
        match done {
            Done::Grant(result) => self.leadership.granted(now, result),
            Done::Renew(result) => self.leadership.renewed(now, result),
            Done::Revoke => self.leadership.revoked(),
            Done::Claim(result) => self.leadership.claimed(now, result),
            Done::Write(result) => {
                self.unfinished.has_write = false;
                if let Role::Checking(checking) = &mut self.role {
                    checking.results.written(now, result);
                }
            }
            Done::Run(job, outcome) => {
                self.unfinished.runs -= 1;
                let Role::Checking(checking) = &mut self.role else { return };
                if outcome.verdict == Verdict::Unreachable {
                    checking.prober.note_silence();
                }
                if let Some(finding) = checking.schedule.finish(now, state, job, outcome) {
                    checking.results.add(state, finding);
                }
            }
            Done::ConnectivityProbe(reach) => {
                self.unfinished.has_connectivity_probe = false;
                match &mut self.role {
                    Role::Standby(challenger) => challenger.probed(reach),
                    Role::Checking(checking) => checking.prober.probed(reach),
                }
            }
        }
    }

    /// Whether this is the checking node.
    #[must_use]
    pub fn is_checking(&self) -> bool {
        matches!(self.role, Role::Checking(_))
    }

    /// Whether there is nothing to do until the checks of the state change, or a task ends.
    #[must_use]
    pub fn is_idle(&self, state: &State) -> bool {
        state.directory().active_checks() == 0 && self.lease().is_none() && !self.is_checking()
    }

    /// The lease that the host should revoke when it stops, so that another node takes over at once.
    #[must_use]
    pub fn lease(&self) -> Option<i64> {
        self.leadership.lease()
    }

    /// The figures for metrics and problems.
    #[must_use]
    pub fn summary(&self, now: Duration) -> Summary {
        let error = self.leadership.error().cloned();
        let Role::Checking(checking) = &self.role else {
            return Summary { error, ..Summary::default() };
        };
        Summary {
            poor_reach: checking.prober.indirect_probe().map(|indirect_probe| indirect_probe.reach),
            error: checking.results.error().cloned().or(error),
            ..checking.schedule.summary(now)
        }
    }
}
