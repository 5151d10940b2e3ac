//! The size of a range, which counts for the quota of its keyspace.
//!
//! To measure the rows of a range, the core reads the index of every file that contains some. That is too slow after each
//! memtable flush of a thousand ranges. So it keeps an upper bound, and measures only when the bound reaches the quota, or
//! when an operator asks. The leader of a data range always needs the exact size, so its jobs measure on their own thread.
//!
//! No size here includes what the range [keeps](mvcc::protected) for a backup. That has its own limit.

use keyspace::split::Totals;
use keyspace::{Error, Request, Response};
use multiraft::RangeId;
use mvcc::engine::Engine;
use mvcc::{ReadError, State};
use proto::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use raft::RoleKind;

use crate::range::Group;
use crate::{ENGINE_BYTES_A_BYTE, Shard};

/// The size of a range's rows in the state engine, without compression.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum RowBytes {
    #[default]
    Unknown,
    AtMost(u64),
    Exactly(u64),
}

impl RowBytes {
    /// Updates the size after the range has written the frozen memtable of `state`, and reads from a new snapshot of the engine.
    pub(crate) fn add<E: Engine>(&mut self, state: &State<E>) {
        *self = match *self {
            Self::AtMost(bytes) | Self::Exactly(bytes)
                if !state.is_writing_span_deletions() && !state.has_protected_versions() =>
            {
                Self::AtMost(bytes + ENGINE_BYTES_A_BYTE * state.frozen_bytes() as u64)
            }
            _ => Self::Unknown,
        };
    }
}

impl<E: Engine> Group<E> {
    /// The part of the size that is in the memtables.
    pub(crate) fn memtable_bytes(&self) -> u64 {
        let state = self.machine.state();
        state.memtable_bytes().saturating_sub(state.protected_memtable_bytes()) as u64
    }

    /// Whether the range tells its sequencer its exact size after each job.
    pub(crate) fn reports_size(&self) -> bool {
        self.is_data_range() && self.role == RoleKind::Leader
    }

    /// The size of the rows and the memtables, in bytes.
    pub(crate) fn size_bytes(&mut self) -> Result<u64, Error> {
        let state = self.machine.state();
        let rows = match self.row_bytes {
            RowBytes::Exactly(bytes) => bytes,
            _ => {
                let all = state.row_bytes().map_err(ReadError::from)?;
                let protected = state.protected_row_bytes().map_err(ReadError::from)?;
                all.saturating_sub(protected + keyspace::times::compacted_bytes(&state.view())?)
            }
        };
        self.row_bytes = RowBytes::Exactly(rows);
        Ok(rows + self.memtable_bytes())
    }

    /// The size, or an upper bound if that is cheaper and not `is_large`.
    pub(crate) fn size_bytes_near(&mut self, is_large: impl Fn(u64) -> bool) -> Result<u64, Error> {
        let memtable_bytes = self.memtable_bytes();
        match self.row_bytes {
            RowBytes::AtMost(rows) if !is_large(rows + memtable_bytes) => Ok(rows + memtable_bytes),
            _ => self.size_bytes(),
        }
    }

    /// Tells the state machine its size, precisely enough to decide on this request.
    pub(crate) fn observe_size(&mut self, request: &Request) -> Result<(), Error> {
        let limits = &self.machine.config().limits;
        let Some(quota_bytes) = limits.quota_bytes else { return Ok(()) };
        let growth_bytes =
            request.growth_bytes_max(limits).saturating_add(self.machine.in_flight_bytes());
        // The sizes of other ranges count, too.
        let is_split = self.is_split();
        let bytes = self.size_bytes_near(|bytes| {
            is_split || bytes >= quota_bytes.saturating_sub(growth_bytes)
        })?;
        self.machine.observe_size(bytes - self.uncounted_bytes());
        Ok(())
    }

    /// Whether an alarm is active. A split keyspace keeps its alarms in the sequencer.
    pub(crate) fn has_alarm(&self, alarm: AlarmType) -> Result<bool, Error> {
        Ok(!self.alarms(alarm)?.is_empty())
    }

    /// The active alarms of one kind.
    pub(crate) fn alarms(&self, alarm: AlarmType) -> Result<Vec<AlarmMember>, Error> {
        self.alarms_in(&self.machine.view(), alarm)
    }

    fn alarms_in(&self, state: &mvcc::View, alarm: AlarmType) -> Result<Vec<AlarmMember>, Error> {
        let request = Request::Alarm(AlarmRequest { alarm: alarm.into(), ..Default::default() });
        match keyspace::read(state, &request, &self.machine.config().limits)? {
            Response::Alarm(list) => Ok(list.alarms),
            _ => unreachable!("a response has the type of its request"),
        }
    }

    /// The part of the size that does not count for the quota. The memtable of a sequencer consists mostly of decisions that it has
    /// forgotten again.
    pub(crate) fn uncounted_bytes(&self) -> u64 {
        self.range_role.sequencer().map_or(0, |_| self.memtable_bytes())
    }
}

impl<E: Engine> Shard<E> {
    /// A compaction frees space only after the next memtable flush. Begins one now if the keyspace uses half of its quota or has the
    /// alarm `NOSPACE`, because its clients may be waiting for that space. The size alone is not enough: it falls as soon as the
    /// first data ranges have freed their part. The core calls this regularly for each awake range.
    pub(crate) fn free_compacted_space(&mut self, range: RangeId) -> Result<(), Error> {
        let group = &self.groups[range];
        let state = group.machine.state();
        let quota_bytes = group.machine.config().limits.quota_bytes;
        let is_unwritten = state.collected() < state.compacted() && !state.has_garbage();
        if !is_unwritten {
            return Ok(());
        }
        let Some(quota_bytes) = quota_bytes else { return Ok(()) };
        let first = group.first_view(&self.shared.writes).unwrap_or_else(|| state.view());
        let has_alarm = !group.alarms_in(&first, AlarmType::Nospace)?.is_empty();
        let is_large = |bytes| bytes >= quota_bytes / 2;
        let group = self.groups.get_mut(range).expect("the range is awake");
        if has_alarm
            || is_large(Totals::of(&first)?.size_bytes)
            || is_large(group.size_bytes_near(is_large)?)
        {
            self.write_soon(range);
        }
        Ok(())
    }
}
