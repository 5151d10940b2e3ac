//! Runs the jobs that copy a source into a keyspace. The crate `migration` decides everything, and this module connects it with the node.
//!
//! | module | subject |
//! |---|---|
//! | `sources` | the calls of administrators |
//! | `runner`, `threads` | the jobs of this node |
//! | `download`, `turns` | their snapshots |
//!
//! The crate `api` passes the calls of clients on to the source meanwhile.

mod download;
pub(crate) mod runner;
pub(crate) mod sources;
mod threads;
mod turns;
