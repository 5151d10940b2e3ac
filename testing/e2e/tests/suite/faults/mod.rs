//! Faults of processes, networks and disks.

mod blackbox;
mod corrupt_check;
pub(crate) mod disk;
mod file_systems;
mod links;
mod object_store;
mod partial;
mod paused;
mod restarts;
