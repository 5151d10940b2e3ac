//! Asks the catalog for automatic splits and merges. A request may be lost or ignored, so leaders repeat it while its reason remains.

use std::time::Duration;

use bytes::Bytes;
use catalog::{BOUNDARY_BYTES_MAX, Catalog as _, ResizeReason, ResizeRequest};
use etcd::Error;
use etcd::split::{DataSpan, MERGED_BYTES_MAX, RangeRow};
use multiraft::RangeId;
use mvcc::engine::Engine;

use super::policy::SizeStep;
use crate::core::range::table::state_error;
use crate::core::shards::Notice;
use crate::core::{Fatal, Origin, Shard, TaskKind};

/// The maximum number of merges that a root asks for at a time.
const MERGES_AT_ONCE: usize = 8;

impl<E: Engine> Shard<E> {
    /// Checks the sizes of the ranges that this shard leads.
    pub(in crate::core) fn request_resizes(&mut self, now: Duration) -> Result<(), Fatal> {
        let disk_bytes = self.shared.node.disk_bytes;
        let due = self
            .groups
            .iter()
            .filter(|(_, group)| group.serving && group.split_policy.asks_at <= now);
        let limits: Vec<_> = due
            .filter_map(|(range, group)| Some((range, group.split_policy.bytes_max(disk_bytes)?)))
            .collect();
        for (range, bytes_max) in limits {
            if self.groups[range].is_root() {
                for span in self.idle_ranges(range, bytes_max).map_err(state_error)? {
                    self.request_resize(now, range, span.start, span.version, ResizeReason::Idle)?;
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
        // A compaction may be about to make the range small again.
        if bytes <= bytes_max || (group.machine.state().has_garbage() && bytes / 2 <= bytes_max) {
            return Ok(());
        }
        let state = group.machine.view();
        let memtable_bytes = group.machine.state().memtable_bytes() as u64;
        let version = state.span_version();
        match group.split_policy.size_step(bytes - memtable_bytes) {
            SizeStep::Write if memtable_bytes > bytes_max / 8 => self.write_soon(range),
            SizeStep::Rest | SizeStep::Write => {}
            SizeStep::Split(key) => {
                self.request_resize(now, range, key, version, ResizeReason::Size)?
            }
            SizeStep::Search => {
                group.used_at = now;
                let search = move || state.middle_key(BOUNDARY_BYTES_MAX);
                let mut turn = self.turn(range).expect("the range is awake");
                turn.spawn(TaskKind::Scan, Origin::None, search, move |turn, _, middle| {
                    if turn.group.machine.view().span_version() == version {
                        turn.group.split_policy.found(middle.map_err(state_error)?);
                    }
                    Ok(())
                });
            }
        }
        Ok(())
    }

    /// Some data ranges that their left neighbours can take (P6). The result must be too small to split again soon.
    fn idle_ranges(&self, root: RangeId, bytes_max: u64) -> Result<Vec<DataSpan>, Error> {
        let machine = &self.groups[root].machine;
        let catalog = self.catalog();
        let state = machine.view();
        let mut found = Vec::new();
        // The size of the left neighbour after the merges so far. The first range has no neighbour.
        let mut left_bytes = None;
        for span in machine.layout().into_iter().flat_map(|layout| layout.ranges()) {
            let RangeRow { revision, compacted, size_bytes, keys, .. } =
                RangeRow::of(&state, span.id())?;
            let Some(left) = left_bytes.replace(size_bytes) else { continue };
            let together = left.saturating_add(size_bytes);
            let is_small =
                keys == 0 || (size_bytes <= MERGED_BYTES_MAX as u64 && together <= bytes_max / 2);
            let has_events = revision >= compacted;
            // The boundaries of operators and of rules remain.
            if is_small
                && !has_events
                && found.len() < MERGES_AT_ONCE
                && catalog.descriptor(span.id())?.is_some_and(|range| range.is_automatic)
            {
                found.push(span.clone());
                left_bytes = Some(together);
            }
        }
        Ok(found)
    }

    /// Ends an interval of the load measurement, before the counts of requests are reset.
    ///
    /// A range is hot if its node is busy, and a quarter of the requests are its own. Otherwise moves suffice. Half of that load is enough
    /// if its leader has already moved away from that of the root.
    pub(in crate::core) fn split_hot_ranges(
        &mut self,
        now: Duration,
        elapsed: Duration,
    ) -> Result<(), Fatal> {
        self.shared.resizing.requests =
            self.groups.values().filter(|group| group.serving).map(|group| group.requests).sum();
        let all = self.shared.resizing.requests + self.shared.others.requests;
        let busy = placement::BUSY_NODE_PER_S * elapsed.as_secs();
        let mut hot = Vec::new();
        for (range, group) in self.groups.iter_mut() {
            let is_busy =
                all >= busy || (2 * all >= busy && !self.ranges.led.contains(&group.first_range()));
            let is_hot = is_busy && group.serving && !group.is_root() && 4 * group.requests >= all;
            if let Some(key) = group.split_policy.end_interval(group.requests, is_hot) {
                hot.push((range, key, group.machine.view().span_version()));
            }
        }
        for (range, key, span_version) in hot {
            self.request_resize(now, range, key, span_version, ResizeReason::Load)?;
        }
        Ok(())
    }

    fn request_resize(
        &mut self,
        now: Duration,
        range: RangeId,
        key: Bytes,
        span_version: u64,
        reason: ResizeReason,
    ) -> Result<(), Fatal> {
        let Some((placed, group)) = self.placed(range)?.zip(self.groups.get_mut(range)) else {
            return Ok(());
        };
        group.used_at = now;
        group.split_policy.asks_at = now + self.shared.config.replica.election_timeout;
        let keyspace = placed.keyspace.id().0;
        let is_merge = reason == ResizeReason::Idle;
        assert_eq!(
            is_merge,
            group.is_root(),
            "P2: a root asks for merges, and a range with keys for splits"
        );
        let request =
            ResizeRequest { keyspace, key, is_merge, reason: reason.into(), span_version };
        self.notify(now, Notice::Ask(Box::new(request.into())));
        Ok(())
    }
}
