//! Limits the work for a request on a thread that other requests wait for.

use std::cell::Cell;

use mvcc::engine::ReadLimit;

use crate::error::Error;
use crate::limits::Limits;

/// What the search for one key or span costs, in addition to the bytes that it reads.
pub(crate) const SEARCH_BYTES: usize = 1 << 10;

/// The rows that scans may visit, and the bytes that the thread may read until the budget is dropped. Once it is exhausted,
/// all results of the evaluation are invalid, also its errors.
#[derive(Debug)]
pub(crate) struct Budget {
    pub(super) rows_left: Cell<usize>,
    bytes: ReadLimit,
    exhausted: Cell<bool>,
}

impl Budget {
    pub(crate) fn new(limits: &Limits) -> Self {
        let (rows_left, bytes) = (limits.rows_at_once.into(), ReadLimit::new(limits.bytes_at_once));
        Self { rows_left, bytes, exhausted: Cell::new(false) }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.exhausted.get() || self.bytes.is_exceeded()
    }

    /// The work so far, as a number of bytes that were read.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.bytes.used_bytes()
    }

    pub(crate) fn spend_rows(&self, rows: usize) -> Result<(), Error> {
        let left = self.rows_left.get().checked_sub(rows).ok_or_else(|| self.exhaust())?;
        self.rows_left.set(left);
        Ok(())
    }

    /// Returns an error to stop the evaluation. Clients never receive it.
    pub(super) fn exhaust(&self) -> Error {
        self.rows_left.set(0);
        self.exhausted.set(true);
        Error::RequestTooLarge
    }
}

/// Counts bytes that a request reads or compares, if this thread has a budget.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn spend_bytes(bytes: usize) -> Result<(), Error> {
    // broken CountsOnlyRows: let bytes = 0;
    ReadLimit::count(bytes).map_err(|_| Error::RequestTooLarge)
}
