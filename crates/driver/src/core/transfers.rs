//! Sends snapshots in chunks. The sender waits for the acknowledgement of each, so heartbeats never wait behind more than one.

use std::time::Duration;

use bytes::Bytes;
use raft::LogIndex;

use super::wire::{Chunk, Received, Ticket};

/// A transfer fails after this many chunks in a row without progress.
const ATTEMPTS_MAX: u32 = 5;
/// Ten election timeouts, which is longer than all attempts take.
const IDLE_TICKS_MAX: u32 = 100;

pub(super) struct Outgoing {
    /// The whole snapshot. Its offset is what the receiver has.
    whole: Chunk,
    pub(super) index: LogIndex,
    due: Duration,
    attempts: u32,
}

impl Outgoing {
    pub(super) fn new(
        ticket: Ticket,
        message: raft::Message,
        index: LogIndex,
        data: Bytes,
    ) -> Self {
        let whole =
            Chunk { ticket, message: message.into(), total: data.len() as u64, offset: 0, data };
        Self { whole, index, due: Duration::ZERO, attempts: 0 }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.whole.offset == self.whole.total
    }

    pub(super) fn has_failed(&self, now: Duration) -> bool {
        self.attempts == ATTEMPTS_MAX && now >= self.due
    }

    /// The next chunk, if it is due. Each repetition waits longer, because the link may only be slow.
    pub(super) fn next(
        &mut self,
        now: Duration,
        patience: Duration,
        bytes_max: usize,
    ) -> Option<Chunk> {
        let start = usize::try_from(self.whole.offset).ok().filter(|_| now >= self.due)?;
        self.attempts += 1;
        self.due = now + patience * self.attempts;
        Some(Chunk {
            data: self.whole.data.slice(start..self.whole.data.len().min(start + bytes_max)),
            ..self.whole.clone()
        })
    }

    pub(super) fn on_received(&mut self, Received { ticket, bytes }: Received) {
        // A receiver that has restarted has nothing.
        let is_news = bytes > self.whole.offset || (bytes == 0 && self.whole.offset > 0);
        if ticket == self.whole.ticket && is_news && bytes <= self.whole.total {
            (self.whole.offset, self.due, self.attempts) = (bytes, Duration::ZERO, 0);
        }
    }
}

#[derive(Default)]
pub(super) struct Incoming {
    /// The term of the sender, and what has arrived from it.
    term: u64,
    received: Received,
    data: Vec<u8>,
    idle_ticks: u32,
}

impl Incoming {
    /// Forgets a transfer that its sender has given up.
    pub(super) fn tick(&mut self) {
        self.idle_ticks += 1;
        if self.idle_ticks > IDLE_TICKS_MAX {
            *self = Self::default();
        }
    }
    /// Returns the acknowledgement, and the snapshot if this chunk completes it. A later transfer replaces an earlier one.
    pub(super) fn add(&mut self, chunk: &Chunk) -> (Received, Option<Bytes>) {
        if (chunk.message.term, chunk.ticket.number) > (self.term, self.received.ticket.number) {
            *self = Self {
                term: chunk.message.term,
                received: Received { ticket: chunk.ticket, bytes: 0 },
                ..Self::default()
            };
        }
        let end = self.received.bytes + chunk.data.len() as u64;
        if (chunk.ticket, chunk.offset) != (self.received.ticket, self.received.bytes)
            || chunk.data.is_empty()
            || end > chunk.total
        {
            return (self.received, None);
        }
        self.data.extend_from_slice(&chunk.data);
        (self.received.bytes, self.idle_ticks) = (end, 0);
        (self.received, (end == chunk.total).then(|| std::mem::take(&mut self.data).into()))
    }
}
