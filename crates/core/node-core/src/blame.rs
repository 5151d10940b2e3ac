//! Tells for which range a thread works, so that the driver can record it when the thread crashes.
//!
//! No decision of the core depends on this value. See `cluster::quarantine` for what follows from a record.

use std::cell::Cell;

use multiraft::RangeId;

thread_local! {
    static RANGE: Cell<Option<RangeId>> = const { Cell::new(None) };
}

/// While this value exists, a crash of its thread counts against a range. Values do not nest: the end of any one ends the blame.
#[derive(Debug)]
pub struct Blame(());

impl Blame {
    /// Blames `range` for a crash of this thread.
    #[must_use]
    pub fn on(range: RangeId) -> Self {
        RANGE.set(Some(range));
        Self(())
    }

    /// The range for which this thread works, or has worked when it panicked. This allocates no memory.
    pub fn take() -> Option<RangeId> {
        RANGE.take()
    }
}

impl Drop for Blame {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            RANGE.set(None);
        }
    }
}
