//! Compares all keys of both sides, while the source writes and compacts.
//!
//! Both sides read each page at the same revision, but later pages use later revisions, because a single one could be compacted before the
//! last page. That suffices, because the replay keeps equal keys equal. The copy chooses the end of each page, so the source never counts
//! or returns much more than one page.

use bytes::Bytes;
use keyspace::Error;
use mvcc::{KeySpan, View, shown_key};
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::method::kv;
use proto::mvccpb::KeyValue;

use super::member::Member;
use super::{Divergence, Staleness, Stop};
use crate::source::FIRST_KEY;
use crate::time::Clock;

/// A page ends after this number of keys, or this size.
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 1 << 20;

/// The progress of a comparison.
pub(super) struct Comparison {
    /// The first key of the next page; `None` at the end.
    next: Option<Bytes>,
    /// The number of equal keys.
    pub(super) keys: usize,
}

impl Comparison {
    pub(super) fn new() -> Self {
        Self { next: Some(FIRST_KEY), keys: 0 }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.next.is_none()
    }

    /// Compares the next page at the revision of `copy`. Returns false if the source has already compacted that revision.
    pub(super) async fn advance(
        &mut self,
        member: &Member<'_, impl Clock>,
        copy: View,
    ) -> Result<bool, Stop> {
        let start = self.next.clone().expect("the comparison is not complete");
        let revision = copy.revision().0;
        let (own, end) = page(copy, start.clone())?;
        let request = pb::RangeRequest {
            key: start,
            range_end: end.clone().unwrap_or(FIRST_KEY),
            limit: i64::try_from(own.len() + 1).expect("a page is short"),
            revision,
            ..Default::default()
        };
        let theirs = match member.call::<pb::RangeResponse>(kv::RANGE, &request).await {
            Err(error) if error.is(&Error::Compacted) => return Ok(false),
            response => response?.kvs,
        };
        let equal = own.iter().zip(&theirs).take_while(|(own, theirs)| own == theirs).count();
        if let Some(key) =
            own.get(equal).into_iter().chain(theirs.get(equal)).map(|kv| &kv.key).min()
        {
            let key = shown_key(key);
            return Err(Stop::Outdated(Staleness::KeyDiffers { key, revision }));
        }
        self.keys += equal;
        self.next = end;
        Ok(true)
    }
}

/// Checks that the source has the same version as the copy of a key that changed in the copy's last revision (M9). Succeeds without a check
/// if the source has compacted that revision.
pub(super) async fn last_change(member: &Member<'_, impl Clock>, copy: View) -> Result<(), Stop> {
    let revision = copy.revision();
    let last = copy
        .events(revision..=revision)
        .and_then(|mut commits| commits.next().transpose())
        .map_err(Error::from)?;
    let Some(key) = last.and_then(|commit| Some(commit.changes.first()?.key.clone())) else {
        return Ok(());
    };
    let own = copy.get(&key, revision).map_err(Error::from)?.map(|record| record.encoded);
    let request = pb::RangeRequest { key: key.clone(), revision: revision.0, ..Default::default() };
    let theirs = match member.call::<pb::RangeResponse>(kv::RANGE, &request).await {
        Err(error) if error.is(&Error::Compacted) => return Ok(()),
        response => response?.kvs.first().map(|kv| Bytes::from(kv.encode_to_vec())),
    };
    if own == theirs {
        return Ok(());
    }
    Err(Stop::Replaced(Divergence::KeyDiffers { key: shown_key(&key), revision: revision.0 }))
}

/// Returns one page of keys from `start` on, and the first key of the next page, if there is one.
fn page(copy: View, start: Bytes) -> Result<(Vec<KeyValue>, Option<Bytes>), Error> {
    let mut found = Vec::new();
    let mut bytes = 0;
    for record in copy.scan(&KeySpan { start, end: None }, copy.revision())? {
        let record = record?;
        if found.len() >= PAGE_KEYS || bytes >= PAGE_BYTES {
            return Ok((found, Some(record.key())));
        }
        bytes += record.encoded.len();
        found.push(
            KeyValue::decode(record.encoded).map_err(|error| Error::Storage(error.to_string()))?,
        );
    }
    Ok((found, None))
}
