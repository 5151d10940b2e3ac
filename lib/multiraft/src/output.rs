//! The output of a store: the work that its driver must do.

use std::collections::BTreeMap;

use raft::{
    AfterSync, Entry, Event, FetchRequest, HardState, Message, Persist, ReadFailed, ReadReady,
    Ready, SendSnapshot, SnapshotMeta,
};

use crate::liveness;
use crate::replica::Replica;
use crate::types::{Envelope, NodeId, RangeId, WriteId};

/// Messages by the node that receives them.
pub type Outbox = BTreeMap<NodeId, Vec<Envelope>>;

/// The part of one group in a [`LogWrite`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupWrite {
    /// The range.
    pub range: RangeId,
    /// The new hard state, if it has changed.
    pub hard_state: Option<HardState>,
    /// A snapshot to install before `entries` are appended. The log then begins after the position of the snapshot.
    pub snapshot: Option<SnapshotMeta>,
    /// Entries to append. They overwrite the log from the first one's index on.
    pub entries: Vec<Entry>,
}

impl GroupWrite {
    /// Whether nothing is written. Such a write only makes messages wait for the writes before it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.hard_state.is_none() && self.snapshot.is_none() && self.entries.is_empty()
    }
}

/// One write to the shared log. It is atomic, and must become durable after all earlier writes. Then the driver calls
/// [`Store::log_written`](crate::Store::log_written).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogWrite {
    /// The number of the write.
    pub id: WriteId,
    /// The writes of the groups.
    pub groups: Vec<GroupWrite>,
    /// The store's new liveness record, which replaces the previous one. The driver must sync it even if it is
    /// unchanged, because the sync proves that the disk works.
    pub liveness: Option<Vec<u8>>,
    /// Messages to send after the sync, which yields the [`Synced`](raft::Synced) that releases them.
    pub then: AfterSync<Outbox>,
    /// Messages of store liveness to send after the sync.
    pub support: AfterSync<Vec<(NodeId, liveness::Message)>>,
}

impl LogWrite {
    pub(crate) fn new(id: WriteId) -> LogWrite {
        LogWrite {
            id,
            groups: Vec::new(),
            liveness: None,
            then: AfterSync::default(),
            support: AfterSync::default(),
        }
    }

    pub(crate) fn add(&mut self, range: RangeId, replica: &Replica, persist: Persist) {
        let Persist { token: _, hard_state, snapshot, entries, then } = persist;
        self.groups.push(GroupWrite { range, hard_state, snapshot, entries });
        self.then.add(then, |outbox, messages| post(outbox, range, replica, messages));
    }
}

/// The work that the driver must do. The parts are independent of each other. But writes must be made in the order of
/// their ids, and entries must be applied in the order of `committed`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Output {
    /// One write to the log for all groups.
    pub write: Option<LogWrite>,
    /// Messages to send immediately.
    pub messages: Outbox,
    /// Messages of store liveness to send immediately.
    pub support: Vec<(NodeId, liveness::Message)>,
    /// Entries to apply.
    pub committed: Vec<(RangeId, Vec<Entry>)>,
    /// Confirmed linearizable reads.
    pub reads: Vec<(RangeId, ReadReady)>,
    /// Linearizable reads that will not be confirmed.
    pub failed_reads: Vec<(RangeId, ReadFailed)>,
    /// Requests for entries that are only in the stored log.
    pub fetch: Vec<(RangeId, FetchRequest)>,
    /// Snapshots to send.
    pub snapshots: Vec<(RangeId, SendSnapshot)>,
    /// Events in the order in which they occurred.
    pub events: Vec<(RangeId, Event)>,
}

impl Output {
    pub(crate) fn add(&mut self, range: RangeId, replica: &Replica, ready: Ready) {
        post(&mut self.messages, range, replica, ready.messages);
        if !ready.committed.is_empty() {
            self.committed.push((range, ready.committed));
        }
        self.reads.extend(ready.reads.into_iter().map(|read| (range, read)));
        self.failed_reads.extend(ready.failed_reads.into_iter().map(|read| (range, read)));
        self.fetch.extend(ready.fetch.into_iter().map(|fetch| (range, fetch)));
        self.snapshots.extend(ready.snapshots.into_iter().map(|send| (range, send)));
        self.events.extend(ready.events.into_iter().map(|event| (range, event)));
    }
}

/// Adds messages to the outbox of the node that receives them. A message to a replica on an unknown node is dropped:
/// either the replica was removed, or its address was not applied here yet. Raft sends the message again if
/// necessary.
fn post(outbox: &mut Outbox, range: RangeId, replica: &Replica, messages: Vec<Message>) {
    for message in messages {
        if let Some(node) = replica.node_of(message.to) {
            outbox.entry(node).or_default().push(Envelope { range, message });
        }
    }
}
