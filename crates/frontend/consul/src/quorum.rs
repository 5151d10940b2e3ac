//! Notices that this node has long been without the quorum of a keyspace, so that calls fail at once.
//!
//! The holder of a lock watches it with a blocking query, and gives up after some failed attempts. If each attempt waited for its
//! timeout, the holder would still run when the majority has ended its session, and has given the lock to another client.

use std::convert::Infallible;
use std::time::Duration;

use discovery::{Error, ErrorKind};
use tokio::sync::watch;

/// The quorum is lost if no read has succeeded for this many election timeouts. An election takes two or three.
const PATIENCE_TIMEOUTS: u32 = 5;

/// The pause after a read that has reached the quorum, and after one that has not.
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Whether this node reaches the quorum of one keyspace.
#[derive(Default)]
pub(crate) struct Quorum {
    is_lost: watch::Sender<bool>,
}

impl Quorum {
    /// Keeps asking the quorum. `read` is a linearizable read. Any other error than [`ErrorKind::Unavailable`] counts as an answer.
    pub(crate) async fn follow<T>(
        &self,
        election_timeout: Duration,
        read: impl AsyncFn() -> Result<T, Error>,
    ) -> Infallible {
        loop {
            let mut answered = std::pin::pin!(async {
                while read().await.is_err_and(|error| error.kind == ErrorKind::Unavailable) {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            });
            let patience = PATIENCE_TIMEOUTS * election_timeout;
            if tokio::time::timeout(patience, &mut answered).await.is_err() {
                self.is_lost.send_replace(true);
                answered.await;
                self.is_lost.send_replace(false);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Waits until the quorum is lost, and returns the error for the calls that need it.
    pub(crate) async fn lost(&self) -> Error {
        self.is_lost
            .subscribe()
            .wait_for(|is_lost| *is_lost)
            .await
            .expect("the sender is in `self`");
        // Clients of Consul look for the first words.
        ErrorKind::Unavailable.because(
            "No cluster leader: this node does not reach the quorum of the keyspace. Use another node, or see `quorate status`",
        )
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_outage_counts_and_it_ends_with_the_first_answer() {
        let quorum = Quorum::default();
        let failure = Cell::new(None);
        let read = async || failure.get().map_or(Ok(()), |kind: ErrorKind| Err(kind.because("")));
        let outages = async {
            for (kind, ms, is_lost) in [
                (Some(ErrorKind::Unavailable), 4_000, false),
                (None, 1_000, false),
                (Some(ErrorKind::Exhausted), 60_000, false),
                (Some(ErrorKind::Unavailable), 6_100, true),
                (None, 200, false),
            ] {
                failure.set(kind);
                tokio::time::sleep(Duration::from_millis(ms)).await;
                assert_eq!(quorum.lost().now_or_never().is_some(), is_lost, "{kind:?} for {ms} ms");
            }
        };
        tokio::select! {
            never = quorum.follow(Duration::from_secs(1), read) => match never {},
            () = outages => {}
        }
    }
}
