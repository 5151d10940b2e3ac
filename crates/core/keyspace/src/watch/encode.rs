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

use super::work::Work;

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

/// Where the previous version of a changed key is.
#[derive(Clone, Copy)]
pub(super) enum Previous<'a> {
    In(&'a View),
    /// A data range has sent it together with the change.
    Known(Option<&'a Bytes>),
}

/// The event of one change. It is encoded at most once with and once without the previous version.
#[derive(Clone, Default)]
pub(super) struct Encoded {
    plain: Option<Bytes>,
    with_previous: Option<Bytes>,
}

impl Encoded {
    pub(super) fn event(
        &mut self,
        source: Previous<'_>,
        change: &Change,
        revision: Revision,
        filter: EventFilter,
        work: &mut Work,
    ) -> Result<&Bytes, ReadError> {
        let slot = self.slot(change, filter);
        if let Some(event) = slot {
            return Ok(event);
        }
        let mut previous = None;
        if needs_previous(change, filter) {
            work.add(Work::READ);
            previous = match source {
                Previous::In(view) => view.previous(&change.key, revision)?.map(|old| old.encoded),
                Previous::Known(known) => known.cloned(),
            };
        }
        let event = encode(change, revision, previous);
        work.copy(event.len());
        Ok(slot.insert(event))
    }

    fn slot(&mut self, change: &Change, filter: EventFilter) -> &mut Option<Bytes> {
        if needs_previous(change, filter) { &mut self.with_previous } else { &mut self.plain }
    }
}

/// Encodes the events of one commit.
pub(super) struct Encoder<'a> {
    commit: &'a Commit,
    /// Empty until the first event, because many commits have no watcher.
    done: Vec<Encoded>,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(commit: &'a Commit) -> Self {
        Self { commit, done: Vec::new() }
    }

    /// Encodes the events of some changes, and returns their size. `None` if this is too much work.
    pub(super) fn measure(
        &mut self,
        which: &[usize],
        previous: impl Fn(usize) -> Previous<'a>,
        filter: EventFilter,
        work: &mut Work,
    ) -> Result<Option<usize>, ReadError> {
        let Commit { revision, changes, .. } = self.commit;
        self.done.resize_with(changes.len(), Encoded::default);
        let mut bytes = 0;
        for &at in which {
            if work.is_used_up() {
                return Ok(None);
            }
            let event = self.done[at].event(previous(at), &changes[at], *revision, filter, work)?;
            bytes += event.len();
            // This is the work of `join`.
            work.copy(if which.len() > 1 { event.len() } else { 0 });
        }
        Ok(Some(bytes))
    }

    /// Joins events that were measured. A single event shares its bytes with all other watchers that receive it.
    pub(super) fn join(&mut self, which: &[usize], filter: EventFilter) -> Bytes {
        let mut event = |at: &usize| {
            let slot = self.done[*at].slot(&self.commit.changes[*at], filter);
            slot.clone().expect("the event was measured")
        };
        match which {
            [only] => event(only),
            _ => which.iter().map(event).collect::<Vec<_>>().concat().into(),
        }
    }
}

fn needs_previous(change: &Change, filter: EventFilter) -> bool {
    filter.previous && !is_creation(change)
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
