//! The size that a node reports for its disk. The default quota of a keyspace is half of the smallest one.
//!
//! Other programs may use most of a file system, so its capacity can promise too much. But the size must not follow the free space
//! either. A keyspace would keep a tiny quota if it was created while a disk was full. And a restore, which refuses a quota above the
//! default, would fail whenever some space has gone.

/// See the [module](self).
#[derive(Default)]
pub(super) struct DiskSize {
    /// The highest result since the start of the node.
    bytes: u64,
}

impl DiskSize {
    /// Returns the size. `usable_bytes` is the state of this node and the free space together.
    ///
    /// A node that can use three quarters of its file system reports all of it. Otherwise it rounds the usable space down to a power of two.
    pub(super) fn measured(&mut self, capacity_bytes: u64, usable_bytes: u64) -> u64 {
        let present = if usable_bytes >= capacity_bytes / 4 * 3 {
            capacity_bytes
        } else {
            usable_bytes.checked_ilog2().map_or(0, |exponent| 1 << exponent)
        };
        self.bytes = self.bytes.max(present).min(capacity_bytes);
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_other_programs_count_unless_they_come_later() {
        let mut size = DiskSize::default();
        assert_eq!(size.measured(270, 0), 0);
        assert_eq!(size.measured(270, 71), 64);
        assert_eq!(size.measured(270, 65), 64);
        assert_eq!(size.measured(270, 1), 64);
        assert_eq!(size.measured(270, 250), 270);
        assert_eq!(size.measured(100, 10), 100, "the file system has shrunk");
    }
}
