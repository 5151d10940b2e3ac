//! Converts the history in an etcd database to versions and events.
//!
//! etcd stores each operation of each transaction, by revision. Quorate stores the result of a revision for each key, by key,
//! and the events by revision. One revision can be larger than the memory, so the conversion uses two external sorts:
//!
//! 1. The first one orders the operations by key, newest revision first. All operations of one revision on one key are then
//!    next to each other, and become one version.
//! 2. The second one sorts the events of these versions back into the order of their operations.
//!
//! The result is what Quorate writes for the same transactions. It differs from etcd's history in two cases:
//!
//! - If a transaction puts and deletes the same key, only the result remains: nothing if the key did not exist before, a
//!   deletion, or a deletion that is directly followed by the new version.
//! - An empty version without a key only increases the revision. etcd's `--bump-revision` writes one.

use std::fs::File;

use bolt::etcd::{RevisionKey, Version};
use bolt::sort::{Pair, Sorter};
use bytes::{Buf as _, Bytes};
use mvcc::{Record, Revision, version_place};
use node::Restore;
use prost::Message as _;

use super::{ConvertError, ConvertProgress, Result};

/// The maximum total size of the puts in one uncompacted revision, because writing a snapshot keeps them in memory together. With etcd's
/// default limits, a transaction can put 192 MiB.
const REVISION_PUT_BYTES_MAX: usize = 256 << 20;

/// A put or a deletion.
#[derive(Debug, Clone, PartialEq)]
struct Operation {
    at: RevisionKey,
    key: Bytes,
    /// `None` for a deletion.
    record: Option<Record>,
}

impl Operation {
    fn decode(Version { revision: at, encoded }: Version) -> Result<Self> {
        let invalid = |error: &dyn std::fmt::Display| {
            ConvertError::Invalid(format!(
                "invalid snapshot: a version at revision {}: {error}",
                at.main
            ))
        };
        if at.tombstone {
            let gone = proto::mvccpb::KeyValue::decode(encoded).map_err(|e| invalid(&e))?;
            return Ok(Self { at, key: gone.key, record: None });
        }
        let record = Record::decode(encoded).map_err(|e| invalid(&e))?;
        Ok(Self { at, key: record.key(), record: Some(record) })
    }

    /// The value in the first sort: both revisions, whether it is a deletion, and the version as etcd encodes it.
    fn sorted_value(Version { revision: at, encoded }: &Version) -> Vec<u8> {
        let main = at.main.to_be_bytes();
        let sub = at.sub.to_be_bytes();
        [&main[..], &sub, &[at.tombstone.into()], encoded].concat()
    }

    fn from_sorted(value: Vec<u8>) -> Result<Self> {
        let mut encoded = Bytes::from(value);
        let main = encoded.get_i64();
        let sub = encoded.get_i64();
        let tombstone = encoded.get_u8() == 1;
        Self::decode(Version { revision: RevisionKey { main, sub, tombstone }, encoded })
    }
}

/// The result of all operations of one revision on one key.
#[derive(Debug)]
struct Outcome {
    /// Whether the key existed before the revision.
    existed: bool,
    has_deletion: bool,
    last: Operation,
}

impl Outcome {
    fn of(first: Operation) -> Self {
        let existed = first.record.as_ref().is_none_or(|record| record.version > 1);
        Self { existed, has_deletion: first.record.is_none(), last: first }
    }

    fn then(self, next: Operation) -> Self {
        Self { has_deletion: self.has_deletion || next.record.is_none(), last: next, ..self }
    }

    /// Returns the events of this result, in order: `true` is a deletion, and `false` a put. If there is no event, no version is written
    /// either.
    fn events(&self) -> &'static [bool] {
        match (self.existed && self.has_deletion, self.last.record.is_some()) {
            (true, true) => &[true, false],
            (true, false) => &[true],
            (false, true) => &[false],
            (false, false) => &[],
        }
    }
}

/// Writes the history, and returns the number of versions written. `versions` are those of an etcd database, in the order of their
/// revisions. `file_bytes` is the size of that database, for the progress.
pub(super) fn convert(
    versions: impl Iterator<Item = Result<Version>>,
    file_bytes: u64,
    compacted: Revision,
    restore: &mut Restore,
    progress: ConvertProgress<'_>,
) -> Result<u64> {
    let scratch = restore.scratch_dir().to_owned();
    let new_file = || tempfile::tempfile_in(&scratch);
    let mut operations = Sorter::new(restore.sort_bytes() / 5 * 4, new_file);
    let sorted_bytes = sort(versions, file_bytes, compacted, &mut operations, progress)?;

    let mut events = Sorter::new(restore.sort_bytes() / 5, new_file);
    let mut operations = operations.finish()?.peekable();
    let mut done_bytes = 0;
    let mut written = 0;
    while let Some(pair) = operations.next() {
        let (place, value) = pair?;
        done_bytes += (place.len() + value.len()) as u64;
        progress("written", done_bytes, sorted_bytes);
        let mut outcome = Outcome::of(Operation::from_sorted(value)?);
        let is_same = |pair: &std::io::Result<Pair>| pair.as_ref().is_ok_and(|(p, _)| *p == place);
        while let Some(Ok((_, value))) = operations.next_if(is_same) {
            outcome = outcome.then(Operation::from_sorted(value)?);
        }
        let deletions = outcome.events();
        let Operation { at, key, record } = outcome.last;
        let kept = if at.main >= compacted.0 { deletions } else { &[] };
        for &deleted in kept {
            let order = [at.main.to_be_bytes(), at.sub.to_be_bytes()].concat();
            events.push(&order, &[&[deleted.into()], &key[..]].concat())?;
        }
        if !deletions.is_empty() {
            restore.version(place.into(), record.map(|record| record.encoded))?;
            written += 1;
        }
    }
    drop(operations);
    write_events(events.finish()?, restore)?;
    Ok(written)
}

/// Passes all operations to the first sort, and returns their size there.
fn sort(
    versions: impl Iterator<Item = Result<Version>>,
    file_bytes: u64,
    compacted: Revision,
    sorter: &mut Sorter<File, impl FnMut() -> std::io::Result<File>>,
    progress: ConvertProgress<'_>,
) -> Result<u64> {
    let mut read_bytes = 0;
    let mut sorted_bytes = 0;
    let mut main = 0;
    let mut put_bytes = 0;
    for version in versions {
        let version = version?;
        read_bytes += version.encoded.len() as u64;
        progress("read", read_bytes, file_bytes);
        if version.encoded.is_empty() && !version.revision.tombstone {
            continue;
        }
        let value = Operation::sorted_value(&version);
        let Operation { at, key, record } = Operation::decode(version)?;
        if at.main != main {
            main = at.main;
            put_bytes = 0;
        }
        put_bytes += record.map_or(0, |record| record.encoded.len());
        if put_bytes > REVISION_PUT_BYTES_MAX && main >= compacted.0 {
            return Err(ConvertError::Invalid(format!(
                "revision {main} puts more than {REVISION_PUT_BYTES_MAX} bytes. Compact it, for example with --bump-revision"
            )));
        }
        let place = version_place(&key, Revision(main));
        sorter.push(&place, &value)?;
        sorted_bytes += (place.len() + value.len()) as u64;
    }
    Ok(sorted_bytes)
}

fn write_events(
    events: impl Iterator<Item = std::io::Result<Pair>>,
    restore: &mut Restore,
) -> Result<()> {
    for pair in events {
        let (order, value) = pair?;
        let revision = Revision((&order[..]).get_i64());
        let mut key = Bytes::from(value);
        let deleted = key.get_u8() == 1;
        restore.commit(revision, vec![(key, deleted)])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The events of revision 7. An operation is a key with its version, or with 0 for a deletion.
    fn events(operations: &[(&'static str, i64)]) -> String {
        let at = Revision(7);
        let versions = (0..).zip(operations).map(|(sub, &(key, version))| {
            let gone = proto::mvccpb::KeyValue { key: key.into(), ..Default::default() };
            let encoded = match version {
                0 => gone.encode_to_vec().into(),
                _ => Record::new(key.as_bytes(), at, at, version, b"v", None).encoded,
            };
            Ok(Version { revision: RevisionKey { main: 7, sub, tombstone: version == 0 }, encoded })
        });
        let dir = tempfile::tempdir().unwrap();
        let compacted = Revision(0);
        let revisions = node::RestoredRevisions { revision: at, compacted };
        let fill = |restore: &mut Restore| {
            convert(versions, 0, compacted, restore, &mut |_, _, _| {}).map(drop)
        };
        let view =
            node::restore_temporarily(dir.path(), revisions, Restore::MEMORY_BYTES, fill).unwrap();
        let changes = view.events(at..=at).unwrap().flat_map(|c| c.unwrap().changes.clone());
        let text = |mvcc::Change { key, record, .. }| {
            format!("{}{}", key.escape_ascii(), record.map_or(0, |record| record.version))
        };
        changes.map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_the_result_for_each_key_remains_in_the_order_of_the_operations() {
        assert_eq!(events(&[("c", 1), ("a", 2), ("b", 0)]), "c1 a2 b0");
        assert_eq!(events(&[("a", 2), ("a", 0)]), "a0");
        assert_eq!(events(&[("a", 1), ("a", 0), ("b", 1)]), "b1");
        assert_eq!(events(&[("a", 0), ("b", 1), ("a", 1)]), "b1 a0 a1");
        assert_eq!(events(&[("a", 0), ("b", 0), ("a", 0)]), "b0 a0");
        assert_eq!(events(&[("a", 0), ("a", 1), ("a", 0)]), "a0");
    }
}
