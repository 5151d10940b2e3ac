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
//!
//! Caveat: While no node reaches any host of the sample, a node that is cut off keeps the key. Other critical checks stay so.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::job::{CheckKey, Job, SHORT_CONNECT_TIMEOUT, active_checks};
use super::tenure::Seat;
use crate::records::Status;
use crate::{Limits, State};

pub(super) const SAMPLE_CHECKS: usize = 16;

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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Appeal {
    pub(super) reach: Reach,
    /// The hashes of the checks. A later sample would lack those that have become critical, and so make any node look better.
    sample: Vec<u64>,
    /// Makes the value change for new suspects, so that the other nodes survey again.
    round: u64,
}

/// A short name for a check, which is the same on all nodes.
fn hash_of(key: &CheckKey) -> u64 {
    xxh3_64_with_seed(key.id.as_bytes(), xxh3_64(&key.record))
}

/// Critical checks come last, because their hosts may be long gone.
fn choose_sample(state: &State) -> Vec<u64> {
    let mut best = BTreeSet::new();
    for (key, check) in active_checks(state) {
        best.insert((check.status == Status::Critical, hash_of(&key)));
        if best.len() > SAMPLE_CHECKS {
            best.pop_last();
        }
    }
    best.into_iter().map(|(_, hash)| hash).collect()
}

/// The jobs of a survey. A tenant may have forged the sample.
pub(super) fn jobs(sample: &[u64], state: &State, limits: &Limits) -> Vec<Job> {
    let sample = &sample[..sample.len().min(SAMPLE_CHECKS)];
    let chosen = active_checks(state).filter(|(key, _)| sample.contains(&hash_of(key)));
    let mut jobs = Vec::new();
    for (key, _) in chosen.take(SAMPLE_CHECKS) {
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
    sample: Vec<u64>,
    appeal: Option<Appeal>,
}

impl Appellant {
    pub(super) fn appeal(&self) -> Option<&Appeal> {
        self.appeal.as_ref()
    }

    pub(super) fn note_silence(&mut self) {
        self.has_silence = true;
    }

    /// Returns the sample if a survey begins now.
    pub(super) fn begin_survey(
        &mut self,
        now: Duration,
        state: &State,
        has_suspects: bool,
    ) -> Option<Vec<u64>> {
        let pause = if has_suspects { SURVEY_SPACING } else { SURVEY_INTERVAL };
        let has_reason = has_suspects || self.has_silence || self.appeal.is_some();
        let is_early = self.began.is_some_and(|began| now < began + pause);
        if self.step != AppealStep::Idle || !has_reason || is_early {
            return None;
        }
        self.step = AppealStep::Surveying;
        self.began = Some(now);
        self.has_silence = false;
        self.round += u64::from(has_suspects);
        self.sample = choose_sample(state);
        Some(self.sample.clone())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn surveyed(&mut self, reach: Reach) {
        if self.step != AppealStep::Surveying {
            return;
        }
        let is_poor = 4 * reach.reached <= 3 * reach.tried;
        // broken NeverAppeals: let is_poor = false;
        self.appeal =
            is_poor.then(|| Appeal { reach, sample: self.sample.clone(), round: self.round });
        self.step = if is_poor { AppealStep::Publishing } else { AppealStep::Cleared };
    }

    /// Once the network of this node is cleared, returns the time up to which that covers suspects.
    pub(super) fn take_clearance(&mut self, now: Duration, seat: &Seat) -> Option<Duration> {
        match self.step {
            AppealStep::Publishing if seat.appeal() == self.appeal() => {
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
    /// Returns the sample if a survey begins now.
    pub(super) fn begin_survey(&mut self, now: Duration, seat: &Seat) -> Option<Vec<u64>> {
        let appeal = seat.appeal()?;
        let pause = if self.revision == seat.revision { SURVEY_INTERVAL } else { SURVEY_SPACING };
        if self.began.is_some_and(|began| now < began + pause) {
            return None;
        }
        *self = Self { began: Some(now), revision: seat.revision, reached: 0 };
        Some(appeal.sample.clone())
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
