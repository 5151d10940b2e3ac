//! The payloads of the frames that begin and end a forwarded call.

use bytes::Bytes;
use prost::Message;

/// A client whose calls one node forwards to another.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ForwardedClient {
    /// Its IP address and port. Empty if it has none.
    #[prost(string, tag = "1")]
    pub(crate) address: String,
    #[prost(bool, tag = "2")]
    pub(crate) tls: bool,
    /// The user that its certificate names, if the node trusts these names.
    #[prost(string, optional, tag = "3")]
    pub(crate) user: Option<String>,
    /// Whether the node itself makes the calls. They have all permissions.
    #[prost(bool, tag = "4")]
    pub(crate) is_node: bool,
    /// Keyspaces with this id or a higher one were created after the client connected.
    #[prost(uint64, tag = "5")]
    pub(crate) next_keyspace_id: u64,
    /// Identifies the connection in the whole cluster.
    #[prost(uint64, tag = "6")]
    pub(crate) connection: u64,
}

/// The payload of `Open`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Head {
    /// An encoded [`ForwardedClient`]. Calls with the same bytes share an account.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) client: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) path: Bytes,
    #[prost(string, tag = "3")]
    pub(super) keyspace: String,
    #[prost(string, optional, tag = "4")]
    pub(super) host: Option<String>,
    #[prost(bytes = "vec", optional, tag = "5")]
    pub(super) token: Option<Vec<u8>>,
    #[prost(uint64, optional, tag = "6")]
    pub(super) timeout_us: Option<u64>,
    #[prost(uint64, optional, tag = "7")]
    pub(super) staleness_max_us: Option<u64>,
    #[prost(bool, tag = "8")]
    pub(super) require_leader: bool,
    #[prost(bool, tag = "9")]
    pub(super) wants_version: bool,
    /// Asks the serving node to return the tenant to which the connection belongs. The forwarding node cannot check credentials itself.
    #[prost(bool, tag = "10")]
    pub(super) wants_tenant: bool,
    #[prost(message, required, tag = "11")]
    pub(super) attempt: Attempt,
    #[prost(uint64, optional, tag = "12")]
    pub(super) time_ms: Option<u64>,
    #[prost(int64, repeated, tag = "13")]
    pub(super) fencing_tokens: Vec<i64>,
    /// If not empty, this forwarded stream carries a batch of queries instead of a call, and its `End` contains [`DirectAnswers`].
    #[prost(message, repeated, tag = "14")]
    pub(super) queries: Vec<DirectQuery>,
    /// The header `traceparent`. Empty if the call has none.
    #[prost(bytes = "bytes", tag = "15")]
    pub(super) trace_parent: Bytes,
}

/// See [`queries`](super::queries).
#[derive(Clone, PartialEq, Message)]
pub(super) struct DirectQuery {
    #[prost(uint64, tag = "1")]
    pub(super) range: u64,
    #[prost(message, required, tag = "2")]
    pub(super) query: keyspace::split::Query,
}

/// The answers to the first queries of a batch, in their order.
#[derive(Clone, PartialEq, Message)]
pub(super) struct DirectAnswers {
    #[prost(message, repeated, tag = "1")]
    pub(super) all: Vec<DirectAnswer>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct DirectAnswer {
    #[prost(message, optional, tag = "1")]
    pub(super) answer: Option<keyspace::split::Answer>,
}

/// What the forwarding node adds to a call.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Attempt {
    /// See [`node::routing::RouteStep::Ask`].
    #[prost(bool, tag = "1")]
    pub(crate) insists: bool,
    /// The number of existing watches that this stream takes over from another replica. They are sent as its first requests.
    #[prost(uint64, tag = "2")]
    pub(crate) watches: u64,
    /// See [`keyspace::watch::Bookmarks::next_id`].
    #[prost(int64, tag = "3")]
    pub(crate) next_watch_id: i64,
}

/// The payload of `Accept`, and of the serving node's `End`.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Status {
    /// A code of gRPC.
    #[prost(uint32, tag = "1")]
    pub(super) code: u32,
    #[prost(string, tag = "2")]
    pub(super) message: String,
    #[prost(bool, tag = "3")]
    pub(super) is_without_effect: bool,
    #[prost(uint64, optional, tag = "4")]
    pub(super) staleness_us: Option<u64>,
    #[prost(string, optional, tag = "5")]
    pub(super) tenant: Option<String>,
    /// The user of the client. The forwarding node has no replica, so it cannot verify a token itself.
    #[prost(string, optional, tag = "6")]
    pub(super) user: Option<String>,
}

/// Converts a duration to microseconds, rounding up.
pub(super) fn micros(time: std::time::Duration) -> u64 {
    time.as_nanos().div_ceil(1000).try_into().unwrap_or(u64::MAX)
}
