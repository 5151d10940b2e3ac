//! Distinguishes a failed host from a checking node that is cut off.
//!
//! A check whose host does not answer is at first only an *unreachable check*, and keeps its status.
//!
//! 1. The checking node makes a *connectivity probe*: it connects to the hosts of a sample of all checks.
//! 2. If a quarter of them are silent, it writes the request for an *indirect probe* into its key, with the number that it has reached.
//! 3. Each other node then probes the same sample, and takes the key if it reaches more. So the key only moves to better nodes.
//! 4. If the connectivity probe was good, or no node has taken the key in time, the unreachable checks run again. A second failure is written.
//!    The first one would not do, because the network may have returned just before the connectivity probe.
//!
//! No step waits for another node. So a real failure of all hosts is written, also in a cluster of one node.
//!
//! Caveat: While no node reaches any host of the sample, a node that is cut off keeps the key. Critical checks outside of the sample then
//! stay critical.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::job::{CheckKey, Job, SHORT_CONNECT_TIMEOUT, active_checks};
use super::leadership::Seat;
use crate::records::Status;
use crate::{Limits, State};

pub(super) const SAMPLE_CHECKS: usize = 16;

/// The time in which another node can end an earlier connectivity probe, make a new one, and take the key.
const INDIRECT_PROBE_TIME: Duration = Duration::from_secs(6);

/// The shortest time from one connectivity probe to the next.
const CONNECTIVITY_PROBE_SPACING: Duration = Duration::from_secs(2);

/// Connectivity probes are repeated while hosts are silent, because the hosts may return for other nodes only.
const CONNECTIVITY_PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// The result of a connectivity probe.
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
pub(super) struct IndirectProbe {
    pub(super) reach: Reach,
    /// The hashes of the checks. A later sample would lack those that have become critical, and so make any node look better.
    sample: Vec<u64>,
    /// Makes the value change for new unreachable checks, so that the other nodes probe again.
    round: u64,
}

/// A short name for a check, which is the same on all nodes.
fn hash_of(key: &CheckKey) -> u64 {
    xxh3_64_with_seed(key.id.as_bytes(), xxh3_64(&key.record))
}

/// Returns the hashes of the checks that a connectivity probe tries. Critical checks come last, because their hosts may be long gone.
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

/// The jobs of a connectivity probe. A tenant may have forged the sample.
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
enum ProberStep {
    #[default]
    Idle,
    Probing,
    /// The key does not show the indirect probe yet.
    Publishing,
    WaitingUntil(Duration),
    Cleared,
}

/// The state of the checking node in this protocol.
#[derive(Debug, Default)]
pub(super) struct Prober {
    step: ProberStep,
    /// When the last connectivity probe began.
    began: Option<Duration>,
    /// Whether a host has been silent since then.
    has_silence: bool,
    round: u64,
    sample: Vec<u64>,
    indirect_probe: Option<IndirectProbe>,
}

impl Prober {
    pub(super) fn indirect_probe(&self) -> Option<&IndirectProbe> {
        self.indirect_probe.as_ref()
    }

    pub(super) fn note_silence(&mut self) {
        self.has_silence = true;
    }

    /// Returns the sample if a connectivity probe begins now.
    pub(super) fn begin_connectivity_probe(
        &mut self,
        now: Duration,
        state: &State,
        has_unreachable_checks: bool,
    ) -> Option<Vec<u64>> {
        let pause = if has_unreachable_checks {
            CONNECTIVITY_PROBE_SPACING
        } else {
            CONNECTIVITY_PROBE_INTERVAL
        };
        let has_reason =
            has_unreachable_checks || self.has_silence || self.indirect_probe.is_some();
        let is_early = self.began.is_some_and(|began| now < began + pause);
        if self.step != ProberStep::Idle || !has_reason || is_early {
            return None;
        }
        self.step = ProberStep::Probing;
        self.began = Some(now);
        self.has_silence = false;
        self.round += u64::from(has_unreachable_checks);
        self.sample = choose_sample(state);
        Some(self.sample.clone())
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn probed(&mut self, reach: Reach) {
        if self.step != ProberStep::Probing {
            return;
        }
        let is_poor = 4 * reach.reached <= 3 * reach.tried;
        // broken NeverRequestsIndirectProbe: let is_poor = false;
        self.indirect_probe = is_poor.then(|| IndirectProbe {
            reach,
            sample: self.sample.clone(),
            round: self.round,
        });
        self.step = if is_poor { ProberStep::Publishing } else { ProberStep::Cleared };
    }

    /// Once the probes have found no fault in this node's network, returns the time at which the connectivity probe began. The checks that
    /// became unreachable up to that time may run again.
    pub(super) fn take_clearance(&mut self, now: Duration, seat: &Seat) -> Option<Duration> {
        match self.step {
            ProberStep::Publishing if seat.indirect_probe() == self.indirect_probe() => {
                self.step = ProberStep::WaitingUntil(now + INDIRECT_PROBE_TIME);
                None
            }
            ProberStep::Idle | ProberStep::Probing | ProberStep::Publishing => None,
            ProberStep::WaitingUntil(end) if now < end => None,
            ProberStep::WaitingUntil(_) | ProberStep::Cleared => {
                self.step = ProberStep::Idle;
                self.began
            }
        }
    }
}

/// The state of a node that answers indirect probes, and may take the key from the checking node.
#[derive(Debug, Default)]
pub(super) struct Challenger {
    /// When the last connectivity probe began, and for which revision of the key.
    began: Option<Duration>,
    revision: Option<i64>,
    reached: usize,
}

impl Challenger {
    /// Returns the sample if a connectivity probe begins now.
    pub(super) fn begin_connectivity_probe(
        &mut self,
        now: Duration,
        seat: &Seat,
    ) -> Option<Vec<u64>> {
        let indirect_probe = seat.indirect_probe()?;
        let pause = if self.revision == seat.revision {
            CONNECTIVITY_PROBE_INTERVAL
        } else {
            CONNECTIVITY_PROBE_SPACING
        };
        if self.began.is_some_and(|began| now < began + pause) {
            return None;
        }
        *self = Self { began: Some(now), revision: seat.revision, reached: 0 };
        Some(indirect_probe.sample.clone())
    }

    pub(super) fn probed(&mut self, reach: Reach) {
        self.reached = reach.reached;
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn reaches_more(&self, seat: &Seat) -> bool {
        let is_better = seat
            .indirect_probe()
            .is_some_and(|indirect_probe| self.reached > indirect_probe.reach.reached);
        // broken TakesKeyAtEachIndirectProbe: let is_better = seat.indirect_probe().is_some();
        is_better && self.revision == seat.revision
    }
}
