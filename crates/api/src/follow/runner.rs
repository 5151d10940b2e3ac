//! Runs the jobs that the catalog has assigned to this node. Each has a thread, because it reads the copy and writes files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use catalog::{Catalog as _, JobAction, JobChange, JobState, KeyspaceId, KeyspacePhase};
use etcd::replay::{Replay, Replayed};
use etcd::timelines::{Fork, TimelineCause};
use etcd::{Caller, Error, Request};
use migration::job::{Host, Replica, Stop};
use migration::source::Dialer;
use migration::{Action, Change, Follow};
use mvcc::View;
use node::Handle;
use tokio::sync::{Semaphore, oneshot};

use super::download::SnapshotDownload;
use crate::config::ApiConfig;

/// The number of snapshots that a node receives and converts at a time. Each needs about 250 MiB of memory.
const DOWNLOADS_AT_ONCE: usize = 2;

/// Starts and stops the threads, until the node stops.
pub(crate) async fn supervise(catalog: Handle, config: Arc<ApiConfig>) {
    let Ok(dialer) = super::dialer(&config) else { return };
    let downloads = Arc::new(Semaphore::new(DOWNLOADS_AT_ONCE));
    // Dropping a sender stops its thread.
    let mut threads = BTreeMap::<u64, oneshot::Sender<()>>::new();
    let adapt = |view: &View| {
        let mut jobs =
            if view.counts()?.running_jobs == 0 { Vec::new() } else { view.running_jobs()? };
        jobs.retain(|job| {
            job.follow().is_some_and(|follow| follow.record.node == catalog.member_id())
        });
        let own: BTreeSet<u64> = jobs.iter().map(|job| job.id).collect();
        threads.retain(|job, thread| own.contains(job) && !thread.is_closed());
        for job in jobs {
            threads.entry(job.id).or_insert_with(|| {
                let runner = Runner {
                    catalog: catalog.clone(),
                    config: Arc::clone(&config),
                    dialer: Arc::clone(&dialer),
                    downloads: Arc::clone(&downloads),
                    job: job.id,
                    keyspace: job.keyspace,
                    logged: RefCell::default(),
                };
                runner.start()
            });
        }
        Ok(None::<()>)
    };
    let _node_has_stopped = catalog.wait_for_catalog(adapt).await;
}

/// This node, as one job uses it.
#[derive(Clone)]
pub(super) struct Runner {
    pub(super) catalog: Handle,
    pub(super) config: Arc<ApiConfig>,
    dialer: Arc<dyn Dialer>,
    downloads: Arc<Semaphore>,
    pub(super) job: u64,
    pub(super) keyspace: String,
    /// The last error in the log.
    logged: RefCell<String>,
}

super::node_clock!(Runner);

impl Runner {
    fn start(self) -> oneshot::Sender<()> {
        let (sender, stopped) = oneshot::channel();
        let failed = |error: std::io::Error| tracing::warn!(%error, "cannot start the thread that follows a source");
        let work = move || match tokio::runtime::Builder::new_current_thread().enable_all().build()
        {
            Err(error) => failed(error),
            Ok(runtime) => runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    never = Box::pin(migration::job::run(&self)) => match never {},
                }
            }),
        };
        if let Err(error) = std::thread::Builder::new().name("follow".to_owned()).spawn(work) {
            failed(error);
        }
        sender
    }

    /// Whether the keyspace has a copy. `None` while one is being loaded.
    fn has_copy(&self, catalog: &View) -> Result<Option<bool>, Error> {
        let job = catalog.job(self.job)?.unwrap_or_default();
        let follow = job.follow().ok_or(Error::JobNotFound)?;
        let keyspace =
            catalog.keyspace(KeyspaceId(follow.keyspace))?.ok_or(Error::KeyspaceNotFound)?;
        let nodes = self.catalog.nodes();
        let has_range =
            catalog.first_range(&keyspace)?.is_some_and(|range| !range.placement.is_lost(&nodes));
        let is_ready = keyspace.phase() == KeyspacePhase::Ready;
        Ok((keyspace.job == 0).then_some(has_range && is_ready && !follow.has_former_ranges))
    }
}

impl Host for Runner {
    type Replica = LocalReplica;
    type Download = SnapshotDownload;

    fn node(&self) -> u64 {
        self.catalog.member_id()
    }

    fn cluster_id(&self) -> u64 {
        self.catalog.cluster_id()
    }

    fn fork(&self) -> Fork {
        let time_ms = crate::monitor::unix_time().as_millis().try_into().unwrap_or(0);
        Fork::new(TimelineCause::ByPromotion, time_ms, RandomState::new().hash_one(()))
    }

    fn dialer(&self) -> &dyn Dialer {
        &*self.dialer
    }

    async fn record(&self, test: impl Fn(&Follow) -> bool) -> Follow {
        let find = |view: &View| {
            let job = view.job(self.job)?.filter(|job| job.state() == JobState::Running);
            Ok(job.and_then(|job| Some(job.follow()?.record.clone())).filter(&test))
        };
        match self.catalog.wait_for_catalog(find).await {
            Ok(record) => record,
            Err(_node_stops) => std::future::pending().await,
        }
    }

    async fn change(&self, change: Change) -> Result<u64, Error> {
        let has_failed = matches!(change.action(), Action::Retry | Action::GiveUp | Action::Halt);
        if has_failed && self.logged.replace(change.text.clone()) != change.text {
            tracing::warn!(
                keyspace = self.keyspace,
                error = change.text,
                "cannot follow the source"
            );
        } else if change.action() == Action::Progress {
            self.logged.take();
        }
        let change =
            JobChange { follow: Some(change), ..JobChange::new(JobAction::Follow, self.job) };
        self.catalog.begin_job(Caller::Node, change).await
    }

    async fn replica(&self) -> Result<Option<LocalReplica>, Error> {
        if !self.catalog.wait_for_catalog(|view| self.has_copy(view)).await? {
            return Ok(None);
        }
        Ok(Some(LocalReplica(self.catalog.keyspace(&self.keyspace).await?)))
    }

    async fn begin_download(&self) -> Result<SnapshotDownload, Stop> {
        let permit =
            Arc::clone(&self.downloads).acquire_owned().await.map_err(|_| Error::Stopped)?;
        SnapshotDownload::new(self.clone(), permit)
    }
}

/// This node's replica of the copy.
pub(super) struct LocalReplica(Handle);

impl Replica for LocalReplica {
    fn view(&self) -> View {
        self.0.view()
    }

    async fn replay(&self, request: Replay) -> Result<(), Error> {
        let may_enable_logins = matches!(request.change, None | Some(Replayed::Accounts(_)));
        self.0.execute(Request::Replay(request)).await?;
        // Administrators log in to the catalog, which gets its key for tokens from `default`. And after the takeover, all clients log
        // in at once.
        if may_enable_logins && etcd::Permissions::default().is_enabled(&self.view())? {
            self.0.execute(crate::auth::new_token_key()?).await?;
        }
        Ok(())
    }
}
