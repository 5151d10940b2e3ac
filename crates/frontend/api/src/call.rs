//! The methods of the API with their properties, and what a client sends before the request of a call.

use std::time::Duration;

use keyspace::guards::FencingTokens;
use node::Lane;
use proto::method::{
    auth, backups, clients, cluster, debug, election, guards, health, keyspaces, kv, lease, lock,
    maintenance, monitor, nodes, peer, peer_clients, peer_debug, peer_monitor, peer_sources,
    sources, times, watch,
};

use crate::failure::Failure;
use crate::traces::TraceParent;

/// What a client sends before the request of a call.
pub struct CallHead<'a> {
    /// The method.
    pub call: Call,
    /// The host that the client has used. A node that forwards a call only passes it on if it has selected the keyspace.
    pub host: Option<&'a [u8]>,
    /// The keyspace that the client names.
    pub keyspace: Option<&'a [u8]>,
    /// The version of the client library, for metrics.
    pub client_version: Option<&'a str>,
    /// The options, or why they are malformed. A malformed call begins, too, so that the metrics count it.
    pub options: Result<CallOptions, Failure>,
}

/// The credentials and options that a client has sent with one call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallOptions {
    /// The token. It is a copy, because a call may last for days, and must not keep a whole buffer in memory.
    pub token: Option<Box<[u8]>>,
    /// The time after which the client gives up.
    pub timeout: Option<Duration>,
    /// The client wants an error if the node knows no leader.
    pub require_leader: bool,
    /// The client wants the version of Quorate in the status. Clients of etcd expect only the version of the API.
    pub wants_version: bool,
    /// A read may lack the writes of this time. Whole milliseconds, like the staleness in the response.
    pub staleness_max: Option<Duration>,
    /// A read without a revision shows this time, and such a watch begins after it. Milliseconds since 1970.
    pub time_ms: Option<u64>,
    /// The fencing tokens that allow the call to write guarded keys.
    pub fencing_tokens: FencingTokens,
    /// The span of the caller. In a call that has a span of its own, it is that one.
    pub trace_parent: Option<TraceParent>,
}

/// The type of a method: whether each side sends one message or a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One request and one response.
    Unary,
    /// One request, and a stream of responses.
    ServerStream,
    /// A stream in each direction.
    BothStream,
}

impl Kind {
    /// The name of this type in metrics.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Unary => "unary",
            Kind::ServerStream => "server_stream",
            Kind::BothStream => "bidi_stream",
        }
    }
}

/// Which code serves a method. Each of these enums has one exhaustive `match`, so a method without a handler does not compile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    State(StateCall),
    Service(ServiceCall),
    Admin(AdminCall),
}

/// Defines [`Call`], and one enum for each variant of [`Method`].
macro_rules! calls {
    (
        state { $($state:ident = $state_path:path, $state_kind:ident;)* }
        service { $($service:ident = $service_path:path, $service_kind:ident;)* }
        admin { $($admin:ident = $admin_path:path, $admin_kind:ident;)* }
        admin_in_catalog { $($catalog:ident = $catalog_path:path, $catalog_kind:ident;)* }
    ) => {
        calls! {
            $($state = $state_path, $state_kind;)*
            $($service = $service_path, $service_kind;)*
            $($admin = $admin_path, $admin_kind;)*
            $($catalog = $catalog_path, $catalog_kind;)*
        }

        /// A method whose message is a request to the state machine.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum StateCall {
            $($state,)*
        }

        /// A method that has a handler in the module `service`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum ServiceCall {
            $($service,)*
        }

        /// A method that has a handler in the crate `admin`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum AdminCall {
            $(#[doc = concat!("The method `", stringify!($admin_path), "`.")] $admin,)*
            $(#[doc = concat!("The method `", stringify!($catalog_path), "`.")] $catalog,)*
        }

        impl Call {
            pub(crate) fn method(self) -> Method {
                match self {
                    $(Call::$state => Method::State(StateCall::$state),)*
                    $(Call::$service => Method::Service(ServiceCall::$service),)*
                    $(Call::$admin => Method::Admin(AdminCall::$admin),)*
                    $(Call::$catalog => Method::Admin(AdminCall::$catalog),)*
                }
            }

            /// Whether this call always runs in the catalog, which every node has.
            pub(crate) fn is_for_catalog(self) -> bool {
                matches!(self, $(Call::$catalog)|*)
            }
        }

        impl AdminCall {
            /// All these methods, each also as a [`Call`].
            pub const ALL: &[(AdminCall, Call)] =
                &[$((AdminCall::$admin, Call::$admin),)* $((AdminCall::$catalog, Call::$catalog),)*];
        }
    };
    ($($call:ident = $path:path, $kind:ident;)*) => {
        /// A method of the API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(usize)]
        pub enum Call {
            $(#[doc = concat!("The method `", stringify!($path), "`.")] $call,)*
        }

        impl Call {
            pub(crate) const ALL: &[Call] = &[$(Call::$call,)*];

            /// Finds the method with this path.
            pub fn of(path: &str) -> Option<Call> {
                match path {
                    $($path => Some(Call::$call),)*
                    _ => None,
                }
            }

            /// The full name: `/package.Service/Method`.
            pub fn path(self) -> &'static str {
                match self {
                    $(Call::$call => $path,)*
                }
            }

            /// Which sides send a stream.
            pub fn kind(self) -> Kind {
                match self {
                    $(Call::$call => Kind::$kind,)*
                }
            }
        }
    };
}

calls! {
    state {
        Range = kv::RANGE, Unary;
        Put = kv::PUT, Unary;
        Txn = kv::TXN, Unary;
        DeleteRange = kv::DELETE_RANGE, Unary;
        Compact = kv::COMPACT, Unary;
        LeaseGrant = lease::GRANT, Unary;
        LeaseRevoke = lease::REVOKE, Unary;
        LeaseTimeToLive = lease::TIME_TO_LIVE, Unary;
        LeaseLeases = lease::LEASES, Unary;
        MemberAdd = cluster::ADD, Unary;
        MemberRemove = cluster::REMOVE, Unary;
        MemberUpdate = cluster::UPDATE, Unary;
        MemberPromote = cluster::PROMOTE, Unary;
        Hash = maintenance::HASH, Unary;
        HashKv = maintenance::HASH_KV, Unary;
        AuthEnable = auth::ENABLE, Unary;
        AuthDisable = auth::DISABLE, Unary;
        AuthStatus = auth::STATUS, Unary;
        UserGet = auth::USER_GET, Unary;
        UserList = auth::USER_LIST, Unary;
        UserDelete = auth::USER_DELETE, Unary;
        UserGrantRole = auth::USER_GRANT_ROLE, Unary;
        UserRevokeRole = auth::USER_REVOKE_ROLE, Unary;
        RoleAdd = auth::ROLE_ADD, Unary;
        RoleGet = auth::ROLE_GET, Unary;
        RoleList = auth::ROLE_LIST, Unary;
        RoleDelete = auth::ROLE_DELETE, Unary;
        RoleGrantPermission = auth::ROLE_GRANT_PERMISSION, Unary;
        RoleRevokePermission = auth::ROLE_REVOKE_PERMISSION, Unary;
        GuardAdd = guards::ADD, Unary;
        GuardRemove = guards::REMOVE, Unary;
        GuardList = guards::LIST, Unary;
    }
    service {
        RangeStream = kv::RANGE_STREAM, ServerStream;
        Watch = watch::WATCH, BothStream;
        LeaseKeepAlive = lease::KEEP_ALIVE, BothStream;
        MemberList = cluster::LIST, Unary;
        Alarm = maintenance::ALARM, Unary;
        Status = maintenance::STATUS, Unary;
        Authenticate = auth::AUTHENTICATE, Unary;
        UserAdd = auth::USER_ADD, Unary;
        UserChangePassword = auth::USER_CHANGE_PASSWORD, Unary;
        Lock = lock::LOCK, Unary;
        Unlock = lock::UNLOCK, Unary;
        Campaign = election::CAMPAIGN, Unary;
        Proclaim = election::PROCLAIM, Unary;
        Leader = election::LEADER, Unary;
        Observe = election::OBSERVE, ServerStream;
        Resign = election::RESIGN, Unary;
        PrefixList = monitor::PREFIX_LIST, Unary;
        RevisionAt = times::REVISION_AT, Unary;
        CommitTimes = times::COMMIT_TIMES, Unary;
        Timelines = times::TIMELINES, Unary;
        FencingTokenCheck = guards::CHECK, Unary;
        HealthCheck = health::CHECK, Unary;
        HealthWatch = health::WATCH, ServerStream;
    }
    admin {
        Defragment = maintenance::DEFRAGMENT, Unary;
        Snapshot = maintenance::SNAPSHOT, ServerStream;
        MoveLeader = maintenance::MOVE_LEADER, Unary;
        Downgrade = maintenance::DOWNGRADE, Unary;
        Activity = monitor::ACTIVITY, Unary;
        ClientList = clients::LIST, Unary;
        SlowCallList = clients::SLOW_CALLS, Unary;
        RenewalList = clients::RENEWALS, Unary;
    }
    admin_in_catalog {
        KeyspaceCreate = keyspaces::CREATE, Unary;
        KeyspaceImport = keyspaces::IMPORT, BothStream;
        KeyspaceGet = keyspaces::GET, Unary;
        KeyspaceList = keyspaces::LIST, Unary;
        KeyspaceUpdate = keyspaces::UPDATE, Unary;
        KeyspaceDelete = keyspaces::DELETE, Unary;
        KeyspaceRetry = keyspaces::RETRY, Unary;
        KeyspaceSnapshot = keyspaces::SNAPSHOT, ServerStream;
        RangeList = keyspaces::RANGE_LIST, Unary;
        RangeMove = keyspaces::RANGE_MOVE, Unary;
        RangeSplit = keyspaces::RANGE_SPLIT, Unary;
        RangeMerge = keyspaces::RANGE_MERGE, Unary;
        RangeRefill = keyspaces::RANGE_REFILL, Unary;
        KeyspaceDefaults = keyspaces::DEFAULTS, Unary;
        KeyspaceCompact = keyspaces::COMPACT, Unary;
        KeyspaceDisarm = keyspaces::DISARM, Unary;
        KeyspaceLocks = keyspaces::LOCKS, Unary;
        KeyspaceResetRoot = keyspaces::RESET_ROOT, Unary;
        KeyspaceRotateTokenKey = keyspaces::ROTATE_TOKEN_KEY, Unary;
        BackupConfigure = backups::CONFIGURE, Unary;
        BackupTargetList = backups::TARGET_LIST, Unary;
        BackupList = backups::LIST, ServerStream;
        BackupVerify = backups::VERIFY, ServerStream;
        BackupDelete = backups::DELETE, ServerStream;
        BackupRestore = backups::RESTORE, ServerStream;
        BackupWriteBack = backups::WRITE_BACK, ServerStream;
        Follow = sources::FOLLOW, Unary;
        Promote = sources::PROMOTE, Unary;
        Unfollow = sources::UNFOLLOW, Unary;
        PeerProbe = peer_sources::PROBE, Unary;
        NodeList = nodes::LIST, Unary;
        NodeDrain = nodes::DRAIN, Unary;
        NodeToken = nodes::TOKEN, Unary;
        Recover = nodes::RECOVER, Unary;
        UpgradeStatus = nodes::UPGRADE_STATUS, Unary;
        UpgradeFinalize = nodes::UPGRADE_FINALIZE, Unary;
        UpgradeCancel = nodes::UPGRADE_CANCEL, Unary;
        JobList = nodes::JOB_LIST, Unary;
        JobCancel = nodes::JOB_CANCEL, Unary;
        Replace = nodes::REPLACE, Unary;
        NodeDecommission = nodes::DECOMMISSION, Unary;
        NodeCanStop = nodes::CAN_STOP, Unary;
        EventList = nodes::EVENT_LIST, Unary;
        Placement = nodes::PLACEMENT, Unary;
        Overview = monitor::OVERVIEW, Unary;
        RangeSearch = monitor::RANGE_SEARCH, Unary;
        Preview = monitor::PREVIEW, Unary;
        Bundle = monitor::BUNDLE, Unary;
        LogLevel = debug::LOG_LEVEL, Unary;
        Profile = debug::PROFILE, Unary;
        PeerLogLevel = peer_debug::LOG_LEVEL, Unary;
        PeerProfile = peer_debug::PROFILE, Unary;
        PeerCensus = peer_monitor::CENSUS, Unary;
        PeerSamples = peer_monitor::SAMPLES, Unary;
        ClientClose = clients::CLOSE, Unary;
        PeerLags = peer_clients::LAGS, Unary;
        PeerConnections = peer_clients::CONNECTIONS, Unary;
        PeerClose = peer_clients::CLOSE, Unary;
        PeerSlowCalls = peer_clients::SLOW_CALLS, Unary;
        PeerRenewals = peer_clients::RENEWALS, Unary;
        PeerDump = peer::DUMP, Unary;
        PeerReplicas = peer::REPLICAS, Unary;
        PeerReport = peer::REPORT, Unary;
        PeerRecover = peer::RECOVER, Unary;
        PeerPort = peer::PORT, Unary;
        PeerStore = peer::STORE, Unary;
        PeerClock = peer::CLOCK, Unary;
        PeerCommitWait = peer::COMMIT_WAIT, Unary;
        PeerRootLogin = peer::ROOT_LOGIN, Unary;
        PeerRotateTokenKey = peer::ROTATE_TOKEN_KEY, Unary;
    }
}

impl Call {
    /// The names of the service and the method.
    pub fn names(self) -> (&'static str, &'static str) {
        self.path()[1..].split_once('/').unwrap_or((self.path(), ""))
    }

    /// Whether a learner serves this method. It only serves ranges that are serializable or may be stale.
    pub(crate) fn is_for_learners(self) -> bool {
        matches!(
            self,
            Call::Range | Call::Status | Call::Snapshot | Call::HealthCheck | Call::HealthWatch
        )
    }

    /// Whether the header `quorate-max-staleness` applies to this method. The reads of a lock, for example, must be
    /// linearizable.
    pub(crate) fn may_be_stale(self) -> bool {
        matches!(self, Call::Range | Call::RangeStream | Call::Txn)
    }

    /// Whether the header `quorate-time` applies to this method.
    pub(crate) fn may_have_time(self) -> bool {
        matches!(self, Call::Range | Call::RangeStream | Call::Watch)
    }

    /// Whether this call concerns the whole cluster, so that tenants cannot make it.
    pub fn concerns_cluster(self) -> bool {
        matches!(
            self,
            Call::MemberAdd
                | Call::MemberRemove
                | Call::MemberUpdate
                | Call::MemberPromote
                | Call::Defragment
                | Call::Downgrade
        ) || self.is_for_catalog()
    }

    /// Whether etcd lacks this method.
    pub fn is_extension(self) -> bool {
        self.is_for_catalog()
            || self.describes_clients()
            || matches!(
                self,
                Call::Activity
                    | Call::PrefixList
                    | Call::RevisionAt
                    | Call::CommitTimes
                    | Call::Timelines
            )
            || matches!(
                self,
                Call::GuardAdd | Call::GuardRemove | Call::GuardList | Call::FencingTokenCheck
            )
    }

    /// Whether this call shows an administrator the clients of all keyspaces, and a tenant its own.
    pub(crate) fn describes_clients(self) -> bool {
        matches!(self, Call::ClientList | Call::SlowCallList | Call::RenewalList)
    }

    /// Returns the lane of the rate limit in which this call waits before it begins, or `None` if it does not wait. Some calls have no lane
    /// or a separate one: above the limit, monitoring must keep working, and clients must be able to log in, renew their leases and release
    /// their locks. Streams wait before each request instead.
    pub(crate) fn lane(self) -> Option<Lane> {
        match self {
            Call::Status | Call::HealthCheck | Call::HealthWatch => None,
            Call::Watch | Call::LeaseKeepAlive => None,
            Call::LeaseRevoke | Call::Unlock | Call::Resign => Some(Lane::Leases),
            Call::Authenticate => Some(Lane::Logins),
            _ => Some(Lane::Calls),
        }
    }

    /// Whether a second execution of this call does no harm, so that another node may serve it after the loss of a connection.
    pub(crate) fn is_retryable(self) -> bool {
        use Call::*;
        matches!(
            self,
            Range
                | RangeStream
                | Snapshot
                | Watch
                | Observe
                | Leader
                | Hash
                | HashKv
                | Status
                | MemberList
        ) || matches!(
            self,
            LeaseKeepAlive | LeaseTimeToLive | LeaseLeases | Authenticate | AuthStatus
        ) || matches!(self, UserGet | UserList | RoleGet | RoleList | PeerReplicas | PeerReport)
            || matches!(
                self,
                Activity | PrefixList | PeerCensus | PeerSamples | PeerPort | PeerClock
            )
            || matches!(self, RevisionAt | CommitTimes | Timelines | GuardList | FencingTokenCheck)
            || matches!(
                self,
                PeerLags | PeerConnections | PeerSlowCalls | PeerRenewals | UpgradeStatus
            )
            || self.describes_clients()
    }

    /// Whether an audited call of this method is an event of the cluster. Reads are not. Neither are compactions, because Kubernetes makes
    /// so many that they would displace all other events.
    pub(crate) fn is_event(self) -> bool {
        use Call::{BackupList, BackupVerify, Compact, Downgrade, KeyspaceLocks, KeyspaceSnapshot};
        let is_read = matches!(self, KeyspaceLocks | KeyspaceSnapshot | BackupList | BackupVerify);
        !self.is_retryable() && !is_read && !matches!(self, Compact | Downgrade)
    }

    /// Whether this call may wait for other clients without a time limit, or for as long as its client asks.
    pub(crate) fn may_wait(self) -> bool {
        matches!(self, Call::Lock | Call::Campaign | Call::Profile | Call::PeerProfile)
            || self.kind() != Kind::Unary
    }
}

/// The error message of grpc-go for an unknown path.
pub fn unknown(path: &str) -> String {
    let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.rsplit_once('/'))
    else {
        return format!("malformed method name: \"{path}\"");
    };
    if proto::method::ALL.iter().any(|(known, _)| *known == service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_methods_of_the_api_are_defined() {
        let named = proto::method::ALL
            .iter()
            .flat_map(|(service, methods)| methods.iter().map(move |m| format!("/{service}/{m}")));
        let mut count = 0;
        for path in named {
            let call = Call::of(&path).unwrap_or_else(|| panic!("{path}"));
            assert_eq!(call.path(), path);
            count += 1;
        }
        assert_eq!(count, Call::ALL.len());
        for (index, call) in Call::ALL.iter().enumerate() {
            assert_eq!(*call as usize, index);
            assert_eq!(call.is_extension(), call.path().starts_with("/quorate."));
        }
    }

    #[test]
    fn unknown_paths_have_grpc_gos_messages() {
        assert_eq!(unknown("/a.B/C"), "unknown service a.B");
        assert_eq!(
            unknown("/etcdserverpb.KV/Frob"),
            "unknown method Frob for service etcdserverpb.KV"
        );
        assert_eq!(unknown("/health"), "malformed method name: \"/health\"");
    }
}
