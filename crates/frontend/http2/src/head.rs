//! The headers of a request, and their validation (RFC 9113 §8.3).
//!
//! `:authority` is not validated. Clients of etcd 3.4 send a whole URL in it, and the server does not use it for any
//! decision.

use bytes::Bytes;

use crate::config::KNOWN_HEADERS_MAX;
use crate::hpack::{Field, Meaning};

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

/// The usual size of the values that a head keeps, without a token.
const TEXT_BYTES: usize = 128;

/// Where a value is in [`Head::text`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    start: u32,
    end: u32,
}

impl Place {
    /// Marks a missing value. No real value has this place.
    const ABSENT: Place = Place { start: u32::MAX, end: 0 };
}

/// The head of a request: its method, path and headers.
#[derive(Clone, Debug)]
pub struct Head {
    /// The method.
    pub method: Method,
    /// The following values, one after the other. Copying them is cheaper than sharing each with the decoder's table.
    text: Vec<u8>,
    path: Place,
    authority: Place,
    /// The values of the headers in [`Config::known_headers`](crate::Config::known_headers).
    known_headers: [Place; KNOWN_HEADERS_MAX],
    /// All other headers in their order, if [`Config::keep_other_headers`](crate::Config::keep_other_headers) is set.
    pub other_headers: Vec<(Bytes, Bytes)>,
}

impl Head {
    #[inline]
    fn value(&self, place: Place) -> Option<&[u8]> {
        self.text.get(place.start as usize..place.end as usize)
    }

    fn add(&mut self, value: &[u8]) -> Place {
        let offset = |len| u32::try_from(len).expect("the limit for all headers has 32 bits");
        let start = offset(self.text.len());
        self.text.extend_from_slice(value);
        Place { start, end: offset(self.text.len()) }
    }

    /// Path and query.
    #[inline]
    #[must_use]
    pub fn path(&self) -> &[u8] {
        self.value(self.path).unwrap_or_default()
    }

    /// The value of `:authority`, exactly as the client sent it.
    #[inline]
    #[must_use]
    pub fn authority(&self) -> Option<&[u8]> {
        self.value(self.authority)
    }

    /// The value of the header with this index in [`Config::known_headers`](crate::Config::known_headers). If the
    /// request has the header more than once, returns the first value.
    #[inline]
    #[must_use]
    pub fn known_header(&self, index: usize) -> Option<&[u8]> {
        self.value(*self.known_headers.get(index)?)
    }

    /// The size of the method, the path and the headers, in bytes. A few compressed bytes can stand for many.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let method = if let Method::Other(name) = &self.method { name.len() } else { 0 };
        let others = self.other_headers.iter().map(|(name, value)| name.len() + value.len());
        method + self.text.len() + others.sum::<usize>()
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
    head: Head,
    has_method: bool,
    has_scheme: bool,
    content_length: Option<u64>,
    /// A regular field was read. No pseudo-header may follow.
    past_pseudo_headers: bool,
    is_malformed: bool,
    keep_other_headers: bool,
    bytes: usize,
    bytes_max: usize,
}

/// The result of decoding a request's header block.
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub(crate) enum Outcome {
    Request {
        head: Head,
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
            head: Head {
                method: Method::Get,
                text: Vec::with_capacity(TEXT_BYTES),
                path: Place::ABSENT,
                authority: Place::ABSENT,
                known_headers: [Place::ABSENT; KNOWN_HEADERS_MAX],
                other_headers: Vec::new(),
            },
            has_method: false,
            has_scheme: false,
            content_length: None,
            past_pseudo_headers: false,
            is_malformed: false,
            keep_other_headers,
            bytes: 0,
            bytes_max,
        }
    }

    /// Adds a field of the header block.
    pub(crate) fn field(&mut self, field: Field<'_>) {
        self.bytes += field.size();
        let Field { meaning, valid, name, value } = field;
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
            Meaning::Method if self.has_method => self.is_malformed = true,
            Meaning::Method => {
                self.has_method = true;
                self.head.method = match value {
                    b"POST" => Method::Post,
                    b"GET" => Method::Get,
                    _ => Method::Other(Bytes::copy_from_slice(value)),
                };
            }
            Meaning::Path if value.is_empty() || self.head.path != Place::ABSENT => {
                self.is_malformed = true
            }
            Meaning::Path => self.head.path = self.head.add(value),
            Meaning::Scheme => self.is_malformed |= std::mem::replace(&mut self.has_scheme, true),
            Meaning::Authority if self.head.authority != Place::ABSENT => self.is_malformed = true,
            Meaning::Authority => self.head.authority = self.head.add(value),
            Meaning::InvalidPseudo | Meaning::Forbidden => self.is_malformed = true,
            Meaning::Te => self.is_malformed |= value != b"trailers",
            Meaning::ContentLength => {
                let is_number = value.iter().all(u8::is_ascii_digit);
                let text = std::str::from_utf8(value).ok().filter(|_| is_number);
                let length = text.and_then(|text| text.parse().ok());
                self.is_malformed |= length.is_none()
                    || self.content_length.is_some_and(|before| Some(before) != length);
                self.content_length = length;
            }
            Meaning::Known(index) => {
                let index = usize::from(index);
                if self.head.known_headers[index] == Place::ABSENT {
                    self.head.known_headers[index] = self.head.add(value);
                }
            }
            Meaning::Other => {
                if self.keep_other_headers {
                    self.head
                        .other_headers
                        .push((name.into_bytes(), Bytes::copy_from_slice(value)));
                }
            }
        }
    }

    /// Returns the request after the last field.
    pub(crate) fn finish(self) -> Outcome {
        if self.bytes > self.bytes_max {
            return Outcome::TooLarge;
        }
        let is_complete = self.has_method && self.has_scheme && self.head.path != Place::ABSENT;
        if !is_complete || self.is_malformed {
            return Outcome::Malformed;
        }
        Outcome::Request { head: self.head, content_length: self.content_length }
    }

    /// Whether the fields can be trailers: they are valid, and contain no pseudo-headers.
    pub(crate) fn is_trailers(&self) -> bool {
        let has_pseudo = self.has_method
            || self.head.path != Place::ABSENT
            || self.head.authority != Place::ABSENT
            || self.has_scheme;
        !has_pseudo && !self.is_malformed
    }
}
