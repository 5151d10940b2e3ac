//! The gRPC paths of all methods: `/package.Service/Method`.

macro_rules! methods {
    ($($(#[$doc:meta])* $module:ident = $service:literal { $($name:ident = $method:literal,)* })*) => {
        $(
            $(#[$doc])*
            pub mod $module {
                /// The full name of the service.
                pub const SERVICE: &str = $service;
                $(
                    #[doc = concat!("The path of the method ", $method, ".")]
                    pub const $name: &str = concat!("/", $service, "/", $method);
                )*
            }
        )*

        /// Every service with its methods.
        pub const ALL: &[(&str, &[&str])] = &[$(($service, &[$($method),*]),)*];
    };
}

methods! {
    /// The key-value store.
    kv = "etcdserverpb.KV" {
        RANGE = "Range", RANGE_STREAM = "RangeStream", PUT = "Put", DELETE_RANGE = "DeleteRange",
        TXN = "Txn", COMPACT = "Compact",
    }
    /// Watches.
    watch = "etcdserverpb.Watch" { WATCH = "Watch", }
    /// Leases.
    lease = "etcdserverpb.Lease" {
        GRANT = "LeaseGrant", REVOKE = "LeaseRevoke", KEEP_ALIVE = "LeaseKeepAlive",
        TIME_TO_LIVE = "LeaseTimeToLive", LEASES = "LeaseLeases",
    }
    /// Members.
    cluster = "etcdserverpb.Cluster" {
        ADD = "MemberAdd", REMOVE = "MemberRemove", UPDATE = "MemberUpdate", LIST = "MemberList",
        PROMOTE = "MemberPromote",
    }
    /// Maintenance.
    maintenance = "etcdserverpb.Maintenance" {
        ALARM = "Alarm", STATUS = "Status", DEFRAGMENT = "Defragment", HASH = "Hash",
        HASH_KV = "HashKV", SNAPSHOT = "Snapshot", MOVE_LEADER = "MoveLeader",
        DOWNGRADE = "Downgrade",
    }
    /// Users, roles and tokens.
    auth = "etcdserverpb.Auth" {
        ENABLE = "AuthEnable", DISABLE = "AuthDisable", STATUS = "AuthStatus",
        AUTHENTICATE = "Authenticate", USER_ADD = "UserAdd", USER_GET = "UserGet",
        USER_LIST = "UserList", USER_DELETE = "UserDelete",
        USER_CHANGE_PASSWORD = "UserChangePassword", USER_GRANT_ROLE = "UserGrantRole",
        USER_REVOKE_ROLE = "UserRevokeRole", ROLE_ADD = "RoleAdd", ROLE_GET = "RoleGet",
        ROLE_LIST = "RoleList", ROLE_DELETE = "RoleDelete",
        ROLE_GRANT_PERMISSION = "RoleGrantPermission",
        ROLE_REVOKE_PERMISSION = "RoleRevokePermission",
    }
    /// Locks.
    lock = "v3lockpb.Lock" { LOCK = "Lock", UNLOCK = "Unlock", }
    /// Elections.
    election = "v3electionpb.Election" {
        CAMPAIGN = "Campaign", PROCLAIM = "Proclaim", LEADER = "Leader", OBSERVE = "Observe",
        RESIGN = "Resign",
    }
    /// Keyspaces. Only Quorate has this service.
    keyspaces = "quorate.v1.Keyspaces" {
        CREATE = "KeyspaceCreate", IMPORT = "KeyspaceImport", GET = "KeyspaceGet",
        LIST = "KeyspaceList", UPDATE = "KeyspaceUpdate", DELETE = "KeyspaceDelete",
        RETRY = "KeyspaceRetry", SNAPSHOT = "KeyspaceSnapshot", RANGE_LIST = "RangeList",
        RANGE_MOVE = "RangeMove", RANGE_SPLIT = "RangeSplit", RANGE_MERGE = "RangeMerge",
        RANGE_REFILL = "RangeRefill", DEFAULTS = "KeyspaceDefaults",
        COMPACT = "KeyspaceCompact", DISARM = "KeyspaceDisarm", LOCKS = "KeyspaceLocks",
        RESET_ROOT = "KeyspaceResetRoot", ROTATE_TOKEN_KEY = "KeyspaceRotateTokenKey",
    }
    /// Continuous backups. Only Quorate has this service.
    backups = "quorate.v1.Backups" {
        CONFIGURE = "BackupConfigure", TARGET_LIST = "BackupTargetList", LIST = "BackupList",
        VERIFY = "BackupVerify", DELETE = "BackupDelete", RESTORE = "BackupRestore",
        WRITE_BACK = "BackupWriteBack",
    }
    /// Keyspaces that follow another store. Only Quorate has this service.
    sources = "quorate.v1.Sources" { FOLLOW = "Follow", PROMOTE = "Promote", UNFOLLOW = "Unfollow", }
    /// The call with which a node asks another one whether it can use such a store.
    peer_sources = "quorate.peer.PeerSources" { PROBE = "PeerProbe", }
    /// Nodes. Only Quorate has this service.
    nodes = "quorate.v1.Nodes" {
        LIST = "NodeList", DRAIN = "NodeDrain", TOKEN = "NodeToken", RECOVER = "Recover",
        UPGRADE_STATUS = "UpgradeStatus", UPGRADE_FINALIZE = "UpgradeFinalize", UPGRADE_CANCEL = "UpgradeCancel",
        JOB_LIST = "JobList", JOB_CANCEL = "JobCancel",
        REPLACE = "Replace", DECOMMISSION = "NodeDecommission", CAN_STOP = "NodeCanStop",
        EVENT_LIST = "EventList", PLACEMENT = "Placement",
    }
    /// The calls of one node of Quorate to another.
    peer = "quorate.peer.Peer" {
        REPLICAS = "PeerReplicas", REPORT = "PeerReport", RECOVER = "PeerRecover",
        DUMP = "PeerDump", PORT = "PeerPort", STORE = "PeerStore", CLOCK = "PeerClock",
        COMMIT_WAIT = "PeerCommitWait", ROOT_LOGIN = "PeerRootLogin", ROTATE_TOKEN_KEY = "PeerRotateTokenKey",
    }
    /// Commit times. Only Quorate has this service.
    times = "quorate.v1.Times" {
        REVISION_AT = "RevisionAt", COMMIT_TIMES = "CommitTimes", TIMELINES = "Timelines",
    }
    /// Guarded prefixes. Only Quorate has this service.
    guards = "quorate.v1.Guards" {
        ADD = "GuardAdd", REMOVE = "GuardRemove", LIST = "GuardList", CHECK = "FencingTokenCheck",
    }
    /// What the console shows. Only Quorate has this service.
    monitor = "quorate.v1.Monitor" {
        OVERVIEW = "Overview", RANGE_SEARCH = "RangeSearch", PREVIEW = "Preview",
        BUNDLE = "Bundle", ACTIVITY = "Activity", PREFIX_LIST = "PrefixList",
    }
    /// The calls with which a node collects that from the others.
    peer_monitor = "quorate.peer.PeerMonitor" { CENSUS = "PeerCensus", SAMPLES = "PeerSamples", }
    /// Who uses a cluster. Only Quorate has this service.
    clients = "quorate.v1.Clients" {
        LIST = "ClientList", CLOSE = "ClientClose", SLOW_CALLS = "SlowCallList", RENEWALS = "RenewalList",
    }
    /// The calls with which a node collects that from the others.
    peer_clients = "quorate.peer.PeerClients" {
        LAGS = "PeerLags", CONNECTIONS = "PeerConnections", CLOSE = "PeerClose",
        SLOW_CALLS = "PeerSlowCalls", RENEWALS = "PeerRenewals",
    }
    /// How an administrator examines a running node. Only Quorate has this service.
    debug = "quorate.v1.Debug" { LOG_LEVEL = "LogLevel", PROFILE = "Profile", }
    /// The calls with which a node passes those on.
    peer_debug = "quorate.peer.PeerDebug" { LOG_LEVEL = "PeerLogLevel", PROFILE = "PeerProfile", }
    /// Health.
    health = "grpc.health.v1.Health" { CHECK = "Check", WATCH = "Watch", }
}
