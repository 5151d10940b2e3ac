//! Tells a failed host from a checking node that is cut off.
//!
//! A check whose host does not answer is at first only a *suspect*, and keeps its status.
//!
//! 1. The checking node makes a *survey*: it connects to the hosts of a sample of all checks.
//! 2. If a quarter of them are silent, it writes an *appeal* into its key, with the number that it has reached.
//! 3. Each other node then surveys the same sample, and takes the key if it reaches more. So the key only moves to better nodes.
//! 4. If the survey was good, or no node has taken the key in time, the suspects run again. A second failure is written.
//!    The first one would not do, because the network may have returned just before the survey.
//!
//! No step waits for another node. So a real failure of all hosts is written, also in a cluster of one node.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::job::{Job, SHORT_CONNECT_TIMEOUT, active_checks};
use super::tenure::Seat;
use crate::records::Status;
use crate::{Limits, State};

const SAMPLE_CHECKS: usize = 16;

/// The time in which another node can end an earlier survey, make a new one, and take the key.
const APPEAL_TIME: Duration = Duration::from_secs(6);

/// The shortest time from one survey to the next.
const SURVEY_SPACING: Duration = Duration::from_secs(2);

/// Surveys are repeated while hosts are silent, because the hosts may return for other nodes only.
const SURVEY_INTERVAL: Duration = Duration::from_secs(30);

/// The result of a survey.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Reach {
    /// The checks in the sample.
    pub tried: usize,
    /// Those whose host has answered.
    pub reached: usize,
}

/// Asks the other nodes whether they reach more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Appeal {
    pub(super) reach: Reach,
    /// Makes the value change for new suspects, so that the other nodes survey again.
    round: u64,
}

/// The checks of a survey. All nodes choose the same ones. Critical checks come last, because their hosts may be long gone.
pub(super) fn sample(state: &State, limits: &Limits) -> Vec<Job> {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let checks = active_checks(state).take(limits.active_checks_max);
    let mut ranked: Vec<_> = checks
        .map(|(key, check)| {
            (check.status == Status::Critical, hasher.hash_one((&key.record, &key.id)), key)
        })
        .collect();
    ranked.sort_unstable();
    let mut jobs = Vec::new();
    for (_, _, key) in ranked.into_iter().take(SAMPLE_CHECKS) {
        let mut job = Job::new(key, state, limits).expect("the state has this check");
        job.connect_timeout = SHORT_CONNECT_TIMEOUT;
        jobs.push(job);
    }
    jobs
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AppealStep {
    #[default]
    Idle,
    Surveying,
    /// The key does not show the appeal yet.
    Publishing,
    WaitingUntil(Duration),
    Cleared,
}

/// The part of the checking node.
#[derive(Debug, Default)]
pub(super) struct Appellant {
    step: AppealStep,
    /// When the last survey began.
    began: Option<Duration>,
    /// Whether a host has been silent since then.
    has_silence: bool,
    round: u64,
    appeal: Option<Appeal>,
}

impl Appellant {
    pub(super) fn appeal(&self) -> Option<Appeal> {
        self.appeal
    }

    pub(super) fn note_silence(&mut self) {
        self.has_silence = true;
    }

    /// Returns whether a survey begins now.
    pub(super) fn begin_survey(&mut self, now: Duration, has_suspects: bool) -> bool {
        let pause = if has_suspects { SURVEY_SPACING } else { SURVEY_INTERVAL };
        let has_reason = has_suspects || self.has_silence || self.appeal.is_some();
        let is_early = self.began.is_some_and(|began| now < began + pause);
        if self.step != AppealStep::Idle || !has_reason || is_early {
            return false;
        }
        self.step = AppealStep::Surveying;
        self.began = Some(now);
        self.has_silence = false;
        self.round += u64::from(has_suspects);
        true
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn surveyed(&mut self, reach: Reach) {
        if self.step != AppealStep::Surveying {
            return;
        }
        let is_poor = 4 * reach.reached <= 3 * reach.tried;
        // broken NeverAppeals: let is_poor = false;
        self.appeal = is_poor.then_some(Appeal { reach, round: self.round });
        self.step = if is_poor { AppealStep::Publishing } else { AppealStep::Cleared };
    }

    /// Once the network of this node is cleared, returns the time up to which that covers suspects.
    pub(super) fn take_clearance(&mut self, now: Duration, seat: &Seat) -> Option<Duration> {
        match self.step {
            AppealStep::Publishing if seat.appeal() == self.appeal => {
                self.step = AppealStep::WaitingUntil(now + APPEAL_TIME);
                None
            }
            AppealStep::Idle | AppealStep::Surveying | AppealStep::Publishing => None,
            AppealStep::WaitingUntil(end) if now < end => None,
            AppealStep::WaitingUntil(_) | AppealStep::Cleared => {
                self.step = AppealStep::Idle;
                self.began
            }
        }
    }
}

/// The part of each other node.
#[derive(Debug, Default)]
pub(super) struct Challenger {
    /// When the last survey began, and for which revision of the key.
    began: Option<Duration>,
    revision: Option<i64>,
    reached: usize,
}

impl Challenger {
    /// Returns whether a survey begins now.
    pub(super) fn begin_survey(&mut self, now: Duration, seat: &Seat) -> bool {
        let pause = if self.revision == seat.revision { SURVEY_INTERVAL } else { SURVEY_SPACING };
        if seat.appeal().is_none() || self.began.is_some_and(|began| now < began + pause) {
            return false;
        }
        *self = Self { began: Some(now), revision: seat.revision, reached: 0 };
        true
    }

    pub(super) fn surveyed(&mut self, reach: Reach) {
        self.reached = reach.reached;
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn reaches_more(&self, seat: &Seat) -> bool {
        let is_better = seat.appeal().is_some_and(|appeal| self.reached > appeal.reach.reached);
        // broken TakesKeyAtEachAppeal: let is_better = seat.appeal().is_some();
        is_better && self.revision == seat.revision
    }
}
