//! Ends the watch stream of a client at the frozen source, so that the keyspace can continue it.
//!
//! Each watch could resume after its last event. But for an idle watch, that revision may be compacted, and its client would have to list
//! again. So the node sends a progress request, by which the source confirms that the stream has all events up to the last revision.
//!
//! Caveat: before 3.4.31 and 3.5.13, etcd answers at once, even if a watch is still catching up. Such a watch gets its next events within
//! 100 ms. So the answer counts only if no event follows for [`QUIET`].

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use keyspace::watch::Bookmarks;
use prost::Message as _;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest, WatchRequest, WatchResponse};

use crate::source::Requests;
use crate::time::{Clock, until};

/// See the [module](self).
pub const QUIET: Duration = Duration::from_millis(300);

/// The time limit for the confirmation. Without one, each watch resumes after its last event.
const PATIENCE: Duration = Duration::from_secs(3);

/// The id in the answer to a request for progress.
const ALL_WATCHES: i64 = -1;

pub(crate) fn encoded(request: RequestUnion) -> Bytes {
    WatchRequest { request_union: Some(request) }.encode_to_vec().into()
}

pub(crate) fn progress_request() -> Bytes {
    encoded(RequestUnion::ProgressRequest(WatchProgressRequest {}))
}

/// The revision of a response, if it answers a request for progress.
pub(crate) fn progress_of(response: &WatchResponse) -> Option<i64> {
    let is_progress = response.watch_id == ALL_WATCHES && !response.created && !response.canceled;
    if is_progress { Some(response.header?.revision) } else { None }
}

/// The handover of one watch stream. Its owner must keep reading the responses while [`Handover::run`] sends requests.
#[derive(Default)]
pub struct Handover(RefCell<State>);

#[derive(Default)]
struct State {
    has_begun: bool,
    /// The watches that the handover has cancelled at the source. For the client, they still exist.
    cancelled: BTreeSet<i64>,
    /// The revision that the source has confirmed, and when. Any other response withdraws it.
    confirmed: Option<(i64, Duration)>,
}

impl Handover {
    /// Records a response of the source. Returns whether to forward it to the client.
    pub fn received(&self, now: Duration, response: &WatchResponse) -> bool {
        let mut state = self.0.borrow_mut();
        if !state.has_begun {
            return true;
        }
        if let Some(revision) = progress_of(response) {
            state.confirmed = Some((revision, now));
            // If the client has sent a progress request too, the keyspace answers that one after the handover.
            return false;
        }

        !state.cancelled.contains(&response.watch_id)
    }

    /// Withdraws the confirmation as soon as another response begins to arrive. Reading that response may have to wait for the client or
    /// for memory.
    pub fn arriving(&self) {
        self.0.borrow_mut().confirmed = None;
    }

    /// Advances the bookmarks to `last`, the last revision of the source, if the source confirms in time that it has sent all events.
    pub async fn run(
        &self,
        clock: &impl Clock,
        requests: &dyn Requests,
        bookmarks: &RefCell<Bookmarks>,
        last: i64,
    ) {
        self.0.borrow_mut().has_begun = true;
        let ask = async {
            while self.cancel_complete(requests, bookmarks, last).await {
                let confirmed = self.0.borrow().confirmed;
                match confirmed.filter(|&(revision, _)| revision >= last) {
                    Some((_, at)) if clock.now() >= at + QUIET => {
                        return bookmarks.borrow_mut().complete_up_to(last);
                    }
                    Some(_) => {}
                    None => requests.send(progress_request()).await,
                }
                clock.sleep(QUIET / 4).await;
            }
        };
        until(clock.sleep(PATIENCE), ask).await;
    }

    /// Cancels the watches that already have all events up to `last`, because etcd ignores progress requests while a watch starts at a
    /// future revision. Returns whether any other watches remain.
    async fn cancel_complete(
        &self,
        requests: &dyn Requests,
        bookmarks: &RefCell<Bookmarks>,
        last: i64,
    ) -> bool {
        let (complete, others): (Vec<_>, Vec<_>) =
            bookmarks.borrow().watches().partition(|watch| watch.start_revision > last);
        if others.is_empty() {
            return false;
        }
        for watch_id in complete.into_iter().map(|watch| watch.watch_id) {
            let is_new = self.0.borrow_mut().cancelled.insert(watch_id);
            if is_new {
                requests
                    .send(encoded(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })))
                    .await;
            }
        }
        true
    }
}
