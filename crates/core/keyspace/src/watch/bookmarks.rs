//! The state of a watch stream as its client knows it, so that another hub can continue the stream.
//!
//! A hub returns the [`Bookmarks`] of a stream that it gives up. A node that forwards a stream keeps them up to date from the
//! messages that it passes on, because the other hub may end at any time. This needs no events: no header has a higher revision
//! than its watcher has received.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};

use super::message::NO_WATCH;

/// The ID of a progress notification that is only for the node which forwards the stream. No watch can have it.
pub(super) const FOR_BOOKMARKS: i64 = i64::MIN;

/// The maximum number of requests without a response.
const UNANSWERED_MAX: usize = 1024;

/// The memory of a watch or a request, without its keys.
const ENTRY_BYTES: usize = 256;

/// A `WatchResponse` without its events, which the decoder skips.
#[derive(Clone, PartialEq, Message)]
struct Head {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(int64, tag = "2")]
    watch_id: i64,
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(bool, tag = "7")]
    fragment: bool,
}

/// The watches of a stream with the next revision that each needs, and the requests that no hub has answered.
#[derive(Debug, Default)]
pub struct Bookmarks {
    /// Each watch, and the value of `progress.0` when it was created.
    watches: BTreeMap<i64, (WatchCreateRequest, u64)>,
    /// The number of notifications for the whole stream, and the revision of the last one.
    progress: (u64, i64),
    /// The header with the highest revision.
    newest: ResponseHeader,
    next_id: i64,
    unanswered: VecDeque<RequestUnion>,
    is_within_response: bool,
    bytes: usize,
}

fn bytes_of(create: &WatchCreateRequest) -> usize {
    ENTRY_BYTES + create.key.len() + create.range_end.len()
}

fn is_create(request: &RequestUnion) -> bool {
    matches!(request, RequestUnion::CreateRequest(_))
}

impl Bookmarks {
    pub(super) fn new(
        newest: ResponseHeader,
        next_id: i64,
        watches: impl Iterator<Item = WatchCreateRequest>,
    ) -> Self {
        let watches: BTreeMap<_, _> = watches.map(|watch| (watch.watch_id, (watch, 0))).collect();
        let bytes = watches.values().map(|(watch, _)| bytes_of(watch)).sum();
        Self { watches, newest, next_id, bytes, ..Self::default() }
    }

    /// The watches for [`Hub::adopt`](super::Hub::adopt). Each begins at the next revision that it needs.
    pub fn watches(&self) -> impl ExactSizeIterator<Item = WatchCreateRequest> {
        self.watches.values().map(|(watch, created_at)| {
            let progress = if *created_at < self.progress.0 { self.progress.1 } else { 0 };
            let start_revision = watch.start_revision.max(progress.saturating_add(1));
            WatchCreateRequest { start_revision, ..watch.clone() }
        })
    }

    /// The lowest ID that a hub may still assign.
    #[must_use]
    pub fn next_id(&self) -> i64 {
        self.next_id
    }

    /// Removes the requests that the next hub must receive, in order.
    pub fn take_unanswered(&mut self) -> VecDeque<WatchRequest> {
        self.bytes = self.watches.values().map(|(watch, _)| bytes_of(watch)).sum();
        self.unanswered.drain(..).map(|one| WatchRequest { request_union: Some(one) }).collect()
    }

    /// False while the client has only some fragments of a response. Another hub would send them again.
    #[must_use]
    pub fn can_continue(&self) -> bool {
        !self.is_within_response
    }

    /// Whether further requests must wait for responses.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.unanswered.len() >= UNANSWERED_MAX
    }

    /// The approximate memory.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The last notifications before a stream ends, for the watches that have asked for notifications. Their clients then do not
    /// resume at an old revision, which may be compacted.
    pub fn last_progress(&self) -> impl Iterator<Item = WatchResponse> {
        let has_begun =
            |watch: &WatchCreateRequest| watch.start_revision - 1 <= self.newest.revision;
        let watches = self.watches().filter(|watch| watch.progress_notify && self.can_continue());
        watches.filter(has_begun).map(|watch| WatchResponse {
            header: Some(ResponseHeader { revision: watch.start_revision - 1, ..self.newest }),
            watch_id: watch.watch_id,
            ..WatchResponse::default()
        })
    }

    /// Notes a request that goes to the hub.
    pub fn sent(&mut self, request: WatchRequest) {
        let Some(request) = request.request_union else { return };
        let after_creates = self.unanswered.iter().rev().take_while(|other| !is_create(other));
        let may_be_answered = match &request {
            RequestUnion::CreateRequest(create) => {
                self.bytes += bytes_of(create);
                true
            }
            _ if after_creates.clone().any(|other| *other == request) => false,
            RequestUnion::CancelRequest(cancel) => {
                self.watches.contains_key(&cancel.watch_id)
                    || after_creates.count() < self.unanswered.len()
            }
            RequestUnion::ProgressRequest(_) => true,
        };
        self.unanswered.extend(may_be_answered.then_some(request));
    }

    /// Notes an encoded response of the hub. Returns whether the client must receive it, or `None` if it is invalid.
    pub fn received(&mut self, response: Bytes) -> Option<bool> {
        self.note(Head::decode(response).ok()?)
    }

    /// Like [`Bookmarks::received`], for a response of etcd. Its headers can be ahead of a watcher that catches up, so only the
    /// events count.
    pub fn received_from_etcd(&mut self, response: &WatchResponse) -> Option<bool> {
        let &WatchResponse { header, watch_id, created, canceled, fragment, .. } = response;
        let mut header = header?;
        let begins_now = |request: &RequestUnion| matches!(request, RequestUnion::CreateRequest(create) if create.start_revision == 0);
        if !(created && self.unanswered.iter().find(|one| is_create(one)).is_some_and(begins_now)) {
            let last = response.events.last().and_then(|event| event.kv.as_ref());
            header.revision = last.map_or(0, |kv| kv.mod_revision);
        }
        self.note(Head { header: Some(header), watch_id, created, canceled, fragment })
    }

    /// All watches have received their events up to this revision.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn complete_up_to(&mut self, revision: i64) {
        // A hub that lags knows less than the previous one. Its revision may still be new to the watches that were created since.
        let goes_back = revision < self.progress.1;
        // broken BookmarksFollowLaggingHub: let goes_back = false;
        if goes_back {
            self.watches =
                self.watches().map(|watch| (watch.watch_id, (watch, self.progress.0))).collect();
        }
        self.progress = (self.progress.0 + 1, revision);
    }

    fn note(&mut self, head: Head) -> Option<bool> {
        let Head { header, watch_id, created, canceled, fragment } = head;
        let header = header?;
        let next = header.revision.checked_add(1)?;
        self.is_within_response = fragment;
        if header.revision >= self.newest.revision {
            self.newest = header;
        }
        if created {
            // A hub answers in order, so it has ignored the requests before this one.
            let at = self.unanswered.iter().position(is_create)?;
            let Some(RequestUnion::CreateRequest(create)) =
                self.unanswered.drain(..=at).next_back()
            else {
                return None;
            };
            if canceled {
                self.bytes -= bytes_of(&create);
            } else {
                self.next_id =
                    if create.watch_id == 0 { watch_id.checked_add(1)? } else { self.next_id };
                let start_revision = create.start_revision.max(next);
                let watch = WatchCreateRequest { watch_id, start_revision, ..create };
                self.watches.insert(watch_id, (watch, self.progress.0));
            }
            self.forget_answered(false);
        } else if canceled {
            self.bytes -= self.watches.remove(&watch_id).map_or(0, |(watch, _)| bytes_of(&watch));
            self.forget_answered(false);
        } else if let Some((watch, _)) = self.watches.get_mut(&watch_id) {
            watch.start_revision = watch.start_revision.max(if fragment { 0 } else { next });
        } else {
            self.complete_up_to(header.revision);
            self.forget_answered(watch_id == NO_WATCH);
            return Some(watch_id != FOR_BOOKMARKS);
        }
        Some(true)
    }

    /// Removes the requests before the next creation that will get no further response.
    fn forget_answered(&mut self, is_progress: bool) {
        let mut is_first_part = true;
        self.unanswered.retain(|request| {
            is_first_part &= !is_create(request);
            match request {
                RequestUnion::CancelRequest(cancel) if is_first_part => {
                    self.watches.contains_key(&cancel.watch_id)
                }
                _ => !(is_first_part && is_progress),
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest};

    use super::*;

    fn request(request: RequestUnion) -> WatchRequest {
        WatchRequest { request_union: Some(request) }
    }

    fn create(start_revision: i64) -> WatchRequest {
        let create =
            WatchCreateRequest { start_revision, progress_notify: true, ..Default::default() };
        request(RequestUnion::CreateRequest(create))
    }

    fn cancel(watch_id: i64) -> WatchRequest {
        request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }))
    }

    fn receive(marks: &mut Bookmarks, revision: i64, response: WatchResponse) -> Option<bool> {
        let header = Some(ResponseHeader { revision, ..Default::default() });
        marks.received(WatchResponse { header, ..response }.encode_to_vec().into())
    }

    fn of(watch_id: i64) -> WatchResponse {
        WatchResponse { watch_id, ..Default::default() }
    }

    fn starts(marks: &Bookmarks) -> Vec<(i64, i64)> {
        marks.watches().map(|watch| (watch.watch_id, watch.start_revision)).collect()
    }

    #[test]
    fn each_watch_continues_after_its_last_header() {
        let mut marks = Bookmarks::default();
        [0, 3, 50].into_iter().for_each(|start| marks.sent(create(start)));
        receive(&mut marks, 10, WatchResponse { created: true, ..of(0) });
        assert_eq!(receive(&mut marks, 12, of(FOR_BOOKMARKS)), Some(false));
        receive(&mut marks, 2, WatchResponse { created: true, ..of(1) });
        receive(&mut marks, 12, WatchResponse { created: true, ..of(2) });
        assert_eq!((starts(&marks), marks.next_id()), (vec![(0, 13), (1, 3), (2, 50)], 3));
        receive(&mut marks, 7, WatchResponse { fragment: true, ..of(1) });
        assert!(!marks.can_continue());
        receive(&mut marks, 7, of(1));
        let told = marks.last_progress().map(|one| (one.watch_id, one.header.unwrap().revision));
        assert_eq!(told.collect::<Vec<_>>(), [(0, 12), (1, 7)]);
    }

    #[test]
    fn a_lagging_hub_moves_no_bookmark_back() {
        let mut marks = Bookmarks::default();
        marks.sent(create(0));
        receive(&mut marks, 2, WatchResponse { created: true, ..of(0) });
        receive(&mut marks, 12, of(NO_WATCH));
        marks.sent(create(3));
        receive(&mut marks, 2, WatchResponse { created: true, ..of(1) });
        receive(&mut marks, 5, of(FOR_BOOKMARKS));
        assert_eq!(starts(&marks), [(0, 13), (1, 6)]);
    }

    #[test]
    fn only_requests_that_may_get_a_response_are_kept() {
        let (mut marks, progress) =
            (Bookmarks::default(), RequestUnion::ProgressRequest(WatchProgressRequest {}));
        for one in [
            cancel(9),
            create(0),
            cancel(0),
            cancel(8),
            request(progress.clone()),
            request(progress.clone()),
        ] {
            marks.sent(one);
        }
        marks.sent(create(5));
        receive(&mut marks, 10, WatchResponse { created: true, ..of(0) });
        assert_eq!(marks.unanswered.len(), 3);
        receive(&mut marks, 10, WatchResponse { canceled: true, ..of(0) });
        assert_eq!(marks.take_unanswered(), [request(progress), create(5)]);
        assert_eq!((starts(&marks), marks.bytes()), (Vec::new(), 0));
        assert_eq!(receive(&mut marks, 10, WatchResponse { created: true, ..of(1) }), None);
    }
}
