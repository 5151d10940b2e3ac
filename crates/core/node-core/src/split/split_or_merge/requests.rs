//! Asks the catalog for automatic splits and merges. A request may be lost or ignored, so leaders resend it while its reason remains.

use std::time::Duration;

use bytes::Bytes;
use catalog::{BOUNDARY_BYTES_MAX, Catalog as _, SplitMergeReason, SplitMergeRequest};
use keyspace::Error;
use keyspace::split::{DataSpan, RangeRow};
use multiraft::RangeId;
use mvcc::engine::Engine;

use super::merges::{Boundary, RangeFacts};
use super::policy::SizeStep;
use crate::range::table::state_error;
use crate::shards::Notice;
use crate::{Fatal, Origin, Shard, TaskKind};

impl<E: Engine> Shard<E> {
    /// Checks the sizes of the ranges that this shard leads.
    pub(crate) fn request_splits_and_merges(&mut self, now: Duration) -> Result<(), Fatal> {
        let disk_bytes = self.shared.node.disk_bytes;
        let due = self
            .groups
            .iter()
            .filter(|(_, group)| group.serving && group.split_policy.asks_at <= now);
        let limits: Vec<_> = due
            .filter_map(|(range, group)| Some((range, group.split_policy.bytes_max(disk_bytes)?)))
            .collect();
        for (range, bytes_max) in limits {
            if self.groups[range].is_sequencer() {
                for span in self.idle_ranges(now, range, bytes_max).map_err(state_error)? {
                    self.request_split_or_merge(
                        now,
                        range,
                        span.start,
                        span.version,
                        SplitMergeReason::Idle,
                    )?;
                }
            } else {
                self.check_size(now, range, bytes_max)?;
            }
        }
        Ok(())
    }

    fn check_size(&mut self, now: Duration, range: RangeId, bytes_max: u64) -> Result<(), Fatal> {
        let group = self.groups.get_mut(range).expect("the range is awake");
        let bytes = group.size_bytes_near(|bytes| bytes > bytes_max).map_err(state_error)?;
        self.sizes.observe_range(range, bytes, bytes_max, group.split_policy.is_indivisible);
        group.split_policy.observe_size(now, bytes, bytes_max);
        // A compaction may be about to make the range small again.
        if bytes <= bytes_max || (group.machine.state().has_garbage() && bytes / 2 <= bytes_max) {
            return Ok(());
        }
        let state = group.machine.view();
        let memtable_bytes = group.memtable_bytes();
        let version = state.span_version();
        match group.split_policy.size_step(bytes.saturating_sub(memtable_bytes)) {
            SizeStep::Write if memtable_bytes > bytes_max / 8 => self.write_soon(range),
            SizeStep::Rest | SizeStep::Write => {}
            SizeStep::Split(key) => {
                self.request_split_or_merge(now, range, key, version, SplitMergeReason::Size)?
            }
            SizeStep::Search => {
                group.used_at = now;
                let search = move || state.middle_key(BOUNDARY_BYTES_MAX);
                let mut turn = self.turn(range).expect("the range is awake");
                turn.spawn(TaskKind::Urgent, Origin::None, search, move |turn, _, middle| {
                    if turn.group.machine.view().span_version() == version {
                        turn.group.split_policy.found(middle.map_err(state_error)?);
                    }
                    Ok(())
                });
            }
        }
        Ok(())
    }

    /// On the leader of a sequencer: the data ranges that should merge into their left neighbours.
    fn idle_ranges(
        &mut self,
        now: Duration,
        sequencer: RangeId,
        bytes_max: u64,
    ) -> Result<Vec<DataSpan>, Error> {
        let catalog = self.catalog();
        let group = self.groups.get_mut(sequencer).expect("the sequencer is awake");
        let (Some(layout), Some(replica)) =
            (group.machine.layout(), group.range_role.sequencer_mut())
        else {
            return Ok(Vec::new());
        };
        let state = group.machine.view();
        let mut ranges = Vec::new();
        for id in layout.ranges().iter().map(DataSpan::id) {
            let row @ RangeRow { revision, size_bytes, keys, decided, .. } =
                RangeRow::of(&state, id)?;
            let has_events = revision >= row.protected_from();
            ranges.push(RangeFacts { id, size_bytes, keys, has_events, decided: decided.index });
        }
        replica.merge_policy.observe(now, ranges);

        // Queued merges will change the sizes, so further ones could make a range too large.
        let queue =
            catalog.keyspace(group.keyspace_id)?.unwrap_or_default().splits_and_merges.queue;
        if queue.iter().any(|request| request.is_merge) {
            return Ok(Vec::new());
        }
        let boundary = |id| {
            Ok::<_, Error>(match catalog.descriptor(id)? {
                Some(range) if range.is_automatic && range.is_for_load => Boundary::Load,
                Some(range) if range.is_automatic => Boundary::Size,
                _ => Boundary::Fixed,
            })
        };
        let election_timeout = self.shared.config.replica.election_timeout;
        let merges = replica.merge_policy.choose(bytes_max, election_timeout, boundary)?;
        // A sequencer that hibernates forgets its observations.
        if merges.has_waiting {
            group.used_at = now;
        }
        Ok(merges.due.into_iter().filter_map(|id| layout.range(id).cloned()).collect())
    }

    fn request_split_or_merge(
        &mut self,
        now: Duration,
        range: RangeId,
        key: Bytes,
        span_version: u64,
        reason: SplitMergeReason,
    ) -> Result<(), Fatal> {
        let Some((placed, group)) = self.placed(range)?.zip(self.groups.get_mut(range)) else {
            return Ok(());
        };
        group.used_at = now;
        group.split_policy.asks_at = now + self.shared.config.replica.election_timeout;
        let keyspace = placed.keyspace.id().0;
        let is_merge = reason == SplitMergeReason::Idle;
        assert_eq!(
            is_merge,
            group.is_sequencer(),
            "P2: a sequencer asks for merges, and a range with keys for splits"
        );
        let request = SplitMergeRequest {
            keyspace,
            key,
            is_merge,
            reason: reason.into(),
            span_version,
            ..SplitMergeRequest::default()
        };
        self.notify(now, Notice::Ask(Box::new(request.into())));
        Ok(())
    }
}
