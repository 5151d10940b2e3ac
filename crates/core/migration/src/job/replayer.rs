//! Watches all keys of the source, and writes each revision to the copy.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::join_all;
use keyspace::replay::{Replay, Replayed};
use keyspace::{Code, Error};
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use random::Backoff;

use super::revisions::Revisions;
use super::turn::Turn;
use super::{Replica, Setback, Staleness, Stop};
use crate::handover::{encoded, progress_request};
use crate::source::{self, FIRST_KEY, MODEST_BYTES_MAX, RESPONSE_BYTES_MAX, Requests, Responses};
use crate::time::Clock;

/// The number of revisions in flight. They share the syncs of the log.
const REVISIONS_AT_ONCE: usize = 1024;

/// A larger batch of events needs a [`Turn`].
const SMALL_BATCH_BYTES: usize = 1 << 20;

/// The pauses between checks of the copy's revision. They start short, because clients are blocked while the job waits during a freeze.
const POLL: Backoff = Backoff::growing(Duration::from_millis(2), Duration::from_millis(50), 150);

/// Writes to the copy for one session.
pub(super) struct Replayer<'a, R> {
    pub(super) replica: &'a R,
    pub(super) epoch: u64,
    /// The request stream of the watch.
    pub(super) requests: Box<dyn Requests>,
    pub(super) is_quorate: bool,
    /// Whether the replay is waiting for the rate limit, and not for the source.
    pub(super) waits_for_rate: Cell<bool>,
}

impl<R: Replica> Replayer<'_, R> {
    pub(super) fn revision(&self) -> i64 {
        self.replica.view().revision().0
    }

    pub(super) async fn write(&self, change: Replayed) -> Result<(), Error> {
        self.replica.replay(Replay { epoch: self.epoch, change: Some(change) }).await
    }

    /// Replays the events until something fails.
    pub(super) async fn run(
        &self,
        clock: &impl Clock,
        responses: &mut dyn Responses,
        needs_fragments: &Cell<bool>,
    ) -> Result<(), Stop> {
        let last = self.revision();
        // etcd needs minutes to split 100,000 small events into fragments. So ask an etcd for fragments only after a response was too
        // large.
        let fragment = needs_fragments.take() || self.is_quorate;
        let watch = WatchCreateRequest {
            key: FIRST_KEY,
            range_end: FIRST_KEY,
            start_revision: last + 1,
            fragment,
            ..Default::default()
        };
        self.requests.send(encoded(RequestUnion::CreateRequest(watch))).await;
        let mut revisions = Revisions::new(last, self.is_quorate);
        let turn = Turn::new(clock, self.replica);
        let mut watch =
            Watch { responses, received: None, turn, has_fragments: fragment, needs_fragments };
        loop {
            // Release the turn, so that other jobs can have it while this job waits. But keep it if the first fragments of an incomplete
            // revision still take much memory.
            if revisions.bytes() <= SMALL_BATCH_BYTES {
                watch.turn.release();
                self.waits_for_rate.set(true);
                self.replica.pace().await;
                self.waits_for_rate.set(false);
            }
            let mut read = watch.next(revisions.bytes(), RESPONSE_BYTES_MAX).await;
            // Collect a batch. Write it even after a failure: if the source is lost, these are the last events that it will ever send.
            let outcome = loop {
                let pushed = read.and_then(|response| revisions.push(response));
                if pushed.is_err() || revisions.is_full(REVISIONS_AT_ONCE) {
                    break pushed;
                }
                // Leave a large response for the next batch. Otherwise its buffer could outlive the turn of this batch.
                match watch.next(revisions.bytes(), SMALL_BATCH_BYTES).now_or_never() {
                    Some(next) => read = next,
                    None => break Ok(()),
                }
            };
            watch.turn.limit(self.write_all(&mut revisions)).await??;
            outcome?;
        }
    }

    async fn write_all(&self, revisions: &mut Revisions) -> Result<(), Stop> {
        let all = revisions.take();
        let mut rest = &all[..];
        while !rest.is_empty() {
            let some = rest.iter().take(REVISIONS_AT_ONCE);
            let outcomes =
                join_all(some.map(|one| self.write(Replayed::Revision(one.clone())))).await;
            match &outcomes[0] {
                Ok(()) => {}
                Err(Error::RequestTooLarge) => {
                    return Err(Stop::Outdated(Staleness::RevisionTooLarge));
                }
                Err(error) => return Err(error.clone().into()),
            }
            // Retry from the first failed revision. It may only have exceeded the limit for requests in flight, or overtaken an earlier
            // one.
            rest = &rest[outcomes.iter().take_while(|outcome| outcome.is_ok()).count()..];
        }
        Ok(())
    }

    /// Waits until the copy has this revision. [`Replayer::run`] must run meanwhile.
    pub(super) async fn reach(&self, clock: &impl Clock, revision: i64) {
        let mut pause = POLL.first();
        while self.revision() < revision {
            // The last revisions of a Quorate source may have no events, so only a progress response reveals them.
            if self.is_quorate && pause == POLL.max() {
                self.requests.send(progress_request()).await;
            }
            clock.sleep(pause).await;
            pause = POLL.after(pause);
        }
    }
}

/// The responses of the watch.
struct Watch<'a, C, R: Replica> {
    responses: &'a mut dyn Responses,
    /// A response that was received, but must wait for the turn before it is decoded.
    received: Option<Bytes>,
    turn: Turn<'a, C, R>,
    has_fragments: bool,
    /// Whether the next session must ask for fragments.
    needs_fragments: &'a Cell<bool>,
}

impl<C: Clock, R: Replica> Watch<'_, C, R> {
    /// Returns the next response for a batch that has `batch_bytes` so far. If that response is larger than `bytes_max`, this waits
    /// forever, and leaves the response to a later call. It is cancel-safe: dropping the future loses nothing.
    async fn next(&mut self, batch_bytes: usize, bytes_max: usize) -> Result<WatchResponse, Stop> {
        let response = match self.received.take() {
            Some(response) => response,
            None => self.receive(bytes_max).await?,
        };
        // Short events grow thirtyfold when they are decoded, so only decoding shows whether the batch needs the turn.
        if !self.turn.is_held() {
            let room_bytes = SMALL_BATCH_BYTES.saturating_sub(batch_bytes + response.len());
            match source::decode(&response, room_bytes) {
                Err(error) if error.has_code(Code::ResourceExhausted) => {}
                decoded => return Ok(decoded?),
            }
            self.received = Some(response.clone());
            self.turn.take().await?;
            self.received = None;
        }
        match source::decode(&response, RESPONSE_BYTES_MAX) {
            // For so many events, a snapshot is faster than fragments.
            Err(error) if error.has_code(Code::ResourceExhausted) => {
                Err(Stop::Outdated(Staleness::RevisionTooLarge))
            }
            decoded => Ok(decoded?),
        }
    }

    async fn receive(&mut self, bytes_max: usize) -> Result<Bytes, Stop> {
        let len = self.turn.limit(self.responses.next_len()).await?;
        let len = self.of_source(len)?;
        if len > RESPONSE_BYTES_MAX {
            if self.has_fragments {
                return Err(Stop::Outdated(Staleness::RevisionTooLarge));
            }
            self.needs_fragments.set(true);
            return Err(Stop::Failed(Setback::NeedsFragments));
        }
        if len > bytes_max {
            return std::future::pending().await;
        }
        if len > MODEST_BYTES_MAX {
            self.turn.take().await?;
        }
        let response = self.turn.limit(self.responses.next()).await;
        // The response did not arrive within the turn. Fragments are smaller, and may arrive in time.
        if response.is_err() {
            self.needs_fragments.set(true);
        }
        self.of_source(response?)
    }

    /// Unwraps a result of the stream. If the source's own size limit has refused a response, the next session asks for fragments.
    fn of_source<T>(&self, result: Result<Option<T>, source::CallError>) -> Result<T, Stop> {
        if result.as_ref().is_err_and(|error| error.has_code(Code::ResourceExhausted)) {
            self.needs_fragments.set(true);
        }
        Ok(result?.ok_or_else(source::ended)?)
    }
}
