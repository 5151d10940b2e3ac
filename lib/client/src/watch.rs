//! Watches that survive broken connections without lost or duplicate events.
//!
//! A [`Watcher`] stores the revision at which it must continue. If a stream ends, it opens a new one on the next
//! healthy endpoint and starts it at this revision. The revision changes by three rules:
//!
//! 1. A watch without a start revision continues after the revision in the header of the response that created it. If
//!    the stream breaks right after this response, the new stream still returns all events since then.
//! 2. After a batch of events, the watch continues after the revision of the last event. A server never splits the
//!    events of one revision, except into *fragments* on request. The watcher collects all fragments before it returns
//!    the batch, so it can repeat the revision if the stream breaks between two fragments.
//! 3. After a progress notification with the id of this watch, it continues after the revision in the header. Responses
//!    to explicit progress requests have the id -1 and do not change the revision: etcd before 3.4.25 and 3.5.8 may
//!    send them before earlier events (etcd-io/etcd#15220).
//!
//! Only the server can end a watch: because the revision has been compacted, or because it rejects the watch.

use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::mvccpb;

use crate::error::{Failure, FailureClass, Status, classify};
use crate::grpc::{Requests, Responses};
use crate::kv::{prefix_end, ranges};
use crate::pool::Client;

/// The keys to watch, the start revision, and filters.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Watch(pub pb::WatchCreateRequest);

fn range_start(key: Bytes) -> Bytes {
    if key.is_empty() { Bytes::from_static(b"\0") } else { key }
}
ranges!(Watch);

impl Watch {
    /// Starts at this revision, including its events. Without this call, the watch starts with the next revision.
    #[must_use]
    pub fn from_revision(mut self, revision: i64) -> Self {
        self.0.start_revision = revision;
        self
    }

    /// Returns the previous version with each event.
    #[must_use]
    pub fn prev_kv(mut self) -> Self {
        self.0.prev_kv = true;
        self
    }

    /// Requests batches without events from time to time. They report the progress of the watch.
    #[must_use]
    pub fn progress_notify(mut self) -> Self {
        self.0.progress_notify = true;
        self
    }

    /// Lets the server split batches of more than 2 MiB into several messages, if it limits their size.
    #[must_use]
    pub fn fragment(mut self) -> Self {
        self.0.fragment = true;
        self
    }

    /// Excludes puts.
    #[must_use]
    pub fn without_puts(mut self) -> Self {
        self.0.filters.push(pb::watch_create_request::FilterType::Noput.into());
        self
    }

    /// Excludes deletions.
    #[must_use]
    pub fn without_deletes(mut self) -> Self {
        self.0.filters.push(pb::watch_create_request::FilterType::Nodelete.into());
        self
    }
}

/// All events of one or more revisions, in order. A batch without events reports the progress in its header.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Batch {
    /// The header of the response.
    pub header: pb::ResponseHeader,
    /// The events, ordered by revision and by their position in the transaction.
    pub events: Vec<mvccpb::Event>,
}

/// Why a watch has ended. It cannot continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The next revision has been compacted. Read the current state, and start a new watch at its revision.
    #[error(
        "etcdserver: mvcc: required revision has been compacted (compacted at {compact_revision})"
    )]
    Compacted {
        /// The oldest revision that can be watched.
        compact_revision: i64,
    },
    /// The server canceled the watch.
    #[error("watch canceled by the server: {0}")]
    Canceled(String),
    /// The server rejected the stream.
    #[error("{0}")]
    Rejected(Status),
    /// The server's response violates the protocol.
    #[error("invalid response: {0}")]
    Malformed(String),
}

/// A running watch. The module's documentation describes its guarantees.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    request: pb::WatchCreateRequest,
    progress: Progress,
    stream: Option<Stream>,
    /// The number of failed attempts to open a stream since the last message.
    failures: u32,
}

#[derive(Debug)]
struct Stream {
    requests: Requests<pb::WatchRequest>,
    responses: Responses<pb::WatchResponse>,
    watch_id: i64,
}

/// The progress of the watch, independent of its stream. It implements the rules in the module's documentation.
#[derive(Debug, Default)]
struct Progress {
    /// The revision at which to continue, if it is known.
    next_revision: Option<i64>,
    /// The fragments of an incomplete batch.
    fragments: Vec<mvccpb::Event>,
}

impl Progress {
    /// Processes a response with events or progress. `own_id` states whether the response has the id of this watch.
    /// Returns a batch if it is complete.
    fn advance(&mut self, response: pb::WatchResponse, own_id: bool) -> Option<Batch> {
        let header = response.header.unwrap_or_default();
        let from = self.next_revision.unwrap_or(0);
        let fresh = |event: &mvccpb::Event| revision_of(event) >= from;
        self.fragments.extend(response.events.into_iter().filter(fresh));
        if response.fragment {
            return None;
        }
        let events = std::mem::take(&mut self.fragments);
        let reached = match events.last() {
            Some(last) => Some(revision_of(last)),
            None if own_id => Some(header.revision),
            None => None,
        };
        if let Some(reached) = reached {
            self.next_revision = Some(from.max(reached + 1));
        }
        Some(Batch { header, events })
    }

    /// Discards an incomplete batch after the stream has ended. The next stream returns it again.
    fn stream_lost(&mut self) {
        self.fragments.clear();
    }

    /// Processes the response that confirmed the watch.
    fn created(&mut self, header: pb::ResponseHeader) {
        self.next_revision.get_or_insert(header.revision + 1);
    }
}

fn revision_of(event: &mvccpb::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl Client {
    /// Starts a watch and waits until a member has confirmed it. It retries for as long as no member can be reached.
    ///
    /// # Errors
    /// [`WatchError`] if the server rejects the watch permanently.
    pub async fn watch(&self, watch: Watch) -> Result<Watcher, WatchError> {
        let from = Some(watch.0.start_revision).filter(|revision| *revision != 0);
        let mut watcher = Watcher {
            client: self.clone(),
            request: watch.0,
            progress: Progress { next_revision: from, fragments: Vec::new() },
            stream: None,
            failures: 0,
        };
        watcher.reopen().await?;
        Ok(watcher)
    }

    /// Waits until the watch has an event after `revision`, or may have missed one because of a compaction. The caller then
    /// reads the keys again. This is like a watch of ZooKeeper, which fires once.
    ///
    /// # Errors
    /// If the server rejects or cancels the watch.
    pub async fn changed_after(&self, watch: Watch, revision: i64) -> Result<(), WatchError> {
        let first_event = async {
            let mut watcher = self.watch(watch.from_revision(revision + 1)).await?;
            while watcher.next().await?.events.is_empty() {}
            Ok(())
        };
        match first_event.await {
            Err(WatchError::Compacted { .. }) => Ok(()),
            outcome => outcome,
        }
    }

    /// Opens a stream for watches without reconnecting. The caller sends and receives the messages of the protocol. Use
    /// it for many watches on one stream, or for measurements.
    ///
    /// # Errors
    /// [`crate::Error`] if no endpoint accepts the stream.
    pub async fn watch_stream(
        &self,
        first: pb::WatchCreateRequest,
    ) -> crate::Result<(Requests<pb::WatchRequest>, Responses<pb::WatchResponse>)> {
        let first = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(first)) };
        self.open_stream(proto::method::watch::WATCH, &first)
            .await
            .map_err(|failure| crate::pool::call_error(failure, crate::pool::Safety::Read))
    }
}

impl Watcher {
    /// Returns the next batch. It reconnects after failures, without a time limit.
    ///
    /// Cancel safe: no event is lost if the future is dropped.
    ///
    /// # Errors
    /// [`WatchError`]; the watch has ended.
    pub async fn next(&mut self) -> Result<Batch, WatchError> {
        loop {
            let Some(stream) = &mut self.stream else {
                self.reopen().await?;
                continue;
            };
            let response = match stream.responses.message().await {
                Ok(Some(response)) => response,
                Ok(None) => {
                    self.lost(&Failure::Lost("the stream ended".into()))?;
                    continue;
                }
                Err(failure) => {
                    self.lost(&failure)?;
                    continue;
                }
            };
            self.failures = 0;
            let own_id = response.watch_id == stream.watch_id;
            if response.canceled {
                return Err(canceled(&response));
            }
            if let Some(batch) = self.progress.advance(response, own_id) {
                return Ok(batch);
            }
        }
    }

    /// The revision at which the watch would continue. All events before it have been returned.
    pub fn next_revision(&self) -> Option<i64> {
        self.progress.next_revision
    }

    /// Requests a progress notification: a batch without events, which the server sends after all earlier events.
    pub async fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            let union = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
            stream.requests.send(&pb::WatchRequest { request_union: Some(union) }).await;
        }
    }

    fn lost(&mut self, failure: &Failure) -> Result<(), WatchError> {
        self.stream = None;
        self.progress.stream_lost();
        permanent_error(failure).map_or(Ok(()), Err)
    }

    /// Opens a stream at the next revision, and retries until this succeeds.
    async fn reopen(&mut self) -> Result<(), WatchError> {
        loop {
            if self.failures > 0 {
                let wait: Duration = self.client.config().backoff(self.failures);
                tokio::time::sleep(wait).await;
            }
            match self.open_once().await {
                Ok(opened) => {
                    self.stream = Some(opened?);
                    return Ok(());
                }
                Err(failure) => {
                    self.failures = self.failures.saturating_add(1);
                    if let Some(error) = permanent_error(&failure) {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn open_once(&mut self) -> Result<Result<Stream, WatchError>, Failure> {
        let mut request = self.request.clone();
        request.start_revision = self.progress.next_revision.unwrap_or(0);
        let union = RequestUnion::CreateRequest(request);
        let first = pb::WatchRequest { request_union: Some(union) };
        let path = proto::method::watch::WATCH;
        let (requests, mut responses) =
            self.client.open_stream::<_, pb::WatchResponse>(path, &first).await?;
        let limit = self.client.config().read_attempt_timeout;
        let created = tokio::time::timeout(limit, responses.message())
            .await
            .unwrap_or(Err(Failure::TimedOut))?
            .ok_or_else(|| Failure::Lost("the stream ended at once".into()))?;
        if let Some(failure) = crate::user::rejected_token(&created.cancel_reason) {
            self.client.stream_failed(&failure).await;
            return Err(failure);
        }
        if created.canceled {
            return Ok(Err(canceled(&created)));
        }
        if !created.created {
            return Err(Failure::Malformed("the first response does not confirm the watch".into()));
        }
        self.progress.created(created.header.unwrap_or_default());
        Ok(Ok(Stream { requests, responses, watch_id: created.watch_id }))
    }
}

fn permanent_error(failure: &Failure) -> Option<WatchError> {
    match (classify(failure), failure) {
        (FailureClass::Final, Failure::Status(status))
        | (
            FailureClass::Final | FailureClass::AmbiguousFinal,
            Failure::Http(status) | Failure::Reset(status),
        ) => Some(WatchError::Rejected(status.clone())),
        (_, Failure::Malformed(text)) => Some(WatchError::Malformed(text.clone())),
        _ => None,
    }
}

fn canceled(response: &pb::WatchResponse) -> WatchError {
    match response.compact_revision {
        0 => WatchError::Canceled(response.cancel_reason.clone()),
        compact_revision => WatchError::Compacted { compact_revision },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(revision: i64, events: &[i64]) -> pb::WatchResponse {
        let event = |revision: &i64| mvccpb::Event {
            kv: Some(mvccpb::KeyValue { mod_revision: *revision, ..Default::default() }),
            ..Default::default()
        };
        pb::WatchResponse {
            header: Some(pb::ResponseHeader { revision, ..Default::default() }),
            events: events.iter().map(event).collect(),
            ..Default::default()
        }
    }

    fn revisions(batch: &Batch) -> Vec<i64> {
        batch.events.iter().map(revision_of).collect()
    }

    #[test]
    fn a_watch_without_start_revision_continues_after_the_first_header() {
        let mut progress = Progress::default();
        progress.created(pb::ResponseHeader { revision: 7, ..Default::default() });
        assert_eq!(progress.next_revision, Some(8));
        // Another member confirms the watch after a reconnect. The watch still continues at its next revision.
        progress.created(pb::ResponseHeader { revision: 99, ..Default::default() });
        assert_eq!(progress.next_revision, Some(8));
    }

    #[test]
    fn events_advance_to_their_last_revision_not_to_the_header() {
        let mut progress = Progress { next_revision: Some(5), ..Default::default() };
        let batch = progress.advance(response(20, &[5, 5, 8]), true).unwrap();
        assert_eq!(revisions(&batch), [5, 5, 8]);
        assert_eq!(progress.next_revision, Some(9));
    }

    #[test]
    fn delivered_events_are_not_delivered_again() {
        let mut progress = Progress { next_revision: Some(6), ..Default::default() };
        let batch = progress.advance(response(8, &[4, 5, 6, 7]), true).unwrap();
        assert_eq!(revisions(&batch), [6, 7]);
    }

    #[test]
    fn incomplete_batches_are_requested_again() {
        let mut progress = Progress { next_revision: Some(5), ..Default::default() };
        let first = pb::WatchResponse { fragment: true, ..response(5, &[5, 5]) };
        assert_eq!(progress.advance(first.clone(), true), None);
        assert_eq!(progress.next_revision, Some(5));
        progress.stream_lost();
        assert_eq!(progress.advance(first, true), None);
        let batch = progress.advance(response(5, &[5]), true).unwrap();
        assert_eq!(revisions(&batch), [5, 5, 5]);
        assert_eq!(progress.next_revision, Some(6));
    }

    #[test]
    fn only_progress_with_the_own_id_advances_the_watch() {
        let mut progress = Progress { next_revision: Some(5), ..Default::default() };
        let other = progress.advance(response(30, &[]), false).unwrap();
        assert!(other.events.is_empty());
        assert_eq!(progress.next_revision, Some(5));
        progress.advance(response(30, &[]), true).unwrap();
        assert_eq!(progress.next_revision, Some(31));
        progress.advance(response(20, &[]), true).unwrap();
        assert_eq!(progress.next_revision, Some(31), "the revision never decreases");
    }
}
