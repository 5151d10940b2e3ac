//! Checks that the rows of an import or a load form a history that a writer could continue.
//!
//! A checksum only shows that rows have arrived as they were sent. The code that uses a state also relies on these rules:
//!
//! - Revisions, versions and log positions are far from the end of their types, so they can increase for ever.
//! - Each record fits into a row of an export, also after it was superseded. So the state can always be copied.
//! - The events and the versions describe the same changes. Watches, counts and the removal of old versions use one to find
//!   the other.
//! - The number of live keys is correct.
//!
//! INVARIANT: A state that follows the rules still does after any write. Otherwise no replica would accept its snapshot.
//!
//! The audit sees each row once, and needs no memory for it. Events arrive by revision and versions by key, so it compares
//! them by the sum of their hashes.
//!
//! Caveat: this sum detects mistakes, but not forgeries. The events of a snapshot file cannot be forged, because they are
//! derived from its versions.

use std::cmp::Reverse;

use bytes::Bytes;

use crate::import::ImportError;
use crate::layout::Mark;
use crate::types::{Record, Revision};

/// No state has a higher revision, index or term. A billion writes per second need 70 years from here to the end of `i64`.
pub const NUMBER_MAX: i64 = 3 << 61;

/// The length of the longest key. It is a little more than the largest request, and a log entry can name it.
pub const KEY_BYTES_MAX: usize = (15 << 20) + (64 << 10);

/// The length of the longest key with its value. It is twice that of a log entry.
pub const RECORD_BYTES_MAX: usize = 32 << 20;

/// The part of a key that an error shows.
const SHOWN_BYTES: usize = 100;

/// A key as text of limited length, for error messages.
#[must_use]
pub fn shown_key(key: &[u8]) -> String {
    let rest = if key.len() > SHOWN_BYTES { "..." } else { "" };
    format!("\"{}{rest}\"", key[..key.len().min(SHOWN_BYTES)].escape_ascii())
}

/// A change of a key, without its value.
struct Event {
    key: Bytes,
    revision: Revision,
    deleted: bool,
}

/// The audit of one state.
pub(crate) struct Audit {
    revision: Revision,
    compacted: Revision,
    last_version: Option<(Bytes, Reverse<Revision>)>,
    /// The last event is not part of `balance` yet, because the next event may replace it.
    last_event: Option<Event>,
    /// The hashes of the versions minus those of the events.
    balance: u64,
    live_keys: u64,
}

impl Audit {
    /// Begins the audit of a state at `revision`, with the compacted revision `compacted`.
    pub(crate) fn new(revision: Revision, compacted: Revision) -> Self {
        Self { revision, compacted, last_version: None, last_event: None, balance: 0, live_keys: 0 }
    }

    /// Checks the next version, in the order of [`version_place`](crate::version_place). Without a record it is a
    /// tombstone. Returns whether it is the newest version of a live key.
    pub(crate) fn version(
        &mut self,
        key: &Bytes,
        revision: Revision,
        record: Option<&Record>,
    ) -> Result<bool, ImportError> {
        let record_bytes = record.map_or(0, |record| record.encoded.len());
        let problem = match record {
            _ if key.is_empty() => Some("is empty".to_owned()),
            _ if key.len() > KEY_BYTES_MAX => Some(format!("has more than {KEY_BYTES_MAX} bytes")),
            _ if record_bytes > RECORD_BYTES_MAX => {
                Some(format!("has more than {RECORD_BYTES_MAX} bytes with its value"))
            }
            _ if revision > self.revision => Some("is newer than the state".to_owned()),
            // A revision writes a key at most once.
            Some(&Record { version, .. }) if version > revision.0 => {
                Some(format!("has the version {version}, which is more than its revision"))
            }
            _ => None,
        };
        if let Some(problem) = problem {
            let key = shown_key(key);
            return Err(ImportError::Impossible(format!(
                "the key {key} at revision {revision} {problem}"
            )));
        }
        let last = self.last_version.replace((key.clone(), Reverse(revision)));
        if last >= self.last_version {
            return Err(ImportError::Malformed("versions out of order or repeated"));
        }
        let event = Event { key: key.clone(), revision, deleted: record.is_none() };
        self.balance = self.balance.wrapping_add(self.hash(&event));
        let is_live = record.is_some() && last.is_none_or(|(last, _)| last != key);
        self.live_keys += u64::from(is_live);
        Ok(is_live)
    }

    /// Checks the next event, in the order of the commits and of their changes.
    pub(crate) fn event(
        &mut self,
        key: &Bytes,
        revision: Revision,
        deleted: bool,
    ) -> Result<(), ImportError> {
        match self.last_event.replace(Event { key: key.clone(), revision, deleted }) {
            Some(last) if last.revision > revision => {
                return Err(ImportError::Malformed("events out of order"));
            }
            // Only the last change of a key in a commit has a version.
            Some(last) if last.deleted && (last.revision, &last.key) == (revision, key) => {}
            Some(last) => self.balance = self.balance.wrapping_sub(self.hash(&last)),
            None => {}
        }
        Ok(())
    }

    /// The number of live keys so far.
    pub(crate) fn live_keys(&self) -> u64 {
        self.live_keys
    }

    /// Checks the state as a whole, after its last row.
    pub(crate) fn finish(&self, mark: &Mark) -> Result<(), ImportError> {
        let highest =
            mark.revision.0.cast_unsigned().max(mark.applied.index).max(mark.applied.term);
        let problem = if highest > NUMBER_MAX.cast_unsigned() {
            format!("its revision, index or term is {highest}, which leaves no room for writes")
        } else if mark.live_keys != self.live_keys {
            format!("it has {} keys instead of {}", self.live_keys, mark.live_keys)
        } else if self.balance != self.last_event.as_ref().map_or(0, |last| self.hash(last)) {
            "its events and its versions describe different changes".to_owned()
        } else {
            return Ok(());
        };
        Err(ImportError::Impossible(problem))
    }

    /// Returns 0 for a change of which a compaction may have removed the event or the version.
    fn hash(&self, &Event { ref key, revision, deleted }: &Event) -> u64 {
        if revision < self.compacted || (deleted && revision == self.compacted) {
            return 0;
        }
        let of_key = (u64::from(crc32c::crc32c(key)) << 1) | u64::from(deleted);
        mix(mix(revision.0.cast_unsigned()) ^ of_key)
    }
}

/// A bijection in which each bit of the result depends on all bits of `word`.
fn mix(word: u64) -> u64 {
    let round = |word: u64| (word ^ (word >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    round(round(round(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key, the revision, and the version; 0 is a deletion.
    type Row = (&'static str, i64, i64);

    const VERSIONS: [Row; 5] = [("a", 6, 1), ("a", 4, 2), ("a", 2, 1), ("b", 5, 0), ("b", 3, 1)];
    const EVENTS: [Row; 6] =
        [("b", 3, 1), ("c", 3, 0), ("a", 4, 2), ("b", 5, 0), ("a", 6, 0), ("a", 6, 1)];
    const MARK: Mark =
        Mark { revision: Revision(6), compacted: Revision(3), live_keys: 1, ..Mark::EMPTY };

    fn audit(mark: Mark, versions: &[Row], events: &[Row]) -> Result<(), ImportError> {
        let mut audit = Audit::new(mark.revision, mark.compacted);
        for &(key, revision, version) in versions {
            let at = Revision(revision);
            let record = (version > 0).then(|| Record::new(b"k", at, at, version, b"", None));
            audit.version(&key.into(), at, record.as_ref())?;
        }
        for &(key, revision, version) in events {
            audit.event(&key.into(), Revision(revision), version == 0)?;
        }
        audit.finish(&mark)
    }

    fn changed<const N: usize>(mut rows: [Row; N], at: usize, row: Row) -> [Row; N] {
        rows[at] = row;
        rows
    }

    #[track_caller]
    fn assert_refused(outcome: Result<impl std::fmt::Debug, ImportError>, reason: &str) {
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    #[test]
    fn events_and_versions_must_agree() {
        audit(MARK, &VERSIONS, &EVENTS).unwrap();
        for missing in [0, 2, 3, 5] {
            let events = [&EVENTS[..missing], &EVENTS[missing + 1..]].concat();
            assert_refused(audit(MARK, &VERSIONS, &events), "different changes");
        }
        for other in [("b", 4, 2), ("a", 5, 2), ("a", 4, 0)] {
            assert_refused(audit(MARK, &VERSIONS, &changed(EVENTS, 2, other)), "different changes");
        }
        assert_refused(audit(MARK, &VERSIONS[..4], &EVENTS), "different changes");
        assert_refused(audit(MARK, &VERSIONS, &changed(EVENTS, 3, ("b", 3, 0))), "out of order");
        assert_refused(audit(MARK, &changed(VERSIONS, 2, ("a", 4, 1)), &EVENTS), "out of order");
        assert_refused(audit(Mark { live_keys: 2, ..MARK }, &VERSIONS, &EVENTS), "1 keys instead");
    }

    #[test]
    fn numbers_leave_room_for_writes() {
        audit(MARK, &changed(VERSIONS, 0, ("a", 6, 6)), &EVENTS).unwrap();
        assert_refused(audit(MARK, &changed(VERSIONS, 0, ("a", 6, 7)), &EVENTS), "the version 7");
        assert_refused(audit(MARK, &changed(VERSIONS, 0, ("a", 7, 1)), &EVENTS), "newer");
        audit(Mark { revision: Revision(NUMBER_MAX), ..MARK }, &VERSIONS, &EVENTS).unwrap();
        let mut marks = [MARK; 3];
        marks[0].revision = Revision(NUMBER_MAX + 1);
        (marks[1].applied.index, marks[2].applied.term) = (u64::MAX, u64::MAX);
        for mark in marks {
            assert_refused(audit(mark, &VERSIONS, &EVENTS), "no room");
        }
    }

    #[test]
    fn each_accepted_record_fits_into_a_row_of_an_export() {
        let check = |key: usize, value: usize| {
            let (key, at) = (Bytes::from(vec![0; key]), Revision(2));
            let record = (value > 0).then(|| Record::new(b"k", at, at, 1, &vec![0; value], None));
            Audit::new(at, at).version(&key, at, record.as_ref())
        };
        check(KEY_BYTES_MAX, RECORD_BYTES_MAX - 100).unwrap();
        assert_refused(check(KEY_BYTES_MAX + 1, 0), "more than");
        assert_refused(check(1, RECORD_BYTES_MAX), "with its value");
        assert_refused(check(0, 0), "is empty");
        // Escaping doubles each zero byte, and the row ends with two more and the revision.
        let row_bytes = 2 * KEY_BYTES_MAX + 10 + RECORD_BYTES_MAX;
        assert!(row_bytes <= crate::Limits::default().import_row_bytes);
    }
}
