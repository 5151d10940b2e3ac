//! Measures the work of the hub without a clock.
//!
//! The unit is the work to find that a change with a short key belongs to a topic, about 50 ns.

/// The bytes that can be compared, and those that can be copied, for one unit. Copies are expensive, so that a step also
/// allocates little memory.
const COMPARED_BYTES: usize = 512;
const COPIED_BYTES: usize = 128;

/// The work of one step.
pub(super) struct Work {
    done: usize,
    max: usize,
}

impl Work {
    /// To send a message to a watcher, or to change its state.
    pub(super) const MESSAGE: usize = 4;
    /// To read one version of a key.
    pub(super) const READ: usize = 16;

    pub(super) fn new(max: usize) -> Self {
        Self { done: 0, max }
    }

    pub(super) fn done(&self) -> usize {
        self.done
    }

    pub(super) fn is_used_up(&self) -> bool {
        self.done >= self.max
    }

    pub(super) fn add(&mut self, units: usize) {
        self.done += units;
    }

    pub(super) fn compare(&mut self, key: &[u8]) {
        self.done += 1 + key.len() / COMPARED_BYTES;
    }

    pub(super) fn copy(&mut self, bytes: usize) {
        self.done += bytes / COPIED_BYTES;
    }
}
