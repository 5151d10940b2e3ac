//! Decides what the log thread appends next, and what it does when the disk is full.
//!
//! Writes are appended in their order. If the log has no space for a write, all later ones wait, too. Truncations do not
//! wait for space for writes, because they free it. This is safe, because the core only truncates entries that are
//! durable.
//!
//! The log thread of a member and the simulator both repeat these steps:
//!
//! 1. Pass the output of the core to the queue.
//! 2. Call [`LogQueue::append_next`] until it returns `None`, and pass [`LogQueue::report`] to the core.
//! 3. If the queue [needs a sync](LogQueue::needs_sync), call [`LogQueue::sync`] and deliver its result.
//! 4. Wait for further output, at most for [`LogQueue::retry_after`].

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use multiraft::{RangeId, WriteId};
use raft::{AfterSync, LogPosition};
use storage::log::{AppendError, Failed, GroupWrite, Log};
use vfs::Disk;

use crate::boot::{self, LivenessLog};
use crate::{DurableWrite, Frames, LogChange};
use crate::{SHARDS_MAX, ShardId};

/// The maximum number of ranges that one write to the log truncates.
const TRUNCATIONS_AT_ONCE: usize = 1000;

/// The pause before a write is retried because the disk is full.
const FULL_PAUSE: Duration = Duration::from_millis(200);

/// A write that is not appended yet. `groups` is empty if it only delays frames until earlier writes are durable.
struct Waiting {
    shard: ShardId,
    id: WriteId,
    groups: Vec<GroupWrite>,
    liveness: Option<Bytes>,
    then: AfterSync<Frames>,
}

/// One atomic write to the log.
pub struct Appended {
    /// What was written. It may be empty.
    pub groups: Vec<GroupWrite>,
    /// The liveness record among `groups`.
    pub liveness: Option<Bytes>,
    /// After an error the member must stop. The write may have reached the disk nevertheless.
    pub result: Result<(), AppendError>,
}

/// The writes that wait for the log.
pub struct LogQueue {
    liveness: LivenessLog,
    /// The last write of each shard.
    last: [Option<WriteId>; SHARDS_MAX],
    writes: VecDeque<Waiting>,
    truncations: BTreeMap<RangeId, LogPosition>,
    /// The writes that the next sync makes durable, and the frames that wait for it.
    unsynced: Vec<(ShardId, WriteId)>,
    after_sync: AfterSync<Frames>,
    needs_sync: bool,
    /// Whether the next sync makes the log as small as possible.
    shrinks: bool,
    /// Whether the log has refused the first waiting write, and what the core knows about this.
    is_full: bool,
    reported_full: bool,
}

impl LogQueue {
    /// An empty queue for the log that contains this liveness record.
    #[must_use]
    pub fn new(liveness: LivenessLog) -> Self {
        Self {
            liveness,
            last: [None; SHARDS_MAX],
            writes: VecDeque::new(),
            truncations: BTreeMap::new(),
            unsynced: Vec::new(),
            after_sync: AfterSync::default(),
            needs_sync: false,
            shrinks: false,
            is_full: false,
            reported_full: false,
        }
    }

    /// Adds a write.
    ///
    /// # Panics
    /// If its id is not higher than that of the last write of its shard.
    pub fn write(&mut self, write: DurableWrite) {
        let DurableWrite { shard, id, changes, groups, liveness, then } = write;
        let last = self.last[shard.0].replace(id);
        assert!(last < Some(id), "the log receives writes in order");
        let convert = |group: multiraft::GroupWrite| GroupWrite {
            reset: group.snapshot.map(|snapshot| snapshot.position),
            entries: group.entries,
            hard_state: group.hard_state,
            ..GroupWrite::new(group.range.group())
        };
        let changes: Vec<_> = changes.into_iter().map(|change| self.change(change)).collect();
        let groups = groups.into_iter().filter(|group| !group.is_empty()).map(convert);
        let record = liveness.clone().map(|bytes| self.liveness.write(bytes));
        self.writes.push_back(Waiting {
            shard,
            id,
            groups: changes.into_iter().chain(groups).chain(record).collect(),
            liveness,
            then,
        });
    }

    fn change(&mut self, (range, change): (RangeId, LogChange)) -> GroupWrite {
        // A later truncation would bring a forgotten group back.
        self.truncations.remove(&range);
        match change {
            LogChange::Begin(position) => boot::begin_log(range, position),
            LogChange::Delete => boot::begin_log(range, boot::TOMBSTONE),
            LogChange::Forget => GroupWrite { forget: true, ..GroupWrite::new(range.group()) },
        }
    }

    /// Adds positions up to which logs may be truncated. A position replaces the earlier, lower one of its range.
    ///
    /// # Panics
    /// If a position is not higher than the waiting one of its range.
    pub fn truncate(&mut self, positions: Vec<(RangeId, LogPosition)>) {
        for (range, position) in positions {
            let earlier = self.truncations.insert(range, position).map(|earlier| earlier.index);
            assert!(earlier < Some(position.index), "a truncation is never taken back");
        }
    }

    /// Lets the next sync make the log as small as possible.
    pub fn shrink(&mut self) {
        self.shrinks = true;
        self.needs_sync = true;
    }

    /// Whether all writes and truncations are appended.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.truncations.is_empty()
    }

    /// Appends the next write, or else some truncations. Returns `None` if there are none, or if none fit.
    pub fn append_next<D: Disk>(&mut self, log: &mut Log<D>) -> Option<Appended> {
        let appended = self.append_write(log).or_else(|| self.append_truncations(log));
        self.needs_sync |= appended.is_some();
        appended
    }

    fn append_write<D: Disk>(&mut self, log: &mut Log<D>) -> Option<Appended> {
        let groups = &self.writes.front()?.groups;
        let result = if groups.is_empty() { Ok(()) } else { log.append(groups) };
        self.is_full = matches!(result, Err(AppendError::Full { .. }));
        if self.is_full {
            return None;
        }
        let Waiting { shard, id, groups, liveness, then } = self.writes.pop_front()?;
        self.unsynced.push((shard, id));
        self.after_sync.add(then, Frames::extend);
        Some(Appended { groups, liveness, result })
    }

    fn append_truncations<D: Disk>(&mut self, log: &mut Log<D>) -> Option<Appended> {
        let write = |(range, &to): (&RangeId, &LogPosition)| GroupWrite {
            truncate_to: Some(to),
            ..GroupWrite::new(range.group())
        };
        let groups: Vec<_> = self.truncations.iter().take(TRUNCATIONS_AT_ONCE).map(write).collect();
        if groups.is_empty() {
            return None;
        }
        let result = log.append(&groups);
        if let Err(AppendError::Full { .. }) = result {
            return None;
        }
        for _ in &groups {
            self.truncations.pop_first();
        }
        Some(Appended { groups, liveness: None, result })
    }

    /// The value for [`NodeInput::LogFull`](crate::NodeInput::LogFull), if it has changed since the last call.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn report(&mut self) -> Option<bool> {
        assert!(!self.is_full || !self.writes.is_empty(), "a refused write waits for space");
        let reported = std::mem::replace(&mut self.reported_full, self.is_full);
        // broken NeverReportsLogSpace: if !self.is_full { return None; }
        (reported != self.is_full).then_some(self.is_full)
    }

    /// Whether [`LogQueue::sync`] has anything to do.
    #[must_use]
    pub fn needs_sync(&self) -> bool {
        self.needs_sync
    }

    /// Makes everything durable that was appended. Returns the frames to send now, and the writes to confirm with
    /// [`Input::LogWritten`](crate::Input::LogWritten), in order.
    ///
    /// # Errors
    /// If the sync fails. The member must stop.
    pub fn sync<D: Disk>(
        &mut self,
        log: &mut Log<D>,
    ) -> Result<(Frames, Vec<(ShardId, WriteId)>), Failed> {
        let synced = if std::mem::take(&mut self.shrinks) { log.free_space() } else { log.sync() }?;
        self.needs_sync = false;
        let frames = std::mem::take(&mut self.after_sync).release(&synced);
        Ok((frames, std::mem::take(&mut self.unsynced)))
    }

    /// When to try again what did not fit into the log. Other programs may free space at any time.
    #[must_use]
    pub fn retry_after(&self) -> Option<Duration> {
        (!self.is_empty()).then_some(FULL_PAUSE)
    }
}
