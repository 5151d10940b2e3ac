//! The open streams of a connection.
//!
//! Streams are stored in a slab, and a map finds their slot by the stream identifier. Most frames belong to the same
//! stream as the frame before, so the last slot is cached.

#![expect(
    clippy::disallowed_types,
    reason = "the map has a fixed hasher, and is only used for lookups"
)]

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasherDefault, Hasher};

use bytes::Bytes;

use super::{Fields, StreamId, Tag};

/// How many closed streams to remember. This distinguishes a frame that was in flight when its stream ended from a
/// protocol violation.
const CLOSED_LEN: usize = 1024;

/// The number of entries for which an empty queue keeps memory. Nothing counts that memory.
pub(super) const QUEUE_LEN_KEPT: usize = 4;

/// A stream, from the head of its request until it is removed.
#[derive(Debug, Default)]
pub(super) struct Stream {
    pub(super) id: u32,
    pub(super) tag: Option<Tag>,
    /// The client has sent the complete request.
    pub(super) remote_ended: bool,
    /// How many bytes the client may still send.
    pub(super) recv_window: i64,
    /// Bytes that were received and that the caller has not released.
    pub(super) unreleased: u32,
    /// Bytes that the caller has released, but that no WINDOW_UPDATE has returned to the client yet.
    pub(super) unannounced: u32,
    /// The number of bytes of the request's body that are still missing, if the request has a `content-length`.
    pub(super) expected: Option<u64>,
    /// The head of the response was sent.
    pub(super) head_sent: bool,
    /// How many bytes the server may send.
    pub(super) send_window: i64,
    pub(super) queue: VecDeque<Bytes>,
    pub(super) queued_bytes: usize,
    /// How the response ends, after the queued data.
    pub(super) end: Option<End>,
    /// The stream is in the queue of streams that can send data.
    pub(super) is_scheduled: bool,
    /// The caller wants to know when the stream becomes writable.
    pub(super) wants_writable: bool,
}

/// How a response ends.
#[derive(Debug)]
pub(super) enum End {
    /// With the last data frame.
    Data,
    Trailers(Fields),
}

#[derive(Debug, Default)]
pub(super) struct Streams {
    slab: Vec<Stream>,
    free: Vec<usize>,
    slots: HashMap<u32, usize, BuildHasherDefault<StreamIdHasher>>,
    last: Option<(u32, usize)>,
    /// The streams that ended last, and for each whether the server has reset it.
    closed: VecDeque<(u32, bool)>,
}

impl Streams {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The approximate memory of the slab and the map, which never shrink.
    pub(super) fn memory_bytes(&self) -> usize {
        self.slab.capacity() * (size_of::<Stream>() + 32)
    }

    /// The slot of an open stream.
    pub(super) fn find(&mut self, id: u32) -> Option<usize> {
        if let Some((last, slot)) = self.last
            && last == id
        {
            return Some(slot);
        }
        let slot = *self.slots.get(&id)?;
        self.last = Some((id, slot));
        Some(slot)
    }

    pub(super) fn get(&mut self, id: StreamId) -> Option<(usize, &mut Stream)> {
        let slot = self.find(id.0)?;
        Some((slot, &mut self.slab[slot]))
    }

    pub(super) fn at(&mut self, slot: usize) -> &mut Stream {
        &mut self.slab[slot]
    }

    pub(super) fn insert(&mut self, id: u32, recv_window: i64, send_window: i64) -> usize {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slab.push(Stream::default());
            self.slab.len() - 1
        });
        let stream = &mut self.slab[slot];
        assert!(stream.id == 0, "the slot must be free");
        stream.id = id;
        stream.recv_window = recv_window;
        stream.send_window = send_window;
        let before = self.slots.insert(id, slot);
        assert!(before.is_none(), "a stream can only be opened once");
        self.last = Some((id, slot));
        slot
    }

    /// Removes a stream. If the stream is scheduled, its slot becomes free only when its turn comes: see `unschedule`.
    pub(super) fn remove(&mut self, slot: usize, was_reset: bool) -> Removed {
        let stream = &mut self.slab[slot];
        let (id, is_scheduled) = (stream.id, stream.is_scheduled);
        let removed = Removed { unreleased: stream.unreleased, queued_bytes: stream.queued_bytes };
        let mut queue = std::mem::take(&mut stream.queue);
        queue.clear();
        queue.shrink_to(QUEUE_LEN_KEPT);
        *stream = Stream { queue, is_scheduled, ..Stream::default() };
        if !is_scheduled {
            self.free.push(slot);
        }
        self.slots.remove(&id);
        if self.last.is_some_and(|(last, _)| last == id) {
            self.last = None;
        }
        if self.closed.len() == CLOSED_LEN {
            self.closed.pop_front();
        }
        self.closed.push_back((id, was_reset));
        removed
    }

    /// Marks the stream whose turn it is as not scheduled. Returns `None` if the stream has ended since it was
    /// scheduled.
    pub(super) fn unschedule(&mut self, slot: usize) -> Option<&mut Stream> {
        let stream = &mut self.slab[slot];
        stream.is_scheduled = false;
        if stream.id == 0 {
            self.free.push(slot);
            return None;
        }
        Some(stream)
    }

    /// Remembers a stream that the server has reset without opening it.
    pub(super) fn remember_reset(&mut self, id: u32) {
        if self.closed.len() == CLOSED_LEN {
            self.closed.pop_front();
        }
        self.closed.push_back((id, true));
    }

    /// If the stream has ended recently: whether the server has reset it.
    pub(super) fn ended(&self, id: u32) -> Option<bool> {
        self.closed.iter().find(|(closed, _)| *closed == id).map(|(_, was_reset)| *was_reset)
    }

    /// Whether [`Streams::ended`] may lack streams that have ended.
    pub(super) fn may_have_forgotten(&self) -> bool {
        self.closed.len() == CLOSED_LEN
    }

    /// The number of slots that [`Streams::open_slots`] examines.
    pub(super) fn slots_len(&self) -> usize {
        self.slab.len()
    }

    /// The slots of all open streams, in the order of the slab.
    pub(super) fn open_slots(&self) -> Vec<usize> {
        (0..self.slab.len()).filter(|slot| self.slab[*slot].id != 0).collect()
    }
}

/// What a removed stream had not released or not sent.
pub(super) struct Removed {
    pub(super) unreleased: u32,
    pub(super) queued_bytes: usize,
}

/// Hashes stream identifiers. It needs no random seed: a client that chooses colliding identifiers only slows down its
/// own connection, and no result depends on the order of the map.
#[derive(Default)]
pub(super) struct StreamIdHasher(u64);

impl Hasher for StreamIdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, number: u32) {
        let product = (self.0 ^ u64::from(number)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.0 = product ^ product >> 32;
    }
}
