//! lsm-tree behind the engine interface, with its default settings and leveled merges.
//!
//! All tables are in one tree, because only then a write is atomic. Each write flushes the tree's memtable.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use lsm_tree::{AbstractTree, AnyTree, Cache, Config, Guard, SequenceNumberCounter};
use mvcc::engine::{Engine, EngineError, Snapshot, Table, Visit, Write};

use super::Candidate;

fn wrong(error: impl std::fmt::Display) -> EngineError {
    std::io::Error::other(error.to_string()).into()
}

fn row(table: Table, key: &[u8]) -> Vec<u8> {
    [&[table as u8], key].concat()
}

pub(crate) struct TreeEngine {
    tree: AnyTree,
    numbers: SequenceNumberCounter,
    /// The sequence numbers that snapshots may use, the oldest first.
    visible: Mutex<VecDeque<Arc<u64>>>,
    dir: PathBuf,
}

pub(crate) struct TreeSnapshot {
    tree: AnyTree,
    number: Arc<u64>,
}

impl Candidate for TreeEngine {
    fn open(dir: &Path, cache_bytes: usize) -> Result<Self, EngineError> {
        let numbers = SequenceNumberCounter::default();
        let config =
            Config::new(dir.join("tree"), numbers.clone(), SequenceNumberCounter::default());
        let tree = config
            .use_cache(Arc::new(Cache::with_capacity_bytes(cache_bytes as u64)))
            .open()
            .map_err(wrong)?;
        numbers.set(tree.get_highest_seqno().unwrap_or(0) + 1);
        let visible = Mutex::new([Arc::new(numbers.next())].into());
        Ok(Self { tree, numbers, visible, dir: dir.to_owned() })
    }
}

impl TreeEngine {
    fn visible(&self) -> MutexGuard<'_, VecDeque<Arc<u64>>> {
        let mut visible = self.visible.lock().unwrap_or_else(PoisonError::into_inner);
        while visible.len() > 1 && Arc::strong_count(&visible[0]) == 1 {
            visible.pop_front();
        }
        visible
    }
}

impl Engine for TreeEngine {
    type Snapshot = TreeSnapshot;

    fn write(&self, batch: &[Write]) -> Result<(), EngineError> {
        let (number, oldest) = (self.numbers.next(), *self.visible()[0]);
        for write in batch {
            match write {
                Write::Put(table, key, value) => {
                    self.tree.insert(row(*table, key), &value[..], number)
                }
                Write::Delete(table, key) => self.tree.remove(row(*table, key), number),
            };
        }
        self.tree.flush_active_memtable(oldest).map_err(wrong)?;
        // A merge that does something takes a sequence number.
        let mut before = None;
        while before.replace(self.numbers.get()) != Some(self.numbers.get()) {
            self.tree
                .compact(Arc::new(lsm_tree::compaction::Leveled::default()), oldest)
                .map_err(wrong)?;
        }
        self.visible().push_back(Arc::new(self.numbers.next()));
        Ok(())
    }

    fn snapshot(&self) -> Result<TreeSnapshot, EngineError> {
        let number = self.visible().back().cloned().expect("the newest number stays");
        Ok(TreeSnapshot { tree: self.tree.clone(), number })
    }

    fn size_bytes(&self) -> Result<(u64, u64), EngineError> {
        let total = crate::gauges::disk_bytes(&self.dir)?;
        Ok((total, total))
    }

    fn shrink(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

impl TreeSnapshot {
    fn visit(
        &self,
        table: Table,
        (start, end): (&[u8], Option<&[u8]>),
        back: bool,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        if end.is_some_and(|end| end <= start) {
            return Ok(());
        }
        let end = end.map_or_else(|| vec![table as u8 + 1], |end| row(table, end));
        let mut rows = self.tree.range(row(table, start)..end, *self.number, None);
        while let Some(row) = if back { rows.next_back() } else { rows.next() } {
            let (key, value) = row.into_inner().map_err(wrong)?;
            if visit(&key[1..], &value).is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Snapshot for TreeSnapshot {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.tree.get(row(table, key), *self.number).map_err(wrong)?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.visit(table, (start, end), false, visit)
    }

    fn scan_back(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        visit: Visit<'_>,
    ) -> Result<(), EngineError> {
        self.visit(table, (start, end), true, visit)
    }
}
