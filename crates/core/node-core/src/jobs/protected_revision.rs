//! Limits what a keyspace keeps for its backup. [`keyspace::protected_revision`] decides; this module adds the state of the disks.

use std::time::Duration;

use catalog::SYSTEM_RANGE;
use keyspace::{Error, Request, protected_revision};
use multiraft::RangeId;
use mvcc::engine::Engine;

use crate::Shard;

/// The entries with which one visit trims the journal of a keyspace. A busy keyspace also trims it with its other entries.
const TRIMS_AT_ONCE: usize = 4;

impl<E: Engine> Shard<E> {
    /// On the leader of a keyspace's first range: ends the wait for a backup that costs too much, and trims the journal.
    pub(super) fn limit_protected_history(
        &mut self,
        now: Duration,
        range: RangeId,
    ) -> Result<(), Error> {
        let Some(group) = self.groups.get_mut(range) else { return Ok(()) };
        if range == SYSTEM_RANGE || group.is_data_range() {
            return Ok(());
        }
        let view = group.machine.view();
        if view.protected_from() < view.compacted() {
            // A range that hibernates would not notice a full disk.
            group.used_at = now;
        }
        if !group.may_propose() {
            return Ok(());
        }
        // Each node with a data range also has a replica of the sequencer.
        let keyspace = group.keyspace_id.0;
        let node = &self.shared.node;
        let is_full = |id| !node.has_space(id) || node.refused_by(id).contains(&keyspace);
        let replica = self.shared.store.replica(range).expect("a group has its replica");
        let is_disk_full = replica.nodes().any(|(_, id)| is_full(id));
        match protected_revision::due_request(&view, is_disk_full)? {
            None => {}
            Some(Request::TrimJournal) => {
                for _ in 0..TRIMS_AT_ONCE {
                    self.ask(now, range, Request::TrimJournal);
                }
            }
            Some(gap) => {
                tracing::warn!(
                    keyspace,
                    is_disk_full,
                    "compaction no longer waits for the backup, which will have a gap"
                );
                self.ask(now, range, gap);
            }
        }
        Ok(())
    }
}
