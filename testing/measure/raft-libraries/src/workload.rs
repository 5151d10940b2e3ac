//! What is the same for all libraries: the proposals, the log, the state machine and the clock.

use std::collections::VecDeque;
use std::ops::Range;

use anyhow::{Result, ensure};
use bytes::Bytes;
use rustix::time::{ClockId, clock_gettime};

const PAYLOAD_BYTES: usize = 256;

/// A replica truncates its log when the log contains this many applied entries.
pub const TRUNCATE_EVERY: u64 = 4096;

/// One measurement of one library.
pub struct Round {
    in_flight: u64,
    proposals: u64,
    start: f64,
}

impl Round {
    /// Starts the clock.
    pub fn start(in_flight: usize) -> Self {
        let in_flight = in_flight as u64;
        let proposals = TRUNCATE_EVERY * if in_flight < 8 { 4 } else { 32 };
        Self { in_flight, proposals: proposals.next_multiple_of(in_flight), start: cpu_ns() }
    }

    /// Each payload has its own allocation, and begins with its number.
    pub fn batches(&self) -> impl Iterator<Item = impl Iterator<Item = Bytes>> {
        let payload = |number: u64| {
            let mut data = vec![7; PAYLOAD_BYTES];
            data[..8].copy_from_slice(&number.to_le_bytes());
            Bytes::from(data)
        };
        let size = self.in_flight;
        (0..self.proposals / size).map(move |batch| (batch * size..(batch + 1) * size).map(payload))
    }

    /// Checks that a replica has applied and stored all proposals, and has truncated its log.
    pub fn verify<E>(&self, machine: &Machine, log: &Log<E>) -> Result<()> {
        ensure!(machine.applied == self.proposals, "a replica has not applied all proposals");
        ensure!(log.end() > self.proposals, "a replica has not stored all proposals");
        let kept = log.end() - log.first;
        ensure!(kept <= 2 * (TRUNCATE_EVERY + self.in_flight), "a log was not truncated");
        Ok(())
    }

    /// The CPU time for each proposal, in nanoseconds.
    pub fn finish(self) -> f64 {
        (cpu_ns() - self.start) / self.proposals as f64
    }
}

fn cpu_ns() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1e9 + time.tv_nsec as f64
}

/// A state machine that checks that it receives each proposal once, and in order.
#[derive(Default)]
pub struct Machine {
    applied: u64,
}

impl Machine {
    pub fn apply(&mut self, data: &[u8]) {
        assert!(data.len() == PAYLOAD_BYTES && data[..8] == self.applied.to_le_bytes());
        self.applied += 1;
    }
}

/// A log in memory. The leader never changes, so no entry is ever replaced.
pub struct Log<E> {
    pub first: u64,
    pub entries: VecDeque<E>,
}

impl<E> Log<E> {
    pub fn starting_at(first: u64) -> Self {
        Self { first, entries: VecDeque::new() }
    }

    /// The index after the last entry.
    pub fn end(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    pub fn get(&self, index: u64) -> Option<&E> {
        self.entries.get(index.checked_sub(self.first)? as usize)
    }

    /// The entries of the range that the log contains.
    pub fn read(&self, range: Range<u64>) -> impl Iterator<Item = &E> {
        let offset = |index: u64| (index.clamp(self.first, self.end()) - self.first) as usize;
        self.entries.range(offset(range.start)..offset(range.end))
    }

    pub fn is_truncation_due(&self, applied: u64) -> bool {
        applied + 1 >= self.first + TRUNCATE_EVERY
    }

    /// Removes the entries up to and including `last`.
    pub fn truncate_to(&mut self, last: u64) {
        self.entries.drain(..(last + 1 - self.first) as usize);
        self.first = last + 1;
    }
}
