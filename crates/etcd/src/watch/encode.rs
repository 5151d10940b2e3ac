//! Encodes changes as watch events.
//!
//! An event in a `WatchResponse` consists of the tag `0x5a`, its length, and the encoded `mvccpb.Event`. Encoded events
//! can be appended to each other and to the other fields of the response. So each event is encoded once, and all
//! watchers that receive it share the bytes.

use bytes::{BufMut, Bytes, BytesMut};
use mvcc::{Change, Commit, ReadError, Revision, View};
use prost::Message as _;
use proto::mvccpb::KeyValue;
use proto::mvccpb::event::EventType;
use proto::wire::Event;

/// Field 11, a message.
const TAG_EVENTS: u8 = 0x5a;

/// The events that a watcher wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EventFilter {
    pub(super) puts: bool,
    pub(super) deletions: bool,
    /// Whether the events should contain the previous version of the key.
    pub(super) previous: bool,
}

impl EventFilter {
    pub(super) fn matches(self, change: &Change) -> bool {
        if change.record.is_some() { self.puts } else { self.deletions }
    }
}

/// Encodes the events of one commit, each at most once with and once without the previous version.
pub(super) struct Encoder<'a> {
    commit: &'a Commit,
    view: &'a View,
    /// Empty until the first event, because many commits have no watcher.
    done: Vec<Done>,
}

#[derive(Clone, Default)]
struct Done {
    plain: Option<Bytes>,
    with_previous: Option<Bytes>,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(commit: &'a Commit, view: &'a View) -> Self {
        Self { commit, view, done: Vec::new() }
    }

    /// Encodes the event of one change.
    pub(super) fn event(&mut self, at: usize, filter: EventFilter) -> Result<Bytes, ReadError> {
        let change = &self.commit.changes[at];
        self.done.resize_with(self.commit.changes.len(), Done::default);
        let done = &mut self.done[at];
        if !filter.previous || is_creation(change) {
            let plain =
                done.plain.get_or_insert_with(|| encode(change, self.commit.revision, None));
            return Ok(plain.clone());
        }
        if let Some(event) = &done.with_previous {
            return Ok(event.clone());
        }
        let previous = self.view.previous(&change.key, self.commit.revision)?;
        let previous = previous.map(|record| record.encoded);
        let event = encode(change, self.commit.revision, previous);
        done.with_previous = Some(event.clone());
        Ok(event)
    }

    /// Encodes the events of several changes. A single event shares its bytes with all other watchers that receive it.
    pub(super) fn events(
        &mut self,
        which: &[usize],
        filter: EventFilter,
    ) -> Result<Bytes, ReadError> {
        if let [only] = which {
            return self.event(*only, filter);
        }
        let mut all = BytesMut::new();
        for at in which {
            all.extend_from_slice(&self.event(*at, filter)?);
        }
        Ok(all.freeze())
    }
}

/// A new key has no previous version.
fn is_creation(change: &Change) -> bool {
    change.record.as_ref().is_some_and(|record| record.create_revision == record.mod_revision)
}

fn encode(change: &Change, revision: Revision, previous: Option<Bytes>) -> Bytes {
    let (kind, kv) = match &change.record {
        Some(record) => (EventType::Put, record.encoded.clone()),
        None => {
            let key = change.key.clone();
            let gone = KeyValue { key, mod_revision: revision.0, ..KeyValue::default() };
            (EventType::Delete, gone.encode_to_vec().into())
        }
    };
    let event = Event { r#type: kind.into(), kv: Some(kv), prev_kv: previous };
    let length = event.encoded_len();
    let mut bytes = BytesMut::with_capacity(1 + prost::length_delimiter_len(length) + length);
    bytes.put_u8(TAG_EVENTS);
    event.encode_length_delimited(&mut bytes).expect("the buffer is large enough");
    bytes.freeze()
}

/// The lengths of encoded events, including their tags.
pub(super) fn lengths(mut events: &[u8]) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let (tag, rest) = events.split_first()?;
        assert_eq!(*tag, TAG_EVENTS, "events were encoded here");
        let length = prost::decode_length_delimiter(rest).expect("events were encoded here");
        let whole = 1 + prost::length_delimiter_len(length) + length;
        events = &events[whole..];
        Some(whole)
    })
}
