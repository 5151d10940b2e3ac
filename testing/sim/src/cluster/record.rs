//! Records all events as data, for traces. This never affects the simulation. It does nothing without
//! [`Detail::Data`](crate::Detail::Data), and uses no random numbers.
//!
//! Caveat: A trace shows only the consensus of the catalog's range.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::NodeId;
use raft::{LogIndex, LogPosition, Raft};

use super::Cluster;
use super::catalog::Catalog;
use super::host::Host;
use super::net::{Fate, Link};
use crate::trace::{ProcessStatus, RaftStatus, TraceEventKind};

/// The last recorded state. Only changes are recorded.
#[derive(Default)]
pub(crate) struct Recorded {
    /// The number of frames and snapshots that were sent.
    frames: u64,
    /// The frames whose messages were recorded.
    with_messages: BTreeSet<u64>,
    raft: BTreeMap<NodeId, RaftStatus>,
    statuses: BTreeMap<NodeId, ProcessStatus>,
    cut: BTreeSet<Link>,
}

/// The name of a member in traces. Ids of added members have 64 bits, which some JSON parsers cannot represent as a
/// number.
fn name(id: NodeId) -> String {
    format!("n{:x}", id.0)
}

fn micros(at: Duration) -> u64 {
    u64::try_from(at.as_micros()).unwrap_or(u64::MAX)
}

impl Cluster {
    /// Returns a new frame number.
    pub(super) fn next_frame_number(&mut self) -> u64 {
        self.recorded.frames += 1;
        self.recorded.frames
    }

    /// Records the status of a member if it has changed.
    pub(super) fn record_raft_status(&mut self, id: NodeId) {
        if !self.trace.wants_data() {
            return;
        }
        let host = &self.hosts[&id];
        let Some(raft) = host.raft() else { return };
        let status = RaftStatus {
            role: format!("{:?}", raft.role()).to_lowercase(),
            term: raft.term().0,
            vote: raft.vote().map(|vote| name(NodeId(vote.get()))),
            commit: raft.committed().0,
            durable: durable(host, raft),
            last: raft.last().index.0,
        };
        if self.recorded.raft.get(&id) != Some(&status) {
            self.recorded.raft.insert(id, status.clone());
            self.trace
                .record(self.now, || TraceEventKind::Consensus { member: name(id), raft: status });
        }
    }

    /// Records the processes that are running, and the links that are interrupted, if they have changed.
    pub(super) fn record_changes(&mut self) {
        if !self.trace.wants_data() {
            return;
        }
        for (&id, host) in &self.hosts {
            let status = status(host, self.now);
            if self.recorded.statuses.insert(id, status) != Some(status) {
                self.trace.record(self.now, || TraceEventKind::Status { member: name(id), status });
            }
        }
        if *self.net.blocked() != self.recorded.cut {
            self.recorded.cut = self.net.blocked().clone();
            let cut = self.recorded.cut.iter().map(|&(from, to)| (name(from), name(to)));
            self.trace.record(self.now, || TraceEventKind::Links { cut: cut.collect() });
        }
    }

    /// Records the messages in a frame, and whether it is lost if this is known.
    pub(super) fn record_messages(
        &mut self,
        frame: u64,
        (from, to): Link,
        messages: &[raft::Message],
        fate: Option<&Fate>,
    ) {
        if self.trace.wants_data() && !messages.is_empty() {
            self.recorded.with_messages.insert(frame);
        }
        let lost_us = fate.filter(|fate| fate.lost).map(|fate| micros(fate.due));
        for raft::Message { term, body, .. } in messages {
            self.trace.record(self.now, || TraceEventKind::Message {
                frame,
                from: name(from),
                to: name(to),
                term: term.0,
                text: format!("{body:?}").chars().take(300).collect(),
                lost_us,
            });
        }
    }

    /// Records that a snapshot is being sent.
    pub(super) fn record_snapshot(&mut self, frame: u64, (from, to): Link, term: u64) {
        if self.trace.wants_data() {
            self.recorded.with_messages.insert(frame);
        }
        self.trace.record(self.now, || TraceEventKind::Message {
            frame,
            from: name(from),
            to: name(to),
            term,
            text: "Snapshot".to_owned(),
            lost_us: None,
        });
    }

    /// Records the arrival of a frame.
    pub(super) fn record_arrival(&mut self, frame: u64, accepted: bool) {
        if !self.recorded.with_messages.contains(&frame) {
            return;
        }
        self.trace.record(self.now, || TraceEventKind::Arrives { frame, accepted });
    }
}

/// The last entry of the log that is on disk. The disk may also contain entries that were overwritten later.
fn durable(host: &Host, raft: &Raft) -> u64 {
    let indices = (raft.truncated().index.0..=raft.last().index.0).rev().map(LogIndex);
    let mut positions =
        indices.filter_map(|index| Some(LogPosition { index, term: raft.term_at(index)? }));
    positions
        .find(|position| host.mirror.latest(Catalog::RANGE).holds(*position))
        .map_or(0, |position| position.index.0)
}

fn status(host: &Host, now: Duration) -> ProcessStatus {
    match host.is_up() {
        true if host.paused_until > now => ProcessStatus::Paused,
        true => ProcessStatus::Up,
        false if host.removed => ProcessStatus::Removed,
        false if host.corrupt => ProcessStatus::Lost,
        false => ProcessStatus::Down,
    }
}
