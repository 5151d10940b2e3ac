//! One file of the simulated disk.

use std::collections::BTreeMap;

use random::SplitMix64;

use super::{FaultCounts, SECTOR, SECTOR_BYTES, index};

type Sector = [u8; SECTOR_BYTES];

/// The content of a file. The introduction of the parent module explains the two contents.
#[derive(Clone, Debug, Default)]
pub(super) struct Inode {
    pub(super) cached: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// The sectors that were written since the last sync. For each of them, its content after each write, in order.
    pub(super) pending: BTreeMap<u64, Vec<Sector>>,
    /// The content of each sector before it was last changed.
    older: BTreeMap<u64, Sector>,
    /// The lengths of the file since the last sync, in order.
    lengths: Vec<usize>,
    pub(super) allocated_bytes: u64,
}

impl Inode {
    pub(super) fn used_bytes(&self) -> u64 {
        self.allocated_bytes.max(self.cached.len() as u64)
    }

    fn sector_of(bytes: &[u8], sector: u64) -> Sector {
        let mut content = [0; SECTOR_BYTES];
        let start = index(sector * SECTOR).min(bytes.len());
        let end = (start + SECTOR_BYTES).min(bytes.len());
        content[..end - start].copy_from_slice(&bytes[start..end]);
        content
    }

    pub(super) fn write(&mut self, data: &[u8], offset: u64) {
        if data.is_empty() {
            return;
        }
        let end = index(offset) + data.len();
        if end > self.cached.len() {
            self.resize(end);
        }
        let sectors = offset / SECTOR..=(end as u64 - 1) / SECTOR;
        let before: Vec<Sector> =
            sectors.clone().map(|sector| Self::sector_of(&self.cached, sector)).collect();
        self.cached[index(offset)..end].copy_from_slice(data);
        for (sector, before) in sectors.zip(before) {
            let content = Self::sector_of(&self.cached, sector);
            if content != before {
                self.older.insert(sector, before);
            }
            self.pending.entry(sector).or_default().push(content);
        }
    }

    /// The data at this offset, with the content of each sector before it was last changed.
    pub(super) fn stale(&self, offset: u64, bytes: usize) -> Vec<u8> {
        let start = index(offset).min(self.cached.len());
        let end = (start + bytes).min(self.cached.len());
        let mut read = Vec::new();
        let first = start as u64 / SECTOR;
        for sector in first..(end as u64).div_ceil(SECTOR) {
            let now = || Self::sector_of(&self.cached, sector);
            read.extend(self.older.get(&sector).copied().unwrap_or_else(now));
        }
        let skip = start - index(first * SECTOR);
        read.drain(..skip.min(read.len()));
        read.truncate(end - start);
        read
    }

    pub(super) fn resize(&mut self, bytes: usize) {
        self.cached.resize(bytes, 0);
        self.lengths.push(bytes);
    }

    pub(super) fn set_len(&mut self, bytes: usize) {
        let old = self.cached.len();
        self.resize(bytes);
        self.allocated_bytes = self.allocated_bytes.min(bytes as u64);
        // If the file becomes longer again, the truncated part must contain zeros.
        for sector in bytes as u64 / SECTOR..(old as u64).div_ceil(SECTOR) {
            let content = Self::sector_of(&self.cached, sector);
            self.pending.entry(sector).or_default().push(content);
        }
    }

    /// Makes all pending writes durable. Data that an earlier sync has failed to write is no longer pending, and
    /// remains lost.
    pub(super) fn sync_pending(&mut self) {
        self.durable.resize(self.cached.len(), 0);
        self.lengths.clear();
        for (sector, contents) in std::mem::take(&mut self.pending) {
            let newest = contents.last().expect("a pending sector has a content");
            // The file may have been truncated since.
            let start = index(sector * SECTOR).min(self.durable.len());
            let end = (start + SECTOR_BYTES).min(self.durable.len());
            self.durable[start..end].copy_from_slice(&newest[..end - start]);
        }
    }

    /// Makes a random part of the pending writes durable, and drops the others.
    pub(super) fn persist_some(&mut self, random: &mut SplitMix64, faults: &mut FaultCounts) {
        // 0: no write is durable. 1: all are. Otherwise a mixture. With mixtures alone, a large write would almost
        // never be lost or durable as a whole.
        let outcome = random.below(4);
        // File systems journal the length, so the new length is one that the file had.
        let lengths = std::mem::take(&mut self.lengths);
        let length = match outcome {
            0 => None,
            1 => lengths.last(),
            _ => random.below(lengths.len() as u64 + 1).checked_sub(1).map(|n| &lengths[index(n)]),
        };
        let length = length.copied().unwrap_or(self.durable.len());
        self.durable.resize(length, 0);
        let (mut kept_any, mut lost_any) = (false, false);
        for (sector, contents) in std::mem::take(&mut self.pending) {
            let kept = match outcome {
                0 => 0,
                1 => contents.len(),
                _ => index(random.below(contents.len() as u64 + 1)),
            };
            if kept < contents.len() {
                faults.sectors_lost += 1;
                lost_any = true;
            }
            let start = index(sector * SECTOR);
            if kept > 0 && start < self.durable.len() {
                kept_any = true;
                let end = (start + SECTOR_BYTES).min(self.durable.len());
                self.durable[start..end].copy_from_slice(&contents[kept - 1][..end - start]);
            }
        }
        faults.files_torn += u64::from(kept_any && lost_any);
    }
}
