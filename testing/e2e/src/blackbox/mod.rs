//! Tests real processes under real faults, and checks what clients have observed.
//!
//! Three to five members run in network namespaces, each on its own disk. Clients put, get, list and delete keys, run
//! transactions, use leases, compact and watch, at all members. Meanwhile, faults are injected one after the other;
//! they are listed in [`schedule::Kind`]. Finally all faults end. Then all members must reach the same revision with
//! the same hash, and a strictly serializable store must be able to produce all the recorded responses and events.
//!
//! ```text
//!     [m1 ns: 10.77.0.1] --.                       clients, proxies and faults are in the run's own namespace
//!     [m2 ns: 10.77.0.2] ---+-- bridge 10.77.0.200
//!     [m3 ns: 10.77.0.3] --'    proxies 10.77.0.101 ..: all traffic between members passes through them
//! ```
//!
//! - [`host`]: namespaces, required tools, helper programs in C.
//! - [`net`], [`proxy`], [`volume`], [`member`]: the parts that can fail.
//! - [`schedule`], [`testbed`], [`faults`], [`operations`]: the steps, and the evidence that each has really
//!   occurred.
//! - [`workload`], [`worker`], [`watchers`], [`record`], [`convert`]: the clients and the history that they record.
//! - [`mod@run`], [`verdict`]: one run, and the check of its history.
//! - [`everything`]: a run of hours, which uses all features at once.
//!
//! The seed determines the steps, which members fail, and the calls. It does not determine how processes and threads
//! interleave, so the same seed may not reproduce a failure. Therefore the history of a failed run is stored.
//!
//! # Caveats
//!
//! - A statically linked server does not load the shim, so its syncs never fail and its clock never jumps.
//! - Wall clocks jump but do not drift, and monotonic clocks are always correct.
//! - Power fails between two writes to the loop device, never during one, so sectors are not torn. The simulated disk
//!   of the crate `vfs` tears them.
//! - Members use TCP, so they do not notice packets that are reordered or duplicated.

pub mod convert;
pub mod everything;
pub mod faults;
pub mod host;
pub mod member;
pub mod net;
pub mod operations;
pub mod proxy;
pub mod record;
pub mod regions;
pub mod run;
pub mod schedule;
pub mod testbed;
pub mod verdict;
pub mod volume;
pub mod watchers;
pub mod worker;
pub mod workload;

pub use run::{Options, run};
