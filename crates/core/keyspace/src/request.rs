//! The requests and responses of the state machine.
//!
//! There is a variant for each unary call of the API that reads or changes the replicated state. In addition, nodes
//! make some requests of their own. Authenticate and the calls about a single member (Status,
//! Defragment, Snapshot, MoveLeader) belong to the layers above.

use bytes::Bytes;
use prost::Message as _;
use proto::{etcdserverpb as pb, quorate::v1, wire};

use crate::error::Error;
use crate::guards::FencingTokens;
use crate::keyspace::auth::Caller;
use crate::keyspace::check::HashReport;
use crate::keyspace::quota;
use crate::limits::Limits;

/// A request, and who has sent it.
#[derive(Clone, Debug, PartialEq)]
pub struct Command {
    /// Whose permissions apply.
    pub caller: Caller,
    /// What to do.
    pub request: Request,
    /// The fencing tokens with which the request may write [guarded](crate::guards) keys.
    pub fencing_tokens: FencingTokens,
}

impl Command {
    /// A command without fencing tokens.
    #[must_use]
    pub fn new(caller: Caller, request: Request) -> Self {
        Self { caller, request, fencing_tokens: FencingTokens::default() }
    }
}

impl From<Request> for Command {
    /// The request of a client without credentials.
    fn from(request: Request) -> Self {
        Self::new(Caller::Anonymous, request)
    }
}

/// A request with its message.
#[derive(Clone, Debug, PartialEq)]
pub enum Request {
    /// KV.Range
    Range(pb::RangeRequest),
    /// KV.Put
    Put(pb::PutRequest),
    /// KV.DeleteRange
    DeleteRange(pb::DeleteRangeRequest),
    /// KV.Txn
    Txn(pb::TxnRequest),
    /// KV.Compact
    Compact(pb::CompactionRequest),
    /// Lease.LeaseGrant
    LeaseGrant(pb::LeaseGrantRequest),
    /// Lease.LeaseRevoke
    LeaseRevoke(pb::LeaseRevokeRequest),
    /// One message of the stream Lease.LeaseKeepAlive
    LeaseKeepAlive(pb::LeaseKeepAliveRequest),
    /// Lease.LeaseTimeToLive
    LeaseTimeToLive(pb::LeaseTimeToLiveRequest),
    /// Lease.LeaseLeases
    LeaseLeases(pb::LeaseLeasesRequest),
    /// Cluster.MemberAdd
    MemberAdd(pb::MemberAddRequest),
    /// Cluster.MemberRemove
    MemberRemove(pb::MemberRemoveRequest),
    /// Cluster.MemberUpdate
    MemberUpdate(pb::MemberUpdateRequest),
    /// Cluster.MemberList
    MemberList(pb::MemberListRequest),
    /// Cluster.MemberPromote
    MemberPromote(pb::MemberPromoteRequest),
    /// Maintenance.Alarm
    Alarm(pb::AlarmRequest),
    /// Maintenance.Hash
    Hash(pb::HashRequest),
    /// Maintenance.HashKV
    HashKv(pb::HashKvRequest),
    /// Auth.AuthStatus
    AuthStatus(pb::AuthStatusRequest),
    /// Auth.AuthEnable
    AuthEnable(pb::AuthEnableRequest),
    /// Auth.AuthDisable
    AuthDisable(pb::AuthDisableRequest),
    /// Auth.UserAdd. Only `hashed_password` counts: the frontend has hashed `password`.
    UserAdd(pb::AuthUserAddRequest),
    /// Auth.UserGet
    UserGet(pb::AuthUserGetRequest),
    /// Auth.UserList
    UserList(pb::AuthUserListRequest),
    /// Auth.UserDelete
    UserDelete(pb::AuthUserDeleteRequest),
    /// Auth.UserChangePassword. Only `hashed_password` counts.
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    /// Auth.UserGrantRole
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    /// Auth.UserRevokeRole
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    /// Auth.RoleAdd
    RoleAdd(pb::AuthRoleAddRequest),
    /// Auth.RoleGet
    RoleGet(pb::AuthRoleGetRequest),
    /// Auth.RoleList
    RoleList(pb::AuthRoleListRequest),
    /// Auth.RoleDelete
    RoleDelete(pb::AuthRoleDeleteRequest),
    /// Auth.RoleGrantPermission
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    /// Auth.RoleRevokePermission
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
    /// Guards.GuardAdd
    GuardAdd(v1::Guard),
    /// Guards.GuardRemove
    GuardRemove(v1::GuardRemoveRequest),
    /// Guards.GuardList
    GuardList(v1::GuardListRequest),
    /// Deletes the keys of the lock with this name, if one precedes the [token floor](crate::guards::token_floor).
    ClearLock(Bytes),
    /// Stores a random key for signing simple tokens, unless there is one.
    SetTokenKey(Bytes),
    /// Replaces that key, and ends all simple tokens.
    ReplaceTokenKey(Bytes),
    /// Begins a corruption [`Check`](crate::Check) at this time, in seconds since 1970.
    BeginCheck(u64),
    /// Counts the hash of a replica for that check.
    ReportHash(HashReport),
    /// Changes what the keyspace keeps for its backup.
    Protect(crate::protected_revision::ProtectRequest),
    /// Removes some obsolete records of the [journal](crate::protected_revision::journal).
    TrimJournal,
    /// Changes a keyspace that follows a source.
    Replay(crate::replay::Replay),
    /// Begins a timeline in a keyspace with one range, unless a fork with this nonce has done so.
    Fork(crate::timelines::Fork),
    /// With commit-wait: succeeds when each write with a commit time up to this one is applied, or can never be.
    CloseTime(u64),
    /// Makes all later leaders follow a change of the option commit-wait, even if their catalogs lag.
    SetCommitWait(crate::times::CommitWaitSetting),
    /// An encoded change of the cluster's catalog.
    Catalog(Bytes),
    /// A subrequest of a transaction over several ranges.
    Subrequest(Box<crate::split::Subrequest>),
}

/// A part of the state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Kv,
    Keyspace,
    /// The users and roles of the keyspace.
    Auth,
    /// None: the catalog evaluates the request, in a [`Transaction`](crate::Transaction).
    Cluster,
}

impl Request {
    /// The part of the state machine that evaluates this request.
    pub(crate) fn part(&self) -> Part {
        match self {
            Request::Range(_)
            | Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Hash(_)
            | Request::Subrequest(_)
            | Request::HashKv(_) => Part::Kv,
            Request::Compact(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases(_)
            | Request::GuardAdd(_)
            | Request::GuardRemove(_)
            | Request::GuardList(_)
            | Request::ClearLock(_)
            | Request::BeginCheck(_)
            | Request::CloseTime(_)
            | Request::SetCommitWait(_)
            | Request::ReportHash(_)
            | Request::Protect(_)
            | Request::Replay(_)
            | Request::TrimJournal
            | Request::Fork(_)
            | Request::Alarm(_) => Part::Keyspace,
            Request::AuthStatus(_)
            | Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::UserAdd(_)
            | Request::UserGet(_)
            | Request::UserList(_)
            | Request::UserDelete(_)
            | Request::UserChangePassword(_)
            | Request::UserGrantRole(_)
            | Request::UserRevokeRole(_)
            | Request::RoleAdd(_)
            | Request::RoleGet(_)
            | Request::RoleList(_)
            | Request::RoleDelete(_)
            | Request::RoleGrantPermission(_)
            | Request::RoleRevokePermission(_)
            | Request::ReplaceTokenKey(_)
            | Request::SetTokenKey(_) => Part::Auth,
            Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberList(_)
            | Request::MemberPromote(_)
            | Request::Catalog(_) => Part::Cluster,
        }
    }

    /// Whether the request concerns the whole cluster, so that only the range with its records can execute it.
    #[must_use]
    pub fn concerns_cluster(&self) -> bool {
        self.part() == Part::Cluster
    }

    /// Whether the request reads or changes keys directly.
    #[must_use]
    pub fn concerns_keys(&self) -> bool {
        self.part() == Part::Kv
    }

    /// Whether the request reads or changes users, roles or the state of authentication.
    #[must_use]
    pub fn concerns_users(&self) -> bool {
        self.part() == Part::Auth
    }

    /// Whether executing this request twice has the same effect as executing it once. A member sends such a request
    /// again if it does not know whether it was executed.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Request::LeaseKeepAlive(_)
            | Request::Range(_)
            | Request::LeaseTimeToLive(_)
            | Request::LeaseLeases(_)
            | Request::MemberList(_)
            | Request::Hash(_)
            | Request::HashKv(_)
            | Request::AuthStatus(_)
            | Request::UserGet(_)
            | Request::UserList(_)
            | Request::RoleGet(_)
            | Request::RoleList(_)
            | Request::GuardList(_)
            | Request::ClearLock(_)
            | Request::SetTokenKey(_)
            | Request::ReplaceTokenKey(_)
            | Request::BeginCheck(_)
            | Request::CloseTime(_)
            | Request::SetCommitWait(_)
            | Request::TrimJournal
            | Request::Fork(_)
            | Request::ReportHash(_) => true,
            Request::Put(_)
            | Request::DeleteRange(_)
            | Request::Txn(_)
            | Request::Compact(_)
            | Request::LeaseGrant(_)
            | Request::LeaseRevoke(_)
            | Request::MemberAdd(_)
            | Request::MemberRemove(_)
            | Request::MemberUpdate(_)
            | Request::MemberPromote(_)
            | Request::AuthEnable(_)
            | Request::AuthDisable(_)
            | Request::UserAdd(_)
            | Request::UserDelete(_)
            | Request::UserChangePassword(_)
            | Request::UserGrantRole(_)
            | Request::UserRevokeRole(_)
            | Request::RoleAdd(_)
            | Request::RoleDelete(_)
            | Request::RoleGrantPermission(_)
            | Request::RoleRevokePermission(_)
            | Request::GuardAdd(_)
            | Request::GuardRemove(_)
            | Request::Catalog(_)
            | Request::Replay(_)
            | Request::Protect(_)
            | Request::Alarm(_) => false,
            Request::Subrequest(subrequest) => !subrequest.is_intent(),
        }
    }

    /// Performs the checks that need neither the state nor the caller.
    ///
    /// # Errors
    /// The error that the request would cause, such as [`Error::EmptyKey`].
    pub fn check_syntax(&self, limits: &Limits) -> Result<(), Error> {
        crate::kv::check_syntax(self, limits)
    }

    /// How much the request may add to the size of the state, in bytes. This is the estimate that counts for the quota.
    /// It is 0 for requests that only read or delete, and for changes of users and roles. Those must work without space, as in etcd, and
    /// [`Limits::accounts_bytes_max`] bounds them.
    #[must_use]
    pub fn growth_bytes(&self) -> u64 {
        match self {
            Request::Put(put) => quota::put(put),
            Request::Txn(txn) => quota::txn(txn),
            Request::Subrequest(subrequest) => subrequest.puts().map(quota::put).sum(),
            Request::LeaseGrant(_) => quota::LEASE_BYTES,
            Request::Replay(replay) => replay.growth_bytes(),
            Request::GuardAdd(guard) => guard.encoded_len() as u64,
            _ => 0,
        }
    }

    /// An upper bound for what the quota counts. It includes the values that puts keep with `ignore_value`.
    #[must_use]
    pub fn growth_bytes_max(&self, limits: &Limits) -> u64 {
        let kept_bytes = if self.keeps_values() { limits.write_batch_bytes_max as u64 } else { 0 };
        self.growth_bytes().saturating_add(kept_bytes)
    }

    /// Whether it has a put with `ignore_value`.
    pub(crate) fn keeps_values(&self) -> bool {
        match self {
            Request::Put(put) => put.ignore_value,
            Request::Txn(txn) => quota::keeps_values(txn),
            Request::Subrequest(subrequest) => subrequest.puts().any(|put| put.ignore_value),
            _ => false,
        }
    }

    /// Whether the request can write much, although it adds nothing to the quota.
    #[must_use]
    pub fn deletes(&self) -> bool {
        matches!(
            self,
            Request::DeleteRange(_)
                | Request::Txn(_)
                | Request::LeaseRevoke(_)
                | Request::Subrequest(_)
                | Request::Replay(crate::replay::Replay {
                    change: Some(crate::replay::Replayed::Revision(_)),
                    ..
                })
                | Request::GuardRemove(_)
                | Request::UserAdd(_)
                | Request::UserChangePassword(_)
                | Request::UserGrantRole(_)
                | Request::UserRevokeRole(_)
                | Request::RoleAdd(_)
                | Request::RoleGrantPermission(_)
                | Request::RoleRevokePermission(_)
                | Request::RoleDelete(_)
        )
    }
}

/// The response to a request of the same kind.
///
/// Responses with keys and values use the types of [`proto::wire`], which contain the stored versions without decoding
/// them.
#[derive(Clone, Debug, PartialEq)]
pub enum Response {
    /// To [`Request::Range`]
    Range(wire::RangeResponse),
    /// To [`Request::Put`]
    Put(wire::PutResponse),
    /// To [`Request::DeleteRange`]
    DeleteRange(wire::DeleteRangeResponse),
    /// To [`Request::Txn`]
    Txn(wire::TxnResponse),
    /// To [`Request::Compact`]
    Compact(pb::CompactionResponse),
    /// To [`Request::LeaseGrant`]
    LeaseGrant(pb::LeaseGrantResponse),
    /// To [`Request::LeaseRevoke`]
    LeaseRevoke(pb::LeaseRevokeResponse),
    /// To [`Request::LeaseKeepAlive`]
    LeaseKeepAlive(pb::LeaseKeepAliveResponse),
    /// To [`Request::LeaseTimeToLive`]
    LeaseTimeToLive(pb::LeaseTimeToLiveResponse),
    /// To [`Request::LeaseLeases`]
    LeaseLeases(pb::LeaseLeasesResponse),
    /// To [`Request::MemberAdd`]
    MemberAdd(pb::MemberAddResponse),
    /// To [`Request::MemberRemove`]
    MemberRemove(pb::MemberRemoveResponse),
    /// To [`Request::MemberUpdate`]
    MemberUpdate(pb::MemberUpdateResponse),
    /// To [`Request::MemberList`]
    MemberList(pb::MemberListResponse),
    /// To [`Request::MemberPromote`]
    MemberPromote(pb::MemberPromoteResponse),
    /// To [`Request::Alarm`]
    Alarm(pb::AlarmResponse),
    /// To [`Request::Hash`]
    Hash(pb::HashResponse),
    /// To [`Request::HashKv`]
    HashKv(pb::HashKvResponse),
    /// To [`Request::AuthStatus`]
    AuthStatus(pb::AuthStatusResponse),
    /// To [`Request::AuthEnable`]
    AuthEnable(pb::AuthEnableResponse),
    /// To [`Request::AuthDisable`]
    AuthDisable(pb::AuthDisableResponse),
    /// To [`Request::UserAdd`]
    UserAdd(pb::AuthUserAddResponse),
    /// To [`Request::UserGet`]
    UserGet(pb::AuthUserGetResponse),
    /// To [`Request::UserList`]
    UserList(pb::AuthUserListResponse),
    /// To [`Request::UserDelete`]
    UserDelete(pb::AuthUserDeleteResponse),
    /// To [`Request::UserChangePassword`]
    UserChangePassword(pb::AuthUserChangePasswordResponse),
    /// To [`Request::UserGrantRole`]
    UserGrantRole(pb::AuthUserGrantRoleResponse),
    /// To [`Request::UserRevokeRole`]
    UserRevokeRole(pb::AuthUserRevokeRoleResponse),
    /// To [`Request::RoleAdd`]
    RoleAdd(pb::AuthRoleAddResponse),
    /// To [`Request::RoleGet`]
    RoleGet(pb::AuthRoleGetResponse),
    /// To [`Request::RoleList`]
    RoleList(pb::AuthRoleListResponse),
    /// To [`Request::RoleDelete`]
    RoleDelete(pb::AuthRoleDeleteResponse),
    /// To [`Request::RoleGrantPermission`]
    RoleGrantPermission(pb::AuthRoleGrantPermissionResponse),
    /// To [`Request::RoleRevokePermission`]
    RoleRevokePermission(pb::AuthRoleRevokePermissionResponse),
    /// To [`Request::GuardAdd`]
    GuardAdd(v1::GuardsResponse),
    /// To [`Request::GuardRemove`]
    GuardRemove(v1::GuardsResponse),
    /// To [`Request::GuardList`]
    GuardList(v1::GuardsResponse),
    /// To [`Request::Catalog`], and to the requests that only nodes send
    Stored,
    /// To a [`Request::Catalog`] that has created a record with this id
    Created(u64),
    /// To [`Request::Subrequest`]
    Subrequest(Box<crate::split::Subresponse>),
}

impl Response {
    /// The header, so that the caller can add the cluster, the member and the term. It already contains the revision if
    /// the call returns one. `None` for the responses that clients do not receive.
    pub fn header_mut(&mut self) -> Option<&mut pb::ResponseHeader> {
        let header = match self {
            Self::Range(response) => &mut response.header,
            Self::Put(response) => &mut response.header,
            Self::DeleteRange(response) => &mut response.header,
            Self::Txn(response) => &mut response.header,
            Self::Compact(response) => &mut response.header,
            Self::LeaseGrant(response) => &mut response.header,
            Self::LeaseRevoke(response) => &mut response.header,
            Self::LeaseKeepAlive(response) => &mut response.header,
            Self::LeaseTimeToLive(response) => &mut response.header,
            Self::LeaseLeases(response) => &mut response.header,
            Self::MemberAdd(response) => &mut response.header,
            Self::MemberRemove(response) => &mut response.header,
            Self::MemberUpdate(response) => &mut response.header,
            Self::MemberList(response) => &mut response.header,
            Self::MemberPromote(response) => &mut response.header,
            Self::Alarm(response) => &mut response.header,
            Self::Hash(response) => &mut response.header,
            Self::HashKv(response) => &mut response.header,
            Self::AuthStatus(response) => &mut response.header,
            Self::AuthEnable(response) => &mut response.header,
            Self::AuthDisable(response) => &mut response.header,
            Self::UserAdd(response) => &mut response.header,
            Self::UserGet(response) => &mut response.header,
            Self::UserList(response) => &mut response.header,
            Self::UserDelete(response) => &mut response.header,
            Self::UserChangePassword(response) => &mut response.header,
            Self::UserGrantRole(response) => &mut response.header,
            Self::UserRevokeRole(response) => &mut response.header,
            Self::RoleAdd(response) => &mut response.header,
            Self::RoleGet(response) => &mut response.header,
            Self::RoleList(response) => &mut response.header,
            Self::RoleDelete(response) => &mut response.header,
            Self::RoleGrantPermission(response) => &mut response.header,
            Self::RoleRevokePermission(response) => &mut response.header,
            Self::GuardAdd(response) | Self::GuardRemove(response) | Self::GuardList(response) => {
                &mut response.header
            }
            Self::Subrequest(response) => &mut response.header,
            Self::Stored | Self::Created(_) => return None,
        };
        Some(header.get_or_insert_default())
    }
}

/// A header that only contains a revision.
pub(crate) fn header(revision: mvcc::Revision) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { revision: revision.0, ..Default::default() })
}
