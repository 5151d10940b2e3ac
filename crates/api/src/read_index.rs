//! Batches linearizable reads, so that many of them share one ReadIndex request (Raft thesis §6.4).
//!
//! A ReadIndex request must pass through the node's core thread, and on a follower also through the leader. Its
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

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use etcd::Error;
use mvcc::View;
use tokio::sync::oneshot;

use crate::backend::Backend;
use crate::failure::Failure;
use crate::keyspace::Keyspace;

/// A ReadIndex request that takes longer is slow. etcd repeats it after this time.
const SLOW: Duration = Duration::from_millis(500);

/// The linearizable reads of a frontend that wait for the next ReadIndex request.
#[derive(Default)]
pub(crate) struct ReadIndexBatch {
    waiting: RefCell<Vec<oneshot::Sender<Result<(), Error>>>>,
    /// Whether the task that sends the requests is running.
    is_running: Cell<bool>,
    /// When this frontend sent its last successful request, by the clock of the backend.
    confirmed_at: Cell<Option<Duration>>,
}

/// Returns a view for a linearizable read. It contains all writes that any node acknowledged before this call.
pub(crate) async fn linearizable_view<B: Backend>(
    keyspace: &Rc<Keyspace<B>>,
) -> Result<View, Failure> {
    Ok(confirmed_view(keyspace).await?)
}

/// Returns a view for a linearizable read, or the error of the node.
pub async fn confirmed_view<B: Backend>(keyspace: &Rc<Keyspace<B>>) -> Result<View, Error> {
    join_batch(keyspace).await.unwrap_or(Err(Error::Stopped))?;
    Ok(keyspace.backend.view())
}

/// Waits until the state of this node lacks the writes of at most `staleness_max`. Returns an upper bound for the
/// staleness of all views that are taken afterwards, relative to the beginning of this call.
pub(crate) async fn wait_for_staleness<B: Backend>(
    keyspace: &Rc<Keyspace<B>>,
    staleness_max: Duration,
) -> Result<Duration, Failure> {
    let batch = &keyspace.read_index;
    let since = |confirmed_at| keyspace.backend.now().saturating_sub(confirmed_at);
    match batch.confirmed_at.get().map(since) {
        Some(staleness) if staleness < staleness_max => {
            if staleness > staleness_max / 2 && !batch.is_running.get() {
                drop(join_batch(keyspace));
            }
            keyspace.metrics.stale_reads_local.inc();
            Ok(staleness)
        }
        _ => {
            keyspace.metrics.stale_reads_waited.inc();
            linearizable_view(keyspace).await.map(|_| Duration::ZERO)
        }
    }
}

/// Adds a read to those that wait for the next request. The request is sent even if the receiver is dropped.
fn join_batch<B: Backend>(keyspace: &Rc<Keyspace<B>>) -> oneshot::Receiver<Result<(), Error>> {
    let batch = &keyspace.read_index;
    let (sender, receiver) = oneshot::channel();
    batch.waiting.borrow_mut().push(sender);
    if !batch.is_running.replace(true) {
        tokio::task::spawn_local(send_requests(Rc::clone(keyspace)));
    }
    receiver
}

/// Sends one request after the other, until no read is waiting.
async fn send_requests<B: Backend>(keyspace: Rc<Keyspace<B>>) {
    let batch = &keyspace.read_index;
    loop {
        let waiting = batch.waiting.take();
        if waiting.is_empty() {
            break;
        }
        // The response may be delayed, and lacks the writes of this delay.
        let sent_at = keyspace.backend.now();
        let outcome = keyspace.backend.linearizable_view().await.map(drop);
        if keyspace.backend.now().saturating_sub(sent_at) > SLOW {
            keyspace.metrics.slow_read_indexes.inc();
        }
        if outcome.is_ok() {
            let before = batch.confirmed_at.replace(Some(sent_at));
            assert!(before <= Some(sent_at), "the clock is monotonic");
        } else {
            keyspace.metrics.failed_read_indexes.inc();
        }
        for sender in waiting {
            // Sending fails if the read was canceled. This is not an error.
            let _ = sender.send(outcome.clone());
        }
    }
    batch.is_running.set(false);
}
