//! The way to a source: gRPC without its transport. Requests are encoded messages, and responses also have gRPC's prefix.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use etcd::guards::FencingTokens;
use etcd::{Code, Effect, Error};
pub use futures_util::future::LocalBoxFuture;
use prost::Message;
use proto::etcdserverpb as pb;
use proto::quoratepb::Source;

/// The size of the prefix of a response: a flag and the length.
const PREFIX_BYTES: usize = 5;

/// Why a call to the source has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The request has not left this node.
    #[error("the source cannot be reached: {0}")]
    NotSent(String),
    /// The request may have had an effect.
    #[error("no answer from the source: {0}")]
    Lost(String),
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

    /// Whether another member may do better.
    pub(crate) fn is_of_member(&self) -> bool {
        !matches!(self, Self::Status { .. })
            || self.has_code(Code::Unavailable)
            || self.is(&Error::NotSupportedForLearner)
    }

    /// Whether the call has certainly changed nothing.
    #[must_use]
    pub fn is_without_effect(&self) -> bool {
        matches!(self, Self::NotSent(_) | Self::Status { is_without_effect: true, .. })
            || self.is(&Error::NoLeader)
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

/// What precedes the requests of a call.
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
    /// Those of the client, for the guards of a source that is a Quorate cluster.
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
    /// Queues a request, and waits while the queue is full. If the call has ended, its responses have the reason.
    fn send(&self, request: Bytes) -> LocalBoxFuture<'_, ()>;
}

/// The responses of a call. Dropping a future loses none of them.
pub trait Responses {
    /// Waits until the size of the next response is known. `None` after the last one.
    fn next_len(&mut self) -> LocalBoxFuture<'_, Result<Option<usize>, CallError>>;

    /// The next response with its prefix. `None` after the last one.
    fn next(&mut self) -> LocalBoxFuture<'_, Result<Option<Bytes>, CallError>>;
}

/// Decodes a response with its prefix.
///
/// # Errors
/// If it is malformed.
pub fn decode<M: Message + Default>(response: &Bytes) -> Result<M, CallError> {
    M::decode(response.slice(PREFIX_BYTES.min(response.len())..))
        .map_err(|error| CallError::Lost(format!("a malformed response: {error}")))
}

/// The error for a call that has ended too early.
#[must_use]
pub fn ended() -> CallError {
    CallError::Lost("it has ended the call".to_owned())
}

/// The maximum size of a response. Its decoded form can be six times as large.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The lowest key, which also stands for "no end".
pub(crate) const FIRST_KEY: Bytes = Bytes::from_static(&[0]);

/// The next response of a call.
pub(crate) async fn receive<M: Message + Default>(
    responses: &mut dyn Responses,
) -> Result<Option<M>, CallError> {
    let Some(len) = responses.next_len().await? else { return Ok(None) };
    if len > RESPONSE_BYTES_MAX {
        let message = format!("a response with more than {RESPONSE_BYTES_MAX} bytes");
        return Err(CallError::Status {
            code: Code::ResourceExhausted,
            message,
            is_without_effect: false,
        });
    }
    responses.next().await?.as_ref().map(decode).transpose()
}

/// The cheapest read that checks its caller.
pub(crate) fn smallest_read() -> pb::RangeRequest {
    pb::RangeRequest { key: FIRST_KEY, count_only: true, ..Default::default() }
}

/// Makes a call with one request and one response.
pub(crate) async fn unary<A: Message + Default>(
    connection: &dyn Connection,
    head: Head,
    request: &impl Message,
) -> Result<A, CallError> {
    let mut responses = connection.call(head, request.encode_to_vec().into());
    let response = receive(&mut *responses).await?.ok_or_else(ended)?;
    responses.next_len().await.map(|_| response)
}
