//! gRPC over one HTTP/2 connection: message framing and status codes.
//!
//! In the protocol ("gRPC over HTTP/2"), each message consists of a flag byte (1 = compressed), the length as four
//! bytes in big-endian order, and the protobuf encoding. A call ends with the trailers `grpc-status` and `grpc-message`
//! (percent-encoded). If the response contains no message, these two are in the headers instead. This client never
//! requests compression, so a compressed response is an error.
//!
//! Caveat: a connection queues any number of requests. The callers must limit the number of their open
//! requests.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
pub use http::HeaderValue;
use http::header::{CONTENT_TYPE, HeaderMap, HeaderName, TE};
use net::tls::Connector;
use prost::Message;
use tokio::sync::mpsc;

use crate::config::{Config, Endpoint};
use crate::error::{Code, Failure, Status};
use crate::transport::{Incoming, Messages, Sent, Transport};

// The headers that each call uses. A string would be parsed each time.
static TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static STATUS: HeaderName = HeaderName::from_static("grpc-status");
static STALENESS: HeaderName = HeaderName::from_static("quorate-staleness");

/// The size of the header before each message: the flag and the length.
const FRAME_HEADER_BYTES: usize = 5;

/// A future whose code is compiled in this crate. The code of an async function is compiled in each crate that calls it.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The gRPC path of a method, `/package.Service/Method`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Method(pub &'static str);

/// The body of a request: one message, or a stream of messages.
#[derive(Debug)]
pub struct Outgoing(Messages);

impl Outgoing {
    /// Creates a body with one message, which [`frame`] has encoded.
    pub fn one(message: Bytes) -> Self {
        Self(Messages::One(message))
    }

    /// Creates a body that contains the messages sent with the returned [`Requests`]. At most `queue_max` messages wait
    /// to be sent. The body ends when all handles are dropped.
    pub fn many<Q: Message>(queue_max: usize) -> (Requests<Q>, Self) {
        let (sender, receiver) = mpsc::channel(queue_max);
        (Requests { sender, kind: PhantomData }, Self(Messages::Many(receiver)))
    }
}

/// The sending half of a streaming call.
#[derive(Debug)]
pub struct Requests<Q> {
    sender: mpsc::Sender<Bytes>,
    kind: PhantomData<fn(Q)>,
}

impl<Q> Clone for Requests<Q> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), kind: PhantomData }
    }
}

impl<Q: Message> Requests<Q> {
    /// Sends a message; waits while the queue is full. Returns false if the call has ended.
    pub async fn send(&self, message: &Q) -> bool {
        self.sender.send(frame(message)).await.is_ok()
    }

    /// Like [`Requests::send`], for an encoded message.
    pub async fn send_encoded(&self, message: &[u8]) -> bool {
        self.sender.send(frame_encoded(message)).await.is_ok()
    }
}

/// Encodes a message with its frame header.
pub fn frame(message: &impl Message) -> Bytes {
    let len = message.encoded_len();
    let mut out = BytesMut::with_capacity(FRAME_HEADER_BYTES + len);
    out.put_u8(0);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
    message.encode_raw(&mut out);
    debug_assert_eq!(out.len(), FRAME_HEADER_BYTES + len);
    out.freeze()
}

/// Adds the frame header to an encoded message.
pub fn frame_encoded(message: &[u8]) -> Bytes {
    let len = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0][..], &len.to_be_bytes(), message].concat().into()
}

/// Returns the length of the first message in `buffer`, or `None` if its header is incomplete.
///
/// # Errors
/// [`Failure::Malformed`] if the message is compressed or longer than `bytes_max`.
fn message_len(buffer: &impl Buf, bytes_max: usize) -> Result<Option<usize>, Failure> {
    if buffer.remaining() < FRAME_HEADER_BYTES {
        return Ok(None);
    }
    let mut header = [0; FRAME_HEADER_BYTES];
    let chunk = buffer.chunk();
    // The callers only pass buffers that consist of a single chunk.
    header.copy_from_slice(&chunk[..FRAME_HEADER_BYTES]);
    if header[0] != 0 {
        return Err(Failure::Malformed(
            "a compressed message, although compression was not requested".into(),
        ));
    }
    let len = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
    if len > bytes_max {
        return Err(Failure::Malformed(format!(
            "a message of {len} bytes is larger than the limit of {bytes_max}"
        )));
    }
    Ok(Some(len))
}

/// Decodes a message without its frame header.
///
/// # Errors
/// [`Failure::Malformed`]
pub fn decode<R: Message + Default>(message: Bytes) -> Result<R, Failure> {
    R::decode(message).map_err(|e| Failure::Malformed(e.to_string()))
}

/// An HTTP/2 connection to one endpoint. Clones of this handle share the connection.
#[derive(Debug, Clone)]
pub struct Connection {
    transport: Arc<Transport>,
    scheme: http::uri::Scheme,
    authority: http::uri::Authority,
    response_bytes_max: usize,
}

impl Connection {
    /// Connects to an endpoint. A task on the current runtime drives the connection until all handles and calls are
    /// dropped.
    ///
    /// # Errors
    /// [`Failure::NotSent`], because no request has been sent yet.
    pub fn open<'a>(
        endpoint: &'a Endpoint,
        config: &'a Config,
    ) -> Boxed<'a, Result<Self, Failure>> {
        Box::pin(Self::connect(endpoint, config))
    }

    async fn connect(endpoint: &Endpoint, config: &Config) -> Result<Self, Failure> {
        let url = endpoint.url(config);
        let scheme = if url.tls { http::uri::Scheme::HTTPS } else { http::uri::Scheme::HTTP };
        let dial = async {
            let plain = Connector::without_tls();
            let connector = config.tls.as_deref().unwrap_or(&plain);
            let stream = connector
                .connect(&url)
                .await
                .map_err(|e| Failure::NotSent(format!("{endpoint}: {e}")))?;
            Transport::open(stream, config)
                .await
                .map_err(|e| Failure::NotSent(format!("{endpoint}: {e}")))
        };
        let transport = tokio::time::timeout(config.connect_timeout, dial)
            .await
            .map_err(|_| Failure::NotSent(format!("{endpoint}: could not connect in time")))??;
        Ok(Self {
            transport: Arc::new(transport),
            scheme,
            authority: endpoint.authority().clone(),
            response_bytes_max: config.response_bytes_max,
        })
    }

    /// Whether the connection has been closed.
    pub fn is_closed(&self) -> bool {
        self.transport.is_closed()
    }

    /// Sends one request and receives one response. [`frame`] encodes the request, and [`decode`] decodes the response.
    ///
    /// # Errors
    /// [`Failure`], which states whether the request was sent.
    pub async fn unary(
        &self,
        method: Method,
        request: Bytes,
        options: CallOptions,
    ) -> Result<Response, Failure> {
        let response = self.send(method, Outgoing::one(request), options)?.response().await?;
        let (parts, mut body) = response.into_parts();
        check_head(parts.status, &parts.headers)?;
        let mut buffer = ResponseBuffer::Empty;
        let staleness = loop {
            match next_piece(&mut body).await? {
                Piece::Data(data) => buffer.push(data, self.response_bytes_max)?,
                Piece::End { staleness } => break staleness,
            }
        };
        let mut whole = buffer.into_bytes();
        let len = message_len(&whole, self.response_bytes_max)?
            .ok_or_else(|| Failure::Malformed("a response without a message".into()))?;
        whole.advance(FRAME_HEADER_BYTES);
        if whole.len() != len {
            return Err(Failure::Malformed(format!(
                "received {} bytes for a message of {len} bytes",
                whole.len()
            )));
        }
        Ok(Response { message: whole, staleness })
    }

    /// Starts a call with a streamed response.
    ///
    /// Returns when the response headers have arrived. Some servers send them only with their first message. For a
    /// bidirectional call, the caller must therefore queue the first request before it awaits this function.
    ///
    /// # Errors
    /// [`Failure`], which states whether the request was sent.
    pub async fn streaming<R: Message + Default>(
        &self,
        method: Method,
        outgoing: Outgoing,
        options: CallOptions,
    ) -> Result<Responses<R>, Failure> {
        let response = self.send(method, outgoing, options)?.response().await?;
        let (parts, body) = response.into_parts();
        check_head(parts.status, &parts.headers)?;
        Ok(Responses {
            body,
            buffer: BytesMut::new(),
            bytes_max: self.response_bytes_max,
            kind: PhantomData,
        })
    }

    fn send(
        &self,
        method: Method,
        outgoing: Outgoing,
        options: CallOptions,
    ) -> Result<Sent, Failure> {
        let uri = http::Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(http::uri::PathAndQuery::from_static(method.0))
            .build()
            .map_err(|e| Failure::NotSent(e.to_string()))?;
        let mut request = http::Request::new(());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = uri;
        *request.version_mut() = http::Version::HTTP_2;
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        if let Some(timeout) = options.timeout {
            headers.insert(&TIMEOUT, timeout_value(timeout));
        }
        if options.require_leader {
            headers.insert("hasleader", HeaderValue::from_static("true"));
        }
        if let Some(name) = options.keyspace {
            headers.insert("quorate-keyspace", name);
        }
        if method.0 == proto::method::maintenance::STATUS {
            headers.insert("quorate-show-version", HeaderValue::from_static("true"));
        }
        if let Some(limit) = options.staleness_max {
            let value = HeaderValue::try_from(format!("{}ms", limit.as_millis()));
            headers
                .insert("quorate-max-staleness", value.expect("digits and a unit are printable"));
        }
        if let Some(tokens) = options.fencing_tokens {
            headers.insert("quorate-fencing-token", tokens);
        }
        if options.ignores_certificate {
            headers.insert("grpcgateway-accept", HeaderValue::from_static("*/*"));
        }
        if let Some(token) = options.token {
            headers.insert("token", token);
        }
        self.transport.send(request, outgoing.0)
    }
}

/// The response to a call with one message.
#[derive(Debug, Clone)]
pub struct Response {
    /// The encoded message.
    pub message: Bytes,
    /// An upper bound for the staleness, if the server has used [`CallOptions::staleness_max`].
    pub staleness: Option<Duration>,
}

/// Options that the client sends with a call.
#[derive(Debug, Clone, Default)]
pub struct CallOptions {
    /// The time limit that is sent to the server. The caller must enforce it.
    pub timeout: Option<Duration>,
    /// Whether a member without a leader should reject the call.
    pub require_leader: bool,
    /// The name of the keyspace. Without it, the address selects the keyspace.
    pub keyspace: Option<HeaderValue>,
    /// The token of the user who sends the call.
    pub token: Option<HeaderValue>,
    /// The call is made for another client, so the name in the certificate of the connection is not its user.
    pub ignores_certificate: bool,
    /// A read may lack the writes of this time.
    pub staleness_max: Option<Duration>,
    /// The fencing tokens of a write, separated by commas.
    pub fencing_tokens: Option<HeaderValue>,
}

/// Formats the header `grpc-timeout`, which has at most eight digits and a unit.
fn timeout_value(timeout: Duration) -> HeaderValue {
    let micros = timeout.as_micros();
    let text = if micros < 100_000_000 {
        format!("{micros}u")
    } else {
        format!("{}m", timeout.as_millis().min(99_999_999))
    };
    HeaderValue::from_str(&text).unwrap_or_else(|_| HeaderValue::from_static("1S"))
}

/// The received part of a response body. A body usually arrives in one piece; then it is not copied.
enum ResponseBuffer {
    Empty,
    One(Bytes),
    Many(BytesMut),
}

impl ResponseBuffer {
    fn push(&mut self, data: Bytes, bytes_max: usize) -> Result<(), Failure> {
        match self {
            Self::Empty => *self = Self::One(data),
            Self::One(first) => {
                // The first piece contains the length of the message, so one allocation is enough.
                let whole = message_len(first, bytes_max)?.unwrap_or(0) + FRAME_HEADER_BYTES;
                let mut all = BytesMut::with_capacity(whole.max(first.len() + data.len()));
                all.extend_from_slice(first);
                all.extend_from_slice(&data);
                *self = Self::Many(all);
            }
            Self::Many(all) => {
                if all.len() + data.len() > bytes_max.saturating_add(FRAME_HEADER_BYTES) {
                    return Err(Failure::Malformed(format!(
                        "a response of more than {bytes_max} bytes"
                    )));
                }
                all.extend_from_slice(&data);
            }
        }
        Ok(())
    }

    fn into_bytes(self) -> Bytes {
        match self {
            Self::Empty => Bytes::new(),
            Self::One(one) => one,
            Self::Many(many) => many.freeze(),
        }
    }
}

/// The receiving half of a streaming call.
#[derive(Debug)]
pub struct Responses<R> {
    body: Incoming,
    buffer: BytesMut,
    bytes_max: usize,
    kind: PhantomData<fn() -> R>,
}

impl<R: Message + Default> Responses<R> {
    /// Returns the next message, or `None` if the server has ended the call successfully.
    ///
    /// Cancel safe: received data stays in the buffer.
    ///
    /// # Errors
    /// [`Failure`]; no further messages follow.
    pub async fn message(&mut self) -> Result<Option<R>, Failure> {
        self.next_frame().await?.map(|frame| decode(frame.slice(FRAME_HEADER_BYTES..))).transpose()
    }

    /// Like [`Responses::message`], but returns the encoded message with its frame header.
    ///
    /// # Errors
    /// See [`Responses::message`].
    pub async fn next_frame(&mut self) -> Result<Option<Bytes>, Failure> {
        let Some(len) = self.next_len().await? else { return Ok(None) };
        let whole = FRAME_HEADER_BYTES + len;
        self.buffer.reserve(whole.saturating_sub(self.buffer.len()));
        while self.buffer.len() < whole {
            self.fill().await?;
        }
        Ok(Some(self.buffer.split_to(whole).freeze()))
    }

    /// Like [`Responses::message`], but waits only for the length of the message, which remains the next one.
    ///
    /// # Errors
    /// See [`Responses::message`].
    pub async fn next_len(&mut self) -> Result<Option<usize>, Failure> {
        loop {
            let len = message_len(&self.buffer, self.bytes_max)?;
            if len.is_some() || !self.fill().await? {
                return Ok(len);
            }
        }
    }

    /// Receives more data. Returns false at the end of the call.
    async fn fill(&mut self) -> Result<bool, Failure> {
        match next_piece(&mut self.body).await? {
            Piece::Data(data) => {
                self.buffer.extend_from_slice(&data);
                Ok(true)
            }
            Piece::End { .. } if self.buffer.is_empty() => Ok(false),
            Piece::End { .. } => {
                Err(Failure::Malformed("the stream ended inside a message".into()))
            }
        }
    }
}

/// The next part of a response.
enum Piece {
    Data(Bytes),
    /// Trailers that report success.
    End {
        staleness: Option<Duration>,
    },
}

/// Receives the next part of a response.
///
/// # Errors
/// The error from the trailers, or [`Failure::Lost`] if the call ends without trailers.
async fn next_piece(body: &mut Incoming) -> Result<Piece, Failure> {
    if let Some(data) = body.data().await? {
        return Ok(Piece::Data(data));
    }
    let trailers = body.trailers().await?;
    let trailers =
        trailers.ok_or_else(|| Failure::Lost("the call ended without a status".into()))?;
    check_trailers(&trailers)?;
    Ok(Piece::End { staleness: trailers.get(&STALENESS).map(parse_staleness).transpose()? })
}

fn parse_staleness(value: &HeaderValue) -> Result<Duration, Failure> {
    let millis = value.to_str().ok().and_then(|text| text.strip_suffix("ms")?.parse().ok());
    let malformed = || Failure::Malformed(format!("the staleness {value:?}"));
    millis.map(Duration::from_millis).ok_or_else(malformed)
}

fn check_head(status: http::StatusCode, headers: &HeaderMap) -> Result<(), Failure> {
    if headers.contains_key(&STATUS) {
        return check_trailers(headers);
    }
    if status != http::StatusCode::OK {
        return Err(Failure::of_http(status));
    }
    let grpc = headers
        .get(CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if grpc { Ok(()) } else { Err(Failure::Malformed("the response is not gRPC".into())) }
}

fn check_trailers(trailers: &HeaderMap) -> Result<(), Failure> {
    let number = trailers
        .get(&STATUS)
        .and_then(|value| value.to_str().ok())
        .and_then(|text| text.parse::<u32>().ok())
        .ok_or_else(|| Failure::Malformed("trailers without a grpc-status".into()))?;
    if number == 0 {
        return Ok(());
    }
    let message =
        trailers.get("grpc-message").map(|m| percent_decoded(m.as_bytes())).unwrap_or_default();
    let is_without_effect = trailers.get("quorate-effect").is_some_and(|effect| effect == "none");
    Err(Failure::Status(Status { code: Code::from_number(number), message, is_without_effect }))
}

fn percent_decoded(text: &[u8]) -> String {
    let digit = |at: usize| text.get(at).and_then(|b| char::from(*b).to_digit(16));
    let mut out = Vec::with_capacity(text.len());
    let mut at = 0;
    while at < text.len() {
        let escaped = (text[at] == b'%').then(|| Some((digit(at + 1)?, digit(at + 2)?))).flatten();
        if let Some((high, low)) = escaped {
            out.push(u8::try_from(high * 16 + low).unwrap_or(b'?'));
            at += 3;
        } else {
            out.push(text[at]);
            at += 1;
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_consists_of_flag_length_and_message() {
        let framed = frame(&String::from("abc"));
        assert_eq!(&framed[..], b"\0\0\0\0\x05\x0a\x03abc");
        assert_eq!(message_len(&framed, 100).unwrap(), Some(5));
        assert_eq!(message_len(&framed.slice(..4), 100).unwrap(), None);
        assert!(matches!(message_len(&framed, 4), Err(Failure::Malformed(_))));
        assert!(message_len(&Bytes::from_static(b"\x01\0\0\0\0"), 9).is_err());
    }

    #[test]
    fn percent_decoding_keeps_invalid_escapes() {
        assert_eq!(percent_decoded(b"a%20b%C3%A9"), "a bé");
        assert_eq!(percent_decoded(b"100%"), "100%");
        assert_eq!(percent_decoded(b"%zz%4"), "%zz%4");
    }

    #[test]
    fn trailers_contain_the_status() {
        let mut trailers = HeaderMap::new();
        assert!(matches!(check_trailers(&trailers), Err(Failure::Malformed(_))));
        trailers.insert("grpc-status", HeaderValue::from_static("0"));
        assert_eq!(check_trailers(&trailers), Ok(()));
        trailers.insert("grpc-status", HeaderValue::from_static("5"));
        trailers.insert("grpc-message", HeaderValue::from_static("no%20such"));
        let message = "no such".into();
        let expected = Status { code: Code::NotFound, message, is_without_effect: false };
        assert_eq!(check_trailers(&trailers), Err(Failure::Status(expected)));
    }

    #[test]
    fn timeouts_have_at_most_eight_digits() {
        assert_eq!(timeout_value(Duration::from_secs(5)), "5000000u");
        assert_eq!(timeout_value(Duration::from_secs(3600)), "3600000m");
        assert_eq!(timeout_value(Duration::MAX), "99999999m");
    }

    #[test]
    fn a_response_in_pieces_is_assembled() {
        let framed = frame(&String::from("hello"));
        let mut buffer = ResponseBuffer::Empty;
        for piece in framed.chunks(3) {
            buffer.push(Bytes::copy_from_slice(piece), 100).unwrap();
        }
        assert_eq!(buffer.into_bytes(), framed);
        let mut buffer = ResponseBuffer::Empty;
        buffer.push(Bytes::from_static(b"\0\0\0\0\x02a"), 2).unwrap();
        buffer.push(Bytes::from_static(b"b"), 2).unwrap();
        assert!(buffer.push(Bytes::from_static(b"c"), 2).is_err());
    }
}
