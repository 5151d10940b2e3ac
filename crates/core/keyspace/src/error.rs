//! All errors that a client can receive.
//!
//! Clients of etcd recognise an error by the text of its gRPC status, and decide by its code. So both are part of the
//! contract and must not change. The table contains all errors, including those of other crates, so that one test can
//! check them. It also states whether a retry may help, and whether the request may have been applied.
//!
//! Caveat: etcd sends [`Error::MemberNotEnoughStarted`] and [`Error::TooManyRequests`] with the code `Unknown`, because
//! it returns the client's version of the error. Its clients only compare the text of these errors, so we send the code
//! in the table.
//!
//! Source: `api/v3rpc/rpctypes` of etcd 3.7 (texts and codes).

/// A gRPC status code with its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Code {
    /// The caller has cancelled the request.
    Canceled = 1,
    /// An error without a better code.
    Unknown = 2,
    /// The request is invalid and can never succeed.
    InvalidArgument = 3,
    /// The deadline of the request has passed.
    DeadlineExceeded = 4,
    /// The requested object does not exist.
    NotFound = 5,
    /// The caller has no permission.
    PermissionDenied = 7,
    /// A limit has been reached.
    ResourceExhausted = 8,
    /// The system is not in the state that the request requires.
    FailedPrecondition = 9,
    /// A number is outside its current range.
    OutOfRange = 11,
    /// The call or the option is not supported.
    Unimplemented = 12,
    /// An error of the server.
    Internal = 13,
    /// The member cannot answer now. Retry later, or use another member.
    Unavailable = 14,
    /// Data is lost or corrupt.
    DataLoss = 15,
    /// The caller is not authenticated.
    Unauthenticated = 16,
}

impl Code {
    /// The code with this number, or [`Code::Unknown`].
    #[must_use]
    pub fn of(number: u8) -> Self {
        let all = Error::TABLE.iter().map(Error::code).chain([Self::Unimplemented, Self::Internal]);
        all.into_iter().find(|&code| code as u8 == number).unwrap_or(Self::Unknown)
    }
}

/// Whether a retry may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// No. The request or the state must change first.
    Never,
    /// Yes. The cause is temporary, or does not affect other members.
    Later,
}

/// Whether a failed request may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It was not applied and never will be.
    NotApplied,
    /// It may have been applied, or may still be. Only a later read can show it.
    Unknown,
}

macro_rules! errors {
    ($($(#[$doc:meta])* $name:ident: $code:ident, $retry:ident, $effect:ident, $text:literal;)*) => {
        /// An error, as a client receives it.
        #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
        pub enum Error {
            $($(#[$doc])* #[error($text)] $name,)*
            /// The state cannot be read. The member stops, but other members may answer.
            #[error("etcdserver: state engine: {0}")]
            Storage(String),
            /// A change of the cluster would do harm. The text names it, and says what to do instead.
            #[error("quorate: refused: {0}")]
            Unsafe(String),
            /// A write lacks the current fencing token. The text names the [guard](crate::guards).
            #[error("quorate: fenced: {0}")]
            Fenced(String),
        }

        impl Error {
            /// All errors with a fixed text.
            pub const TABLE: &[Self] = &[$(Self::$name,)*];

            /// The code of the error.
            #[must_use]
            pub fn code(&self) -> Code {
                match self {
                    $(Self::$name => Code::$code,)*
                    Self::Storage(_) => Code::Internal,
                    Self::Unsafe(_) | Self::Fenced(_) => Code::FailedPrecondition,
                }
            }

            /// Whether a retry may help.
            #[must_use]
            pub fn retry(&self) -> Retry {
                match self {
                    $(Self::$name => Retry::$retry,)*
                    Self::Storage(_) => Retry::Later,
                    Self::Unsafe(_) | Self::Fenced(_) => Retry::Never,
                }
            }

            /// Whether the failed request may have been applied.
            #[must_use]
            pub fn effect(&self) -> Effect {
                match self {
                    $(Self::$name => Effect::$effect,)*
                    Self::Storage(_) | Self::Unsafe(_) | Self::Fenced(_) => Effect::NotApplied,
                }
            }
        }
    };
}

errors! {
    /// The key is empty.
    EmptyKey: InvalidArgument, Never, NotApplied, "etcdserver: key is not provided";
    /// `ignore_value` or `ignore_lease` for a key that does not exist; or an empty operation.
    KeyNotFound: InvalidArgument, Never, NotApplied, "etcdserver: key not found";
    /// `ignore_value` together with a value.
    ValueProvided: InvalidArgument, Never, NotApplied, "etcdserver: value is provided";
    /// `ignore_lease` together with a lease.
    LeaseProvided: InvalidArgument, Never, NotApplied, "etcdserver: lease is provided";
    /// The transaction has too many operations.
    TooManyOps: InvalidArgument, Never, NotApplied, "etcdserver: too many operations in txn request";
    /// The transaction would write a key twice.
    DuplicateKey: InvalidArgument, Never, NotApplied, "etcdserver: duplicate key given in txn request";
    /// The metadata `client-api-version` is invalid.
    InvalidClientApiVersion: InvalidArgument, Never, NotApplied, "etcdserver: invalid client api version";
    /// An unknown sort order or target.
    InvalidSortOption: InvalidArgument, Never, NotApplied, "etcdserver: invalid sort option";
    /// The revision was compacted.
    Compacted: OutOfRange, Never, NotApplied, "etcdserver: mvcc: required revision has been compacted";
    /// The revision does not exist yet.
    FutureRev: OutOfRange, Never, NotApplied, "etcdserver: mvcc: required revision is a future revision";
    /// The quota is exceeded.
    NoSpace: ResourceExhausted, Never, NotApplied, "etcdserver: mvcc: database space exceeded";
    /// The lease does not exist.
    LeaseNotFound: NotFound, Never, NotApplied, "etcdserver: requested lease not found";
    /// The lease exists already.
    LeaseExist: FailedPrecondition, Never, NotApplied, "etcdserver: lease already exists";
    /// The TTL of the lease is too long.
    LeaseTtlTooLarge: OutOfRange, Never, NotApplied, "etcdserver: too large lease TTL";
    /// The server has cancelled the watch.
    WatchCanceled: Canceled, Later, NotApplied, "etcdserver: watch canceled";
    /// The member exists already.
    MemberExist: FailedPrecondition, Never, NotApplied, "etcdserver: member ID already exist";
    /// Another member has one of these addresses.
    PeerUrlExist: FailedPrecondition, Never, NotApplied, "etcdserver: Peer URLs already exists";
    /// A majority of the members would not have started yet.
    MemberNotEnoughStarted: FailedPrecondition, Later, NotApplied, "etcdserver: re-configuration failed due to not enough started members";
    /// The peer URLs are invalid.
    MemberBadUrls: InvalidArgument, Never, NotApplied, "etcdserver: given member URLs are invalid";
    /// The member does not exist or was removed.
    MemberNotFound: NotFound, Never, NotApplied, "etcdserver: member not found";
    /// The member to promote is already a voter.
    MemberNotLearner: FailedPrecondition, Never, NotApplied, "etcdserver: can only promote a learner member";
    /// The learner is too far behind to be promoted.
    LearnerNotReady: FailedPrecondition, Later, NotApplied, "etcdserver: can only promote a learner member which is in sync with leader";
    /// The cluster has the maximum number of learners.
    TooManyLearners: FailedPrecondition, Never, NotApplied, "etcdserver: too many learner members in cluster";
    /// The request is for another cluster.
    ClusterIdMismatch: FailedPrecondition, Never, NotApplied, "etcdserver: cluster ID mismatch";
    /// The request is too large.
    RequestTooLarge: InvalidArgument, Never, NotApplied, "etcdserver: request is too large";
    /// There are too many proposals in flight.
    TooManyRequests: ResourceExhausted, Later, NotApplied, "etcdserver: too many requests";
    /// Authentication requires a user `root`.
    RootUserNotExist: FailedPrecondition, Never, NotApplied, "etcdserver: root user does not exist";
    /// Authentication requires the user `root` to have the role `root`.
    RootRoleNotExist: FailedPrecondition, Never, NotApplied, "etcdserver: root user does not have root role";
    /// The user exists already.
    UserAlreadyExist: FailedPrecondition, Never, NotApplied, "etcdserver: user name already exists";
    /// The name of the user is empty.
    UserEmpty: InvalidArgument, Never, NotApplied, "etcdserver: user name is empty";
    /// The user does not exist.
    UserNotFound: FailedPrecondition, Never, NotApplied, "etcdserver: user name not found";
    /// The role exists already.
    RoleAlreadyExist: FailedPrecondition, Never, NotApplied, "etcdserver: role name already exists";
    /// The role does not exist.
    RoleNotFound: FailedPrecondition, Never, NotApplied, "etcdserver: role name not found";
    /// The name of the role is empty.
    RoleEmpty: InvalidArgument, Never, NotApplied, "etcdserver: role name is empty";
    /// The user or the password is wrong.
    AuthFailed: InvalidArgument, Never, NotApplied, "etcdserver: authentication failed, invalid user ID or password";
    /// The permission is missing.
    PermissionNotGiven: InvalidArgument, Never, NotApplied, "etcdserver: permission not given";
    /// The user has no permission.
    PermissionDenied: PermissionDenied, Never, NotApplied, "etcdserver: permission denied";
    /// The user does not have the role.
    RoleNotGranted: FailedPrecondition, Never, NotApplied, "etcdserver: role is not granted to the user";
    /// The role does not have the permission.
    PermissionNotGranted: FailedPrecondition, Never, NotApplied, "etcdserver: permission is not granted to the role";
    /// Authentication is disabled.
    AuthNotEnabled: FailedPrecondition, Never, NotApplied, "etcdserver: authentication is not enabled";
    /// The token is invalid or has expired.
    InvalidAuthToken: Unauthenticated, Never, NotApplied, "etcdserver: invalid auth token";
    /// `root` cannot be removed while authentication is enabled.
    InvalidAuthMgmt: InvalidArgument, Never, NotApplied, "etcdserver: invalid auth management";
    /// Users or roles have changed since the token was issued.
    AuthOldRevision: InvalidArgument, Later, NotApplied, "etcdserver: revision of auth store is old";
    /// There is no known leader.
    NoLeader: Unavailable, Later, NotApplied, "etcdserver: no leader";
    /// Only a leader can do this.
    NotLeader: FailedPrecondition, Later, NotApplied, "etcdserver: not leader";
    /// The leader changed before it could execute the request. A node retries such a request for a while.
    LeaderChanged: Unavailable, Later, NotApplied, "etcdserver: leader changed";
    /// The version of the cluster does not support the request.
    NotCapable: FailedPrecondition, Never, NotApplied, "etcdserver: not capable";
    /// The member is shutting down.
    Stopped: Unavailable, Later, Unknown, "etcdserver: server stopped";
    /// There was no response in time.
    Timeout: Unavailable, Later, Unknown, "etcdserver: request timed out";
    /// There was no response in time, and the leader was lost meanwhile.
    TimeoutDueToLeaderFail: Unavailable, Later, Unknown, "etcdserver: request timed out, possibly due to previous leader failure";
    /// There was no response in time, and connections to peers were lost.
    TimeoutDueToConnectionLost: Unavailable, Later, Unknown, "etcdserver: request timed out, possibly due to connection lost";
    /// The member did not apply the entries that the read needs in time.
    TimeoutWaitAppliedIndex: Unavailable, Later, NotApplied, "etcdserver: request timed out, waiting for the applied index took too long";
    /// Too few members are connected for a membership change.
    Unhealthy: Unavailable, Later, NotApplied, "etcdserver: unhealthy cluster";
    /// The members have different data.
    Corrupt: DataLoss, Never, NotApplied, "etcdserver: corrupt cluster";
    /// Learners do not support this request.
    NotSupportedForLearner: FailedPrecondition, Later, NotApplied, "etcdserver: rpc not supported for learner";
    /// The member cannot become the leader.
    BadLeaderTransferee: FailedPrecondition, Never, NotApplied, "etcdserver: bad leader transferee";
    /// The version has the wrong format.
    WrongDowngradeVersionFormat: InvalidArgument, Never, NotApplied, "etcdserver: wrong downgrade target version format";
    /// The version is not one minor version lower.
    InvalidDowngradeTargetVersion: InvalidArgument, Never, NotApplied, "etcdserver: invalid downgrade target version";
    /// The cluster has no version yet.
    ClusterVersionUnavailable: FailedPrecondition, Later, NotApplied, "etcdserver: cluster version not found during downgrade";
    /// A downgrade is in progress.
    DowngradeInProcess: FailedPrecondition, Never, NotApplied, "etcdserver: cluster has a downgrade job in progress";
    /// There is no downgrade in progress.
    NoInflightDowngrade: FailedPrecondition, Never, NotApplied, "etcdserver: no inflight downgrade job";
    /// The caller has cancelled the request.
    Canceled: Canceled, Never, Unknown, "etcdserver: request canceled";
    /// The deadline of the request has passed.
    DeadlineExceeded: DeadlineExceeded, Later, Unknown, "etcdserver: context deadline exceeded";
    /// A streamed range with a sort order.
    StreamSort: Unimplemented, Never, NotApplied, "RangeStream does not support custom sort orders";
    /// A streamed range with filters.
    StreamFilter: Unimplemented, Never, NotApplied, "RangeStream does not support revision filters";
    /// The user has no password, or the given hash of a password is not base64.
    NoPasswordUser: Unknown, Never, NotApplied, "auth: authentication failed, password was given for no password user";
    /// bcrypt would ignore the end of the password.
    PasswordTooLong: Unknown, Never, NotApplied, "bcrypt: password length exceeds 72 bytes";
    /// The hash of a password exceeds [`Limits::bcrypt_cost_max`](crate::Limits::bcrypt_cost_max).
    PasswordCostTooHigh: InvalidArgument, Never, NotApplied, "quorate: the bcrypt cost of the password's hash is too high: set the password again, or raise --bcrypt-cost-max";
    /// This member has only the public key for JSON Web Tokens.
    VerifyOnly: Unknown, Never, NotApplied, "auth: token signing attempted with verify-only key";
    /// The name of a user or a role exceeds [`Limits::name_bytes_max`](crate::Limits::name_bytes_max).
    NameTooLong: InvalidArgument, Never, NotApplied, "quorate: the name is too long: see --max-name-bytes";
    /// The keyspace was never created, or was deleted.
    KeyspaceNotFound: NotFound, Never, NotApplied, "quorate: the keyspace does not exist";
    /// Another keyspace has this name.
    KeyspaceExists: FailedPrecondition, Never, NotApplied, "quorate: the keyspace exists already";
    /// A deleted keyspace had this name.
    KeyspaceNameUsed: FailedPrecondition, Never, NotApplied, "quorate: the keyspace has the name of a deleted one, whose certificates and ports would give access to it: choose another name, or revoke them and use --reuse-name";
    /// The connection is older than a keyspace that has the name of a deleted one.
    ConnectionOutdated: Unavailable, Later, NotApplied, "quorate: this connection is older than the keyspace, which has the name of a deleted one: connect again";
    /// A copy or an import has not ended yet, or was interrupted.
    KeyspaceNotReady: FailedPrecondition, Later, NotApplied, "quorate: the keyspace is incomplete: see `quorate job list --all`, and wait for its copy or restore, or retry it";
    /// The name would be invalid in a host name.
    KeyspaceNameInvalid: InvalidArgument, Never, NotApplied, "quorate: the name of a keyspace must have 1 to 63 lowercase letters, digits and inner hyphens";
    /// The keyspace `default` always exists.
    KeyspaceIsDefault: InvalidArgument, Never, NotApplied, "quorate: the keyspace default cannot be deleted";
    /// Only the cluster changes its catalog.
    CatalogIsReadOnly: PermissionDenied, Never, NotApplied, "quorate: the keyspace system is the catalog of the cluster, which clients can only read and watch";
    /// The cluster has the maximum number of keyspaces.
    TooManyKeyspaces: ResourceExhausted, Never, NotApplied, "quorate: too many keyspaces: see --max-keyspaces";
    /// The cluster has the maximum number of running jobs.
    TooManyJobs: ResourceExhausted, Later, NotApplied, "quorate: too many jobs are running: see `quorate job list`, and --limit jobs_max";
    /// No job has this id, or the catalog no longer remembers it.
    JobNotFound: NotFound, Never, NotApplied, "quorate: the job does not exist: see `quorate job list`";
    /// Only a running job can be cancelled.
    JobHasEnded: FailedPrecondition, Never, NotApplied, "quorate: the job has already ended";
    /// A recovery or a repair must reach its end.
    JobCannotBeCancelled: FailedPrecondition, Never, NotApplied, "quorate: a recovery or a repair cannot be cancelled, because keyspaces would remain without their replicas";
    /// An administrator has cancelled the job, or has deleted its keyspace.
    JobCancelled: FailedPrecondition, Never, NotApplied, "quorate: the job was cancelled";
    /// The data of a restore came from a client, so no other node can continue.
    LoadInterrupted: FailedPrecondition, Later, NotApplied, "quorate: the node that loaded the data has stopped, or its client has: retry the command";
    /// The request needs a cluster version that is not active.
    UpgradeUnfinished: FailedPrecondition, Later, NotApplied, "quorate: this needs a later cluster version: upgrade all nodes, and run `quorate upgrade finalize`. A new cluster only needs all of its nodes to start";
    /// The request names an earlier generation of its range. The catalog has the current descriptor.
    RangeChanged: Unavailable, Later, NotApplied, "quorate: the range has changed: try again";
    /// A request of a backup names another version of its keyspace's protected revision. Clients never see this error.
    ProtectedRevisionChanged: FailedPrecondition, Never, NotApplied, "quorate: the state of the backup has changed: read it again";
    /// Only the source of this keyspace accepts writes. The node has not heard of that yet, or it would have passed the call on.
    KeyspaceIsCopy: Unavailable, Later, NotApplied, "quorate: the keyspace follows another store, which decides on its writes";
    /// The keyspace is no copy, or a later epoch has written to it. Clients never see this error.
    ReplayDeposed: FailedPrecondition, Never, NotApplied, "quorate: another node has taken over the job of the keyspace";
    /// A replayed event does not fit the state of the copy. Clients never see this error.
    ReplayDiverged: FailedPrecondition, Never, NotApplied, "quorate: an event of the source does not fit the copy";
    /// Other ranges must check permissions or fencing tokens for this write. The node sends it to the sequencer, so clients never see this
    /// error.
    NeedsCoordinator: Unavailable, Later, NotApplied, "quorate: the request concerns several ranges";
    /// This node does not serve the keyspace, so its frontend forwards the call. Clients see this error if no node accepts
    /// the call, and at the end of a stream whose replica has moved.
    NoReplica: Unavailable, Later, NotApplied, "quorate: the keyspace has moved to other nodes, or they cannot be reached: try again";
    /// A new keyspace would violate its constraints.
    NoSuitableNode: FailedPrecondition, Never, NotApplied, "quorate: no node passes the constraints: see `quorate node list`";
    /// A node has tried to join with this token.
    JoinTokenInvalid: Unauthenticated, Never, NotApplied, "quorate: the token is unknown or has expired: create one with `quorate node token`";
    /// Only a node that cannot be reached can be lost.
    NodeIsRunning: FailedPrecondition, Never, NotApplied, "quorate: the node is not lost, because it still responds";
    /// A cluster with authentication creates a keyspace without it only on request.
    KeyspaceUnprotected: FailedPrecondition, Never, NotApplied, "quorate: anyone could use this keyspace, although the cluster has authentication: give it a root password (--root-password), or allow that (--anonymous)";
    /// A removal would never end, because the replicas of a keyspace cannot change.
    KeyspaceWithoutQuorum: Unavailable, Later, NotApplied, "quorate: a keyspace lacks a quorum: start its nodes, run `quorate cluster recover` if they are lost, or delete it if it is incomplete (see `quorate keyspace list`)";
    /// A removal would never end, because a keyspace has no other place.
    NodeIsIndispensable: FailedPrecondition, Never, NotApplied, "quorate: no other node passes the constraints of a keyspace on this member: add such a node, or change the constraints (see `quorate range list --node`)";
    /// Clients have activated too many alarms.
    TooManyAlarms: ResourceExhausted, Never, NotApplied, "quorate: too many alarms are active: disarm them first";
    /// See [`Limits::leases_max`](crate::Limits::leases_max).
    TooManyLeases: ResourceExhausted, Later, NotApplied, "quorate: the keyspace has too many leases: revoke some, let keys share them, or raise --max-leases";
    /// See [`Limits::accounts_bytes_max`](crate::Limits::accounts_bytes_max).
    TooManyAccounts: ResourceExhausted, Never, NotApplied, "quorate: the keyspace has too many users, roles and permissions: delete some, or raise --max-user-bytes";
    /// See [`Limits::guards_max`](crate::Limits::guards_max).
    TooManyGuards: ResourceExhausted, Never, NotApplied, "quorate: the keyspace has too many guards: remove some, or raise --max-guards";
    /// See [`GUARD_NAME_BYTES_MAX`](crate::guards::GUARD_NAME_BYTES_MAX).
    GuardInvalid: InvalidArgument, Never, NotApplied, "quorate: the prefix of a guard and the name of its lock must each have 1 to 256 bytes";
    /// No guard has exactly this prefix.
    GuardNotFound: NotFound, Never, NotApplied, "quorate: no guard has this prefix: see `quorate guard list`";
    /// See [`FENCING_TOKENS_MAX`](crate::guards::FENCING_TOKENS_MAX).
    FencingTokensInvalid: InvalidArgument, Never, NotApplied, "quorate: invalid fencing tokens: send at most 8 positive numbers with commas in quorate-fencing-token, and compare at most 8 create revisions of a guarded lock";
    /// Only a cluster administrator may make this call.
    ConcernsCluster: PermissionDenied, Never, NotApplied, "quorate: this call concerns the whole cluster: send it to the keyspace default";
    /// The response is too long to be forwarded from the leader.
    ResponseTooLong: ResourceExhausted, Never, NotApplied, "quorate: the response is too long to be forwarded from the leader: send the request to the leader, or read fewer keys";
    /// See [`Limits::response_bytes_max`](crate::Limits::response_bytes_max).
    WriteReturnsTooMuch: ResourceExhausted, Never, NotApplied, "quorate: this call would return too much: read fewer keys with it, or raise --client-memory-bytes";
    /// The leader of a keyspace with commit-wait has no bound for the error of its clock, or its peers contradict that.
    ClockUnbounded: Unavailable, Later, NotApplied, "quorate: commit-wait: the clock of the leader has no usable error bound: synchronize the clocks, declare a bound with `quorate start --clock-error`, or run `quorate keyspace update NAME --commit-wait=false`";
    /// A write would have to wait longer than [`WAIT_MAX`](crate::times::WAIT_MAX) for its commit time.
    CommitTimeAhead: Unavailable, Later, NotApplied, "quorate: commit-wait: the latest commit time of the keyspace is in the future: check the clocks, wait until then, or run `quorate keyspace update NAME --commit-wait=false`";
    /// A read would have to wait longer than [`WAIT_MAX`](crate::times::WAIT_MAX) for its time.
    TimeInFuture: OutOfRange, Never, NotApplied, "quorate: commit-wait: this time is in the future: name an earlier one, or check the clock of the client";
    /// The time precedes the first [commit time](crate::times) of a keyspace that has earlier revisions.
    TimeUnknown: OutOfRange, Never, NotApplied, "quorate: the keyspace has no commit time that early (restored revisions have none): name a time after its first write, or a revision";
    /// The call has waited too long for the rate limit of its keyspace.
    RateLimited: ResourceExhausted, Later, NotApplied, "quorate: the keyspace exceeds its rate limit: make fewer or smaller calls, or raise it with `quorate keyspace update --rate-limit`";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_distinct_and_include_all_63_of_etcd() {
        let mut texts: Vec<String> = Error::TABLE.iter().map(ToString::to_string).collect();
        let of_etcd = texts.iter().filter(|text| text.starts_with("etcdserver: ")).count();
        assert_eq!(of_etcd, 63);
        texts.sort();
        texts.dedup();
        assert_eq!(texts.len(), Error::TABLE.len());
    }

    #[test]
    fn an_invalid_request_is_never_applied() {
        for error in Error::TABLE {
            if error.effect() == Effect::Unknown {
                let passing = [
                    Code::Unavailable,
                    Code::Canceled,
                    Code::DeadlineExceeded,
                    Code::ResourceExhausted,
                ];
                assert!(passing.contains(&error.code()), "{error:?}");
            }
            if error.code() == Code::InvalidArgument && error != &Error::AuthOldRevision {
                assert_eq!(error.retry(), Retry::Never, "{error:?}");
            }
        }
    }

    #[test]
    fn codes_have_the_numbers_of_grpc() {
        assert_eq!(Error::EmptyKey.code() as u8, 3);
        assert_eq!(Error::Compacted.code() as u8, 11);
        assert_eq!(Error::Corrupt.code() as u8, 15);
        assert_eq!(Error::InvalidAuthToken.code() as u8, 16);
    }
}
