//! Cleaning: frees the oldest segment by writing its live records again at the end of the log.
//!
//! The log frees its segments in order. Without cleaning, a single entry of a group that lags behind would keep the
//! oldest segment and all segments after it. Cleaning begins when the log has at least
//! [`Options::segments_min`](super::Options) full segments, and one of these is true:
//!
//! - At most an eighth of the oldest segment is live.
//! - Less than half of the whole log is live. Then cleaning frees at least as much as it writes. So the log is at
//!   most about twice as large as its live records, and writes at most about twice as much as was appended.
//!
//! INVARIANT: segments are cleaned and freed from the oldest to the newest. A record that makes others obsolete (an
//! overwriting entry, a truncation, a forget record) is behind all of them in the log. So it exists as long as any of
//! them does, and replaying the log cannot bring obsolete records back.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};

use raft::LogIndex;
use raft::multi::GroupId;
use vfs::{Disk, DiskFile};

use super::Log;
use super::error::{AppendError, Failed};
use super::format::Record;

/// After this many syncs, the log does a step of cleaning without a budget, so that it cannot grow without limit.
const POSTPONED_MAX: u32 = 8;

/// The groups whose records are still to be carried out of a segment.
#[derive(Debug, Default)]
pub(super) struct Cleaning {
    segment: u64,
    groups: VecDeque<GroupId>,
    /// The number of syncs since the last step that had no budget for one.
    postponed: u32,
}

impl<D: Disk> Log<D> {
    /// Does a step of cleaning if it is worthwhile, and if the budget for background work allows it.
    pub(super) fn clean_within_budget(&mut self) -> Result<(), Failed> {
        if !self.worth_cleaning(self.first_needed(), false) {
            return Ok(());
        }
        if !self.options.pacer.try_resume() && self.cleaning.postponed < POSTPONED_MAX {
            self.cleaning.postponed += 1;
            return Ok(());
        }
        self.cleaning.postponed = 0;
        self.clean_step(false).inspect(|()| self.options.pacer.charge())
    }

    /// Carries up to `step_bytes` out of the oldest segment, if cleaning it is worthwhile. The next sync makes the
    /// copies durable. `pressed` means that the disk is full.
    pub(super) fn clean_step(&mut self, pressed: bool) -> Result<(), Failed> {
        let first = self.first_needed();
        if !self.worth_cleaning(first, pressed) {
            return Ok(());
        }
        if self.cleaning.segment != first || self.cleaning.groups.is_empty() {
            self.plan_cleaning(first);
        }
        self.begin_unit();
        let mut left = u64::from(self.options.step_bytes);
        while let Some(&group) = self.cleaning.groups.front() {
            let (used, done) = self.carry_group(group, first, left)?;
            left = left.saturating_sub(used);
            if done {
                self.cleaning.groups.pop_front();
            }
            if left == 0 {
                break;
            }
        }
        match self.prepare_space(false) {
            Ok(()) => {
                self.stats.carried_bytes += self.unit.bytes();
                self.write_unit()
            }
            // Retry in a later sync: truncations may free space before that.
            Err(AppendError::Full { .. } | AppendError::TooLarge { .. }) => {
                self.cleaning.groups.clear();
                Ok(())
            }
            Err(AppendError::Failed(failed)) => Err(failed),
        }
    }

    fn worth_cleaning(&self, first: u64, pressed: bool) -> bool {
        let full = self.tail.segment - first;
        let state = self.shared.state.read().unwrap_or_else(PoisonError::into_inner);
        if pressed {
            // Only half of the free space counts, because a carried record may not fit into the rest of a segment.
            let fits = state.index.live_bytes_of(first) < self.segments.left_bytes(self.tail) / 2;
            return full > 0 && fits;
        }
        if full < self.options.segments_min as u64 {
            return false;
        }
        let segment_bytes = u64::from(self.options.segment_bytes);
        state.index.live_bytes_of(first) <= segment_bytes / 8
            || state.index.live_bytes() < full * segment_bytes / 2
    }

    fn plan_cleaning(&mut self, segment: u64) {
        let mut state = self.shared.write();
        let concerned = state.index.groups.iter_mut().filter_map(|(id, group)| {
            let in_state = group.state.is_some_and(|place| place.at.segment == segment);
            let in_places = group.may_reach_back_to(segment)
                && group.oldest_segment().is_some_and(|oldest| oldest <= segment);
            (in_state || in_places).then_some(*id)
        });
        let groups = concerned.collect();
        drop(state);
        self.cleaning = Cleaning { segment, groups, postponed: 0 };
    }

    /// Adds the live records that `id` has in `segment` to the unit: at least one, and no more after `bytes_max` is
    /// reached. Returns the number of bytes, and whether these were all records.
    fn carry_group(
        &mut self,
        id: GroupId,
        segment: u64,
        bytes_max: u64,
    ) -> Result<(u64, bool), Failed> {
        let shared = Arc::clone(&self.shared);
        let state = shared.state.read().unwrap_or_else(PoisonError::into_inner);
        let Some(group) = state.index.groups.get(&id) else { return Ok((0, true)) };
        let mut used = 0;
        if let Some(place) = group.state.filter(|place| place.at.segment == segment) {
            self.unit.carry_state(id, group.hard_state, group.truncated);
            used += u64::from(place.bytes);
        }
        let mut buffer = Vec::new();
        for (index, place) in (group.truncated.index.0 + 1..).zip(&group.places) {
            if place.at.segment != segment {
                continue;
            }
            if used >= bytes_max {
                return Ok((used, false));
            }
            buffer.resize(place.bytes as usize, 0);
            let read = self.segments.file(segment).read_at(&mut buffer, place.at.offset.into());
            if let Err(error) = read {
                return Err(self.fail("cleaning could not read an entry", &error));
            }
            let record = Record::parse(self.options.log_id, place.at, &buffer).filter(|record| {
                record.header.group == id && record.header.position.index == LogIndex(index)
            });
            let Some(record) = record else {
                let error = std::io::Error::new(
                    std::io::ErrorKind::InvalidData,
                    format!("{id:?} entry {index}, segment {segment}, byte {}", place.at.offset),
                );
                return Err(self.fail("cleaning found a corrupted entry", &error));
            };
            self.unit.carry_entry(&record);
            used += u64::from(place.bytes);
        }
        Ok((used, true))
    }
}
