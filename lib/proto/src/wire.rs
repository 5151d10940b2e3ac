//! Response messages whose key-value pairs are already encoded, for the server.
//!
//! The store keeps each version of a key as an encoded `mvccpb.KeyValue`. The types in this module contain these bytes
//! in place of the decoded message, so the server copies each version only once: into the buffer that it sends.
//!
//! Protobuf encodes an embedded message like a `bytes` field, as a length and its bytes. Both types therefore have the
//! same encoding, which a test verifies.
//!
//! Caveat: the types do not check that the bytes are a valid `KeyValue`. The code that creates them must ensure it.

use bytes::Bytes;

use crate::etcdserverpb::ResponseHeader;
use crate::mvccpb::event::EventType;

/// An encoded `mvccpb.KeyValue`.
pub type EncodedKeyValue = Bytes;

/// [`crate::etcdserverpb::RangeResponse`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeResponse {
    /// Which member responded, and the revision of its store.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The key-value pairs, in the requested order.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub kvs: Vec<EncodedKeyValue>,
    /// Whether the limit has excluded keys.
    #[prost(bool, tag = "3")]
    pub more: bool,
    /// The number of keys in the span, regardless of the limit and the revision filters.
    #[prost(int64, tag = "4")]
    pub count: i64,
}

/// [`crate::etcdserverpb::RangeStreamResponse`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RangeStreamResponse {
    /// Some of the keys. Only the last part contains the header, `more` and `count`.
    #[prost(message, optional, tag = "1")]
    pub range_response: Option<RangeResponse>,
}

/// [`crate::etcdserverpb::PutResponse`] with an encoded key-value pair.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutResponse {
    /// Which member responded, and the revision of its store.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The previous version, if the request asked for it and the key existed.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub prev_kv: Option<EncodedKeyValue>,
}

/// [`crate::etcdserverpb::DeleteRangeResponse`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DeleteRangeResponse {
    /// Which member responded, and the revision of its store.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The number of deleted keys.
    #[prost(int64, tag = "2")]
    pub deleted: i64,
    /// The deleted versions, if the request asked for them.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub prev_kvs: Vec<EncodedKeyValue>,
}

/// [`crate::etcdserverpb::TxnResponse`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct TxnResponse {
    /// Which member responded, and the revision of its store.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// Whether all conditions held.
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
    /// The responses to the executed operations, in order.
    #[prost(message, repeated, tag = "3")]
    pub responses: Vec<ResponseOp>,
}

/// [`crate::etcdserverpb::ResponseOp`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ResponseOp {
    /// The response, of the same kind as the operation.
    #[prost(oneof = "Response", tags = "1, 2, 3, 4")]
    pub response: Option<Response>,
}

/// [`crate::etcdserverpb::response_op::Response`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Response {
    /// The result of a read.
    #[prost(message, tag = "1")]
    ResponseRange(RangeResponse),
    /// The result of a write.
    #[prost(message, tag = "2")]
    ResponsePut(PutResponse),
    /// The result of a deletion.
    #[prost(message, tag = "3")]
    ResponseDeleteRange(DeleteRangeResponse),
    /// The result of a nested transaction.
    #[prost(message, tag = "4")]
    ResponseTxn(TxnResponse),
}

/// [`crate::mvccpb::Event`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Event {
    /// The kind of event.
    #[prost(enumeration = "EventType", tag = "1")]
    pub r#type: i32,
    /// The new version. For a deletion: only the key, and the revision of the deletion as its mod revision.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub kv: Option<EncodedKeyValue>,
    /// The previous version, if the watch asked for it and it has not been compacted.
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub prev_kv: Option<EncodedKeyValue>,
}

/// [`crate::etcdserverpb::WatchResponse`] with encoded key-value pairs.
#[derive(Clone, PartialEq, prost::Message)]
pub struct WatchResponse {
    /// Which member responded. In a response without events: all events up to the header's revision have been sent.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The id of the watch; -1 if the response concerns the whole stream.
    #[prost(int64, tag = "2")]
    pub watch_id: i64,
    /// Whether this response confirms that the watch was started.
    #[prost(bool, tag = "3")]
    pub created: bool,
    /// Whether the watch has ended. No further responses follow.
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    /// If the watch ended because its start revision has been compacted: the oldest revision that can be watched.
    #[prost(int64, tag = "5")]
    pub compact_revision: i64,
    /// Why the watch was canceled.
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
    /// Whether another fragment of this response follows.
    #[prost(bool, tag = "7")]
    pub fragment: bool,
    /// The events, ordered by revision.
    #[prost(message, repeated, tag = "11")]
    pub events: Vec<Event>,
}

/// [`crate::v3electionpb::LeaderResponse`] with an encoded key-value pair.
#[derive(Clone, PartialEq, prost::Message)]
pub struct LeaderResponse {
    /// Which member responded, and the revision of its store.
    #[prost(message, optional, tag = "1")]
    pub header: Option<ResponseHeader>,
    /// The leader's key, with the value that the leader has published.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub kv: Option<EncodedKeyValue>,
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::{etcdserverpb as pb, mvccpb, v3electionpb};

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id: u64::MAX, member_id: 7, revision: 300, raft_term: 3 })
    }

    fn version(key: &'static str, lease: i64) -> mvccpb::KeyValue {
        mvccpb::KeyValue {
            key: key.into(),
            create_revision: 2,
            mod_revision: 300,
            version: 4,
            value: vec![b'v'; 200].into(),
            lease,
        }
    }

    fn encoded(kv: &mvccpb::KeyValue) -> Bytes {
        kv.encode_to_vec().into()
    }

    #[test]
    fn responses_have_the_same_encoding_as_the_generated_types() {
        let (a, b) = (version("a", 0), version("b", i64::MAX));
        let range = pb::RangeResponse {
            header: header(),
            kvs: vec![a.clone(), b.clone()],
            more: true,
            count: 9,
        };
        let put = pb::PutResponse { header: header(), prev_kv: Some(a.clone()) };
        let delete = pb::DeleteRangeResponse {
            header: header(),
            deleted: 2,
            prev_kvs: vec![b.clone(), a.clone()],
        };
        let encoded_range = RangeResponse {
            header: header(),
            kvs: vec![encoded(&a), encoded(&b)],
            more: true,
            count: 9,
        };
        let encoded_put = PutResponse { header: header(), prev_kv: Some(encoded(&a)) };
        let encoded_delete = DeleteRangeResponse {
            header: header(),
            deleted: 2,
            prev_kvs: vec![encoded(&b), encoded(&a)],
        };
        assert_eq!(range.encode_to_vec(), encoded_range.encode_to_vec());
        assert_eq!(put.encode_to_vec(), encoded_put.encode_to_vec());
        assert_eq!(delete.encode_to_vec(), encoded_delete.encode_to_vec());

        use pb::response_op::Response as Message;
        let inner = pb::TxnResponse { header: None, succeeded: true, responses: vec![] };
        let encoded_inner = TxnResponse { header: None, succeeded: true, responses: vec![] };
        let txn = pb::TxnResponse {
            header: header(),
            succeeded: false,
            responses: [
                Message::ResponseRange(range),
                Message::ResponsePut(put),
                Message::ResponseDeleteRange(delete),
                Message::ResponseTxn(inner),
            ]
            .into_iter()
            .map(|response| pb::ResponseOp { response: Some(response) })
            .collect(),
        };
        let encoded_txn = TxnResponse {
            header: header(),
            succeeded: false,
            responses: [
                Response::ResponseRange(encoded_range),
                Response::ResponsePut(encoded_put),
                Response::ResponseDeleteRange(encoded_delete),
                Response::ResponseTxn(encoded_inner),
            ]
            .into_iter()
            .map(|response| ResponseOp { response: Some(response) })
            .collect(),
        };
        assert_eq!(txn.encode_to_vec(), encoded_txn.encode_to_vec());
        assert_eq!(TxnResponse::decode(&txn.encode_to_vec()[..]).unwrap(), encoded_txn);
    }

    #[test]
    fn streamed_responses_have_the_same_encoding_as_the_generated_types() {
        let (a, b) = (version("a", 0), version("b", 5));
        let watch = pb::WatchResponse {
            header: header(),
            watch_id: -1,
            created: true,
            canceled: true,
            compact_revision: 17,
            cancel_reason: "why".into(),
            fragment: true,
            events: vec![mvccpb::Event {
                r#type: 1,
                kv: Some(a.clone()),
                prev_kv: Some(b.clone()),
            }],
        };
        let expected = WatchResponse {
            header: header(),
            watch_id: -1,
            created: true,
            canceled: true,
            compact_revision: 17,
            cancel_reason: "why".into(),
            fragment: true,
            events: vec![Event { r#type: 1, kv: Some(encoded(&a)), prev_kv: Some(encoded(&b)) }],
        };
        assert_eq!(watch.encode_to_vec(), expected.encode_to_vec());

        let leader = v3electionpb::LeaderResponse { header: header(), kv: Some(a.clone()) };
        let expected = LeaderResponse { header: header(), kv: Some(encoded(&a)) };
        assert_eq!(leader.encode_to_vec(), expected.encode_to_vec());

        let range = pb::RangeResponse { kvs: vec![a.clone()], ..Default::default() };
        let part = pb::RangeStreamResponse { range_response: Some(range) };
        let range = RangeResponse { kvs: vec![encoded(&a)], ..Default::default() };
        let expected = RangeStreamResponse { range_response: Some(range) };
        assert_eq!(part.encode_to_vec(), expected.encode_to_vec());
    }
}
