//! The limits of service discovery. `--limit consul.NAME=VALUE` sets each.

macro_rules! limits {
    ($(#[doc = $doc:literal] $name:ident = $default:expr;)*) => {
        /// The limits of one node. All nodes should have the same ones, because a node ignores records that exceed its own.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub struct Limits {
            $(#[doc = $doc] pub $name: usize,)*
        }

        impl Default for Limits {
            fn default() -> Self {
                Self { $($name: $default,)* }
            }
        }

        impl Limits {
            /// The name, the default and the meaning of each limit.
            pub const ALL: &[(&str, usize, &str)] = &[$((stringify!($name), $default, $doc),)*];

            /// The limit with this name.
            pub fn get_mut(&mut self, name: &str) -> Option<&mut usize> {
                match name {
                    $(stringify!($name) => Some(&mut self.$name),)*
                    _ => None,
                }
            }
        }
    };
}

limits! {
    /// The size of a value, and of all values of a transaction.
    value_bytes_max = 512 << 10;
    /// The length of a key.
    key_bytes_max = 2 << 10;
    /// The keys in the answer to a list or a transaction.
    listed_keys_max = 200_000;
    /// The operations of a transaction.
    txn_ops_max = 128;
    /// The options in the query string of a request.
    options_max = 32;
    /// The length of a filter.
    filter_bytes_max = 4 << 10;
    /// The comparisons in a filter.
    filter_terms_max = 32;
    /// The comparisons in a filter, times the size of the records that it examines.
    filter_work_bytes_max = 256 << 20;
    /// The length of the name or id of a node, a service, a check or a session.
    name_bytes_max = 512;
    /// The size of an instance or a node with its checks, apart from their outputs.
    record_bytes_max = 64 << 10;
    /// The checks of one instance, node or session.
    checks_max = 32;
    /// The output of a check. The rest is cut off.
    output_bytes_max = 4 << 10;
    /// The checks with HTTP, TCP or gRPC in one keyspace.
    active_checks_max = 20_000;
    /// The active checks that run at once on a node. A keyspace gets at most half.
    running_checks_max = 512;
    /// The requests of active checks in a second on a node. A keyspace gets at most half.
    checks_per_s_max = 2_000;
    /// The host names of checks that a node resolves at once. A keyspace gets an eighth.
    check_lookups_max = 64;
    /// The shortest interval of an active check.
    check_interval_ms_min = 1_000;
    /// The longest timeout of an active check.
    check_timeout_s_max = 60;
    /// The time between two writes of an active check whose output changes, but not its status.
    check_output_interval_s = 300;
    /// The memory for the services, sessions and locks of one keyspace.
    state_bytes_max = 64 << 20;
    /// The memory for the services, sessions and locks of all keyspaces.
    all_states_bytes_max = 512 << 20;
    /// The memory in which a keyspace remembers deletions. Forgetting them wakes some blocking queries early.
    deletions_bytes_max = 2 << 20;
    /// The size of an answer.
    answer_bytes_max = 48 << 20;
    /// The memory for encoded answers, which all their readers share.
    answer_cache_bytes = 64 << 20;
    /// The memory for the sorted instances of the services that DNS was asked for.
    dns_cache_bytes = 64 << 20;
    /// The size of a DNS reply over UDP with EDNS.
    dns_udp_bytes_max = 8 << 10;
    /// By how much the UDP replies to one private network may exceed its queries. Further replies are truncated.
    dns_private_bytes_per_s = 1 << 20;
    /// By how much the UDP replies to all public addresses together may exceed their queries.
    dns_public_bytes_per_s = 64 << 10;
    /// The TCP connections to one address for DNS. A further one closes the oldest.
    dns_connections_max = 512;
    /// The memory for verified tokens.
    token_cache_bytes = 8 << 20;
    /// The blocking queries of one keyspace that wait at a node.
    blocking_queries_max = 100_000;
    /// The longest wait of a blocking query.
    wait_s_max = 600;
    /// The shortest TTL of a session.
    session_ttl_s_min = 10;
    /// The shortest time after which a critical instance is deregistered.
    deregister_s_min = 60;
}
