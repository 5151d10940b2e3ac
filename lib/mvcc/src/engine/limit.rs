//! Limits how much a thread reads, also where the engine reads more than it returns.
//!
//! A lookup of a short value may decompress a block with a long one, and a scan may skip a million tombstones before its
//! first row. Only the engine knows this cost. It does not know the request, so the limit belongs to the thread.

use std::cell::Cell;
use std::marker::PhantomData;

use super::EngineError;

thread_local! {
    /// Negative after the limit was exceeded.
    static LEFT_BYTES: Cell<Option<i64>> = const { Cell::new(None) };
}

/// While this value exists, the reads of its thread fail with [`EngineError::ReadLimit`] after a number of bytes.
#[derive(Debug)]
pub struct ReadLimit {
    bytes_max: i64,
    outer: Option<i64>,
    thread: PhantomData<*const ()>,
}

impl ReadLimit {
    /// Begins to count. The limit replaces an earlier one until it is dropped.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        let bytes_max = i64::try_from(bytes_max).unwrap_or(i64::MAX);
        Self { bytes_max, outer: LEFT_BYTES.replace(Some(bytes_max)), thread: PhantomData }
    }

    /// The bytes that were counted. Each read may exceed the limit by one block before it fails.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.bytes_max.abs_diff(LEFT_BYTES.get().unwrap_or(self.bytes_max))
    }

    /// Whether the limit is exceeded. Then a read may have failed.
    #[must_use]
    pub fn is_exceeded(&self) -> bool {
        LEFT_BYTES.get().is_some_and(|left| left < 0)
    }

    /// Counts bytes that this thread has read or compared. Does nothing if the thread has no limit.
    ///
    /// # Errors
    /// [`EngineError::ReadLimit`] if the limit is exceeded now.
    pub fn count(bytes: usize) -> Result<(), EngineError> {
        let Some(left) = LEFT_BYTES.get() else { return Ok(()) };
        let left = left.saturating_sub_unsigned(bytes as u64);
        LEFT_BYTES.set(Some(left));
        if left < 0 { Err(EngineError::ReadLimit) } else { Ok(()) }
    }
}

impl Drop for ReadLimit {
    fn drop(&mut self) {
        LEFT_BYTES.set(self.outer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_within_its_lifetime_count() {
        let limit = ReadLimit::new(10);
        assert!(ReadLimit::count(10).is_ok() && !limit.is_exceeded());
        assert!(ReadLimit::count(2).is_err() && limit.is_exceeded());
        assert_eq!(limit.used_bytes(), 12);
        drop(limit);
        assert!(ReadLimit::count(usize::MAX).is_ok());
    }
}
