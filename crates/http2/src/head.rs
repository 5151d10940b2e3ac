//! The headers of a request, and their validation (RFC 9113 §8.3).
//!
//! `:authority` is not validated. Clients of etcd 3.4 send a whole URL in it, and the server does not use it for any
//! decision.

use bytes::Bytes;

use crate::config::KNOWN_HEADERS_MAX;
use crate::hpack::{Meaning, Text};

/// The method of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Method {
    /// GET
    Get,
    /// POST
    Post,
    /// Any other method.
    Other(Bytes),
}

/// The head of a request: its method, path and headers.
#[derive(Clone, Debug)]
pub struct Head {
    /// The method.
    pub method: Method,
    /// Path and query.
    pub path: Bytes,
    /// The value of `:authority`, exactly as the client sent it.
    pub authority: Option<Bytes>,
    /// The values of the headers in [`Config::known_headers`](crate::Config::known_headers).
    known_headers: [Option<Bytes>; KNOWN_HEADERS_MAX],
    /// All other headers in their order, if [`Config::keep_other_headers`](crate::Config::keep_other_headers) is set.
    pub other_headers: Vec<(Bytes, Bytes)>,
}

impl Head {
    /// The value of the header with this index in [`Config::known_headers`](crate::Config::known_headers). If the
    /// request has the header more than once, returns the first value.
    #[must_use]
    pub fn known_header(&self, index: usize) -> Option<&Bytes> {
        self.known_headers.get(index)?.as_ref()
    }

    /// The size of the method, the path and the headers, in bytes. A few compressed bytes can stand for many.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let method = if let Method::Other(name) = &self.method { name.len() } else { 0 };
        let known = self.known_headers.iter().chain([&self.authority]).flatten().map(Bytes::len);
        let others = self.other_headers.iter().map(|(name, value)| name.len() + value.len());
        method + self.path.len() + known.chain(others).sum::<usize>()
    }

    /// The first value of a header that is not in [`Config::known_headers`](crate::Config::known_headers).
    #[must_use]
    pub fn other_header(&self, name: &[u8]) -> Option<&Bytes> {
        self.other_headers.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }
}

/// Builds a [`Head`] from the decoded fields of a header block, and validates them.
#[derive(Debug)]
pub(crate) struct HeadBuilder {
    method: Option<Method>,
    path: Option<Bytes>,
    authority: Option<Bytes>,
    has_scheme: bool,
    known_headers: [Option<Bytes>; KNOWN_HEADERS_MAX],
    other_headers: Vec<(Bytes, Bytes)>,
    content_length: Option<u64>,
    /// A regular field was read. No pseudo-header may follow.
    past_pseudo_headers: bool,
    is_malformed: bool,
    keep_other_headers: bool,
    bytes: usize,
    bytes_max: usize,
}

/// The result of decoding a request's header block.
pub(crate) enum Outcome {
    Request {
        head: Box<Head>,
        content_length: Option<u64>,
    },
    /// The request violates RFC 9113 §8.
    Malformed,
    /// The request's headers are larger than allowed.
    TooLarge,
}

impl HeadBuilder {
    pub(crate) fn new(bytes_max: usize, keep_other_headers: bool) -> HeadBuilder {
        HeadBuilder {
            method: None,
            path: None,
            authority: None,
            has_scheme: false,
            known_headers: [const { None }; KNOWN_HEADERS_MAX],
            other_headers: Vec::new(),
            content_length: None,
            past_pseudo_headers: false,
            is_malformed: false,
            keep_other_headers,
            bytes: 0,
            bytes_max,
        }
    }

    /// Adds a field of the header block.
    pub(crate) fn field(
        &mut self,
        meaning: Meaning,
        valid: bool,
        size: usize,
        name: Text<'_>,
        value: Text<'_>,
    ) {
        self.bytes += size;
        if self.bytes > self.bytes_max {
            return;
        }
        let is_pseudo = matches!(
            meaning,
            Meaning::Method
                | Meaning::Scheme
                | Meaning::Authority
                | Meaning::Path
                | Meaning::InvalidPseudo
        );
        self.is_malformed |= !valid || (is_pseudo && self.past_pseudo_headers);
        self.past_pseudo_headers |= !is_pseudo;
        match meaning {
            Meaning::Method => {
                let method = match &value[..] {
                    b"POST" => Method::Post,
                    b"GET" => Method::Get,
                    _ => Method::Other(value.into_bytes()),
                };
                self.is_malformed |= self.method.replace(method).is_some();
            }
            Meaning::Path => {
                self.is_malformed |=
                    value.is_empty() || self.path.replace(value.into_bytes()).is_some();
            }
            Meaning::Scheme => self.is_malformed |= std::mem::replace(&mut self.has_scheme, true),
            Meaning::Authority => {
                self.is_malformed |= self.authority.replace(value.into_bytes()).is_some();
            }
            Meaning::InvalidPseudo | Meaning::Forbidden => self.is_malformed = true,
            Meaning::Te => self.is_malformed |= &value[..] != b"trailers",
            Meaning::ContentLength => {
                let is_number = value.iter().all(u8::is_ascii_digit);
                let text = std::str::from_utf8(&value).ok().filter(|_| is_number);
                let length = text.and_then(|text| text.parse().ok());
                self.is_malformed |= length.is_none()
                    || self.content_length.is_some_and(|before| Some(before) != length);
                self.content_length = length;
            }
            Meaning::Known(index) => {
                let known_header = &mut self.known_headers[usize::from(index)];
                if known_header.is_none() {
                    *known_header = Some(value.into_bytes());
                }
            }
            Meaning::Other => {
                if self.keep_other_headers {
                    self.other_headers.push((name.into_bytes(), value.into_bytes()));
                }
            }
        }
    }

    /// Returns the request after the last field.
    pub(crate) fn finish(self) -> Outcome {
        if self.bytes > self.bytes_max {
            return Outcome::TooLarge;
        }
        let (Some(method), Some(path), true, false) =
            (self.method, self.path, self.has_scheme, self.is_malformed)
        else {
            return Outcome::Malformed;
        };
        let HeadBuilder { authority, known_headers, other_headers, content_length, .. } = self;
        let head = Box::new(Head { method, path, authority, known_headers, other_headers });
        Outcome::Request { head, content_length }
    }

    /// Whether the fields can be trailers: they are valid, and contain no pseudo-headers.
    pub(crate) fn is_trailers(&self) -> bool {
        let has_pseudo = self.method.is_some()
            || self.path.is_some()
            || self.authority.is_some()
            || self.has_scheme;
        !has_pseudo && !self.is_malformed
    }
}
