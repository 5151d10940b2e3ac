//! A deterministic simulation of processes that exchange messages under faults, with rules that are checked after every event.
//!
//! A [`protocol::Protocol`] creates the processes and checks the rules. [`swarm`] draws a [`script`] of faults from a seed, the
//! [`engine`] executes it, and [`story`] prints the run. The lab of Quorate and its test kit for Raft both use this crate.

pub mod cancel;
pub mod check;
pub mod digest;
pub mod engine;
pub mod facade;
pub mod idle;
pub mod process;
pub mod protocol;
pub mod rng;
pub mod script;
pub mod shrink;
pub mod story;
pub mod swarm;
pub mod trace;
pub mod view;
pub mod words;
