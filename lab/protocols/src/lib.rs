//! The consensus lab: protocols from their papers, run under faults, with their rules checked after every event.
//!
//! The lab is for everyone who wants to understand consensus by watching it and breaking it. Each protocol is a small
//! implementation that follows its paper, and begins with an introduction. One engine runs all of them under the same
//! faults. Each protocol also has broken variants, which contain known mistakes. The rules must catch all of them,
//! because a check that has never found a mistake proves nothing.
//!
//! ```text
//!   process               the interface of a process: step(now, input) -> effects
//!   protocol              the interface of a protocol: its description and its rules
//!   script                the faults and client requests of a run, as data
//!   swarm                 generates scripts from seeds
//!   engine                executes a run
//!   trace                 records a run for the page
//!   story                 prints a run as text
//!   facade                runs any protocol by its name
//!   check, shrink         find a counterexample in many runs, and reduce it
//!   compare               runs one script on several protocols
//!   cancel                ends a long computation early
//!   unsupported           lists the faults of a script that a protocol does not tolerate
//!   protocols, registry   the protocols
//! ```
//!
//! A [`Run`](facade::Run) consists of a protocol, a setup (processes, seed, variants, settings) and a script. All of it
//! is data. The same data always gives the same run, so a run can be repeated, continued differently from any event,
//! and reduced to a minimal counterexample.
//!
//! ```
//! use lab::{check, protocol::Setup, registry};
//!
//! let paxos = registry::find("paxos")?;
//! // The correct protocol breaks no rule, whatever faults occur.
//! let report = check::check(paxos, &Setup::default(), 20)?;
//! assert!(report.found.is_none());
//! // This variant proposes the most frequent value, and not the value of the highest ballot.
//! let report = check::check(paxos, &check::setup_of(paxos, "commonest-value")?, 1_000)?;
//! assert_eq!("highest-ballot", report.found.ok_or("not found")?.broken.rule);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Caveats
//!
//! - The lab checks many runs, but never all. A rule that holds in all of them can still be wrong.
//! - Introductions and rules use the terms of their papers. Where a paper leaves something open, the module documents
//!   the decision.

pub mod compare;
pub mod distance;
pub mod flp;
pub mod protocols;
pub mod registry;
pub mod unsupported;

pub use lab_engine::{
    cancel, check, digest, engine, facade, idle, process, protocol, rng, script, shrink, story,
    swarm, trace, view, words,
};
