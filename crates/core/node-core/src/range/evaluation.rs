//! A long evaluation that the core has given to a worker thread.

use std::sync::{Arc, Mutex, PoisonError};

use mvcc::{View, WeakView};

/// The work, until the worker thread or the core takes it. Neither holds the lock for longer than that.
type Unclaimed<T> = Arc<Mutex<Option<Box<dyn FnOnce() -> T + Send>>>>;

fn claim<T>(work: &Unclaimed<T>) -> Option<Box<dyn FnOnce() -> T + Send>> {
    work.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// The core's handle for work that reads a view, and returns `T`. The work may wait in a queue for a long time.
pub(super) struct Evaluation<T> {
    view: WeakView,
    work: Unclaimed<T>,
}

impl<T: 'static> Evaluation<T> {
    /// Also returns the function for the worker thread. It returns `None` if the work was withdrawn before it began.
    pub(super) fn new(
        view: &View,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> (Self, impl FnOnce() -> Option<T> + Send + 'static) {
        let work: Unclaimed<T> = Arc::new(Mutex::new(Some(Box::new(work))));
        let evaluation = Self { view: view.downgrade(), work: Arc::clone(&work) };
        (evaluation, move || claim(&work).map(|work| work()))
    }

    /// The size of the memtables that were flushed since the work was created, and that its view keeps in memory.
    pub(super) fn pinned_bytes(&self) -> usize {
        self.view.flushed_memtables().iter().map(|memtable| memtable.bytes).sum()
    }

    /// Takes the work back, unless a worker thread has begun it. Dropping the result frees its view.
    pub(super) fn withdraw(&self) -> Option<impl Send + use<T>> {
        claim(&self.work)
    }
}

#[cfg(test)]
mod tests {
    use mvcc::engine::mem::MemEngine;

    use super::*;

    #[test]
    fn work_runs_or_is_withdrawn() {
        let state = mvcc::State::open(Arc::new(MemEngine::new())).unwrap();
        let (evaluation, run) = Evaluation::new(&state.view(), || 7);
        assert_eq!(run(), Some(7));
        assert!(evaluation.withdraw().is_none());

        let (evaluation, run) = Evaluation::new(&state.view(), || 7);
        assert!(evaluation.withdraw().is_some());
        assert_eq!(run(), None);
    }
}
