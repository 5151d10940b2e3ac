//! One keyspace in many ranges: the data ranges store, and the root numbers.
//!
//! The *root* of a split keyspace has no keys. It stores the revision, the leases, users and alarms, the [`Layout`], and a
//! [`RangeRow`] for each *data range*. A data range commits a write without a revision. The root then *decides* the write: it
//! accepts it, or makes it *void*. An accepted write that changes keys gets the next revision, so revisions have no gaps.
//!
//! INVARIANT: A replica of a data range whose state has the revision r contains all changes of its span up to r.
//!
//! `docs/internals/split-protocol.md` explains the protocol with pictures, and gives the reason for each rule, such as W1. Comments and
//! assertions use the same names. Read the modules in this order:
//!
//! | subject | modules |
//! |---|---|
//! | what is stored and sent | `layout`, `rows`, `decisions`, `holders`, `messages`, `role` |
//! | a write in one range | `data`, `write`, `reports`, `root`, `unapplied`, `provisional` |
//! | a transaction over several ranges | `transaction`, `plan`, `coordinator`, `locks`, `shares` |
//! | reads and watches | `read`, `root_cache`, `partial_result`, `listing`, `merge`, `query`, `pages`, `events` |
//! | splits and merges | `resize`, `merging` |
//! | snapshots and copies | [`history`] |
//!
//! A field of a protobuf message must be a plain number or text. A method with the name of such a field returns its typed value, as
//! [`DataSpan::id()`] does.
//!
//! Source: Ding et al., "Scalog: Seamless Reconfiguration and Total Order in a Scalable Shared Log" (NSDI 2020), §3.

#![warn(clippy::needless_bitwise_bool, clippy::manual_let_else, clippy::match_bool)]

mod coordinator;
mod data;
mod decisions;
mod events;
pub mod history;
mod holders;
mod layout;
mod listing;
mod locks;
pub mod merge;
mod merging;
mod messages;
mod pages;
mod partial_result;
mod plan;
pub(crate) mod provisional;
mod query;
mod read;
mod reports;
mod resize;
mod role;
mod root;
mod root_cache;
pub mod rows;
mod shares;
mod transaction;
mod unapplied;
mod write;

pub use coordinator::{Coordinator, CoordinatorAction, MergeProgress, SubrequestId};
pub use data::{DataRange, LeaderFacts};
pub use decisions::{Decision, Decisions, WriteId};
pub(crate) use events::HINT_BYTES_MAX;
pub use events::{EventCursor, EventPage, EventsQuery, PageEvent};
pub(crate) use holders::{HOLDERS_BYTES_MAX, Holders};
pub use layout::{DataSpan, Layout};
pub(crate) use messages::Preamble;
pub use messages::{Report, Subrequest, Subresponse};
pub use multiraft::RangeId;
pub use pages::{CompareQuery, HashPage, HashQuery, KeysPage, PreviewQuery};
pub use plan::{Branches, CheckResults, Piece, Plan};
pub(crate) use plan::{Item, visit};
pub use query::{Answer, AnswerKind, Query, QueryKind, ROW_BYTES, SMALL_QUERY_BYTES};
pub use read::{Keep, Read, ReadKind, ReadStep};
pub use reports::Reports;
pub use resize::{LayoutChange, Resize};
pub(crate) use role::{Role, Scope};
pub(crate) use root::end_epochs;
pub use root_cache::{CachedRoot, RootCache};
pub use rows::{RangeRow, Totals};
pub use transaction::DistributedTxn;
