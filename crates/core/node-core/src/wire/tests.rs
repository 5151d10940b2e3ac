//! Encoding and decoding. The fuzz targets of the crate `fuzz` try corrupt and extreme messages.

use prost::Message as _;

use super::samples::{envelopes, requests};
use super::{message, pb, request};

#[test]
fn every_encoded_message_can_be_decoded() {
    for envelope in envelopes() {
        let encoded = message::encode(envelope.clone());
        let bytes = encoded.encode_to_vec();
        let decoded = message::decode(pb::GroupMessage::decode(&bytes[..]).unwrap());
        assert_eq!(decoded, Ok(envelope));
    }
}

#[test]
fn every_encoded_request_can_be_decoded() {
    for request in requests() {
        let (kind, bytes) = request::encode_request(&request);
        assert_eq!(request::decode_request(kind, bytes), Ok(request));
    }
}
