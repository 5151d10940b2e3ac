//! One keyspace in many ranges: the data ranges store, and the root numbers.
//!
//! The *root* of a split keyspace has no keys. It stores the revision, the leases, users and alarms, the [`Layout`], and a
//! [`RangeRow`] for each *data range*. A data range commits a write without a revision. The root then *decides* the write: it
//! accepts it, or makes it *void*. An accepted write that changes keys gets the next revision, so revisions have no gaps.
//!
//! INVARIANT: A replica of a data range whose state has the revision r contains all changes of its span up to r.
//!
//! The names of the rules, such as W1, are those of `docs/internals/split-protocol.md`.
//!
//! Source: Ding et al., "Scalog: Seamless Reconfiguration and Total Order in a Scalable Shared Log" (NSDI 2020), §3.

mod coordinator;
mod data;
mod decisions;
mod events;
mod goal;
pub mod history;
mod holders;
mod layout;
mod listing;
pub mod merge;
mod messages;
mod pages;
mod plan;
pub(crate) mod provisional;
mod query;
mod read;
mod resize;
mod role;
mod root;
pub mod rows;
mod shares;
mod transaction;
mod unapplied;
mod write;

pub use coordinator::{Action, Coordinator, Ticket};
pub use data::{DataRange, LeaderFacts};
pub use decisions::{Decision, Decisions, WriteId};
pub(crate) use events::HINT_BYTES_MAX;
pub use events::{EventCursor, EventPage, EventsQuery, PageEvent};
pub(crate) use holders::{HOLDERS_BYTES_MAX, Holders};
pub use layout::{DataSpan, Layout};
pub(crate) use messages::Preamble;
pub use messages::{Report, Step, StepResult};
pub use pages::{CompareQuery, HashPage, HashQuery, KeysPage, PreviewQuery};
pub use plan::{Findings, Path, Piece, Plan};
pub use query::{Answer, AnswerKind, Query, QueryKind, ROW_BYTES, SMALL_QUERY_BYTES};
pub use read::{Keep, Read, Step as ReadStep, Subject};
pub use resize::{LayoutChange, MERGED_BYTES_MAX, Resize};
pub(crate) use role::{Role, Scope};
pub use root::Reports;
pub(crate) use root::end_epochs;
pub use rows::{RangeRow, Totals};
pub use transaction::Coordinated;
