//! Batches linearizable reads, so that many of them share one ReadIndex request (Raft thesis §6.4).
//!
//! A ReadIndex request must pass through the shard of its keyspace, and on a follower also through the leader. Its
//! result is valid for all reads that started before it. So while a request is in progress, new reads wait. Then a
//! single request is sent for all of them. etcd does the same (`linearizableReadLoop`). With hundreds of clients, a
//! linearizable read costs only a little more than a serializable one.
//!
//! Caveat: a read that starts just after a request was sent has to wait for this request and for the next one, so it
//! takes nearly twice as long as necessary. Several concurrent requests would avoid this, but each would serve fewer
//! reads.
//!
//! # Stale reads
//!
//! A client may accept a response that lacks the writes of a short time, its *staleness*. After a successful ReadIndex
//! request, this node has applied all writes that were acknowledged before it sent the request. So the time since
//! then is an upper bound for the staleness of its state, even after a change of the leader. The node uses only its
//! own clock.
//!
//! | this time, relative to the client's limit | the read |
//! |---|---|
//! | at most half | uses the local state |
//! | more than half | uses the local state, and starts a ReadIndex request, so that later reads need not wait |
//! | more than the limit | is linearizable |
//!
//! `INVARIANT:` A stale read contains every write that was acknowledged at least its staleness before the read began.

use std::cell::{Cell, OnceCell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use keyspace::Error;
use mvcc::View;

use crate::failure::Failure;
use crate::keyspace::Keyspace;

/// A ReadIndex request that takes longer is slow. etcd retries it after this time.
const SLOW: Duration = Duration::from_millis(500);

/// A ReadIndex request is delayed as long as at least this many further reads arrive at a time, because it costs as much as dozens of
/// reads.
const BURST_MIN: usize = 4;

/// The linearizable reads of a frontend that wait for the next ReadIndex request.
#[derive(Default)]
pub(crate) struct ReadIndexBatch {
    next: RefCell<Option<Rc<Round>>>,
    /// Whether the task that sends the requests is running.
    is_running: Cell<bool>,
    /// When this frontend sent its last successful request, by the clock of the node.
    confirmed_at: Cell<Option<Duration>>,
}

/// The reads that share one request.
#[derive(Default)]
struct Round {
    outcome: OnceCell<Result<(), Error>>,
    /// One for each read that has waited.
    wakers: RefCell<Vec<Waker>>,
}

impl Round {
    fn outcome(self: Rc<Self>) -> impl Future<Output = Result<(), Error>> {
        let mut place: Option<usize> = None;
        poll_fn(move |task| {
            if let Some(outcome) = self.outcome.get() {
                return Poll::Ready(outcome.clone());
            }
            let mut wakers = self.wakers.borrow_mut();
            match place {
                Some(place) => wakers[place].clone_from(task.waker()),
                None => {
                    place = Some(wakers.len());
                    wakers.push(task.waker().clone());
                }
            }
            Poll::Pending
        })
    }

    fn end(&self, outcome: Result<(), Error>) {
        self.outcome.set(outcome).expect("a round has one request");
        for waker in self.wakers.take() {
            waker.wake();
        }
    }
}

/// How a stale read proceeds: the rows of the table above. The duration is the staleness of the local state.
#[derive(Debug, PartialEq, Eq)]
enum Freshness {
    Fresh(Duration),
    NeedsRefresh(Duration),
    TooStale,
}

impl ReadIndexBatch {
    fn freshness(&self, now: Duration, staleness_max: Duration) -> Freshness {
        let Some(confirmed_at) = self.confirmed_at.get() else { return Freshness::TooStale };
        let staleness = now.saturating_sub(confirmed_at);
        if staleness >= staleness_max {
            Freshness::TooStale
        } else if staleness > staleness_max / 2 {
            Freshness::NeedsRefresh(staleness)
        } else {
            Freshness::Fresh(staleness)
        }
    }

    /// Runs one ReadIndex request. Also returns how long it has taken.
    async fn confirm<T>(
        &self,
        now: impl Fn() -> Duration,
        request: impl AsyncFnOnce() -> Result<T, Error>,
    ) -> (Result<(), Error>, Duration) {
        // Measure from the time of sending. The response may be delayed, and does not cover the writes during that delay.
        let sent_at = now();
        let outcome = request().await.map(drop);
        if outcome.is_ok() {
            let before = self.confirmed_at.replace(Some(sent_at));
            assert!(before <= Some(sent_at), "the clock is monotonic");
        }
        (outcome, now().saturating_sub(sent_at))
    }
}

/// Returns a view for a linearizable read. It contains all writes that any node acknowledged before this call.
pub async fn linearizable_view(keyspace: &Rc<Keyspace>) -> Result<View, Failure> {
    Ok(confirmed_view(keyspace).await?)
}

/// Like [`linearizable_view`], but returns `None` if the keyspace has no leader, or loses it meanwhile.
pub async fn view_unless_leaderless(keyspace: &Rc<Keyspace>) -> Result<Option<View>, Failure> {
    /// How often to check for the leader.
    const LEADER_POLL: Duration = Duration::from_millis(50);
    let loses_leader = async {
        while keyspace.has_leader() {
            tokio::time::sleep(LEADER_POLL).await;
        }
    };
    tokio::select! {
        biased;
        () = loses_leader => Ok(None),
        view = linearizable_view(keyspace) => match view {
            Err(_) if !keyspace.has_leader() => Ok(None),
            view => view.map(Some),
        },
    }
}

/// Returns a view for a linearizable read, or the error of the node.
pub async fn confirmed_view(keyspace: &Rc<Keyspace>) -> Result<View, Error> {
    join_batch(keyspace).outcome().await?;
    Ok(keyspace.node.view())
}

/// Waits until the state of this node lacks the writes of at most `staleness_max`. Returns an upper bound for the
/// staleness of all views that are taken afterwards, relative to the beginning of this call.
pub(crate) async fn wait_for_staleness(
    keyspace: &Rc<Keyspace>,
    staleness_max: Duration,
) -> Result<Duration, Failure> {
    let batch = &keyspace.read_index;
    let staleness = match batch.freshness(keyspace.node.now(), staleness_max) {
        Freshness::Fresh(staleness) => staleness,
        Freshness::NeedsRefresh(staleness) => {
            if !batch.is_running.get() {
                join_batch(keyspace);
            }
            staleness
        }
        Freshness::TooStale => {
            keyspace.metrics.stale_reads_waited.inc();
            return linearizable_view(keyspace).await.map(|_| Duration::ZERO);
        }
    };
    keyspace.metrics.stale_reads_local.inc();
    Ok(staleness)
}

/// Adds a read to those that wait for the next request. The request is sent even if the read ends.
fn join_batch(keyspace: &Rc<Keyspace>) -> Rc<Round> {
    let batch = &keyspace.read_index;

    if !batch.is_running.replace(true) {
        tokio::task::spawn_local(send_requests(Rc::clone(keyspace)));
    }
    Rc::clone(batch.next.borrow_mut().get_or_insert_default())
}

/// Sends one request after the other, until no read is waiting.
async fn send_requests(keyspace: Rc<Keyspace>) {
    let batch = &keyspace.read_index;
    let waiting = || batch.next.borrow().as_ref().map_or(0, |round| round.wakers.borrow().len());
    loop {
        node::end_of_burst(BURST_MIN, waiting).await;
        // Reads that arrive from now on join a new round.
        let Some(round) = batch.next.take() else { break };
        let node = &keyspace.node;
        let (outcome, took) = batch.confirm(|| node.now(), || node.read_index()).await;
        if took > SLOW {
            keyspace.metrics.slow_read_indexes.inc();
        }
        if outcome.is_err() {
            keyspace.metrics.failed_read_indexes.inc();
        }
        round.end(outcome);
    }
    batch.is_running.set(false);
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[tokio::test]
    async fn staleness_counts_from_the_sending_of_the_last_successful_request() {
        let batch = ReadIndexBatch::default();
        assert_eq!(batch.freshness(ms(0), LIMIT), Freshness::TooStale);
        let clock = Cell::new(ms(0));
        for outcome in [Ok(()), Err(Error::NoLeader)] {
            let delayed = async || {
                clock.set(clock.get() + ms(200));
                outcome.clone()
            };
            assert_eq!(batch.confirm(|| clock.get(), delayed).await, (outcome, ms(200)));
            assert_eq!(batch.freshness(clock.get(), LIMIT), Freshness::Fresh(clock.get()));
        }
    }

    #[test]
    fn a_refresh_begins_after_half_of_the_limit() {
        let batch = ReadIndexBatch::default();
        batch.confirmed_at.set(Some(ms(0)));
        assert_eq!(batch.freshness(ms(500), LIMIT), Freshness::Fresh(ms(500)));
        assert_eq!(batch.freshness(ms(501), LIMIT), Freshness::NeedsRefresh(ms(501)));
        assert_eq!(batch.freshness(ms(999), LIMIT), Freshness::NeedsRefresh(ms(999)));
        assert_eq!(batch.freshness(ms(1000), LIMIT), Freshness::TooStale);
    }
}
