//! What the root and its data ranges tell each other, and what a data range adds to its log entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::request_op::Request as Op;
use proto::{etcdserverpb as pb, wire};

use super::RangeId;
use super::merging::{MergeStep, MergeVerdict, Page};
use super::resize::Resize;
use super::shares::PartSize;
use super::{CheckResults, Decisions, Piece, WriteId};
use crate::error::Error;
use crate::guards::{Claim, ClaimResults};
use crate::kv::basis::Assumptions;

/// Numbers an attempt to commit a transaction in several ranges. Later attempts have greater ids (T2).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct AttemptId {
    /// The term of the root's leader.
    #[prost(uint64, tag = "1")]
    pub(super) term: u64,
    #[prost(uint64, tag = "2")]
    pub(super) number: u64,
}

/// All that the root learns about a write. It contains no keys and no values.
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
    /// The attempt of which it is a part.
    #[prost(message, optional, tag = "7")]
    pub(super) attempt: Option<AttemptId>,
}

impl Summary {
    /// Whether the root decides on consecutive writes with this summary alike. It does, unless that depends on the revision before
    /// each, on other ranges, or on an alarm that the first one activates.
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
    pub(super) note: Decisions,
    /// What the write does to the span. A keyspace's only range has a preamble for its first split, too.
    #[prost(message, optional, boxed, tag = "3")]
    pub(crate) resize: Option<Box<Resize>>,
}

/// A committed write that waits for its decision, or a *run* of them: consecutive entries of one term with the same summary.
///
/// The root decides a run in one step, so its work does not grow with the number of plain puts (Scalog §4.1).
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct ReportedWrite {
    #[prost(message, required, tag = "1")]
    pub(super) id: WriteId,
    /// The write before it, unless the leader knows that it is decided.
    #[prost(message, optional, tag = "2")]
    pub(super) previous: Option<WriteId>,
    #[prost(message, required, tag = "3")]
    pub(super) summary: Summary,
    /// Whether an earlier write of its epoch changes keys and is void. After a recovery, the root may not know that.
    #[prost(bool, tag = "4")]
    pub(super) follows_void: bool,
    /// The number of writes after the first, at most [`ReportedWrite::MORE_MAX`].
    #[prost(uint32, tag = "5")]
    pub(super) more: u32,
}

impl ReportedWrite {
    pub(super) const MORE_MAX: u32 = 1023;

    /// The last write of the run.
    pub(super) fn last(&self) -> WriteId {
        WriteId { index: self.id.index.saturating_add(self.more.into()), ..self.id }
    }

    /// Whether a leader can have sent this.
    pub(super) fn is_possible(&self) -> bool {
        let fits = self.id.index.checked_add(self.more.into()).is_some();
        self.more == 0 || (self.more <= Self::MORE_MAX && fits && self.summary.may_repeat())
    }

    /// Adds the next undecided write of the range, if it continues the run.
    pub(super) fn extend(&mut self, id: WriteId, summary: &Summary) -> bool {
        let is_next = id.term == self.id.term && id.index == self.last().index + 1;
        let continues = is_next
            && self.more < Self::MORE_MAX
            && *summary == self.summary
            && summary.may_repeat();
        self.more += u32::from(continues);
        continues
    }

    /// The writes after `decided`. A repeated report may have divided them into other runs than the one that the root has decided.
    pub(super) fn beyond(&self, decided: WriteId) -> Self {
        assert!(decided < self.last(), "W8: the run has an undecided write");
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
    /// Committed notes contain the decisions up to this write.
    #[prost(message, required, tag = "5")]
    pub(super) noted: WriteId,
    #[prost(bool, tag = "6")]
    pub(super) is_unclear: bool,
    #[prost(int64, tag = "7")]
    pub(super) kept_revisions: i64,
    #[prost(uint64, tag = "8")]
    pub(super) kept_bytes: u64,
}

/// A message from the leader of a data range to the leader of its root. It may be lost, late or repeated (W8).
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
pub(super) struct Verdict {
    #[prost(message, required, tag = "1")]
    pub(super) checked: CheckResults,
    /// Present if the caller lacks a permission.
    #[prost(enumeration = "Denial", optional, tag = "2")]
    denial: Option<i32>,
    /// Present in the step of a merge.
    #[prost(message, optional, boxed, tag = "3")]
    pub(super) merge: Option<Box<MergeVerdict>>,
    #[prost(message, required, tag = "4")]
    pub(super) claims: ClaimResults,
}

impl Verdict {
    pub(super) fn new(
        checked: CheckResults,
        denial: Option<Denial>,
        merge: Option<MergeVerdict>,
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
pub(super) struct Part {
    /// The range refuses the part if its verdict is no longer this one.
    #[prost(message, required, tag = "1")]
    pub(super) expected: Verdict,
    /// The positions of the operations that run.
    #[prost(uint32, repeated, tag = "2")]
    pub(super) operations: Vec<u32>,
    /// The transaction fails, so the part does nothing.
    #[prost(bool, tag = "3")]
    pub(super) fails: bool,
    /// The range refuses the part if it needs more than this (T7).
    #[prost(message, required, tag = "4")]
    pub(super) share: PartSize,
    /// The number of ranges that divide the memory for the names of deleted keys.
    #[prost(uint32, tag = "5")]
    pub(super) ranges: u32,
    /// The range only reports the size of the part, and commits nothing.
    #[prost(bool, tag = "6")]
    pub(super) is_trial: bool,
}

/// A request from the coordinator of a transaction to the leader of a data range.
///
/// | attempt | part | the leader |
/// |---|---|---|
/// | no | no | returns its verdict (T1) |
/// | yes | no | holds back other writes, and returns its verdict when the earlier ones are applied (T3) |
/// | yes | a trial | continues to hold back other writes, and returns its verdict and its size (T7) |
/// | yes | yes | commits the part, and answers when it is applied |
#[derive(Clone, PartialEq, Message)]
pub struct Subrequest {
    #[prost(message, required, tag = "1")]
    pub(super) piece: Piece,
    #[prost(message, required, tag = "2")]
    pub(super) leases: LeaseWork,
    /// The leader waits until its root has the users of this [epoch](super::Totals::epoch).
    #[prost(uint64, tag = "3")]
    pub(super) epoch: u64,
    #[prost(message, optional, tag = "4")]
    pub(super) attempt: Option<AttemptId>,
    #[prost(message, optional, tag = "5")]
    pub(super) part: Option<Part>,
    /// The version of the span for which the subrequest was planned. After a recovery, the range may have any.
    #[prost(uint64, optional, tag = "6")]
    pub span_version: Option<u64>,
    /// What the part does to the span.
    #[prost(message, optional, boxed, tag = "7")]
    pub resize: Option<Box<Resize>>,
    /// Present in the step of a merge, instead of `resize`.
    #[prost(message, optional, boxed, tag = "8")]
    pub(super) merge: Option<Box<MergeStep>>,
    /// After a recovery: a span with a later version than this is from a running split, and remains.
    #[prost(uint64, tag = "9")]
    pub(super) last_change: u64,
    /// The claims about locks that have keys in this range, by their positions (G3).
    #[prost(btree_map = "uint32, message", tag = "10")]
    pub(super) claims: BTreeMap<u32, Claim>,
}

impl Subrequest {
    /// Whether the subrequest adds an entry to the log.
    #[must_use]
    pub fn is_part(&self) -> bool {
        self.part.as_ref().is_some_and(|part| !part.is_trial)
    }

    /// The operations that run, with their positions.
    pub(super) fn running(&self) -> impl Iterator<Item = (u32, &Op)> {
        let positions = self.part.iter().flat_map(|part| &part.operations);
        positions.filter_map(|at| Some((*at, self.piece.operations.get(at)?.request.as_ref()?)))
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
    /// Has a revision if the part was accepted.
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<pb::ResponseHeader>,
    /// The range has not committed the part, and never will.
    #[prost(bool, tag = "2")]
    pub(super) is_refused: bool,
    #[prost(message, required, tag = "3")]
    pub(super) verdict: Verdict,
    /// The responses to the operations, by their positions.
    #[prost(btree_map = "uint32, message", tag = "4")]
    pub(super) responses: BTreeMap<u32, wire::ResponseOp>,
    /// The keys of the listed lease.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    pub(super) keys: Vec<Bytes>,
    /// Present after a trial, and if the range has refused the part because its share is too small.
    #[prost(message, optional, tag = "6")]
    pub(super) size: Option<PartSize>,
    /// The keys that the right range of a merge sends for this step.
    #[prost(message, optional, boxed, tag = "7")]
    pub(super) page: Option<Box<Page>>,
}
