//! Locks, elections, guarded prefixes and the recipes of the Rust client.

mod guard_commands;
mod guards;
mod recipes;
mod rust_client;
