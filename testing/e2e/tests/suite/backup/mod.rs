//! Backups, restores and recoveries.

mod commands;
mod continuous;
mod development_builds;
mod limits;
mod lives;
mod many_keyspaces;
mod object_stores;
pub(crate) mod procedures;
mod targets;
