//! The plan of a simulation: all requests, watches and faults, drawn in advance.
//!
//! A plan is data, so it can be printed, stored, reduced and run again. A run also needs other random numbers, for
//! example for delays, lost messages and the effects of a power failure. They are derived from the `seed` of the plan,
//! separately for each pair of members and each disk. So removing an event has little effect on the others, which makes
//! shrinking possible.
//!
//! Requests and watches do not name their keyspace. The run draws it, because keyspaces are created and deleted meanwhile.

mod upgrades;

use random::SplitMix64;
use serde::{Deserialize, Serialize};

use crate::profile::{
    BackupProfile, CommitWaitProfile, FaultWeights, Profile, RequestWeights, Weight,
};

/// The index of a member in the order of creation, starting at 0. It is taken modulo the number of members.
pub type MemberIndex = u64;

/// The plan of a simulation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The seed of all random numbers that a run needs in addition to the plan.
    pub seed: u64,
    /// The parameters of the simulation.
    pub profile: Profile,
    /// The events, ordered by time.
    pub events: Vec<Planned>,
}

/// An event and its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Planned {
    /// Microseconds of simulated time since the start.
    pub at_us: u64,
    /// The event.
    pub event: Event,
}

/// An event of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// A client sends a request.
    Request {
        /// The client.
        client: u64,
        /// The member that receives the request.
        at: MemberIndex,
        /// The request.
        request: ClientRequest,
    },
    /// A client creates a watch.
    Watch {
        /// The member that serves the watch.
        at: MemberIndex,
        /// The watch.
        request: WatchRequest,
    },
    /// A fault, or an operation on the cluster.
    Fault(Fault),
}

/// A request of a client. Keys and leases are numbers. Each written value is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the requests and fields of etcd's API")]
pub enum ClientRequest {
    Put {
        key: u64,
        lease: Option<u64>,
        prev: bool,
        bytes: u64,
    },
    Get {
        key: u64,
        serializable: bool,
    },
    /// Reads `back` revisions before the latest one that clients have seen. A negative number is a future revision.
    GetOld {
        key: u64,
        back: i64,
    },
    List {
        from: u64,
        to: Option<u64>,
        limit: i64,
        serializable: bool,
        count: bool,
        back: Option<i64>,
    },
    Delete {
        key: u64,
        prev: bool,
    },
    DeleteRange {
        from: u64,
        to: Option<u64>,
        prev: bool,
    },
    /// The update operation of Kubernetes: writes the key if it is unchanged since the client has read it, and reads it
    /// otherwise.
    Cas {
        key: u64,
        stale: bool,
    },
    /// A transaction with several operations. It compares the version of `key` with `version`. Then it writes one key
    /// and deletes the other, or only reads.
    Txn {
        key: u64,
        other: u64,
        version: i64,
    },
    /// A transaction that changes two different keys in both of its branches.
    Pair {
        key: u64,
        other: u64,
        version: i64,
    },
    Compact {
        back: i64,
    },
    Grant {
        lease: u64,
        ttl_s: i64,
    },
    Revoke {
        lease: u64,
    },
    KeepAlive {
        lease: u64,
    },
    TimeToLive {
        lease: u64,
    },
    Users {
        change: UserChange,
        user: u64,
        role: u64,
    },
}

/// A change of the users or roles of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the requests of etcd's API")]
pub enum UserChange {
    AddUser,
    DeleteUser,
    AddRole,
    DeleteRole,
    GrantRole,
    GrantPermission { key: u64 },
}

/// The parameters of a watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The first key.
    pub from: u64,
    /// Whether the watch is for this key only.
    pub single: bool,
    /// The first key after the range. `None` means that the range has no end.
    pub to: Option<u64>,
    /// The number of revisions between the start of the watch and the latest revision that clients have seen. A
    /// negative number is in the future. `None` starts with new events only.
    pub back: Option<i64>,
    /// Whether events contain the previous key-value pair.
    pub prev: bool,
    /// Whether the client wants progress notifications.
    pub progress: bool,
    /// Whether the client wants no put events.
    pub no_put: bool,
    /// Whether the client wants no delete events.
    pub no_delete: bool,
    /// Whether the client accepts fragments of large responses.
    pub fragment: bool,
}

/// A fault, or an operation on the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "named as in `FaultWeights`; `for_us` is how long")]
pub enum Fault {
    Kill {
        at: MemberIndex,
        for_us: u64,
    },
    PowerCut {
        at: MemberIndex,
        for_us: u64,
        after_changes: u64,
    },
    /// One of the member's ranges crashes it twice. The operator asks for a retry after `for_us`.
    Poison {
        at: MemberIndex,
        range: u64,
        for_us: u64,
    },
    PowerCutAll {
        for_us: u64,
    },
    Pause {
        at: MemberIndex,
        for_us: u64,
    },
    /// Separates the members whose bit is set from the others.
    Partition {
        side: u64,
    },
    /// Messages from one member to another are lost.
    OneWay {
        from: MemberIndex,
        to: MemberIndex,
    },
    /// A partition in which one member can reach both sides.
    Bridge {
        at: MemberIndex,
        side: u64,
    },
    IsolateLeader,
    Heal,
    SlowDisk {
        at: MemberIndex,
        for_us: u64,
        sync_us: u64,
    },
    FullDisk {
        at: MemberIndex,
        for_us: u64,
        left_bytes: u64,
    },
    IoError {
        at: MemberIndex,
        after_changes: u64,
        for_us: u64,
    },
    /// A byte of the log is corrupted while the member is not running.
    Rot {
        at: MemberIndex,
        byte: u64,
        mask: u8,
        for_us: u64,
    },
    ClockJump {
        at: MemberIndex,
        wall_s: i64,
        monotonic_us: u64,
    },
    MoveLeader {
        to: MemberIndex,
    },
    AddLearner,
    Promote {
        at: MemberIndex,
    },
    AddVoter,
    Remove {
        at: MemberIndex,
    },
    MemtableFlush {
        at: MemberIndex,
    },
    /// The disk of a member is lost permanently. Another member replaces it.
    Wipe {
        at: MemberIndex,
    },
    /// All watches on a member lose their connections.
    CutWatches {
        at: MemberIndex,
    },
    /// A member stops as planned: it transfers its leadership and finishes its requests first.
    Stop {
        at: MemberIndex,
        for_us: u64,
    },
    /// A member restarts with the next version.
    Upgrade {
        at: MemberIndex,
        for_us: u64,
    },
    /// A member restarts with the present version, if its data directory allows that.
    RollBack {
        at: MemberIndex,
        for_us: u64,
    },
    /// An operator finalizes the upgrade through this member.
    Finalize {
        at: MemberIndex,
    },
    /// An operator cancels a finalization.
    CancelFinalization {
        at: MemberIndex,
    },
    /// An operator changes a setting that only the next version has.
    UseNextSetting {
        at: MemberIndex,
    },
    /// A later read of a member's disk returns wrong bytes: those before the last write, or those of another position.
    /// With `for_us` the member restarts first.
    Misread {
        at: MemberIndex,
        after_reads: u64,
        further: Option<u64>,
        for_us: Option<u64>,
    },
}

impl Fault {
    /// The members that this fault affects.
    #[must_use]
    pub fn members(&self) -> Vec<MemberIndex> {
        match *self {
            Self::OneWay { from, to } => vec![from, to],
            Self::MoveLeader { to } => vec![to],
            Self::Kill { at, .. }
            | Self::PowerCut { at, .. }
            | Self::Poison { at, .. }
            | Self::Pause { at, .. }
            | Self::Bridge { at, .. }
            | Self::SlowDisk { at, .. }
            | Self::FullDisk { at, .. }
            | Self::IoError { at, .. }
            | Self::Rot { at, .. }
            | Self::ClockJump { at, .. }
            | Self::Promote { at }
            | Self::Remove { at }
            | Self::MemtableFlush { at }
            | Self::Wipe { at }
            | Self::CutWatches { at }
            | Self::Stop { at, .. }
            | Self::Upgrade { at, .. }
            | Self::RollBack { at, .. }
            | Self::Finalize { at }
            | Self::CancelFinalization { at }
            | Self::UseNextSetting { at }
            | Self::Misread { at, .. } => vec![at],
            Self::PowerCutAll { .. }
            | Self::Partition { .. }
            | Self::IsolateLeader
            | Self::Heal
            | Self::AddLearner
            | Self::AddVoter => Vec::new(),
        }
    }
}

/// Draws an index with the given weights.
fn pick(rng: &mut SplitMix64, weights: &[Weight]) -> usize {
    let total: u64 = weights.iter().map(|&weight| u64::from(weight)).sum();
    if total == 0 {
        return 0;
    }
    let mut left = rng.below(total);
    for (at, &weight) in weights.iter().enumerate() {
        if left < u64::from(weight) {
            return at;
        }
        left -= u64::from(weight);
    }
    0
}

fn signed(rng: &mut SplitMix64, low: i64, high: i64) -> i64 {
    let span = high.abs_diff(low) + 1;
    low + i64::try_from(rng.below(span)).unwrap_or(0)
}

/// The duration of a fault. It may be shorter or much longer than an election.
fn while_us(rng: &mut SplitMix64) -> u64 {
    let most = [20_000, 300_000, 3_000_000, 15_000_000];
    let at = usize::try_from(rng.below(4)).unwrap_or(0);
    1_000 + rng.below(most[at])
}

impl Plan {
    /// Draws the plan of a seed.
    #[must_use]
    pub fn draw(seed: u64) -> Self {
        Self::draw_in(seed, Profile::draw(seed))
    }

    /// Like [`Plan::draw`]. With `always_moves`, the plan has keyspaces whose replicas move, as a quarter of all do anyway.
    #[must_use]
    pub fn draw_with(seed: u64, always_moves: bool) -> Self {
        let mut profile = Profile::draw(seed);
        if always_moves {
            profile.with_keyspaces(1 + seed % 4);
        }
        Self::draw_in(seed, profile)
    }

    /// Like [`Plan::draw`], with keyspaces that have several ranges, whose replicas move. In a third of the plans, `default`
    /// splits, too.
    #[must_use]
    pub fn draw_split(seed: u64) -> Self {
        let (mut profile, mut rng) = (Profile::draw(seed), SplitMix64::new(seed ^ 0x5_9117));
        profile.with_keyspaces(1 + rng.below(4) / 3);
        (profile.boundaries, profile.keys) = (1 + rng.below(4), profile.keys.clamp(3, 12));
        profile.applying_bytes_max = (rng.below(3) == 0).then_some(100);
        // A client that waits for a response skips its next requests.
        profile.clients = profile.clients.clamp(6, 16);
        let RequestWeights { delete_range, grant, revoke, .. } = &mut profile.request_weights;
        (*delete_range, *grant, *revoke) = (*delete_range + 1, *grant + 2, *revoke + 1);
        // Idle heartbeats take most of the time of a simulation. So most seeds have their requests and faults in less
        // time, and the longest interval that a node accepts.
        if rng.below(8) > 0 {
            (profile.seconds, profile.heartbeat_us) =
                (3 + profile.seconds / 4, profile.election_us / 5);
        }
        // Separate random numbers, so that this choice does not change the other seeds.
        let of_default = &mut SplitMix64::new(seed ^ 0xdefa_0175);
        profile.splits_default = of_default.below(3) == 0;
        if profile.splits_default && of_default.below(2) == 0 {
            let FaultWeights { add_learner, promote, add_voter, remove, .. } =
                &mut profile.fault_weights;
            for weight in [add_learner, promote, add_voter, remove] {
                *weight += 10;
            }
        }
        let mut plan = Self::draw_in(seed, profile);
        // Writes must often be in flight together, because they may abort each other.
        let burst_us = [1, 20_000, 300_000][usize::try_from(rng.below(3)).unwrap_or(0)];
        for Planned { at_us, event } in &mut plan.events {
            let Event::Request { request, .. } = event else { continue };
            *at_us -= *at_us % burst_us * 19 / 20;
            let (key, other) = (rng.below(plan.profile.keys), rng.below(plan.profile.keys));
            if key != other && rng.below(4) == 0 {
                *request = ClientRequest::Pair { key, other, version: signed(&mut rng, 0, 3) };
            }
        }
        plan.events.sort_by_key(|planned| planned.at_us);
        plan
    }

    /// Like [`Plan::draw_split`], and the ranges split and merge.
    #[must_use]
    pub fn draw_split_merge(seed: u64) -> Self {
        let mut plan = Self::draw_split(seed);
        plan.profile.splits_and_merges = true;
        // Ranges have few keys, so only tiny steps divide a merge.
        let rng = &mut SplitMix64::new(seed ^ 0x57e9);
        plan.profile.merge_step_bytes = match rng.below(8) {
            0..3 => None,
            3 => Some(2 * usize::try_from(plan.profile.value_bytes_max).unwrap_or(0)),
            _ => Some(1),
        };
        plan
    }

    /// Enables backups in one of this many plans. Its random numbers are separate, so the events remain the same.
    pub fn add_backups(&mut self, one_in: u64) {
        let rng = &mut SplitMix64::new(self.seed ^ 0xbac_c095);
        if !rng.next_u64().is_multiple_of(one_in) {
            return;
        }
        self.profile.backups = Some(BackupProfile::draw(rng));
        // The shortest entries could not contain the progress of a backup.
        self.profile.write_batch_bytes_max = None;
        // Clocks that are hours apart excuse most mistakes with times.
        if rng.below(2) == 0 {
            self.profile.wall_error_s = 0;
        }
    }

    /// Enables commit-wait, `always` or in a third of the plans with several keyspaces. A quarter of these have false bounds.
    pub fn add_commit_wait(&mut self, always: bool) {
        let rng = &mut SplitMix64::new(self.seed ^ 0x7_2ee7_13e0);
        let is_drawn = rng.below(3) == 0 && self.profile.ranges > 0;
        if always || is_drawn {
            let error_us =
                [200, 7_000, 50_000, self.profile.election_us / 2][pick(rng, &[2, 3, 3, 1])];
            // A write waits for twice the error, which must fit into its timeout. A server allows 5 s or more, and 500 ms.
            let error_us = error_us.min(self.profile.request_timeout_us / 10);
            self.set_commit_wait(CommitWaitProfile { error_us, are_bounds_true: rng.below(4) > 0 });
        }
    }

    /// Enables commit-wait with these clocks.
    pub fn set_commit_wait(&mut self, clocks: CommitWaitProfile) {
        let profile = &mut self.profile;
        profile.commit_wait = Some(clocks);
        if profile.ranges == 0 {
            profile.with_keyspaces(2);
        }
        if clocks.are_bounds_true {
            profile.wall_error_s = 0;
            profile.drift_ppm = profile.drift_ppm.min(keyspace::times::DRIFT_PPM_MAX.into());
            profile.clocks_stop_in_pauses = false;
        }
    }

    /// Draws a plan with the given parameters.
    #[must_use]
    pub fn draw_in(seed: u64, profile: Profile) -> Self {
        let rng = &mut SplitMix64::new(seed ^ 0x91a4);
        let span_us = profile.seconds * 1_000_000;
        let mut events = Vec::new();
        for _ in 0..profile.requests {
            let at_us = rng.below(span_us);
            let client = rng.below(profile.clients);
            let at = rng.below(profile.members + 2);
            let request = ClientRequest::draw(rng, &profile);
            events.push(Planned { at_us, event: Event::Request { client, at, request } });
        }
        for _ in 0..profile.faults {
            let at_us = rng.below(span_us);
            if let Some(fault) = Fault::draw(rng, &profile.fault_weights) {
                events.push(Planned { at_us, event: Event::Fault(fault) });
            }
        }
        for _ in 0..profile.frontend.watches {
            let at_us = rng.below(span_us);
            let at = rng.below(profile.members + 2);
            events.push(Planned {
                at_us,
                event: Event::Watch { at, request: WatchRequest::draw(rng, &profile) },
            });
        }
        // Use separate random numbers, so that adding this feature did not change the other events of a seed.
        let rng = &mut SplitMix64::new(seed ^ 0x7e45_1046);
        for _ in 0..profile.versions.upgrades {
            let at_us = rng.below(span_us);
            let fault = Fault::Upgrade { at: rng.below(profile.members), for_us: while_us(rng) };
            events.push(Planned { at_us, event: Event::Fault(fault) });
        }
        if profile.versions.is_rolling {
            events.extend(upgrades::rolling_upgrade(seed, profile.members, span_us));
        }
        let rng = &mut SplitMix64::new(seed ^ 0x0570_9935);
        for _ in 0..rng.below(6) {
            let at_us = rng.below(span_us);
            let fault = Fault::Stop { at: rng.below(profile.members), for_us: while_us(rng) };
            events.push(Planned { at_us, event: Event::Fault(fault) });
        }
        let rng = &mut SplitMix64::new(seed ^ 0x9015_0000);
        if profile.faults > 0 && rng.below(4) == 0 {
            let (at_us, range, first) =
                (rng.below(span_us), rng.below(64), rng.below(profile.members));
            for at in first..=first + rng.below(3) {
                let fault = Fault::Poison { at, range, for_us: while_us(rng) };
                events.push(Planned { at_us, event: Event::Fault(fault) });
            }
        }
        let rng = &mut SplitMix64::new(seed ^ 0x05e4_5a07);
        let changes_of_users = if rng.below(4) == 0 { profile.requests / 10 } else { 0 };
        for _ in 0..changes_of_users {
            let (at_us, at) = (rng.below(span_us), rng.below(profile.members + 2));
            // A client of its own, so that the others send as many requests as without it.
            let (client, request) = (profile.clients, ClientRequest::draw_users(rng));
            events.push(Planned { at_us, event: Event::Request { client, at, request } });
        }
        events.sort_by_key(|planned| planned.at_us);
        Self { seed, profile, events }
    }
}

impl WatchRequest {
    fn draw(rng: &mut SplitMix64, profile: &Profile) -> Self {
        let from = rng.below(profile.keys);
        let mut one_in = |chance: u64| rng.below(chance) == 0;
        let (single, prev, progress) = (one_in(3), one_in(2), one_in(2));
        let (no_put, no_delete, fragment) = (one_in(8), one_in(8), one_in(2));
        let (bounded, past) = (one_in(2), one_in(2));
        Self {
            from: if single || bounded { from } else { 0 },
            single,
            to: bounded.then(|| from + 1 + rng.below(profile.keys)),
            back: past.then(|| signed(rng, -5, 60)),
            prev,
            progress,
            no_put,
            no_delete,
            fragment,
        }
    }
}

impl ClientRequest {
    /// Draws a change of users or roles. There are few names, so that most changes find their user and role.
    pub(crate) fn draw_users(rng: &mut SplitMix64) -> Self {
        let change = match rng.below(10) {
            0 | 1 => UserChange::AddUser,
            2 | 3 => UserChange::AddRole,
            4 | 5 => UserChange::GrantRole,
            6 | 7 => UserChange::GrantPermission { key: rng.below(5) },
            8 => UserChange::DeleteUser,
            _ => UserChange::DeleteRole,
        };
        Self::Users { change, user: rng.below(2), role: rng.below(2) }
    }

    fn draw(rng: &mut SplitMix64, profile: &Profile) -> Self {
        let RequestWeights {
            put,
            get,
            get_old,
            list,
            delete,
            delete_range,
            cas,
            txn,
            compact,
            grant,
            revoke,
            keep_alive,
            time_to_live,
        } = profile.request_weights;
        let kind = pick(
            rng,
            &[
                put,
                get,
                get_old,
                list,
                delete,
                delete_range,
                cas,
                txn,
                compact,
                grant,
                revoke,
                keep_alive,
                time_to_live,
            ],
        );
        let key = rng.below(profile.keys);
        let other = rng.below(profile.keys);
        let coin = rng.below(2) == 0;
        let lease = rng.below(5);
        let span =
            |rng: &mut SplitMix64| (rng.below(4) > 0).then_some(key + rng.below(profile.keys + 1));
        match kind {
            0 => {
                let lease = (rng.below(4) == 0).then_some(lease);
                Self::Put { key, lease, prev: coin, bytes: rng.below(profile.value_bytes_max + 1) }
            }
            1 => Self::Get { key, serializable: rng.below(3) == 0 },
            2 => Self::GetOld { key, back: signed(rng, -2, 30) },
            3 => Self::List {
                from: key,
                to: span(rng),
                limit: if coin { 0 } else { signed(rng, 1, 5) },
                serializable: rng.below(3) == 0,
                count: rng.below(4) == 0,
                back: (rng.below(3) == 0).then(|| signed(rng, 0, 20)),
            },
            4 => Self::Delete { key, prev: coin },
            5 => Self::DeleteRange { from: key, to: span(rng), prev: coin },
            6 => Self::Cas { key, stale: rng.below(4) == 0 },
            7 => Self::Txn { key, other, version: signed(rng, 0, 3) },
            8 => Self::Compact { back: signed(rng, -1, 20) },
            9 => Self::Grant { lease, ttl_s: signed(rng, 1, 8) },
            10 => Self::Revoke { lease },
            11 => Self::KeepAlive { lease },
            _ => Self::TimeToLive { lease },
        }
    }
}

/// The weights of all faults, in the order in which `Fault::draw` uses them.
fn shares(weights: &FaultWeights) -> [Weight; 23] {
    let FaultWeights {
        kill,
        power_cut,
        power_cut_all,
        pause,
        partition,
        one_way,
        bridge,
        isolate_leader,
        heal,
        slow_disk,
        full_disk,
        io_error,
        rot,
        clock_jump,
        move_leader,
        add_learner,
        promote,
        add_voter,
        remove,
        memtable_flush,
        wipe,
        cut_watches,
        misread,
    } = *weights;
    [
        kill,
        power_cut,
        power_cut_all,
        pause,
        partition,
        one_way,
        bridge,
        isolate_leader,
        heal,
        slow_disk,
        full_disk,
        io_error,
        rot,
        clock_jump,
        move_leader,
        add_learner,
        promote,
        add_voter,
        remove,
        memtable_flush,
        wipe,
        cut_watches,
        misread,
    ]
}

impl Fault {
    fn draw(rng: &mut SplitMix64, weights: &FaultWeights) -> Option<Self> {
        let at = rng.below(8);
        let for_us = while_us(rng);
        Some(match pick(rng, &shares(weights)) {
            0 => Self::Kill { at, for_us },
            1 => Self::PowerCut { at, for_us, after_changes: rng.below(12) },
            2 => Self::PowerCutAll { for_us },
            3 => Self::Pause { at, for_us },
            4 => Self::Partition { side: 1 + rng.below(126) },
            5 => Self::OneWay { from: at, to: rng.below(8) },
            6 => Self::Bridge { at, side: 1 + rng.below(126) },
            7 => Self::IsolateLeader,
            8 => Self::Heal,
            9 => Self::SlowDisk { at, for_us, sync_us: while_us(rng) },
            10 => Self::FullDisk { at, for_us, left_bytes: rng.below(10_000) },
            11 => Self::IoError { at, after_changes: rng.below(30), for_us },
            12 => {
                let mask = u8::try_from(1 + rng.below(255)).unwrap_or(1);
                Self::Rot { at, byte: rng.next_u64(), mask, for_us }
            }
            13 => Self::ClockJump {
                at,
                wall_s: signed(rng, -100_000, 100_000),
                monotonic_us: if rng.below(2) == 0 { 0 } else { while_us(rng) },
            },
            14 => Self::MoveLeader { to: at },
            15 => Self::AddLearner,
            16 => Self::Promote { at },
            17 => Self::AddVoter,
            18 => Self::Remove { at },
            19 => Self::MemtableFlush { at },
            20 => Self::Wipe { at },
            21 => Self::CutWatches { at },
            _ => Self::Misread {
                at,
                after_reads: rng.below(16),
                further: (rng.below(2) == 0).then(|| 64 * (1 + rng.below(64))),
                for_us: (rng.below(4) > 0).then_some(for_us),
            },
        })
    }
}
