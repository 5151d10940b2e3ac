//! The steps of a merge (P6, P7). Each is a transaction of the two ranges, and moves one page of keys from right to left.
//!
//! 1. The prepare result of the left range has its [`Cursor`]: how far it has [staged](mvcc::staging) the keys.
//! 2. The right range holds back its writes, and sends the [`Page`] after that cursor. Its prepare result has its revision.
//! 3. The left range commits the page as its intent, and the right range an empty intent. Each refuses if its prepare result has changed.
//! 4. The sequencer accepts both. The left range stages the keys, and the layout stays as it is.
//!
//! The step with the last page also extends the span of the left range, which makes the staged keys visible. The sequencer removes the
//! right range.
//! If the right range sends no page, the step fails. The sequencer then refuses the merge, and the left range drops what it has staged.
//!
//! Only the left range stores the progress, so any leader of the sequencer continues a merge. `merge_model.rs` in the tests checks all orders.
//!
//! INVARIANT: All staged keys were read at one revision of the right range, at which it had no events.

use bytes::Bytes;
use mvcc::{KeySpan, ReadError, Record, Revision, View};
use prost::Message;

use super::{DataSpan, SplitOrMerge};
use crate::error::Error;
use crate::evaluate::Evaluation;
use crate::kv::draft::Draft;

/// A page leaves `1 / SPARE_SHARE` of the longest write batch for the rest of its entry. A request must leave more than that, so any stored
/// record fits into a page.
const SPARE_SHARE: usize = 32;

/// The additional fields of a subrequest in a merge.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct MergeStep {
    /// The span of the left range after the merge. Its version is the number of the change.
    #[prost(message, required, tag = "1")]
    pub(super) merged: DataSpan,
    /// For the right range: it sends the page after this cursor.
    #[prost(message, optional, tag = "2")]
    pub(super) after: Option<Cursor>,
    /// With the intents of a step that succeeds. The right range gets it without the records.
    #[prost(message, optional, tag = "3")]
    pub(super) page: Option<Page>,
}

/// The keys that the left range has staged for the running merge.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Cursor {
    /// Their number. The other fields are empty if this is 0.
    #[prost(uint64, tag = "1")]
    keys: u64,
    #[prost(bytes = "bytes", tag = "2")]
    last_key: Bytes,
    /// The revision at which the right range has read them.
    #[prost(int64, tag = "3")]
    revision: i64,
}

/// What a range adds to its prepare result in a merge.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct MergePrepareResult {
    /// Only from the left range.
    #[prost(message, optional, tag = "1")]
    pub(super) cursor: Option<Cursor>,
    /// The revision of the right range, if it has neither events nor writes in flight.
    #[prost(int64, optional, tag = "2")]
    idle_at: Option<i64>,
}

/// The keys for one step.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Page {
    #[prost(message, required, tag = "1")]
    after: Cursor,
    #[prost(message, required, tag = "2")]
    contents: Contents,
    /// The number of keys in the right range that follow it.
    #[prost(uint64, tag = "3")]
    remaining_keys: u64,
    #[prost(bool, tag = "4")]
    pub(super) is_last: bool,
}

/// What the log of the left range keeps of a page.
#[derive(Clone, PartialEq, Eq, Message)]
pub(super) struct Contents {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    records: Vec<Bytes>,
    #[prost(int64, tag = "2")]
    revision: i64,
    #[prost(int64, tag = "3")]
    compacted: i64,
    /// The number of the merge.
    #[prost(uint64, tag = "4")]
    pub(super) change: u64,
    #[prost(int64, tag = "5")]
    protected_from: i64,
}

impl MergeStep {
    fn is_for_left(&self, own: &DataSpan) -> bool {
        self.merged.id == own.id
    }

    /// The prepare result of the range with the span `own`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn prepare_result(
        &self,
        own: &DataSpan,
        on: &Evaluation<'_>,
    ) -> Result<MergePrepareResult, Error> {
        if self.is_for_left(own) {
            return Ok(MergePrepareResult { cursor: Some(self.cursor(on.view)?), idle_at: None });
        }
        // The sequencer forgets the decisions of a merged range, so even a write without changes would lose its response.
        let has_writes = on.usage().proposals > 0;
        // broken MergesDespiteWrite: let has_writes = false;
        let is_idle = !has_writes && !has_events(on.view)?;
        Ok(MergePrepareResult { cursor: None, idle_at: is_idle.then_some(on.view.revision().0) })
    }

    fn cursor(&self, left: &View) -> Result<Cursor, Error> {
        let Some(staged) =
            left.staged().filter(|staged| staged.span_version == self.merged.version)
        else {
            return Ok(Cursor::default());
        };
        let last_key = left.last_staged_key().map_err(ReadError::from)?.unwrap_or_default();
        Ok(Cursor { keys: staged.keys, last_key, revision: staged.revision.0 })
    }

    /// Reads the page that the right range sends with this prepare result. If the right range returns `None`, the sequencer refuses the
    /// merge.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn read_page(
        &self,
        prepare_result: &MergePrepareResult,
        on: &Evaluation<'_>,
    ) -> Result<Option<Page>, Error> {
        let (Some(after), Some(revision)) = (&self.after, prepare_result.idle_at) else {
            return Ok(None);
        };
        // A compaction may have removed the events of a write since the earlier steps (P7).
        let has_changed = after.keys > 0 && after.revision != revision;
        // broken MergesOutdatedKeys: let has_changed = false;
        if has_changed {
            return Ok(None);
        }
        let limits = &on.config.limits;
        let bytes_max = limits.write_batch_bytes_max - limits.write_batch_bytes_max / SPARE_SHARE;
        let rest = KeySpan { start: [&after.last_key[..], &[0]].concat().into(), end: None };
        let state = Draft::new(on.view, None).with_budget(on.budget);
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut is_last = true;
        for record in state.scan(&rest, Revision(revision), mvcc::Values::Read)? {
            let encoded = record?.encoded;
            bytes += prost::encoding::bytes::encoded_len(1, &encoded);
            // A record that is larger than a step gets a step of its own.
            if bytes > limits.merge_step_bytes.min(bytes_max) && !records.is_empty() {
                is_last = false;
                break;
            }
            if bytes > bytes_max {
                return Ok(None);
            }
            records.push(encoded);
        }
        let sent_keys = after.keys.saturating_add(records.len() as u64);
        let compacted = on.view.compacted().0;
        let protected_from = on.view.protected_from().0;
        Ok(Some(Page {
            after: after.clone(),
            contents: Contents {
                records,
                revision,
                compacted,
                protected_from,
                change: self.merged.version,
            },
            remaining_keys: on.view.live_keys().saturating_sub(sent_keys),
            is_last,
        }))
    }

    /// Whether the page continues the staged keys of a range with this prepare result. A former leader may have reported an older cursor
    /// (P7).
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn follows(&self, prepare_result: &MergePrepareResult) -> bool {
        // broken TrustsOlderCursor: return true;
        match (&self.page, &prepare_result.cursor) {
            (Some(page), Some(cursor)) => page.after == *cursor,
            _ => true,
        }
    }

    /// What the intent does in the range with the span `own` and the state `view`.
    ///
    /// # Errors
    /// If the page is invalid, so that no correct right range can have sent it.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn split_or_merge(
        &self,
        own: &DataSpan,
        view: &View,
    ) -> Result<Option<SplitOrMerge>, Error> {
        let Some(Page { after, contents, is_last, .. }) = &self.page else {
            // broken KeepsStagedKeys: return Ok(None);
            return Ok(SplitOrMerge::dropping_staged(own, view));
        };
        if !self.is_for_left(own) {
            // A merged range keeps its span, but a split or merge in flight stops its writes (P3).
            return Ok(is_last.then(|| SplitOrMerge::to(own.clone())));
        }
        let start = own.end.clone().max([&after.last_key[..], &[0]].concat().into());
        let is_valid = contents.change == self.merged.version
            && contents.decode(&KeySpan { start, ..self.merged.keys() }).is_some();
        if !is_valid {
            return Err(Error::NotCapable);
        }
        let span = if *is_last { &self.merged } else { own }.clone();
        Ok(Some(SplitOrMerge { span, merged: Some(contents.clone()), ..SplitOrMerge::default() }))
    }
}

/// Whether the range still has events. A merge moves none, so no watch, read or backup may still need an event of the right range.
#[cfg_attr(feature = "broken", broken::variants)]
fn has_events(view: &View) -> Result<bool, Error> {
    // broken MergesRangeWithHistory: return Ok(false);
    let all = &view.with_protected_history();
    // broken MergesProtectedHistory: let all = view;
    let mut events = all.events(all.compacted()..=all.revision())?;
    while let Some(part) = events.next_keys().map_err(ReadError::from)? {
        if !part.changes.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

impl Page {
    /// A copy with only `is_last`, which is all that the right range needs for its intent.
    pub(super) fn without_records(&self) -> Self {
        Self { is_last: self.is_last, ..Self::default() }
    }

    /// The percentage of the keys that the left range has after this page.
    pub(super) fn percent(&self) -> u64 {
        let sent_keys = self.after.keys.saturating_add(self.contents.records.len() as u64);
        let all_keys = sent_keys.saturating_add(self.remaining_keys);
        sent_keys.saturating_mul(100).checked_div(all_keys).unwrap_or(100)
    }
}

impl Contents {
    /// Decodes the keys for a range that has staged none yet. Returns `None` if they are invalid for a range with the keys of `span`.
    pub(super) fn decode(&self, span: &KeySpan) -> Option<mvcc::Arrival> {
        let revision = Revision(self.revision);
        let compacted = Revision(self.compacted);
        let protected_from = Revision(self.protected_from);
        let records = self.records.iter().map(|encoded| Record::decode(encoded.clone()).ok());
        let records: Vec<_> = records.collect::<Option<_>>()?;
        let is_valid = (self.compacted..=mvcc::NUMBER_MAX).contains(&self.revision)
            && protected_from <= compacted
            && records.is_sorted_by(|one, next| one.key() < next.key())
            && records
                .iter()
                .all(|one| one.mod_revision < protected_from && span.contains(&one.key()));
        is_valid.then(|| mvcc::Arrival {
            from: span.start.clone(),
            records,
            revision,
            compacted,
            protected_from,
            keeps_staged: false,
            staged_for: None,
        })
    }
}
