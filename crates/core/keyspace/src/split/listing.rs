//! Collects the response to one Range request from the data ranges (R4).
//!
//! For example, a client wants the first 10 keys of a span that covers four ranges. The first range has 4. The second is asked
//! for 7, because one more shows that the list continues. The other two only count their keys, at the same time.

use std::ops::Range;

use bytes::Bytes;
use mvcc::Revision;
use prost::Message as _;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::mvccpb::KeyValue;
use proto::{etcdserverpb as pb, wire};

use super::RangeId;
use super::merge::{merge, partial};
use super::pages::KeysPage;
use super::query::{Query, QueryKind};
use super::read::{Keep, SequencerState};
use crate::RangeStream;
use crate::error::Error;
use crate::kv::range::keys_read_max;

/// One Range request in progress.
pub(super) struct Listing {
    request: pb::RangeRequest,
    /// The positions of the ranges that are not complete, and the first key that no page has covered.
    places: Range<usize>,
    next: Bytes,
    /// The number of records that have arrived, and how many of them have left as parts of a stream.
    received: usize,
    streamed: usize,
    /// The first key after those parts.
    unsent: Bytes,
    pub(super) kvs: Vec<Bytes>,
    count: i64,
}

impl Listing {
    pub(super) fn new(request: &pb::RangeRequest, at: Revision, places: Range<usize>) -> Self {
        let next = request.key.clone();
        let request = pb::RangeRequest { revision: at.0, ..request.clone() };
        Self {
            request,
            places,
            unsent: next.clone(),
            next,
            received: 0,
            streamed: 0,
            kvs: Vec::new(),
            count: 0,
        }
    }

    /// Counts the records that a stream has sent before the first key of the request.
    pub(super) fn add_sent(&mut self, count: i64) {
        let sent = usize::try_from(count).unwrap_or(0);
        self.received = sent;
        self.streamed = sent;
        self.count = count;
    }

    pub(super) fn rest(&self, newest: Revision) -> RangeStream {
        let request = pb::RangeRequest { key: self.unsent.clone(), ..self.request.clone() };
        RangeStream::after(request, newest, self.streamed, usize::MAX)
    }

    /// The number of records that the response may still need.
    fn wanted(&self) -> usize {
        keys_read_max(&self.request).saturating_sub(self.received)
    }

    /// The next queries, once all earlier ones are answered. The list is empty if the listing is complete.
    pub(super) fn queries(&mut self, sequencer: &SequencerState) -> Vec<(RangeId, Query)> {
        if self.places.is_empty() {
            return Vec::new();
        }
        let wanted = self.wanted();
        let mut request = partial(&self.request);
        request.count_only = wanted == 0;
        if keys_read_max(&self.request) < usize::MAX {
            request.limit = i64::try_from(wanted).unwrap_or(i64::MAX);
        }
        let query = |place: usize| {
            // A later range gets the same span for each page of the client, so it finds its count in the cache.
            let key = (&self.next).max(&sequencer.layout.ranges()[place].start).clone();
            sequencer.query(
                place,
                request.revision,
                QueryKind::Keys(pb::RangeRequest { key, ..request.clone() }),
            )
        };
        if wanted == 0 {
            // Counts do not depend on each other, so all remaining ranges work at the same time.
            return self.places.by_ref().filter_map(query).collect();
        }
        // The limit for a range depends on the ranges before it, so this asks only the first range with keys.
        while !self.places.is_empty() {
            if let Some(first) = query(self.places.start) {
                return vec![first];
            }
            self.places.start += 1;
        }
        Vec::new()
    }

    pub(super) fn receive(&mut self, page: KeysPage, keep: Keep<'_>) {
        self.count = self.count.saturating_add(page.count);
        self.received += page.kvs.len();
        self.kvs.extend(page.kvs.into_iter().filter(|kv| keep(kv.len())));
        if page.next.is_empty() {
            self.places.next();
        } else {
            self.next = page.next;
        }
    }

    /// Whether the records arrive in the order of the response.
    pub(super) fn is_in_order(&self) -> bool {
        self.request.sort_target() == SortTarget::Key
            && self.request.sort_order() != SortOrder::Descend
    }

    /// Whether [`Listing::take_part`] has records, and others may follow.
    pub(super) fn has_part(&self) -> bool {
        self.kvs.len() > 1 && self.wanted() > 0 && !self.places.is_empty()
    }

    /// Returns all records but the newest one. That one may be the last record of the stream, which must be sent together with the header,
    /// `more` and `count`, as in etcd. Kubernetes stops reading when it has the keys of its page.
    pub(super) fn take_part(&mut self) -> wire::RangeResponse {
        assert!(self.is_in_order(), "R4: a sorted read needs the records of all ranges");
        let newest = self.kvs.split_off(self.kvs.len() - 1);
        let kvs = std::mem::replace(&mut self.kvs, newest);
        self.streamed += kvs.len();
        if let Some(last) = kvs.last()
            && let Ok(last) = KeyValue::decode(last.clone())
        {
            self.unsent = crate::kv::stream::after(&last.key);
        }
        wire::RangeResponse { kvs, ..Default::default() }
    }

    /// The response without its header, and without the parts that were taken.
    pub(super) fn respond(&mut self) -> Result<wire::RangeResponse, Error> {
        let mut all = wire::RangeResponse {
            kvs: std::mem::take(&mut self.kvs),
            count: self.count,
            ..Default::default()
        };
        if !self.is_in_order() {
            return merge(&self.request, [all]);
        }
        if let Some(limit) = usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0) {
            all.more = self.received > limit;
            all.kvs.truncate(limit.saturating_sub(self.streamed));
        }
        Ok(all)
    }
}
