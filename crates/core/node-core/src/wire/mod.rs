//! The format of messages between members. It uses protocol buffers, so that members of neighbouring versions can
//! communicate.

pub(crate) mod liveness;
pub(crate) mod message;
pub(crate) mod pb;
pub(crate) mod query;
pub(crate) mod request;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod samples;
pub(crate) mod sections;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use multiraft::Envelope;
use prost::Message as _;

pub use request::encoded_len;

/// The longest payload of a frame that is accepted from a peer. It has space for several entries of the maximum size.
pub const PAYLOAD_BYTES_MAX: usize = 256 << 20;

/// The maximum size of the frames that wait for one connection. Consensus sends dropped entries again when the peer reports what it has.
pub const OUTBOUND_BYTES_MAX: usize = 64 << 20;

/// A message of a peer that can be decoded, but is invalid. It is ignored and logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed peer frame: {0}")]
pub struct Malformed(pub(crate) &'static str);

/// Why the first frame in the stream of a snapshot has no message.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotHeadError {
    /// The bytes are no protocol buffer of the expected type.
    #[error(transparent)]
    Undecodable(#[from] prost::DecodeError),
    /// The message is invalid.
    #[error(transparent)]
    Malformed(#[from] Malformed),
}

/// Encodes the message that precedes the data of a snapshot.
#[must_use]
pub fn encode_snapshot_head(envelope: Envelope) -> Vec<u8> {
    message::encode(envelope).encode_to_vec()
}

/// Decodes what [`encode_snapshot_head`] returns.
///
/// # Errors
/// If the bytes are no valid message between replicas.
pub fn decode_snapshot_head(bytes: Bytes) -> Result<Envelope, SnapshotHeadError> {
    Ok(message::decode(pb::GroupMessage::decode(bytes)?)?)
}
