//! The data that a node keeps for the console. It is in bounded memory, so it needs neither a quorum nor a disk.
//!
//! | part | content |
//! |---|---|
//! | `history` | the rate and the latency of this node's calls |
//! | `keyspaces` | the same for each keyspace, also as metrics, with the `cause` of each error |
//! | `changes` | the calls of administrators, until the catalog has them as events |
//! | `samples` | the keys of some calls, from which the crate `admin` computes rankings and heat maps |

pub(crate) mod cause;
mod changes;
pub mod history;
pub mod keyspaces;
pub mod samples;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use node::Handle;

use self::changes::Changes;
use self::history::{CallTimes, History, STEP_S};
use self::keyspaces::KeyspaceCalls;
use self::samples::Samples;

/// The monitoring data of a node. All frontend threads share it.
pub struct Monitor {
    pub(crate) calls: CallTimes,
    /// The calls of each keyspace.
    pub keyspaces: Arc<KeyspaceCalls>,
    pub(crate) changes: Changes,
    history: Mutex<History>,
    samples: Mutex<Samples>,
    /// Held by the call of a tenant that collects samples from other nodes.
    pub(crate) tenant_turn: tokio::sync::Mutex<()>,
}

impl Monitor {
    pub(crate) fn new(retention: Duration) -> Self {
        Self {
            calls: CallTimes::default(),
            keyspaces: Arc::new(KeyspaceCalls::new(retention)),
            changes: Changes::default(),
            history: History::new(retention).into(),
            samples: Samples::new(retention).into(),
            tenant_turn: Default::default(),
        }
    }

    /// The rate and the latency of this node's calls. The result holds a lock.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The keys of some calls. The result holds a lock.
    pub fn samples(&self) -> MutexGuard<'_, Samples> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Does the background work of all parts. The future never ends.
    pub(crate) async fn record(self: Arc<Self>, node: Handle) {
        let of_keyspaces = Arc::clone(&self.keyspaces).record(node.clone());
        tokio::join!(self.record_points(&node), of_keyspaces, self.changes.report(node.catalog()));
    }

    /// Adds a point to the history at each multiple of [`STEP_S`], so that the points of all nodes have the same times.
    async fn record_points(&self, node: &Handle) {
        let mut began = Instant::now();
        loop {
            let now = unix_time();
            let time_s = (now.as_secs() + 1).next_multiple_of(STEP_S);
            tokio::time::sleep(Duration::from_secs(time_s) - now).await;
            let elapsed = std::mem::replace(&mut began, Instant::now()).elapsed();
            let point = self.calls.take_point(time_s, elapsed, node.disk_bytes().0);
            self.history().extend([point]);
        }
    }
}

/// The time since 1970.
pub fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
