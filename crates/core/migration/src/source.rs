//! The interface to a source: gRPC calls without their transport. Requests are encoded messages. Responses also have gRPC's length prefix.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
pub use futures_util::future::LocalBoxFuture;
use keyspace::guards::FencingTokens;
use keyspace::{Code, Effect, Error};
use prost::{Message, encoding};
use proto::etcdserverpb as pb;
use proto::mvccpb::{Event, KeyValue};
use proto::quorate::v1::Source;

use crate::link::AnyResponse;

/// The size of the prefix of a response: a flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Why a call to the source has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request has not left this node.
    #[error("the source cannot be reached: {0}")]
    NotSent(String),
    /// This node cannot use the files or the settings for the source, so it has sent nothing.
    #[error("the source cannot be reached: {0}")]
    Unusable(String),
    /// The request may have had an effect.
    #[error("no answer from the source: {0}")]
    Lost(String),
    /// The request may have had an effect, but the node has dropped its response.
    #[error("other jobs of this node use its memory for large responses of sources")]
    NoMemory,
    /// An error of etcd's API.
    #[error("{message}")]
    Status {
        /// Its code.
        code: Code,
        /// Its text.
        message: String,
        /// Whether the server guarantees that nothing has changed. etcd never says so.
        is_without_effect: bool,
    },
}

impl CallError {
    /// Whether this is `error`. Only the text counts, because etcd's locks and elections drop the code.
    #[must_use]
    pub fn is(&self, error: &Error) -> bool {
        matches!(self, Self::Status { message, .. } if message.ends_with(&error.to_string()))
    }

    pub(crate) fn has_code(&self, wanted: Code) -> bool {
        matches!(self, Self::Status { code, .. } if *code == wanted)
    }

    /// Whether the error is specific to this member, so that another member may succeed.
    pub(crate) fn is_of_member(&self) -> bool {
        !matches!(self, Self::Status { .. })
            || self.has_code(Code::Unavailable)
            || self.is(&Error::NotSupportedForLearner)
    }

    /// Whether the call has certainly changed nothing.
    #[must_use]
    pub fn is_without_effect(&self) -> bool {
        matches!(
            self,
            Self::NotSent(_) | Self::Unusable(_) | Self::Status { is_without_effect: true, .. }
        ) || self.is(&Error::NoLeader)
            || self.is(&Error::NotSupportedForLearner)
    }
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        let is_without_effect = error.effect() == Effect::NotApplied;
        Self::Status { code: error.code(), message: error.to_string(), is_without_effect }
    }
}

/// Identifies the user whose permissions the source applies to a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credentials {
    /// The user of this token.
    Token(Bytes),
    /// No user. The call has the header of etcd's JSON gateway, so the source ignores the name in the node's certificate.
    Anonymous,
    /// The user that the node's certificate names, if any.
    OfNode,
}

/// The method and the metadata of a call.
#[derive(Clone, Debug)]
pub struct Head {
    /// The method: `/package.Service/Method`.
    pub path: &'static str,
    /// Who makes the call.
    pub credentials: Credentials,
    /// Whether a member without a leader refuses the call.
    pub requires_leader: bool,
    /// The time that the client has left. The caller enforces it.
    pub timeout: Option<Duration>,
    /// The client's fencing tokens, which the guards check if the source is a Quorate cluster.
    pub fencing_tokens: FencingTokens,
}

impl Head {
    /// A call that requires a leader, and has neither a time limit nor fencing tokens.
    #[must_use]
    pub fn new(path: &'static str, credentials: Credentials) -> Self {
        Self {
            path,
            credentials,
            requires_leader: true,
            timeout: None,
            fencing_tokens: FencingTokens::default(),
        }
    }
}

/// Connects to sources.
pub trait Dialer: std::fmt::Debug + Send + Sync {
    /// Connects to one of the endpoints, within a few seconds. Each call may receive `window_bytes` before its reader asks for them.
    fn connect<'a>(
        &'a self,
        source: &'a Source,
        endpoint: &'a str,
        window_bytes: u32,
    ) -> LocalBoxFuture<'a, Result<Rc<dyn Connection>, CallError>>;

    /// Reads the password of the user that copies.
    ///
    /// # Errors
    /// If its file cannot be read.
    fn password(&self, source: &Source) -> Result<String, CallError>;
}

/// A connection to one member of a source. A call begins when its responses are first awaited, and ends when they are dropped.
pub trait Connection {
    /// Whether no further call can succeed.
    fn is_closed(&self) -> bool;

    /// A call with one request.
    fn call(&self, head: Head, request: Bytes) -> Box<dyn Responses>;

    /// A call with a stream of requests.
    fn stream(&self, head: Head) -> (Box<dyn Requests>, Box<dyn Responses>);
}

/// The requests of a stream.
pub trait Requests {
    /// Queues a request, and waits while the queue is full. If the call has ended, the response stream reports why.
    fn send(&self, request: Bytes) -> LocalBoxFuture<'_, ()>;
}

/// The responses of a call. Dropping a future loses none of them.
pub trait Responses {
    /// Waits until the size of the next response is known. `None` after the last one.
    fn next_len(&mut self) -> LocalBoxFuture<'_, Result<Option<usize>, CallError>>;

    /// The next response with its prefix. `None` after the last one.
    fn next(&mut self) -> LocalBoxFuture<'_, Result<Option<Bytes>, CallError>>;
}

/// Decodes a response with its prefix, into at most `bytes_max` of further memory.
pub(crate) fn decode<M: Message + Default>(
    response: &Bytes,
    bytes_max: usize,
) -> Result<M, CallError> {
    let encoded = response.slice(PREFIX_BYTES.min(response.len())..);
    bounded::decode(encoded, bytes_max).map_err(|error| match error {
        bounded::DecodeError::TooLarge(_) => too_large(bytes_max),
        error => malformed(error),
    })
}

fn malformed(reason: impl std::fmt::Display) -> CallError {
    CallError::Lost(format!("a malformed response: {reason}"))
}

/// Removes the first field of a message, and returns its number and its encoding. This takes constant time, so it refuses groups.
fn take_field<'a>(rest: &mut &'a [u8]) -> Result<(u32, &'a [u8]), CallError> {
    let before = *rest;
    let (number, wire_type) = encoding::decode_key(rest).map_err(malformed)?;
    if wire_type == encoding::WireType::StartGroup {
        return Err(malformed("a group"));
    }
    encoding::skip_field(wire_type, number, rest, Default::default()).map_err(malformed)?;
    Ok((number, &before[..before.len() - rest.len()]))
}

/// Returns the encoded value of the field `number` in a length-prefixed message. Only the first eight fields are searched.
fn find_field(mut nested: &[u8], number: u32) -> Option<&[u8]> {
    encoding::decode_varint(&mut nested).ok()?;
    let mut fields = (0..8).map_while(|_| take_field(&mut nested).ok());
    fields.find(|field| field.0 == number)?.1.get(1..)
}

/// Decodes only the header of a response with its prefix. It is the first field.
///
/// # Errors
/// If it is malformed.
pub fn decode_header(response: &Bytes) -> Result<Option<pb::ResponseHeader>, CallError> {
    let mut rest = response.get(PREFIX_BYTES..).unwrap_or_default();
    if rest.is_empty() {
        return Ok(None);
    }
    match take_field(&mut rest)? {
        (1, field) if field.len() > SMALL_BYTES_MAX => Err(too_large(SMALL_BYTES_MAX)),
        (_, field) => Ok(AnyResponse::decode(field).map_err(malformed)?.header),
    }
}

/// Decodes the response of a watch for a gate. Of its events, only the revision of the last one remains.
///
/// Gates run on shared threads, where decoding millions of empty events would take seconds. So this function skips the events without
/// decoding them.
///
/// # Errors
/// If it is malformed.
pub fn decode_with_last_event(response: &Bytes) -> Result<pb::WatchResponse, CallError> {
    // The numbers of `WatchResponse.events`, `Event.kv` and `KeyValue.mod_revision`.
    const EVENTS: u32 = 11;
    const KV: u32 = 2;
    const MOD_REVISION: u32 = 3;
    /// Each event has a key and a revision.
    const EVENT_BYTES_MIN: usize = 9;

    let mut rest = response.get(PREFIX_BYTES..).unwrap_or_default();
    let mut others = Vec::new();
    let mut last = None;
    while !rest.is_empty() {
        match take_field(&mut rest)? {
            (EVENTS, field) if field.len() < EVENT_BYTES_MIN => {
                return Err(malformed("an empty event"));
            }
            (EVENTS, field) => last = Some(&field[1..]),
            (_, field) if others.len() + field.len() > SMALL_BYTES_MAX => {
                return Err(too_large(SMALL_BYTES_MAX));
            }
            (_, field) => others.extend_from_slice(field),
        }
    }
    let mut decoded = pb::WatchResponse::decode(&others[..]).map_err(malformed)?;
    if let Some(event) = last {
        let mut revision =
            find_field(event, KV).and_then(|kv| find_field(kv, MOD_REVISION)).unwrap_or_default();
        let mod_revision = encoding::decode_varint(&mut revision).map_err(malformed)?.cast_signed();
        let kv = Some(KeyValue { mod_revision, ..KeyValue::default() });
        decoded.events.push(Event { kv, ..Event::default() });
    }
    Ok(decoded)
}

pub(crate) fn too_large(bytes_max: usize) -> CallError {
    let message = format!("a response that needs more than {bytes_max} bytes");
    CallError::Status { code: Code::ResourceExhausted, message, is_without_effect: false }
}

/// The error for a call that has ended too early.
#[must_use]
pub fn ended() -> CallError {
    CallError::Lost("it has ended the call".to_owned())
}

/// The maximum size of a response for the job. Its decoded form may need as much again.
pub(crate) const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The maximum size of a response that a gate decodes for its own use. It is small, because every client can cause one.
pub(crate) const SMALL_BYTES_MAX: usize = 16 << 10;

/// The lowest key, which also stands for "no end".
pub(crate) const FIRST_KEY: Bytes = Bytes::from_static(&[0]);

/// Receives and decodes the next response of a call. `bytes_max` limits its encoded size, and separately the memory for decoding it.
pub(crate) async fn receive<M: Message + Default>(
    responses: &mut dyn Responses,
    bytes_max: usize,
) -> Result<Option<M>, CallError> {
    let Some(len) = responses.next_len().await? else { return Ok(None) };
    if len > bytes_max {
        return Err(too_large(bytes_max));
    }
    responses.next().await?.map(|response| decode(&response, bytes_max)).transpose()
}

/// The cheapest read that checks its caller.
pub(crate) fn smallest_read() -> pb::RangeRequest {
    pb::RangeRequest { key: FIRST_KEY, count_only: true, ..Default::default() }
}

/// A job receives responses up to this size without reserving memory at its node. Decoded, they can be fifty times as large.
pub(crate) const MODEST_BYTES_MAX: usize = 256 << 10;

/// A limit for the responses that arrive at the same time. Its clones share it, also between threads.
#[derive(Clone, Debug)]
pub struct ArrivalLimit {
    bytes_max: usize,
    arriving_bytes: Arc<AtomicUsize>,
}

/// The reservation for one arriving response. Dropping it releases the bytes.
struct Arriving<'a> {
    limit: &'a ArrivalLimit,
    bytes: usize,
}

impl Drop for Arriving<'_> {
    fn drop(&mut self) {
        self.limit.arriving_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl ArrivalLimit {
    /// A limit that has room for this number of the largest responses.
    #[must_use]
    pub fn for_largest(responses: usize) -> Self {
        Self::new(responses.saturating_mul(RESPONSE_BYTES_MAX))
    }

    fn new(bytes_max: usize) -> Self {
        Self { bytes_max, arriving_bytes: Arc::default() }
    }

    fn admit(&self, bytes: usize) -> Option<Arriving<'_>> {
        let add = |sum: usize| sum.checked_add(bytes).filter(|&sum| sum <= self.bytes_max);
        self.arriving_bytes.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Arriving { limit: self, bytes })
    }
}

/// Makes calls with one request and one response.
///
/// A response that exceeds the memory limit fails at once. If it waited instead, the source could meanwhile fill the flow-control window of
/// every waiting call.
pub(crate) struct UnaryCalls {
    own: ArrivalLimit,
    /// For the large responses of all jobs.
    of_node: Option<ArrivalLimit>,
}

impl UnaryCalls {
    pub(crate) fn within(bytes_max: usize) -> Self {
        Self { own: ArrivalLimit::new(bytes_max), of_node: None }
    }

    pub(crate) fn of_job(of_node: ArrivalLimit) -> Self {
        Self { own: ArrivalLimit::new(RESPONSE_BYTES_MAX), of_node: Some(of_node) }
    }

    pub(crate) async fn call<A: Message + Default>(
        &self,
        connection: &dyn Connection,
        head: Head,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let mut responses = connection.call(head, request.encode_to_vec().into());
        let len = responses.next_len().await?.ok_or_else(ended)?;
        let _arriving = self.own.admit(len).ok_or_else(|| too_large(self.own.bytes_max))?;
        let is_large = self.own.arriving_bytes.load(Relaxed) > MODEST_BYTES_MAX;
        let _at_node = match &self.of_node {
            Some(of_node) if is_large => Some(of_node.admit(len).ok_or(CallError::NoMemory)?),
            _ => None,
        };
        let response = responses.next().await?.ok_or_else(ended)?;
        // Wait for the end of the call before decoding. The source can delay that end, and the decoded response takes much more memory.
        responses.next_len().await?;
        decode(&response, self.own.bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_of_a_limit_share_it_until_a_response_has_arrived() {
        let limit = ArrivalLimit::new(10);
        let other = limit.clone();
        let first = limit.admit(7);
        assert!(first.is_some() && other.admit(4).is_none() && other.admit(usize::MAX).is_none());
        drop(first);
        assert!(other.admit(10).is_some());
    }

    #[test]
    fn a_gate_finds_the_header_and_the_last_revision() {
        let event = |key: &'static str, mod_revision| Event {
            kv: Some(KeyValue { key: key.into(), mod_revision, ..KeyValue::default() }),
            ..Event::default()
        };
        let header = Some(pb::ResponseHeader { cluster_id: 7, ..Default::default() });
        let response =
            |events| pb::WatchResponse { header, watch_id: 3, events, ..Default::default() };
        let sent = |events| {
            Bytes::from([vec![0; PREFIX_BYTES], response(events).encode_to_vec()].concat())
        };
        let two = sent(vec![event("a", 2), Event { r#type: 1, ..event("b", 300) }]);
        assert_eq!(decode_header(&two), Ok(header));
        assert_eq!(decode_with_last_event(&two), Ok(response(vec![event("", 300)])));
        assert_eq!(decode_with_last_event(&sent(Vec::new())), Ok(response(Vec::new())));
        decode_with_last_event(&sent(vec![Event::default(), event("a", 2)])).unwrap_err();
    }
}
