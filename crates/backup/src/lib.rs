//! Backups.

pub mod store;
