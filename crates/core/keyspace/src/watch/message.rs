//! The messages of watch streams.

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use mvcc::Revision;
use prost::Message as _;
use proto::etcdserverpb::ResponseHeader;
use proto::wire::WatchResponse;

use super::encode;

/// The watch ID of a message for the whole stream, or for a rejected watch.
pub(super) const NO_WATCH: i64 = -1;

/// The kind of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The watch was created.
    Created,
    /// The watch was rejected.
    Refused {
        /// The reason, for the client.
        reason: Cow<'static, str>,
    },
    /// The client has cancelled the watch.
    Canceled,
    /// The watch was cancelled because the next revision that it needs was compacted.
    Compacted {
        /// The oldest revision that is available.
        compacted: Revision,
    },
    /// The watch was cancelled because its events of one revision do not fit into a message. To a client this looks like a
    /// compaction, so it reads the keys again instead of retrying the watch.
    TooLarge {
        /// The watch has received all events before this revision.
        revision: Revision,
        /// The maximum size of a message.
        bytes_max: usize,
    },
    /// Events of the watch.
    Events {
        /// Whether the rest of the events follows in another message.
        fragment: bool,
    },
    /// A progress notification: the watch has received all events up to the revision of the header.
    Progress,
}

/// A message to a client. It has its own header, and may share its events with other messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    pub(super) header: ResponseHeader,
    pub(super) watch_id: i64,
    pub(super) kind: Kind,
    pub(super) events: Bytes,
}

impl Message {
    /// The ID of the watch; -1 for a message to the whole stream, or for a rejected watch.
    #[must_use]
    pub fn watch_id(&self) -> i64 {
        self.watch_id
    }

    /// The kind of the message.
    #[must_use]
    pub fn kind(&self) -> &Kind {
        &self.kind
    }

    /// The size of its encoded events.
    #[must_use]
    pub fn events_len(&self) -> usize {
        self.events.len()
    }

    fn head(&self) -> WatchResponse {
        let mut head = WatchResponse {
            header: Some(self.header),
            watch_id: self.watch_id,
            ..WatchResponse::default()
        };
        match &self.kind {
            Kind::Created => head.created = true,
            Kind::Refused { reason } => {
                (head.created, head.canceled) = (true, true);
                head.cancel_reason = reason.clone().into_owned();
            }
            Kind::Canceled => head.canceled = true,
            Kind::Compacted { compacted } => {
                (head.canceled, head.compact_revision) = (true, compacted.0);
            }
            Kind::TooLarge { revision, bytes_max } => {
                (head.canceled, head.compact_revision) = (true, revision.next().0);
                head.cancel_reason = format!(
                    "quorate: the events of revision {} exceed the {} MiB of one response: watch with the option \
                     fragment, or raise --client-memory-bytes",
                    revision.0,
                    bytes_max >> 20
                );
            }
            Kind::Events { fragment } => head.fragment = *fragment,
            Kind::Progress => {}
        }
        head
    }

    /// The length of the encoded `etcdserverpb.WatchResponse`.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.head().encoded_len() + self.events.len()
    }

    /// Appends the encoded `etcdserverpb.WatchResponse` to a buffer.
    ///
    /// # Panics
    /// If the buffer has less than [`Message::encoded_len`] bytes of free space.
    pub fn encode(&self, buffer: &mut impl BufMut) {
        self.head().encode(buffer).expect("the buffer is large enough");
        buffer.put_slice(&self.events);
    }

    /// Returns the encoded message in two parts, so that shared events are not copied: the header with the other
    /// fields, and the events (often empty).
    #[must_use]
    pub fn into_parts(self) -> (Bytes, Bytes) {
        (self.head().encode_to_vec().into(), self.events)
    }

    /// Returns the encoded message in one piece.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.encoded_len());
        self.encode(&mut bytes);
        bytes.freeze()
    }

    /// Splits a message of `limit` bytes or more into smaller fragments. A fragment has at least one event, so it may
    /// exceed the limit. All fragments except the last have the flag `fragment`.
    pub(super) fn fragments(self, limit: usize) -> Vec<Message> {
        let whole = self.encoded_len();
        if whole < limit {
            return vec![self];
        }
        // The flag `fragment` needs two more bytes.
        let head = whole - self.events.len() + 2;
        let (mut parts, mut start, mut end) = (Vec::new(), 0, 0);
        for length in encode::lengths(&self.events) {
            if end > start && head + (end + length - start) >= limit {
                parts.push(start..end);
                start = end;
            }
            end += length;
        }
        parts.push(start..end);
        let last = parts.len() - 1;
        let fragment = |(at, part)| Message {
            kind: Kind::Events { fragment: at < last },
            events: self.events.slice(part),
            ..self.clone()
        };
        parts.into_iter().enumerate().map(fragment).collect()
    }
}
