//! The faults and settings of one run, and the number of events of each kind.

use std::collections::BTreeMap;

use crate::rng::Rng;

/// How often each fault or operation happens in a run, and the settings of the replicas. Probabilities are in
/// thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FaultProfile {
    /// The number of replicas that bootstrap the group.
    pub(crate) initial_members: u64,
    /// Loss of a message.
    pub(crate) drop: u64,
    /// Duplication of a message.
    pub(crate) duplicate: u64,
    pub(crate) latency_ms_max: u64,
    /// Delivery of a message after several seconds.
    pub(crate) very_late: u64,
    pub(crate) disk_ms_max: u64,
    pub(crate) election_ms: u64,
    // The following happen with this probability every 50 ms.
    pub(crate) crash: u64,
    pub(crate) partition: u64,
    pub(crate) membership: u64,
    pub(crate) transfer: u64,
    pub(crate) campaign: u64,
    /// Truncation of the log after some entries were applied.
    pub(crate) truncate: u64,
    pub(crate) client_ms_max: u64,
    /// Whether a removed replica can lose its disk and join the group again.
    pub(crate) rejoin_wiped: bool,
    pub(crate) pre_vote: bool,
    pub(crate) check_quorum: bool,
    pub(crate) small_limits: bool,
    /// One entry in an append, and one append at a time.
    pub(crate) one_by_one: bool,
    /// Whether the replicas use leader support.
    pub(crate) fortify: bool,
    /// Loss of the support between two stores. If it is 0, there is never any support.
    pub(crate) support_loss: u64,
    /// The initial members whose version does not have leader support, with a bit for each id.
    pub(crate) old_version: u64,
    /// Upgrade of such a replica when it restarts.
    pub(crate) upgrade: u64,
}

impl FaultProfile {
    /// Each seed has its own mix of faults. Many seeds lack some of the faults, because one fault can hide the effects
    /// of another.
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        let mut often = |most| if rng.chance(400) { 0 } else { rng.within(1, most) };
        Self {
            drop: often(150),
            duplicate: often(100),
            very_late: often(60),
            crash: often(150),
            partition: often(200),
            membership: often(200),
            transfer: often(100),
            truncate: often(150),
            campaign: often(150),
            initial_members: rng.one_of([1, 2, 3, 3, 3, 4, 5, 5]),
            latency_ms_max: rng.one_of([2, 20, 120, 400]),
            disk_ms_max: rng.one_of([1, 10, 60, 300]),
            election_ms: rng.one_of([100, 200, 1_000]),
            client_ms_max: rng.one_of([10, 40, 200]),
            rejoin_wiped: rng.chance(600),
            pre_vote: rng.chance(700),
            check_quorum: rng.chance(700),
            small_limits: rng.chance(600),
            one_by_one: rng.chance(100),
            fortify: rng.chance(600),
            support_loss: rng.one_of([0, 30, 200, 600]),
            old_version: 0,
            upgrade: 0,
        }
    }

    /// In some runs, the replicas have two versions, as during the upgrade of a cluster.
    pub(crate) fn draw_versions(&mut self, rng: &mut Rng) {
        if self.fortify && rng.chance(250) {
            self.old_version = rng.within(1, 127);
            self.upgrade = rng.one_of([0, 200, 700]);
        }
    }
}

/// The number of events of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts(pub(crate) BTreeMap<&'static str, u64>);

impl Counts {
    pub(super) fn add(&mut self, kind: &'static str) {
        *self.0.entry(kind).or_default() += 1;
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (kind, count) in &other.0 {
            *self.0.entry(kind).or_default() += count;
        }
    }
}
