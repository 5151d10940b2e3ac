//! The messages for [queries](keyspace::split::Query).

use bytes::Bytes;

use super::pb::{Nothing, RemoteError};

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueryMessage {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) range: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) query: Bytes,
    /// Whether the sender has room for a large answer.
    #[prost(bool, tag = "4")]
    pub(crate) is_large: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct QueryReply {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// Absent in a refusal.
    #[prost(oneof = "Outcome", tags = "2, 3, 4, 5")]
    pub(crate) outcome: Option<Outcome>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Outcome {
    #[prost(bytes = "bytes", tag = "2")]
    Answer(Bytes),
    #[prost(message, tag = "3")]
    Error(RemoteError),
    #[prost(message, tag = "4")]
    Large(Nothing),
    #[prost(message, tag = "5")]
    Working(Nothing),
}
