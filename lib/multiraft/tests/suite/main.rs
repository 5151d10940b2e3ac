//! Tests of the store through its public interface.
//!
//! - `liveness` simulates store liveness without replicas.
//! - `groups` simulates many groups with range leases on several stores.
//! - `elections` tests how fast ranges get leaders, and at what cost, after failures and on slow machines.
//! - `clock`, `rng` and `tally` are helpers of the simulations.

mod clock;
mod elections;
mod groups;
mod liveness;
#[path = "../../../raft/tests/suite/rng.rs"]
mod rng;
mod tally;
