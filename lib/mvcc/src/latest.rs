//! Walks over the live keys of a span without decoding their records, for lists and counts.
//!
//! Most reads are at least as new as the last flush. Then each row of the table `Latest` is a live record, unless a memtable has its
//! key. So the engine can push its rows to the reader, and the walk only puts the keys of the memtables between them:
//!
//! ```text
//! memtables        b   c (deleted)       e
//! Latest       a   b   c             d
//! result       a   b                 d   e
//! ```

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};

use crate::deletion::Deletions;
use crate::disk::SUMMARIES_BYTES;
use crate::engine::Table;
use crate::error::ReadError;
use crate::record::{key_only, key_only_from_summary};
use crate::scan::Merge;
use crate::types::{KeySpan, Revision};
use crate::view::View;

/// What a reader receives of each record.
#[derive(Clone, Copy)]
pub(crate) enum Detail {
    Whole,
    /// All fields except the value and the lease.
    KeyOnly,
    Nothing,
}

impl Detail {
    /// The result may share the memory of `buffer`.
    #[inline]
    pub(crate) fn of(self, encoded: &Bytes, buffer: &mut BytesMut) -> Bytes {
        match self {
            Detail::Whole => encoded.clone(),
            Detail::KeyOnly => key_only(encoded, buffer),
            Detail::Nothing => Bytes::new(),
        }
    }

    pub(crate) fn buffer(self) -> BytesMut {
        BytesMut::with_capacity(if matches!(self, Detail::KeyOnly) { SUMMARIES_BYTES } else { 0 })
    }
}

/// Receives the encoding of each live record.
type Visit<'a> = &'a mut dyn FnMut(Bytes) -> ControlFlow<()>;

impl View {
    /// Whether a read at `at` needs neither older versions on disk nor span deletions.
    pub(crate) fn needs_only_latest(&self, at: Revision) -> bool {
        self.levels().disk.latest_suffices(at) && Deletions::at(self.levels(), at).is_empty()
    }

    /// See the [module](self).
    pub(crate) fn walk_latest(
        &self,
        span: &KeySpan,
        at: Revision,
        detail: Detail,
        visit: Visit<'_>,
    ) -> Result<(), ReadError> {
        assert!(self.needs_only_latest(at), "each row of the engine is visible");
        self.visit(0)?;
        let sources = self.levels().memtable_sources(span, at, false);
        let memtables = Merge::new(sources, Deletions::default(), false);
        let mut walk =
            Walk { view: self, memtables, detail, buffer: detail.buffer(), visit, end: None };

        let disk = &self.levels().disk;
        let span = disk.visible(span);
        let end = span.end.as_deref();
        match detail {
            _ if span.is_empty() => {}
            Detail::Whole => {
                disk.snapshot.scan_shared(Table::Latest, &span.start, end, &mut |key, row| {
                    walk.row(key, row)
                })?
            }
            Detail::KeyOnly => {
                disk.snapshot.scan_summaries(&span.start, end, &mut |key, summary| {
                    let row = key_only_from_summary(key, summary, &mut walk.buffer);
                    walk.row(key, row)
                })?
            }
            Detail::Nothing => {
                disk.snapshot.scan_keys(Table::Latest, &span.start, end, &mut |key| {
                    walk.row(key, Bytes::new())
                })?
            }
        }
        while walk.end.is_none() && walk.next_of_memtables().is_continue() {}
        walk.end.unwrap_or(Ok(()))
    }
}

struct Walk<'a> {
    view: &'a View,
    memtables: Merge<'a>,
    detail: Detail,
    buffer: BytesMut,
    visit: Visit<'a>,
    /// The result, if the reader or an error has ended the walk.
    end: Option<Result<(), ReadError>>,
}

impl Walk<'_> {
    /// Handles a row of the engine, after the keys of the memtables that precede it.
    fn row(&mut self, key: &[u8], row: Bytes) -> ControlFlow<()> {
        while let Some((newer, _)) = self.memtables.encoded_head() {
            match newer.cmp(key) {
                Ordering::Less => self.next_of_memtables()?,
                Ordering::Equal => return self.next_of_memtables(),
                Ordering::Greater => break,
            }
        }
        self.check(self.view.visit(row.len().max(key.len())))?;
        self.pass(row)
    }

    /// Handles the next key of the memtables. Breaks if there is none.
    fn next_of_memtables(&mut self) -> ControlFlow<()> {
        let Some((key, encoded)) = self.memtables.encoded_head() else {
            return ControlFlow::Break(());
        };
        let encoded = encoded.map(|encoded| self.detail.of(encoded, &mut self.buffer));
        let bytes = encoded.as_ref().map_or(0, Bytes::len).max(key.len());
        self.check(self.view.visit(bytes))?;
        let advanced = self.memtables.advance();
        self.check(advanced.map_err(ReadError::from))?;
        encoded.map_or(ControlFlow::Continue(()), |encoded| self.pass(encoded))
    }

    #[inline]
    fn pass(&mut self, encoded: Bytes) -> ControlFlow<()> {
        (self.visit)(encoded).map_break(|()| self.end = Some(Ok(())))
    }

    #[inline]
    fn check(&mut self, result: Result<(), ReadError>) -> ControlFlow<()> {
        if result.is_ok() {
            return ControlFlow::Continue(());
        }
        self.end = Some(result);
        ControlFlow::Break(())
    }
}
