//! Statistics of a run.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::process::RequestId;

/// Statistics of a run. Messages of a process to itself are not counted, except in `delivered`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// The number of messages that were sent.
    pub sent: u64,
    /// The number of messages that were sent, by type.
    pub sent_by_kind: BTreeMap<String, u64>,
    /// The number of arrivals. A duplicated message counts twice.
    pub delivered: u64,
    /// The number of lost messages.
    pub lost: u64,
    /// The number of duplicated messages.
    pub duplicated: u64,
    /// The number of writes to disks.
    pub persisted: u64,
    /// The number of decisions of all processes.
    pub decided: u64,
    /// The client requests, and the time at which they were sent, in microseconds.
    pub asked: BTreeMap<RequestId, u64>,
    /// The requests that were executed ([`crate::process::Process::is_done`]). Refused requests are not included.
    pub replied: BTreeMap<RequestId, Replied>,
    /// The number of requests that were refused.
    #[serde(default)]
    pub refused: u64,
}

/// The latency of a response. It is measured in the same way for all protocols: from the arrival of the request at a
/// process until the response is back at that process. If another process responds, the mean delay of a message is
/// added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replied {
    /// The latency in microseconds.
    pub after_us: u64,
    /// The number of consecutive messages before the response: the longest chain from the request to the process that
    /// responds, and the way back.
    pub messages: u64,
}

impl Tally {
    pub(super) fn asked(&mut self, id: RequestId, at_us: u64) {
        self.asked.insert(id, at_us);
    }

    pub(super) fn replied(&mut self, id: RequestId, at_us: u64, messages: u64) {
        if let Some(asked_us) = self.asked.get(&id) {
            let replied = Replied { after_us: at_us.saturating_sub(*asked_us), messages };
            self.replied.entry(id).or_insert(replied);
        }
    }

    pub(super) fn sent(&mut self, kind: &'static str) {
        self.sent += 1;
        if let Some(count) = self.sent_by_kind.get_mut(kind) {
            *count += 1;
        } else {
            self.sent_by_kind.insert(kind.to_owned(), 1);
        }
    }

    /// The number of messages of this type that were sent.
    #[must_use]
    pub fn of_kind(&self, kind: &str) -> u64 {
        self.sent_by_kind.get(kind).copied().unwrap_or(0)
    }
}
