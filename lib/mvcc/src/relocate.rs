//! Moves a state to another partition of the shared engine. The engine does this without copying rows.

use std::sync::Arc;

use crate::State;
use crate::engine::partition::Partition;
use crate::engine::{Engine, Table};
use crate::job::{Job, Kind};

impl<E: Engine> State<Partition<E>> {
    /// Returns a job that replaces all rows of `target` by those of this state, and empties the state's old partition, in
    /// one atomic write. This is how an imported snapshot takes the place of a range's state. Run the job with
    /// [`run_together`](crate::run_together()). Returns `None` if another job is running.
    ///
    /// No other state may write to `target` any more.
    ///
    /// # Panics
    /// If the state is in the partition of `target` already.
    pub fn move_to(&mut self, target: Partition<E>) -> Option<Job<Partition<E>>> {
        assert_ne!(self.engine.number(), target.number(), "the rows do not overlap");
        let reload = self.reload()?;
        let source = std::mem::replace(&mut self.engine, Arc::new(target));
        let filled = Table::ALL.map(|table| self.engine.replaced(table, &[], Some(&source)));
        let emptied = Table::ALL.map(|table| source.replaced(table, &[], None));
        let kind = Kind::Move(filled.into_iter().chain(emptied).collect());
        Some(Job { engine: Arc::clone(&self.engine), kind, ..reload })
    }
}
