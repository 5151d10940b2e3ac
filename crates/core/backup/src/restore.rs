//! Reads the state at a [`RestorePoint`] in key order, and builds ranges from it.
//!
//! A base is ordered by key, but segments are ordered by time. So the reader first collects the last change of each key, and then merges
//! these changes with the base. If they do not fit into [`Limits::sort_bytes`], it keeps only the lowest keys, and later reads the segments
//! again for the remaining keys.
//!
//! Caveat: each data range of a split keyspace reads all segments after the base. These are at most about as large as the base.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::split::history::{Builder, HistoryPage, HistoryVersion};
use keyspace::split::{DataSpan, Layout};
use mvcc::engine::Engine;
use mvcc::{KeySpan, LeaseId, Record, Revision, State};

use crate::format::{Change, Changes, Head};
use crate::walk::Walk;
use crate::{BackupError, Io, Limits, RestorePoint};

/// A page ends with the record at which it reaches this size.
const PAGE_BYTES: usize = 256 << 10;

/// The memory of an entry of a map, without its key and value.
const ENTRY_BYTES: usize = 128;

fn too_many_rows(bytes_max: usize) -> BackupError {
    let text = format!(
        "its leases and users need more than {bytes_max} bytes. If it really had so many, raise --memory-bytes"
    );
    BackupError::Impossible(text)
}

/// The newest value of some keys or rows, and the memory that they need. `None` is a deletion.
#[derive(Default)]
struct Newest {
    values: BTreeMap<Bytes, Option<Bytes>>,
    bytes: usize,
}

impl Newest {
    fn size(key: &[u8], value: Option<&Bytes>) -> usize {
        ENTRY_BYTES + key.len() + value.map_or(0, Bytes::len)
    }

    /// Inserts a copy of the change, because its slices would keep the whole downloaded object in memory.
    fn insert(&mut self, Change { key, value, .. }: &Change) {
        self.bytes += Self::size(key, value.as_ref());
        let value = value.as_deref().map(Bytes::copy_from_slice);
        if let Some(old) = self.values.insert(Bytes::copy_from_slice(key), value) {
            self.bytes -= Self::size(key, old.as_ref());
        }
    }

    fn remove(&mut self, key: &[u8]) {
        if let Some(old) = self.values.remove(key) {
            self.bytes -= Self::size(key, old.as_ref());
        }
    }

    /// Applies the change of a row. The map starts with the rows of the base, so a deletion removes the row and needs no tombstone.
    fn apply_row(&mut self, change: &Change, bytes_max: usize) -> Result<(), BackupError> {
        if change.value.is_some() {
            self.insert(change);
        } else {
            self.remove(&change.key);
        }
        if self.bytes > bytes_max { Err(too_many_rows(bytes_max)) } else { Ok(()) }
    }
}

/// Reads the live keys of a span. Each method fails with an error that names a missing, corrupt or foreign object. Do not continue then.
pub struct StateReader {
    point: RestorePoint,
    limits: Limits,
    span: KeySpan,
    base: Head,
    base_keys: Changes,
    /// The first key of the base that was not merged yet.
    base_next: Option<Change>,
    /// The part of the span whose changes were collected.
    window: KeySpan,
    changed: BTreeMap<Bytes, Option<Bytes>>,
}

#[expect(clippy::missing_errors_doc, reason = "the type describes them")]
impl StateReader {
    /// Begins to read the keys of `span`.
    pub async fn open(
        io: &Io,
        point: &RestorePoint,
        span: KeySpan,
        limits: &Limits,
    ) -> Result<Self, BackupError> {
        Self::begin(io, point, span, limits, None).await
    }

    /// Begins to read all keys. Also returns the meta rows of the state in key order: leases, users, roles, and the compacted revision.
    pub async fn open_with_rows(
        io: &Io,
        point: &RestorePoint,
        limits: &Limits,
    ) -> Result<(Self, Vec<keyspace::restore::Row>), BackupError> {
        let mut rows = Newest::default();
        let reader = Self::begin(io, point, KeySpan::all(), limits, Some(&mut rows)).await?;
        let (key, compacted) = keyspace::restore::compacted_row(Revision(point.cut().compacted));
        rows.values.insert(key, Some(compacted));
        Ok((
            reader,
            rows.values.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(),
        ))
    }

    async fn begin(
        io: &Io,
        point: &RestorePoint,
        span: KeySpan,
        limits: &Limits,
        mut rows: Option<&mut Newest>,
    ) -> Result<Self, BackupError> {
        let base = Head::get(io, &point.directory.base(point.base)).await?;
        let mut base_keys = Changes::new(&point.directory, &base);
        base_keys.seek(&span.start)?;
        let mut base_next = base_keys.next(io).await?;
        while let Some(change) = base_next.take_if(|next| next.is_row || next.key < span.start) {
            if let Some(rows) = &mut rows {
                rows.apply_row(&change, limits.rows_bytes)?;
            }
            base_next = base_keys.next(io).await?;
        }
        let mut reader = Self {
            point: point.clone(),
            limits: *limits,
            window: span.clone(),
            span,
            base,
            base_keys,
            base_next,
            changed: BTreeMap::new(),
        };
        reader.collect(io, rows).await?;
        Ok(reader)
    }

    /// Collects the last change of each key in the window. Lowers the end of the window as far as needed to fit them into memory.
    async fn collect(&mut self, io: &Io, mut rows: Option<&mut Newest>) -> Result<(), BackupError> {
        assert!(self.changed.is_empty(), "a window begins after the last one was read");
        let mut keys = Newest::default();
        let mut walk = Walk::new(&self.point, &self.base);
        while let Some(head) = walk.next(io).await? {
            let mut changes = Changes::new(&self.point.directory, &head);
            while let Some(change) = changes.next_where(io, |one| self.point.contains(one)).await? {
                if change.is_row {
                    if let Some(rows) = &mut rows {
                        rows.apply_row(&change, self.limits.rows_bytes)?;
                    }
                } else if self.window.contains(&change.key) {
                    keys.insert(&change);
                }
                while keys.bytes > self.limits.sort_bytes && keys.values.len() > 1 {
                    let highest = keys.values.keys().next_back().expect("there are two").clone();
                    keys.remove(&highest);
                    self.window.end = Some(highest);
                }
            }
        }
        let fits = keys.bytes <= self.limits.sort_bytes || keys.values.len() <= 1;
        assert!(fits, "B8: no backup makes a restore exceed its memory");
        self.changed = keys.values;
        Ok(())
    }

    /// The next records, of about 256 KiB. The page is empty only at the end.
    pub async fn next_page(&mut self, io: &Io) -> Result<Vec<Record>, BackupError> {
        let mut page = Vec::new();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(encoded) = self.next(io).await?
        {
            bytes += ENTRY_BYTES + encoded.len();
            // One short record must not keep its whole object in memory.
            page.push(
                Record::decode(Bytes::copy_from_slice(&encoded))
                    .map_err(|error| BackupError::Impossible(error.to_string()))?,
            );
        }
        Ok(page)
    }

    async fn next(&mut self, io: &Io) -> Result<Option<Bytes>, BackupError> {
        loop {
            let changed_key = self.changed.keys().next();
            let is_next = |old: &mut Change| {
                self.window.contains(&old.key) && changed_key.is_none_or(|key| old.key <= key)
            };
            let value = if let Some(old) = self.base_next.take_if(is_next) {
                self.base_next = self.base_keys.next(io).await?;
                if self.base_next.as_ref().is_some_and(|next| next.is_row || next.key <= old.key) {
                    return Err(BackupError::invalid(
                        self.base_keys.name(),
                        "its keys are not in order",
                    ));
                }
                self.changed.remove(&old.key).unwrap_or(old.value)
            } else if let Some((_, new)) = self.changed.pop_first() {
                new
            } else if self.window.end == self.span.end {
                return Ok(None);
            } else {
                let start = self.window.end.take().expect("the window is shorter than the span");
                self.window = KeySpan { start, end: self.span.end.clone() };
                self.collect(io, None).await?;
                None
            };
            if value.is_some() {
                return Ok(value);
            }
        }
    }
}

/// The role of a restored range in its keyspace.
#[derive(Clone)]
pub enum NewRange {
    /// The only range of the keyspace.
    Whole,
    /// The sequencer of these data ranges.
    Sequencer(Layout),
    /// The data range with these keys.
    Data(DataSpan),
}

/// Builds the state of one range in `engine`. The caller must still [check](keyspace::check_state) its rows (B8). It calls `count` with the
/// written bytes of each page.
///
/// # Errors
/// Those of [`StateReader`], of the engine, and of `count`.
pub async fn build_range<E: Engine, X: From<BackupError>>(
    io: &Io,
    point: &RestorePoint,
    kind: &NewRange,
    (engine, engine_limits): (Arc<E>, mvcc::Limits),
    limits: &Limits,
    mut count: impl FnMut(usize) -> Result<(), X>,
) -> Result<State<E>, X> {
    let span = if let NewRange::Data(span) = kind { Some(span) } else { None };
    let mut builder =
        Builder::begin(engine, engine_limits, point.cut(), span).map_err(BackupError::from)?;
    let (mut reader, rows) = match span {
        Some(span) => (StateReader::open(io, point, span.keys(), limits).await?, Vec::new()),
        None => StateReader::open_with_rows(io, point, limits).await?,
    };
    for row in rows {
        builder.row(row).map_err(BackupError::from)?;
    }
    // W3: A sequencer stores no keys, but must know which data ranges have keys of each lease.
    let mut leased_ranges = BTreeMap::<LeaseId, Vec<(usize, usize)>>::new();
    let mut leased_ranges_bytes = 0;
    loop {
        let records = reader.next_page(io).await?;
        if records.is_empty() {
            break;
        }
        let mut page = HistoryPage::default();
        for record in records {
            let NewRange::Sequencer(layout) = kind else {
                page.versions.push(HistoryVersion {
                    revision: record.mod_revision.0,
                    deleted: false,
                    content: record.encoded,
                });
                continue;
            };
            if let Some(lease) = record.lease {
                let places = layout.places_of(&KeySpan::one(&record.key()));
                let ((), usage) = bounded::measure(|| {
                    // Keys arrive in order, so adjacent ranges are joined into one interval. A lease with keys in all ranges needs only
                    // one.
                    let known = leased_ranges.entry(lease).or_default();
                    match known.last_mut() {
                        Some((_, end)) if *end >= places.start => *end = places.end,
                        _ => known.push((places.start, places.end)),
                    }
                });
                leased_ranges_bytes += usage.held_bytes;
            }
        }
        if leased_ranges_bytes > limits.rows_bytes {
            return Err(too_many_rows(limits.rows_bytes).into());
        }
        count(page.versions.iter().map(|version| version.content.len()).sum())?;
        builder.page(page).map_err(BackupError::from)?;
    }
    if let NewRange::Sequencer(layout) = kind {
        for (lease, places) in leased_ranges {
            builder
                .leased_ranges(layout, lease, places.into_iter().collect())
                .map_err(BackupError::from)?;
        }
    }
    Ok(builder.finish().map_err(BackupError::from)?)
}
