//! One keyspace in many ranges: the data ranges store the keys, and the sequencer assigns the revisions.
//!
//! The *sequencer* of a split keyspace has no keys. It stores the revision, the leases, users and alarms, the [`Layout`], and a
//! [`RangeRow`] for each *data range*. A data range commits a write without a revision. The sequencer then *decides* the write: it
//! accepts it, or *aborts* it. An accepted write that changes keys gets the next revision, so revisions have no gaps.
//!
//! INVARIANT: A replica of a data range whose state has the revision r contains all changes of its span up to r.
//!
//! `docs/design/splits.md` explains the protocol with pictures, and gives the reason for each rule, such as W1. Comments and
//! assertions use the same names. Read the modules in this order:
//!
//! | subject | modules |
//! |---|---|
//! | what is stored and sent | `layout`, `rows`, `decisions`, `leased_ranges`, `messages`, `role` |
//! | a write in one range | `data`, `write`, `reports`, `sequencer`, `unapplied`, `provisional` |
//! | a transaction over several ranges | `transaction`, `plan`, `coordinator`, `locks`, `shares` |
//! | reads and watches | `read`, `sequencer_cache`, `partial_result`, `listing`, `merge`, `query`, `pages`, `events` |
//! | splits and merges | `split_or_merge`, `merging` |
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
mod layout;
mod leased_ranges;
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
mod role;
pub mod rows;
mod sequencer;
mod sequencer_cache;
mod shares;
mod split_or_merge;
mod transaction;
mod unapplied;
mod write;

pub use coordinator::{Coordinator, CoordinatorAction, MergeProgress, SubrequestId};
pub use data::{DataRange, LeaderFacts};
pub use decisions::{Decision, Decisions, WriteId};
pub(crate) use events::HINT_BYTES_MAX;
pub use events::{EventCursor, EventPage, EventsQuery, PageEvent};
pub use layout::{DataSpan, Layout};
pub(crate) use leased_ranges::{LEASED_RANGES_BYTES_MAX, LeasedRanges};
pub(crate) use messages::Preamble;
pub use messages::{Report, Subrequest, Subresponse};
pub use multiraft::RangeId;
pub use pages::{CompareQuery, HashPage, HashQuery, KeysPage, PreviewQuery};
pub use plan::{Branches, CheckResults, Plan, SubTxn};
pub(crate) use plan::{Item, visit};
pub use query::{Answer, AnswerKind, Query, QueryKind, ROW_BYTES, SMALL_QUERY_BYTES};
pub use read::{Keep, Read, ReadKind, ReadStep};
pub use reports::Reports;
pub(crate) use role::{Role, Scope};
pub use rows::{RangeRow, Totals};
pub(crate) use sequencer::end_epochs;
pub use sequencer_cache::{CachedSequencer, SequencerCache};
pub use split_or_merge::{LayoutChange, SplitOrMerge};
pub use transaction::DistributedTxn;
