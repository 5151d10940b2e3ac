//! Faults of processes, networks and disks.

mod blackbox;
mod corrupt_check;
pub(crate) mod disk;
mod links;
mod partial;
mod paused;
mod restarts;
