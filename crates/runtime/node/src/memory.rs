//! The sizes of caches and memtables, according to the memory of the machine or container.

use std::fs;
use std::path::Path;

const MIB: usize = 1 << 20;

/// The memory that a member assumes if the system does not report any.
const ASSUMED_BYTES: usize = 2048 * MIB;

/// How a member divides its memory. All ranges share the cache and the memtables. The rest of the memory remains for
/// proposals, peers and the allocator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// The maximum size of the state engine's cache.
    pub engine_cache_bytes: usize,
    /// The size of the memtables at which a flush writes them to the state engine, if the member has little data.
    pub memtable_flush_bytes_min: usize,
    /// The size at which a flush writes the memtables if the member has much data.
    pub memtable_flush_bytes: usize,
    /// The size of the memtables at which writes wait for a flush. They slow down from half of it. At least four
    /// times `memtable_flush_bytes`.
    pub memtable_bytes_max: usize,
    /// The size of the newest log entries that a range keeps in memory for its followers.
    pub log_cache_bytes: usize,
    /// The memory that the frontend may use for its clients.
    pub client_bytes: usize,
    /// The memory that the process may use.
    pub total_bytes: usize,
}

/// The memory for data from a file, a backup or a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportMemory {
    /// The number of imports of one kind that run at a time.
    pub at_once: usize,
    /// The memory in which each one sorts. With less, it needs more passes.
    pub sort_bytes: usize,
    /// The memory for the leases, users and roles of a backup. Its minimum suffices for the default limits of a keyspace.
    pub rows_bytes: usize,
    /// The largest object that the node reads from a store. An object has 4 MiB, and one more key with its value.
    pub object_bytes: usize,
}

impl Default for ImportMemory {
    /// The sizes for a large machine.
    fn default() -> Self {
        Memory::of(usize::MAX).imports()
    }
}

impl Memory {
    /// [`Memory::of`] treats less memory like this amount.
    pub const BYTES_MIN: usize = 64 * MIB;

    /// The sizes for a process that may use this number of bytes.
    #[must_use]
    pub fn of(bytes: usize) -> Memory {
        let bytes = bytes.max(Self::BYTES_MIN);
        Memory {
            engine_cache_bytes: (bytes / 8).min(128 * MIB),
            memtable_flush_bytes_min: (bytes / 32).min(6 * MIB),
            memtable_flush_bytes: (bytes / 32).min(32 * MIB),
            memtable_bytes_max: (bytes / 4).min(512 * MIB),
            log_cache_bytes: MIB,
            client_bytes: bytes / 4,
            total_bytes: bytes,
        }
    }

    /// The share of imports.
    #[must_use]
    pub fn imports(&self) -> ImportMemory {
        let bytes = self.total_bytes;
        ImportMemory {
            at_once: (bytes / (1024 * MIB)).clamp(1, 4),
            sort_bytes: (bytes / 8).min(128 * MIB),
            rows_bytes: (bytes / 8).clamp(48 * MIB, 1024 * MIB),
            object_bytes: (bytes / 32).clamp(16 * MIB, backup::store::OBJECT_BYTES_MAX),
        }
    }

    /// The memory use at which the process is about to run out of memory. With little memory, the parts of a fixed size count, too.
    #[must_use]
    pub fn critical_bytes(&self) -> usize {
        (self.total_bytes / 8 * 7).max(self.client_bytes.saturating_add(512 * MIB))
    }

    /// The sizes for the memory of this machine, or for the limit of the process's cgroup if that is lower. Assumes 2 GiB
    /// on other systems than Linux.
    #[must_use]
    pub fn of_this_process() -> Memory {
        Memory::of(available_bytes(Path::new("/")).unwrap_or(ASSUMED_BYTES))
    }
}

/// The lowest limit in `proc` and `sys` below `root`.
fn available_bytes(root: &Path) -> Option<usize> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let machine = read(Path::new("proc/meminfo")).lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.strip_suffix("kB")?;
        kib.trim().parse::<usize>().ok()?.checked_mul(1024)
    });
    let mut limits = Vec::from_iter(machine);
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, files, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            ["0", "", group] => ("sys/fs/cgroup", &["memory.max", "memory.high"][..], group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"][..], group),
            _ => continue,
        };
        // The limits of all parents apply, too. In a container, the mount point may be the process's own group.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let limit =
                |file| read(&Path::new(mount).join(group).join(file)).trim().parse::<usize>().ok();
            limits.extend(files.iter().filter_map(limit));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_counts() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(available_bytes(root.path()), None);
        for (path, text, expected) in [
            ("proc/meminfo", "MemTotal:       1000 kB\nMemFree: 5 kB\n", 1_024_000),
            ("proc/self/cgroup", "4:memory:/docker/1\n1:cpu:/\n0::/pod/member\n", 1_024_000),
            ("sys/fs/cgroup/pod/member/memory.max", "max\n", 1_024_000),
            ("sys/fs/cgroup/other/memory.max", "1\n", 1_024_000),
            ("sys/fs/cgroup/pod/memory.max", "900000\n", 900_000),
            ("sys/fs/cgroup/pod/member/memory.high", "800000\n", 800_000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "700000\n", 700_000),
        ] {
            let file = root.path().join(path);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
            assert_eq!(available_bytes(root.path()), Some(expected), "{path}");
        }
    }
}
