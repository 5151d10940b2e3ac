//! The metrics that show the status of the member and its state.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use super::register;
use crate::status::{RaftStatus, ReplicaStatus};

pub(super) struct StatusGauges {
    has_leader: Gauge,
    is_leader: Gauge,
    is_learner: Gauge,
    committed: Counter,
    applied: Counter,
    revision: Gauge,
    compacted: Gauge,
    keys: Gauge<u64, AtomicU64>,
    auth_revision: Gauge<u64, AtomicU64>,
    checks: Counter,
    corrupt_members: Gauge<u64, AtomicU64>,
    corrupt_alarm: Gauge,
}

/// What the metrics show of the state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StateNumbers {
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) keys: u64,
    pub(crate) auth_revision: u64,
    pub(crate) checks: u64,
    pub(crate) corrupt_members: u64,
    pub(crate) has_corrupt_alarm: bool,
}

impl StatusGauges {
    pub(super) fn new(r: &mut Registry) -> StatusGauges {
        StatusGauges {
            has_leader: register(
                r,
                "etcd_server_has_leader",
                "Whether or not a leader is known: 1 is known, 0 is not",
                Gauge::default(),
            ),
            is_leader: register(
                r,
                "etcd_server_is_leader",
                "Whether or not this member leads: 1 if it does, 0 if not",
                Gauge::default(),
            ),
            is_learner: register(
                r,
                "etcd_server_is_learner",
                "Whether or not this member is a learner: 1 if it is, 0 if not",
                Gauge::default(),
            ),
            committed: register(
                r,
                "etcd_server_proposals_committed",
                "Newest log index known to be committed",
                Counter::default(),
            ),
            applied: register(
                r,
                "etcd_server_proposals_applied",
                "Newest log index applied",
                Counter::default(),
            ),
            revision: register(
                r,
                "etcd_debugging_mvcc_current_revision",
                "The newest revision of the store",
                Gauge::default(),
            ),
            compacted: register(
                r,
                "etcd_debugging_mvcc_compact_revision",
                "The oldest revision that can be read",
                Gauge::default(),
            ),
            keys: register(r, "etcd_debugging_mvcc_keys_total", "Number of keys", Gauge::default()),
            auth_revision: register(
                r,
                "etcd_debugging_auth_revision",
                "Increases with each change of a user or a role",
                Gauge::default(),
            ),
            checks: register(
                r,
                "quorate_corruption_checks",
                "Corruption checks of any keyspace in which this node has taken part",
                Counter::default(),
            ),
            corrupt_members: register(
                r,
                "quorate_corrupt_members",
                "Replicas of any keyspace that had wrong data, and are not replaced yet",
                Gauge::default(),
            ),
            corrupt_alarm: register(
                r,
                "quorate_corrupt_alarm",
                "1 if the alarm CORRUPT stops the writes of a keyspace with a replica on this node",
                Gauge::default(),
            ),
        }
    }

    pub(super) fn set(&self, raft_status: RaftStatus, status: &ReplicaStatus, state: StateNumbers) {
        self.has_leader.set(i64::from(raft_status.leader.is_some()));
        self.is_leader.set(i64::from(raft_status.leader == Some(raft_status.member_id)));
        self.is_learner.set(i64::from(raft_status.is_learner));
        self.committed.inner().store(status.committed, Ordering::Relaxed);
        self.applied.inner().store(status.applied, Ordering::Relaxed);
        self.revision.set(state.revision);
        self.compacted.set(state.compacted);
        self.keys.set(state.keys);
        self.auth_revision.set(state.auth_revision);
        self.checks.inner().store(state.checks, Ordering::Relaxed);
        self.corrupt_members.set(state.corrupt_members);
        self.corrupt_alarm.set(i64::from(state.has_corrupt_alarm));
    }
}
