//! What the sequencer and its data ranges tell each other, and what a data range adds to its log entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, wire};

use super::RangeId;
use super::merging::{MergePrepareResult, MergeStep, Page};
use super::shares::IntentSize;
use super::split_or_merge::SplitOrMerge;
use super::{CheckResults, Decisions, SubTxn, WriteId};
use crate::error::Error;
use crate::guards::{Claim, ClaimResults};
use crate::kv::basis::Assumptions;

/// Numbers an attempt to commit a transaction in several ranges. Later attempts have greater ids (T2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct AttemptId {
    /// The term of the sequencer's leader.
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
}

/// All that the sequencer learns about a write. It contains no keys and no values.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Summary {
    /// The epoch in which the leader has evaluated the write.
    #[prost(uint64, tag = "1")]
    pub(super) epoch: u64,
    /// Whether it needs a revision of its own.
    #[prost(bool, tag = "2")]
    pub(super) changes_keys: bool,
    #[prost(message, required, tag = "3")]
    pub(super) assumed: Assumptions,
    /// The leases to which it attaches keys.
    #[prost(int64, repeated, tag = "4")]
    pub(super) attaches: Vec<i64>,
    /// The caller needs permission for all keys of these leases, and only this range has checked it.
    #[prost(int64, repeated, tag = "5")]
    pub(super) checked_leases: Vec<i64>,
    /// The write has failed, and must activate the alarm NOSPACE.
    #[prost(bool, tag = "6")]
    pub(super) exceeds_quota: bool,
    /// The attempt to which it belongs, if it is an intent.
    #[prost(message, optional, tag = "7")]
    pub(super) attempt: Option<AttemptId>,
}

impl Summary {
    /// Whether consecutive writes with this summary all get the same decision, so that they can form a write run. They do not if the
    /// decision depends on the revision before each write, on other ranges, or on an alarm that the first write activates.
    pub(super) fn may_repeat(&self) -> bool {
        self.assumed.revision_max.is_none() && self.attempt.is_none() && !self.exceeds_quota
    }
}

/// The beginning of a log entry of a data range.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Preamble {
    /// Present if the entry is a write, which needs a decision.
    #[prost(message, optional, tag = "1")]
    pub(super) write: Option<Summary>,
    /// A copy of the decisions about earlier writes (W7).
    #[prost(message, required, tag = "2")]
    pub(super) resolution: Decisions,
    /// What the write does to the span. A keyspace's only range has a preamble for its first split, too.
    #[prost(message, optional, boxed, tag = "3")]
    pub(crate) split_or_merge: Option<Box<SplitOrMerge>>,
}

/// A committed write that waits for its decision, or a *write run*: consecutive entries of one term with the same summary.
///
/// The sequencer decides a write run in one step, so its work does not grow with the number of plain puts (Scalog §4.1).
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ReportedWrite {
    #[prost(message, required, tag = "1")]
    pub(super) id: WriteId,
    /// The write before it, unless the leader knows that it is decided.
    #[prost(message, optional, tag = "2")]
    pub(super) previous: Option<WriteId>,
    #[prost(message, required, tag = "3")]
    pub(super) summary: Summary,
    /// Whether an earlier write of its epoch changes keys and is aborted. After a recovery, the sequencer may not know that.
    #[prost(bool, tag = "4")]
    pub(super) follows_aborted: bool,
    /// The number of writes after the first, at most [`ReportedWrite::MORE_MAX`].
    #[prost(uint32, tag = "5")]
    pub(super) more: u32,
}

impl ReportedWrite {
    pub(super) const MORE_MAX: u32 = 1023;

    /// The last write of the write run.
    pub(super) fn last(&self) -> WriteId {
        WriteId { index: self.id.index.saturating_add(self.more.into()), ..self.id }
    }

    /// Whether a correct leader can have sent this write run.
    pub(super) fn is_possible(&self) -> bool {
        let fits = self.id.index.checked_add(self.more.into()).is_some();
        self.more == 0 || (self.more <= Self::MORE_MAX && fits && self.summary.may_repeat())
    }

    /// Adds the next undecided write of the range if it continues the write run, and returns whether it does.
    pub(super) fn extend(&mut self, id: WriteId, summary: &Summary) -> bool {
        let is_next = id.term == self.id.term && id.index == self.last().index + 1;
        let continues = is_next
            && self.more < Self::MORE_MAX
            && *summary == self.summary
            && summary.may_repeat();
        self.more += u32::from(continues);
        continues
    }

    /// The writes after `decided`. A resent report may group the writes differently, so the sequencer may have decided a part of this write
    /// run.
    pub(super) fn beyond(&self, decided: WriteId) -> Self {
        assert!(decided < self.last(), "W8: the write run has an undecided write");
        let mut rest = self.clone();
        if decided >= self.id {
            rest.id.index = decided.index + 1;
            rest.more = u32::try_from(self.last().index - rest.id.index).expect("it is shorter");
        }
        rest
    }
}

/// The state of a data range on its leader.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct RangeState {
    /// The highest revision that the range has received.
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    #[prost(int64, tag = "2")]
    pub(super) compacted: i64,
    #[prost(uint64, tag = "3")]
    pub(super) size_bytes: u64,
    #[prost(uint64, tag = "4")]
    pub(super) keys: u64,
    /// Committed resolution records contain the decisions up to this write.
    #[prost(message, required, tag = "5")]
    pub(super) recorded: WriteId,
    #[prost(bool, tag = "6")]
    pub(super) is_unclear: bool,
    #[prost(int64, tag = "7")]
    pub(super) protected_revisions: i64,
    #[prost(uint64, tag = "8")]
    pub(super) protected_bytes: u64,
}

/// A message from the leader of a data range to the leader of its sequencer. It may be lost, delayed or duplicated (W8).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Report {
    /// The id of the data range.
    #[prost(uint64, tag = "1")]
    pub(super) range: u64,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    /// Committed writes without a known decision.
    #[prost(message, repeated, tag = "3")]
    pub(super) writes: Vec<ReportedWrite>,
    #[prost(message, required, tag = "4")]
    pub(super) state: RangeState,
    /// The attempts on which the leader works (T4).
    #[prost(message, repeated, tag = "5")]
    pub(super) attempts: Vec<AttemptId>,
}

impl Report {
    /// The data range that reports.
    #[must_use]
    pub fn range(&self) -> RangeId {
        RangeId(self.range)
    }
}

/// What a transaction does with the keys of leases.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct LeaseWork {
    /// The caller needs write permission for all keys of these leases.
    #[prost(int64, repeated, tag = "1")]
    pub(super) writes: Vec<i64>,
    /// The caller needs read permission for all keys that have a lease.
    #[prost(bool, tag = "2")]
    pub(super) reads_all: bool,
    /// Returns the keys of this lease.
    #[prost(int64, optional, tag = "3")]
    pub(super) lists: Option<i64>,
    /// Deletes the keys of this lease.
    #[prost(int64, optional, tag = "4")]
    pub(super) revokes: Option<i64>,
}

/// All results in one range that determine what a transaction does.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct PrepareResult {
    #[prost(message, required, tag = "1")]
    pub(super) checked: CheckResults,
    /// Present if the caller lacks a permission.
    #[prost(enumeration = "Denial", optional, tag = "2")]
    denial: Option<i32>,
    /// Present in the step of a merge.
    #[prost(message, optional, boxed, tag = "3")]
    pub(super) merge: Option<Box<MergePrepareResult>>,
    #[prost(message, required, tag = "4")]
    pub(super) claims: ClaimResults,
}

impl PrepareResult {
    pub(super) fn new(
        checked: CheckResults,
        denial: Option<Denial>,
        merge: Option<MergePrepareResult>,
        claims: ClaimResults,
    ) -> Self {
        Self { checked, denial: denial.map(i32::from), merge: merge.map(Box::new), claims }
    }

    /// Fails if the caller lacks a permission in this range.
    pub(super) fn check_permission(&self) -> Result<(), Error> {
        match self.denial {
            Some(_) => Err(self.denial().into()),
            None => Ok(()),
        }
    }
}

/// Why a range refuses the caller of a transaction. Each variant stands for the [`Error`] with its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
pub(super) enum Denial {
    /// The user lacks a permission. An unknown number also means this.
    PermissionDenied = 0,
    /// The caller has no credentials.
    UserEmpty = 1,
    /// The user does not exist.
    UserNotFound = 2,
    /// The simple token is no longer valid.
    InvalidAuthToken = 3,
    /// The JSON Web Token is older than the users and roles.
    AuthOldRevision = 4,
}

impl Denial {
    /// `None` if the error says nothing about the caller.
    pub(super) fn of(error: &Error) -> Option<Self> {
        match error {
            Error::PermissionDenied => Some(Self::PermissionDenied),
            Error::UserEmpty => Some(Self::UserEmpty),
            Error::UserNotFound => Some(Self::UserNotFound),
            Error::InvalidAuthToken => Some(Self::InvalidAuthToken),
            Error::AuthOldRevision => Some(Self::AuthOldRevision),
            _ => None,
        }
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        match denial {
            Denial::PermissionDenied => Self::PermissionDenied,
            Denial::UserEmpty => Self::UserEmpty,
            Denial::UserNotFound => Self::UserNotFound,
            Denial::InvalidAuthToken => Self::InvalidAuthToken,
            Denial::AuthOldRevision => Self::AuthOldRevision,
        }
    }
}

/// What a range commits for an attempt.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Intent {
    /// The range refuses the intent if its prepare result is no longer this one.
    #[prost(message, required, tag = "1")]
    pub(super) expected: PrepareResult,
    /// The positions of the operations that run.
    #[prost(uint32, repeated, tag = "2")]
    pub(super) operations: Vec<u32>,
    /// The transaction fails, so the intent does nothing.
    #[prost(bool, tag = "3")]
    pub(super) fails: bool,
    /// The range refuses the intent if it needs more than this (T7).
    #[prost(message, required, tag = "4")]
    pub(super) share: IntentSize,
    /// The number of ranges that divide the memory for the names of deleted keys.
    #[prost(uint32, tag = "5")]
    pub(super) ranges: u32,
    /// The range only reports the size of the intent, and commits nothing.
    #[prost(bool, tag = "6")]
    pub(super) is_trial: bool,
}

/// A request from the coordinator of a transaction to the leader of a data range.
///
/// | attempt | intent | the leader |
/// |---|---|---|
/// | no | no | returns its prepare result (T1) |
/// | yes | no | holds back other writes, and returns its prepare result when the earlier ones are applied (T3) |
/// | yes | a trial | continues to hold back other writes, and returns its prepare result and its size (T7) |
/// | yes | yes | commits the intent, and answers when it is applied |
#[derive(Clone, PartialEq, Message)]
pub struct Subrequest {
    #[prost(message, required, tag = "1")]
    pub(super) sub_txn: SubTxn,
    #[prost(message, required, tag = "2")]
    pub(super) leases: LeaseWork,
    /// The leader waits until its sequencer has the users of this [epoch](super::Totals::epoch).
    #[prost(uint64, tag = "3")]
    pub(super) epoch: u64,
    #[prost(message, optional, tag = "4")]
    pub(super) attempt: Option<AttemptId>,
    #[prost(message, optional, tag = "5")]
    pub(super) intent: Option<Intent>,
    /// The version of the span for which the subrequest was planned. After a recovery, the range may have any.
    #[prost(uint64, optional, tag = "6")]
    pub span_version: Option<u64>,
    /// What the intent does to the span.
    #[prost(message, optional, boxed, tag = "7")]
    pub split_or_merge: Option<Box<SplitOrMerge>>,
    /// Present in the step of a merge, instead of `split_or_merge`.
    #[prost(message, optional, boxed, tag = "8")]
    pub(super) merge: Option<Box<MergeStep>>,
    /// After a recovery: a span with a later version than this comes from a running split, so the range keeps that span.
    #[prost(uint64, tag = "9")]
    pub(super) last_change: u64,
    /// The claims about locks that have keys in this range, by their positions (G3).
    #[prost(btree_map = "uint32, message", tag = "10")]
    pub(super) claims: BTreeMap<u32, Claim>,
}

impl Subrequest {
    /// Whether the subrequest adds an entry to the log.
    #[must_use]
    pub fn is_intent(&self) -> bool {
        self.intent.as_ref().is_some_and(|intent| !intent.is_trial)
    }

    /// The operations that run, with their positions.
    pub(super) fn running(&self) -> impl Iterator<Item = (u32, &Op)> {
        let positions = self.intent.iter().flat_map(|intent| &intent.operations);
        positions.filter_map(|at| Some((*at, self.sub_txn.operations.get(at)?.request.as_ref()?)))
    }

    /// The puts that run.
    pub(crate) fn puts(&self) -> impl Iterator<Item = &pb::PutRequest> {
        self.running().filter_map(|(_, operation)| match operation {
            Op::RequestPut(put) => Some(put),
            _ => None,
        })
    }
}

/// The response to a [`Subrequest`].
#[derive(Clone, PartialEq, Message)]
pub struct Subresponse {
    /// Has a revision if the intent was accepted.
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<pb::ResponseHeader>,
    /// The range has not committed the intent, and never will.
    #[prost(bool, tag = "2")]
    pub(super) is_refused: bool,
    #[prost(message, required, tag = "3")]
    pub(super) prepare_result: PrepareResult,
    /// The responses to the operations, by their positions.
    #[prost(btree_map = "uint32, message", tag = "4")]
    pub(super) responses: BTreeMap<u32, wire::ResponseOp>,
    /// The keys of the listed lease.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub(super) keys: Vec<Bytes>,
    /// Present after a trial, and if the range has refused the intent because its share is too small.
    #[prost(message, optional, tag = "6")]
    pub(super) size: Option<IntentSize>,
    /// The keys that the right range of a merge sends for this step.
    #[prost(message, optional, boxed, tag = "7")]
    pub(super) page: Option<Box<Page>>,
}
