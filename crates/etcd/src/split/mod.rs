//! One keyspace in many ranges: the data ranges store, and the root numbers.
//!
//! The *root* of a split keyspace has no keys. It stores the revision, the leases, users and alarms, the [`Layout`], and a
//! [`RangeRow`] for each *data range*. A data range commits a write without a revision. The root then *decides* the write: it
//! accepts it, or makes it *void*. An accepted write that changes keys gets the next revision, so revisions have no gaps.
//!
//! INVARIANT: A replica of a data range whose state has the revision r contains all changes of its span up to r.
//!
//! The names of the rules, such as W1, are those of `docs/internals/ranges.md`.
//!
//! Source: Ding et al., "Scalog: Seamless Reconfiguration and Total Order in a Scalable Shared Log" (NSDI 2020), §3.

mod decisions;
mod layout;
pub mod merge;
mod plan;
pub mod rows;

pub use decisions::{Decision, Decisions, WriteId};
pub use layout::{DataSpan, Layout};
pub use plan::{Findings, Path, Piece, Plan};
pub use rows::{RangeRow, Totals};
