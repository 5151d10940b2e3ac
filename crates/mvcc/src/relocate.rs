//! Changes which rows of the shared engine belong to a state. The engine does this without copying rows.

use std::sync::Arc;

use bytes::Bytes;

use crate::checkpoint::pending_row;
use crate::engine::partition::Partition;
use crate::engine::{Engine, Table, Write};
use crate::error::ReadError;
use crate::job::{Job, Kind};
use crate::layout::{self, Extent, Mark};
use crate::state::{AppliedMark, State};
use crate::types::KeySpan;

impl<E: Engine> State<Partition<E>> {
    /// Returns a job that replaces all rows of `target` by those of this state, and empties the state's old partition, in
    /// one atomic write. This is how an imported snapshot takes the place of a range's span. Run the job with
    /// [`run_together`](crate::run_together()). Returns `None` if another job is running.
    ///
    /// The span of `target` must contain all keys of this state, and no other state may write to it any more.
    ///
    /// # Panics
    /// If the state is in the partition of `target` already.
    pub fn move_to(&mut self, target: Partition<E>) -> Option<Job<Partition<E>>> {
        assert_ne!(self.engine.number(), target.number(), "the rows do not overlap");
        let reload = self.reload()?;
        let source = std::mem::replace(&mut self.engine, Arc::new(target));
        let filled = Table::ALL.map(|table| self.engine.replaced(table, Some(&source)));
        let emptied = Table::ALL.map(|table| source.replaced(table, None));
        let kind =
            Kind::Move(filled.into_iter().chain(emptied).collect(), self.engine.extent().write());
        Some(Job { engine: Arc::clone(&self.engine), kind, ..reload })
    }

    /// Gives the keys from `key` on to a new state in the unused partition `number`, in one atomic write. Returns the
    /// partitions of the lower and the upper half, in which the caller opens the states. This counts the keys of the
    /// upper half, so it can take long.
    ///
    /// The new state begins at the log entry `applied`, with the revisions of this state and without meta keys. Both
    /// halves read the events of this state, each those of its own keys, until they are compacted.
    ///
    /// # Errors
    /// Those of the engine. Then the caller opens the state again.
    ///
    /// # Panics
    /// If a half would have an empty span, if a job is running, or if the memtable was not written by a checkpoint.
    pub fn split(
        mut self,
        key: Bytes,
        number: u64,
        applied: AppliedMark,
    ) -> Result<[Partition<E>; 2], ReadError> {
        assert_eq!(self.durable(), self.applied(), "the engine contains the whole state");
        let disk = self.reload().expect("no job is running").disk;
        let Extent { span } = self.engine.extent().clone();
        assert!(span.start < key && span.contains(&key), "each half has a span");
        let upper = KeySpan { start: key.clone(), end: span.end };
        let live_keys = self.view().count(&upper, self.revision())?;
        let half = |number, span, mark: Mark| {
            let extent = Extent { span };
            let mut rows =
                vec![extent.write(), Write::Put(Table::Meta, layout::MARK.into(), mark.encode())];
            rows.extend((disk.newest > mark.revision).then(|| pending_row(disk.newest)));
            let partition = Partition::with_extent(Arc::clone(self.engine.inner()), number, extent);
            (partition, rows)
        };
        let rest = Mark { live_keys: disk.mark.live_keys - live_keys, ..disk.mark };
        let lower = half(self.engine.number(), KeySpan::new(span.start, key), rest);
        let upper = half(number, upper, Mark { applied, live_keys, ..disk.mark });
        let mut halves = [&lower, &upper];
        halves.sort_by_key(|(partition, _)| partition.number());
        let given_up = Partition::with_extent(
            Arc::clone(self.engine.inner()),
            self.engine.number(),
            upper.0.extent().clone(),
        );
        let filled = [Table::Latest, Table::Versions, Table::Events]
            .map(|table| upper.0.replaced(table, Some(&given_up)));
        let emptied = [Table::Latest, Table::Versions].map(|table| given_up.replaced(table, None));
        self.engine.inner().write_with(&[&filled[..], &emptied].concat(), &|sink| {
            halves
                .iter()
                .try_for_each(|(partition, rows)| Write::all(rows, &mut partition.inward(sink)))
        })?;
        Ok([lower.0, upper.0])
    }
}
