//! A deterministic simulator of whole clusters.
//!
//! Three to seven members run in one thread. Each consists of its real core, log and state (all of a node except for
//! its threads and sockets), on simulated disks, networks, clocks and processes. Clients send requests while faults
//! occur, and the simulator checks a set of rules after every event. Everything depends only on the seed.
//!
//! ```text
//!   seed -> Profile -> Plan -> Cluster --- every event ---> check::Rules
//!                                 |                            |
//!                                 '----> Trace (hash, story)   '--> Violation { rule, what, at }
//! ```
//!
//! - [`profile`]: the parameters of a simulation. Each seed draws different ones (swarm testing).
//! - [`plan`]: the requests and faults of a simulation as data, which can be printed, reduced and run again.
//! - [`cluster`]: runs the members and injects the faults.
//! - [`check`]: the rules that must hold after every event.
//! - [`judge`]: checks that all responses and watch events of a keyspace are consistent with a single store.
//! - [`shrink`]: reduces a plan to the events that are necessary to violate a rule.
//! - [`batch`], [`claims`]: runs many seeds, and checks that all kinds of events have occurred in them.
//! - [`trace`]: records a hash of all events, a story in words, and all events as data.
//! - [`variants`]: known mistakes that the simulator can activate in the members' code.
//!
//! # What is simulated
//!
//! These parts are real: `node_core` and everything below it (raft, multiraft, etcd, mvcc), the log with its files and
//! its recovery, the start of a member (`node_core::boot`), the encoding of messages between members, the hub that serves
//! watches, and the state engine. These are simulated: the disks, with single sectors ([`vfs::SimDisk`]);
//! connections, clocks and processes. gRPC is
//! missing. Instead of the runtime's threads, the simulator passes events to the cores in any order that could occur.
//!
//! # Caveats
//!
//! - Only one member at a time is permanently lost, because of corruption or with its disk. Another one replaces it.
//! - Both releases of an upgrade are this build. A switch selects the [next one](cluster_version::next).
//! - Messages that are hours late only arrive at the end of a simulation, after an idle period.
//!
//! Sources: the simulators of FoundationDB and TigerBeetle; Groce et al., "Swarm Testing" (ISSTA 2012); Zeller and
//! Hildebrandt, "Simplifying and Isolating Failure-Inducing Input" (2002).

pub mod batch;
pub mod check;
pub mod claims;
pub mod cluster;
pub mod judge;
pub mod plan;
pub mod profile;
pub mod shrink;
pub mod tally;
pub mod trace;
pub mod variants;

use std::panic::{AssertUnwindSafe, catch_unwind};

pub use check::Violation;
pub use plan::Plan;
pub use profile::Profile;
pub use tally::Tally;
pub use trace::Detail;

/// The result of a simulation.
#[derive(Debug)]
pub struct Outcome {
    /// The violation that has ended the simulation, if there was one.
    pub violation: Option<Violation>,
    /// How often each kind of event has occurred.
    pub tally: Tally,
    /// The hash of all events.
    pub hash: u64,
    /// The story in words, for [`Detail::Story`] and [`Detail::Everything`].
    pub story: Vec<String>,
    /// All events as data, for [`Detail::Data`].
    pub events: Vec<trace::TraceEvent>,
    /// The simulated time in microseconds.
    pub simulated_us: u64,
}

/// Runs a plan. A panic of the simulated code counts as a violation.
///
/// If a [variant](variants) is active on this thread, all members run with this mistake.
#[must_use]
pub fn run(plan: &Plan, detail: Detail) -> Outcome {
    let mut cluster = cluster::Cluster::new(plan.clone(), detail);
    let violation = match catch_unwind(AssertUnwindSafe(|| cluster.run())) {
        Ok(result) => result.err(),
        Err(panic) => Some(cluster.panicked(panic.as_ref())),
    };
    cluster.outcome(violation)
}

/// Runs a plan, and returns all frames that its members have sent.
#[must_use]
pub fn frames(plan: &Plan) -> Vec<bytes::Bytes> {
    let mut cluster = cluster::Cluster::new(plan.clone(), Detail::Nothing);
    cluster.frames = Some(Vec::new());
    let _other_tests_look_for_violations = cluster.run();
    cluster.frames.unwrap_or_default()
}
