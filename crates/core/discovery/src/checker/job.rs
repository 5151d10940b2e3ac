//! One run of a check, and its outcome.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::records::{Check, Probe, Record, Status};
use crate::{Limits, State, duration};

/// Consul's timeout for a check that names none.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The time for a connection in a connectivity probe or a confirmation. It allows for one lost SYN (RFC 6298 §2.1).
pub(super) const SHORT_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Identifies a check in its keyspace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckKey {
    pub(super) record: Bytes,
    pub(super) id: Arc<str>,
}

/// One run of a check. It shares the definition with the state.
#[derive(Clone, Debug)]
pub struct Job {
    pub(super) key: CheckKey,
    pub(super) began: Duration,
    record: Arc<Record>,
    node: Arc<Record>,
    /// The time for the whole run.
    pub timeout: Duration,
    /// The part of it in which the name must be resolved, and the host must answer.
    pub connect_timeout: Duration,
}

/// All active checks, in the order of their keys.
pub(super) fn active_checks(state: &State) -> impl Iterator<Item = (CheckKey, &Check)> {
    state.directory().records().iter().flat_map(|(key, record)| {
        let active = record.checks.iter().filter(|check| check.probe().is_some());
        active.map(|check| (CheckKey { record: key.clone(), id: check.id.as_str().into() }, check))
    })
}

/// The address of a node. If that has none, the address of the instance.
fn local_host<'a>(node: &'a Record, record: &'a Record) -> &'a str {
    match &record.service {
        Some(service) if node.node.address.is_empty() => &service.address,
        _ => &node.node.address,
    }
}

impl Job {
    /// `None` if the state has no such active check.
    pub(super) fn new(key: CheckKey, state: &State, limits: &Limits) -> Option<Self> {
        let record = Arc::clone(state.directory().record(&key.record)?);
        let node = Arc::clone(state.directory().node(&record.node.name)?);
        let given = record.check(&key.id)?.probe()?.timeout;
        let timeout = if given.is_zero() { TIMEOUT } else { given };
        let timeout = timeout.min(duration::of_seconds(limits.check_timeout_s_max));
        Some(Self { key, began: Duration::ZERO, record, node, timeout, connect_timeout: timeout })
    }

    fn check(&self) -> &Check {
        self.record.check(&self.key.id).expect("a job is only made for an existing check")
    }

    /// The request.
    #[must_use]
    pub fn probe(&self) -> &Probe {
        self.check().probe().expect("a job is only made for an active check")
    }

    /// The address or host name that `localhost` stands for.
    #[must_use]
    pub fn node_address(&self) -> &str {
        local_host(&self.node, &self.record)
    }

    /// The length of the output that the check keeps, which is at most `bytes_max`.
    #[must_use]
    pub fn output_bytes_max(&self, bytes_max: usize) -> usize {
        self.check().output_bytes_max.map_or(bytes_max, |own| bytes_max.min(own.get()))
    }

    /// The check as it is stored now, unless it was removed or redefined. Then the outcome of this job says nothing about it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn stored<'a>(&self, state: &'a State) -> Option<&'a Check> {
        let record = state.directory().record(&self.key.record)?;
        let node = state.directory().node(&record.node.name)?;
        let check = record.check(&self.key.id)?;
        let has_probe = Arc::ptr_eq(record, &self.record)
            || (check.probe() == Some(self.probe())
                && check.indexes.create == self.check().indexes.create);
        // broken KeepsResultOfOldTarget: let has_probe = true;
        let has_address = (Arc::ptr_eq(node, &self.node) && Arc::ptr_eq(record, &self.record))
            || local_host(node, record) == self.node_address();
        (has_probe && has_address).then_some(check)
    }
}

/// How a run has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The host has answered, if only by refusing the connection. A malformed check is critical, too.
    Found(Status),
    /// No host has answered. The reason may be the network of this node.
    Unreachable,
    /// The keyspace may not check this address.
    Forbidden,
}

impl Verdict {
    pub(super) fn status(self) -> Status {
        match self {
            Self::Found(status) => status,
            Self::Unreachable | Self::Forbidden => Status::Critical,
        }
    }
}

/// What a run has found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// How it has ended.
    pub verdict: Verdict,
    /// The reason, for people.
    pub output: String,
    /// The redirects that it has followed. They count for the rate.
    pub redirects: u32,
}
