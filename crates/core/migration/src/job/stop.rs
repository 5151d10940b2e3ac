//! Why a session ends. The catalog stores the text of each reason, for the operator.

use std::time::Duration;

use keyspace::Error;
use proto::etcdserverpb::AlarmType;

use crate::source::CallError;

/// Why a session ends.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    /// Another session may succeed.
    #[error("{0}")]
    Failed(Setback),
    /// An operator must change something first. A promotion or the first copy gives up.
    #[error("{0}")]
    Refused(Refusal),
    /// Only a new snapshot can bring the copy up to date.
    #[error("{0}, so the job copies a new snapshot")]
    Outdated(Staleness),
    /// The source was restored or rebuilt, so the copy may have the last of its former data.
    #[error(
        "the source has another history now ({0}), so the copy stays as it is: keep it with `quorate keyspace promote --force`, or drop \
         it with `quorate keyspace unfollow --force`"
    )]
    Replaced(Divergence),
}

/// A reason for [`Stop::Failed`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Setback {
    /// A call has had no answer.
    #[error("{0}")]
    Call(CallError),
    /// The source has answered with an error.
    #[error("the source answers \"{0}\"")]
    Answer(CallError),
    /// The copy or the catalog has failed.
    #[error("{0}")]
    Cluster(Error),
    /// The source has cancelled the watch with this text.
    #[error("the source has ended the watch: {0}")]
    WatchEnded(String),
    /// A response of the watch is too large.
    #[error("the copy is too far behind for one response, so the job asks for fragments")]
    NeedsFragments,
    /// A large batch has exceeded this time limit.
    #[error(
        "a large batch of events has taken more than {0:?}: check the link to the source, and the load of this cluster"
    )]
    SlowBatch(Duration),
    /// The copy lags during a promotion.
    #[error("the copy does not keep up with the source")]
    Lagging,
    /// The snapshot may be of another timeline (M9).
    #[error("the source has forked during its snapshot")]
    ForkedDuringSnapshot,
    /// The leases differ under the alarm (M4).
    #[error("the leases of the copy differ from those of the frozen source")]
    LeasesDiffer,
    /// The users or roles differ under the alarm (M4).
    #[error("users or roles of the source have changed during the promotion")]
    AccountsChanged,
    /// The [host](super::Host) has its own reason, with this text.
    #[error("{0}")]
    Host(String),
}

/// A reason for [`Stop::Refused`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The list of endpoints is empty.
    #[error("the source has no endpoint")]
    NoEndpoint,
    /// The endpoints report different identities.
    #[error("the endpoints of the source belong to different clusters")]
    DifferentClusters,
    /// The source does not accept the user that copies.
    #[error(
        "the source answers \"{0}\": the copy needs a user with the role root (--source-user and --source-password-file)"
    )]
    Denied(CallError),
    /// The copy has reached its quota, or its disks are full.
    #[error(
        "the copy has no space: check the disks, or raise its quota with `quorate keyspace update NAME --quota SIZE`"
    )]
    NoSpace,
    /// The source has more leases than this limit.
    #[error("the source has more than {0} leases: raise --max-leases")]
    TooManyLeases(usize),
    /// The source has an alarm that the job does not own.
    #[error(
        "the source has the alarm {} of member {member_id:x}. If another keyspace has taken over from it, follow that one. Otherwise \
         remove the cause, and run `etcdctl alarm disarm` there",
        .alarm.as_str_name()
    )]
    OtherAlarm {
        /// Its kind.
        alarm: AlarmType,
        /// Its member id.
        member_id: u64,
    },
    /// The freeze has exceeded this time limit.
    #[error("the freeze has taken more than {0:?}")]
    SlowFreeze(Duration),
    /// The alarm of the freeze is gone.
    #[error("another client has lifted the alarm of the source")]
    AlarmLifted,
    /// The revision of the source has changed during the freeze.
    #[error("the source has accepted writes despite the alarm")]
    WritesDespiteAlarm,
    /// The [host](super::Host) has its own reason, with this text.
    #[error("{0}")]
    Host(String),
}

/// A reason for [`Stop::Outdated`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Staleness {
    /// The watch cannot continue after the revision of the copy.
    #[error("the source has compacted events that the copy lacks")]
    Compacted,
    /// The events of a revision exceed a limit.
    #[error("a revision of the source is too large for one write")]
    RevisionTooLarge,
    /// The watch has skipped this revision.
    #[error("the source has sent no event for revision {0}")]
    MissingRevision(i64),
    /// The source has later revisions, but does not send them.
    #[error("the watch of the source brings no events")]
    WatchStalled,
    /// The copy has refused an event.
    #[error("an event of the source does not fit the copy")]
    EventDiverged,
    /// The comparison before a promotion has found a difference.
    #[error("the key {key} differs from the source at revision {revision}")]
    KeyDiffers {
        /// The key, as people read it.
        key: String,
        /// The revision of the comparison.
        revision: i64,
    },
    /// The copy has the alarm `CORRUPT`.
    #[error("the replicas of the copy differ")]
    ReplicasDiffer,
}

/// A reason for [`Stop::Replaced`] (M9).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Divergence {
    /// The source is on this timeline, which does not contain the copy.
    #[error("it has begun the timeline {0:016x}")]
    NewTimeline(u64),
    /// The revision of the source has decreased.
    #[error("it has gone back from revision {from} to {to}")]
    WentBack {
        /// The last known revision.
        from: i64,
        /// The present one.
        to: i64,
    },
    /// The revision of an etcd has grown by more than its writes can explain.
    #[error("its revision was raised from {from} to {to}")]
    Bumped {
        /// The last known revision.
        from: i64,
        /// The present one.
        to: i64,
    },
    /// The source has not made the last change of the copy.
    #[error("the key {key} differs at revision {revision}")]
    KeyDiffers {
        /// The key, as people read it.
        key: String,
        /// The revision of that change.
        revision: i64,
    },
}

impl Stop {
    /// The host has failed for this reason, and another session may succeed.
    pub fn failed(reason: impl ToString) -> Self {
        Self::Failed(Setback::Host(reason.to_string()))
    }

    /// The host refuses to continue for this reason.
    pub fn refused(reason: impl ToString) -> Self {
        Self::Refused(Refusal::Host(reason.to_string()))
    }
}

impl From<CallError> for Stop {
    fn from(error: CallError) -> Self {
        let of_user =
            [Error::AuthFailed, Error::UserEmpty, Error::UserNotFound, Error::PermissionDenied];
        match error {
            _ if of_user.iter().any(|known| error.is(known)) => {
                Self::Refused(Refusal::Denied(error))
            }
            CallError::Status { .. } => Self::Failed(Setback::Answer(error)),
            _ => Self::Failed(Setback::Call(error)),
        }
    }
}

impl From<Error> for Stop {
    fn from(error: Error) -> Self {
        match error {
            Error::ReplayDiverged => Self::Outdated(Staleness::EventDiverged),
            Error::NoSpace => Self::Refused(Refusal::NoSpace),
            _ => Self::Failed(Setback::Cluster(error)),
        }
    }
}
