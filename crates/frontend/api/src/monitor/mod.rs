//! The data that a node keeps for the console. It is in bounded memory, so it needs neither a quorum nor a disk.
//!
//! | part | content |
//! |---|---|
//! | `history` | the rate and the latency of this node's calls |
//! | `samples` | the keys of some calls, from which the crate `admin` computes rankings and heat maps |

pub mod history;
pub mod samples;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use node::Handle;

use self::history::{CallTimes, History, STEP_S};
use self::samples::Samples;

/// The monitoring data of a node. All frontend threads share it.
pub struct Monitor {
    pub(crate) calls: CallTimes,
    history: Mutex<History>,
    samples: Mutex<Samples>,
    /// Held by the call of a tenant that collects samples from other nodes.
    pub(crate) tenant_turn: tokio::sync::Mutex<()>,
}

impl Monitor {
    pub(crate) fn new(retention: Duration) -> Self {
        Self {
            calls: CallTimes::default(),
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

    /// Adds a point to the history at each multiple of [`STEP_S`], so that the points of all nodes have the same times.
    pub(crate) async fn record(self: Arc<Self>, node: Handle) {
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
