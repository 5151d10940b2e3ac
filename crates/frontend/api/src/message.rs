//! Requests and responses in their protobuf encoding.
//!
//! The handlers have typed messages, but protocols exchange encoded ones with this crate. A request may only be decoded when
//! there is memory for the result, and a forwarded one is never decoded. A large response is encoded on another thread.
//!
//! An encoded response begins with a *prefix*: a zero byte, and the length (four bytes, big-endian). So one buffer can contain
//! several responses, and gRPC can send it without a copy.

use std::sync::Arc;

use bounded::DecodeError;
use bytes::{BufMut as _, Bytes};
use keyspace::{Code, Request as EtcdRequest};
use prost::Message;

use crate::budget::Account;
use crate::call::StateCall;
use crate::failure::Failure;

/// The size of the prefix of each message.
pub const PREFIX_BYTES: usize = 5;

/// A decoded message may keep its buffer alive if that is at most twice the size of the message plus this many bytes. Otherwise the message
/// is copied.
const WASTED_BYTES_MAX: usize = 512;

/// The maximum size of a response message in grpc-go.
const SEND_BYTES_MAX: usize = i32::MAX as usize;

/// The memory for the lists of a request other than a transaction. It suffices for 65,000 keys or texts.
pub(crate) const REQUEST_LISTS_BYTES_MAX: usize = 4 << 20;

/// The memory for the lists and texts of a decoded response. It needs a limit, because a tenant has chosen the keys. It suffices for
/// 262,144 events, or twice as many keys. While a list grows, the decoder can need three times the limit.
pub(crate) const DECODED_RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Decodes a request without its prefix.
///
/// # Errors
/// If the message is malformed, or its lists are too long.
pub fn decode<M: Message + Default>(message: Bytes) -> Result<M, Failure> {
    // Add the size of the message to the limit, because decoding copies strings.
    let bytes_max = message.len().saturating_add(REQUEST_LISTS_BYTES_MAX);
    decode_within(message, bytes_max)
}

/// Decodes a response with its prefix.
pub(crate) fn decode_response<M: Message + Default>(response: &Bytes) -> Result<M, Failure> {
    decode_within(response.slice(PREFIX_BYTES..), DECODED_RESPONSE_BYTES_MAX)
}

/// Decodes a message without its prefix. The result holds at most `bytes_max` besides the buffer of the message.
pub(crate) fn decode_within<M: Message + Default>(
    message: Bytes,
    bytes_max: usize,
) -> Result<M, Failure> {
    let bytes = message.len();
    let decoded: M = bounded::decode(message, bytes_max)?;
    // Most of the message may consist of unknown or duplicate fields. Encode it again, so that the result does not keep the large buffer
    // alive.
    if bytes > WASTED_BYTES_MAX && 2 * decoded.encoded_len() + WASTED_BYTES_MAX < bytes {
        return Ok(bounded::decode(decoded.encode_to_vec().into(), bytes_max)?);
    }
    Ok(decoded)
}

impl From<DecodeError> for Failure {
    fn from(error: DecodeError) -> Self {
        match error {
            DecodeError::Malformed(_) => {
                Self::internal(format!("grpc: error unmarshalling request: {error}"))
            }
            DecodeError::TooLarge(_) => Self::new(
                Code::ResourceExhausted,
                format!("quorate: a message is too large: {error}"),
            ),
        }
    }
}

/// Encodes a message with its prefix.
///
/// # Errors
/// If the message is larger than etcd's clients accept.
pub fn encode(message: &impl Message) -> Result<Bytes, Failure> {
    let length = message.encoded_len();
    let too_large = || {
        Failure::new(
            Code::ResourceExhausted,
            format!("trying to send message larger than max ({length} vs. {SEND_BYTES_MAX})"),
        )
    };
    if length > SEND_BYTES_MAX {
        return Err(too_large());
    }
    let prefix = u32::try_from(length).map_err(|_| too_large())?;
    // Protobuf writes many single bytes, which is cheaper in a `Vec` than in a `BytesMut`.
    let mut buffer = Vec::with_capacity(PREFIX_BYTES + length);
    buffer.put_u8(0);
    buffer.put_u32(prefix);
    message.encode_raw(&mut buffer);
    Ok(buffer.into())
}

/// The size of the response at the beginning of `bytes` with its prefix, if the prefix is complete.
pub fn first_len(bytes: &[u8]) -> Option<usize> {
    let &[_, a, b, c, d] = bytes.first_chunk()?;
    Some(PREFIX_BYTES + u32::from_be_bytes([a, b, c, d]) as usize)
}

/// Compares the size of an encoded request with [its limit](crate::ApiConfig::message_bytes_max).
///
/// # Errors
/// If the request is larger. The text is that of grpc-go.
#[inline]
pub fn check_request_size(bytes: usize, bytes_max: usize) -> Result<(), Failure> {
    if bytes <= bytes_max {
        return Ok(());
    }
    let text = format!("grpc: received message larger than max ({bytes} vs. {bytes_max})");
    Err(Failure::new(Code::ResourceExhausted, text))
}

/// Copies the parts of encoded responses into one buffer, and charges for the copy. This releases their memory reservation. A frontend that
/// converts responses or makes further calls may have to wait for another reservation, and holding one meanwhile could deadlock.
///
/// # Errors
/// If the account is closed, for example because of this charge.
pub fn copy_out(
    account: &Arc<Account>,
    first: Bytes,
    second: Option<Bytes>,
) -> Result<Bytes, Failure> {
    let second = second.unwrap_or_default();
    drop(account.charge(first.len() + second.len()));
    if account.is_closed() {
        return Err(keyspace::Error::TooManyRequests.into());
    }
    Ok(account.hold([first, second].concat().into()))
}

/// Decodes the message of a call that is a request to the state machine.
pub(crate) type ReadRequest = fn(Bytes) -> Result<EtcdRequest, Failure>;

pub(crate) fn decoder_of(call: StateCall) -> ReadRequest {
    match call {
        StateCall::Range => |message| decode(message).map(EtcdRequest::Range),
        StateCall::Put => |message| decode(message).map(EtcdRequest::Put),
        // No limit is needed here: admission has already counted the operations, in order to return etcd's error for too many of them.
        StateCall::Txn => |message| decode_within(message, usize::MAX).map(EtcdRequest::Txn),
        StateCall::DeleteRange => |message| decode(message).map(EtcdRequest::DeleteRange),
        StateCall::Compact => |message| decode(message).map(EtcdRequest::Compact),
        StateCall::LeaseGrant => |message| decode(message).map(EtcdRequest::LeaseGrant),
        StateCall::LeaseRevoke => |message| decode(message).map(EtcdRequest::LeaseRevoke),
        StateCall::LeaseTimeToLive => |message| decode(message).map(EtcdRequest::LeaseTimeToLive),
        StateCall::LeaseLeases => |message| decode(message).map(EtcdRequest::LeaseLeases),
        StateCall::MemberAdd => |message| decode(message).map(EtcdRequest::MemberAdd),
        StateCall::MemberRemove => |message| decode(message).map(EtcdRequest::MemberRemove),
        StateCall::MemberUpdate => |message| decode(message).map(EtcdRequest::MemberUpdate),
        StateCall::MemberPromote => |message| decode(message).map(EtcdRequest::MemberPromote),
        StateCall::Hash => |message| decode(message).map(EtcdRequest::Hash),
        StateCall::HashKv => |message| decode(message).map(EtcdRequest::HashKv),
        StateCall::AuthStatus => |message| decode(message).map(EtcdRequest::AuthStatus),
        StateCall::AuthEnable => |message| decode(message).map(EtcdRequest::AuthEnable),
        StateCall::AuthDisable => |message| decode(message).map(EtcdRequest::AuthDisable),
        StateCall::UserGet => |message| decode(message).map(EtcdRequest::UserGet),
        StateCall::UserList => |message| decode(message).map(EtcdRequest::UserList),
        StateCall::UserDelete => |message| decode(message).map(EtcdRequest::UserDelete),
        StateCall::UserGrantRole => |message| decode(message).map(EtcdRequest::UserGrantRole),
        StateCall::UserRevokeRole => |message| decode(message).map(EtcdRequest::UserRevokeRole),
        StateCall::GuardAdd => |message| decode(message).map(EtcdRequest::GuardAdd),
        StateCall::GuardRemove => |message| decode(message).map(EtcdRequest::GuardRemove),
        StateCall::GuardList => |message| decode(message).map(EtcdRequest::GuardList),
        StateCall::RoleAdd => |message| decode(message).map(EtcdRequest::RoleAdd),
        StateCall::RoleGet => |message| decode(message).map(EtcdRequest::RoleGet),
        StateCall::RoleList => |message| decode(message).map(EtcdRequest::RoleList),
        StateCall::RoleDelete => |message| decode(message).map(EtcdRequest::RoleDelete),
        StateCall::RoleGrantPermission => {
            |message| decode(message).map(EtcdRequest::RoleGrantPermission)
        }
        StateCall::RoleRevokePermission => {
            |message| decode(message).map(EtcdRequest::RoleRevokePermission)
        }
    }
}
