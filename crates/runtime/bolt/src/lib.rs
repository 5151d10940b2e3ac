//! Reads and writes bbolt database files, the format of an etcd snapshot.
//!
//! etcd stores its state in one [bbolt](https://github.com/etcd-io/bbolt) file. `etcdctl snapshot save` downloads this
//! file and appends its SHA-256. To save, move and restore Quorate's data with etcd's tools, we must read and write
//! this format. Nothing else of bbolt is necessary: no transactions, no reuse of pages, no locks.
//!
//! # The file format, version 2
//!
//! The file is an array of pages. [`Writer`] uses pages of 4096 bytes, [`Reader`] accepts any page size. All integers
//! are little-endian. (bbolt uses the byte order of the machine, and all machines that etcd supports are
//! little-endian.)
//!
//! ```text
//! page          id u64 | flags u16 | count u16 | overflow u32 | body, over 1 + overflow pages
//! meta   0x04   magic u32 | version u32 | page size u32 | flags u32 | root u64 | sequence u64
//!               | freelist u64 | high water u64 | transaction u64 | FNV-64a of all before, u64
//! branch 0x01   count x { pos u32, key size u32, child u64 } | keys
//! leaf   0x02   count x { flags u32, pos u32, key size u32, value size u32 } | keys and values
//! free   0x10   count x page id u64 (if count is 0xFFFF, the first u64 is the count)
//! ```
//!
//! - `pos` is relative to the start of its element, not to the start of the page.
//! - Pages 0 and 1 are meta pages. The valid one with the higher transaction number is the current one.
//! - A bucket is a B+ tree. The parent bucket contains a leaf element with the bucket's name and flag 1, whose value is
//!   `root u64 | sequence u64`. If the root is 0, the bucket is *inline*: its only leaf page follows within the value.
//! - The key in a branch element is less than or equal to the first key in the child. The keys of a branch ascend.
//! - Every page below the high water mark is either reachable exactly once or in the freelist.
//!
//! # Modules and types
//!
//! - [`Writer`] creates a database from keys in ascending order. It writes each page once, from the beginning to the
//!   end of the file, and then the two meta pages. It needs memory for one page per level of the tree, and one key with
//!   its value.
//! - [`Reader`] reads the buckets of a file that may be corrupt or malicious. [`Reader::check`] checks all pages, like
//!   `bbolt check`.
//! - [`sort::Sorter`] sorts keys and values with bounded memory, for sources that are not sorted by key.
//! - [`etcd`] defines the contents of etcd's buckets.
//!
//! # Caveats
//!
//! - The writer fills pages completely, because after a restore most new keys are appended at the end. A database into
//!   which etcd inserts keys in between must first split these pages.
//! - The writer creates no inline buckets, so a small bucket occupies a whole page.
//! - Files from big-endian machines are rejected.

mod check;
pub mod etcd;
mod node;
mod page;
mod read;
pub mod sort;
mod write;

pub use page::{PAGE_SIZE, PageId};
pub use read::{Bucket, Entries, Entry, Limits, Problem, ReadAt, ReadError, Reader};
pub use write::{BucketWriter, KEY_BYTES_MAX, Summary, VALUE_BYTES_MAX, WriteError, Writer};
