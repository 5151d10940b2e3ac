//! What the administrative calls of all frontend threads share.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use api::{ApiConfig, LocalFuture};
use node::Handle;
use proto::quorate::v1::CertificateFile;

use crate::census::Census;
use crate::ports::Ports;

/// How often the node checks whether it still needs its census.
const CENSUS_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The administration of one node. It provides the [handlers](api::Administration) for all frontend threads.
pub struct Admin {
    /// The ports of keyspaces, which the server opens.
    pub ports: Arc<Ports>,
    config: Arc<ApiConfig>,
    certificates: Mutex<Vec<CertificateFile>>,
    census: Mutex<Census>,
    /// Held by the call that renews the census, so that others wait for its result.
    pub(crate) census_turn: Arc<tokio::sync::Mutex<()>>,
}

impl Admin {
    /// Creates the state. Nothing happens in the background until a thread [runs](Self::run) it.
    #[must_use]
    pub fn new(config: ApiConfig) -> Arc<Self> {
        Arc::new(Self {
            ports: Arc::default(),
            certificates: Mutex::default(),
            census: Census::new(config.history_retention).into(),
            census_turn: Arc::default(),
            config: Arc::new(config),
        })
    }

    /// Runs this node's jobs that follow a source, and frees unused memory. One thread must run this future, and dropping it stops the jobs.
    pub fn run(self: Arc<Self>, node: Handle) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            let jobs = crate::follow::runner::supervise(node, Arc::clone(&self.config));
            tokio::join!(jobs, self.free_unused_census());
        })
    }

    async fn free_unused_census(&self) {
        loop {
            tokio::time::sleep(CENSUS_CHECK_INTERVAL).await;
            self.census().free_if_unused(Instant::now());
        }
    }

    /// The certificates that this node uses, which the server keeps current. The result holds a lock.
    pub fn certificates(&self) -> MutexGuard<'_, Vec<CertificateFile>> {
        self.certificates.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn census(&self) -> MutexGuard<'_, Census> {
        self.census.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
