//! A log. Each record contains the epoch of the leader that appended it.

use std::fmt;

use crate::view::{Cell, CellState};

/// The epoch of a leader. It corresponds to a term in Raft.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The next epoch.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The content of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Content {
    /// A client's value.
    Value(u64),
    /// KRaft: the first record of a new leader.
    LeaderChange,
}

impl fmt::Display for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Value(value) => write!(f, "v{value}"),
            Self::LeaderChange => f.write_str("leader"),
        }
    }
}

/// A record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Record {
    /// The epoch of the leader that appended it.
    pub epoch: Epoch,
    /// The content.
    pub content: Content,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (epoch {})", self.content, self.epoch)
    }
}

impl Record {
    /// Describes the record and its offset in a sentence.
    pub(super) fn at(&self, offset: u64) -> String {
        let what = match self.content {
            Content::Value(value) => format!("v{value}"),
            Content::LeaderChange => "the leader change".to_owned(),
        };
        format!("{what} of epoch {} at offset {offset}", self.epoch)
    }
}

/// The response to the question where an epoch ends: the last epoch of a log that is not above the requested one, and
/// its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EpochEnd {
    /// The epoch, or `None` if the log has only later ones.
    pub epoch: Option<Epoch>,
    /// The offset after its last record.
    pub end: u64,
}

impl fmt::Display for EpochEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.epoch {
            Some(epoch) => write!(f, "epoch {epoch} ends at {}", self.end),
            None => f.write_str("no such epoch"),
        }
    }
}

/// A log. The first offset is 0, and epochs never decrease.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Log(Vec<Record>);

impl Log {
    /// The offset after the last record: Kafka's *log end offset*.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.0.len() as u64
    }

    /// The record at an offset.
    #[must_use]
    pub fn get(&self, offset: u64) -> Option<Record> {
        self.0.get(place(offset)).copied()
    }

    /// The records from an offset on.
    #[must_use]
    pub fn from(&self, offset: u64) -> &[Record] {
        self.0.get(place(offset)..).unwrap_or_default()
    }

    /// The epoch of the last record.
    #[must_use]
    pub fn last_epoch(&self) -> Option<Epoch> {
        self.0.last().map(|record| record.epoch)
    }

    /// The epoch of the record before an offset.
    #[must_use]
    pub fn epoch_before(&self, offset: u64) -> Option<Epoch> {
        self.get(offset.checked_sub(1)?).map(|record| record.epoch)
    }

    /// The last epoch that is not above `epoch`, and where it ends.
    #[must_use]
    pub fn end_of(&self, epoch: Epoch) -> EpochEnd {
        let end = self.0.partition_point(|record| record.epoch <= epoch) as u64;
        EpochEnd { epoch: self.epoch_before(end), end }
    }

    /// The offset from which this log may differ from another log, of which only `other` is known. The records before
    /// this offset are the same in both logs.
    ///
    /// Each epoch has only one leader. So if both logs have records of an epoch, these records are the same, up to
    /// the end of the shorter log. Records of an epoch that the other log does not have are not in the other log.
    #[must_use]
    pub fn diverges_at(&self, other: EpochEnd) -> u64 {
        let own = other.epoch.map_or(0, |epoch| self.end_of(epoch).end);
        own.min(other.end)
    }

    /// Appends records.
    pub fn append(&mut self, records: &[Record]) {
        self.0.extend_from_slice(records);
    }

    /// The records as they are displayed. A record that is on disk but not below the high watermark may still be lost.
    pub(super) fn cells(&self, high_watermark: u64, disk: &Self) -> Vec<Cell> {
        let state = |offset| {
            if offset < high_watermark {
                CellState::Committed
            } else if disk.get(offset) == self.get(offset) {
                CellState::Durable
            } else {
                CellState::Tentative
            }
        };
        let records = (0..).zip(&self.0);
        let cell =
            |(at, record): (u64, &Record)| Cell { at, text: record.to_string(), state: state(at) };
        records.map(cell).collect()
    }

    /// Removes the record at this offset and all later ones.
    pub fn truncate(&mut self, end: u64) {
        self.0.truncate(place(end));
    }
}

fn place(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}
