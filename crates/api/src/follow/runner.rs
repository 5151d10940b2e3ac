//! Runs the jobs that the catalog has assigned to this node. Each has a thread, because it reads the copy and writes files.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use catalog::{
    Catalog as _, JobAction, JobChange, JobState, KeyspaceId, KeyspacePhase, Load, Owner,
};
use etcd::replay::{Replay, Replayed};
use etcd::timelines::{Fork, TimelineCause};
use etcd::{Caller, Error, Request};
use migration::job::{Host, Replica, Stop};
use migration::source::Dialer;
use migration::{Action, Change, Follow};
use mvcc::View;
use node::{Cost, Handle, Lane};
use prost::Message as _;
use tokio::sync::{Semaphore, oneshot};

use super::download::SnapshotDownload;
use super::turns::{Turn, Turns};
use crate::budget::lock;
use crate::config::ApiConfig;

/// After a snapshot that exceeds the quota, the job asks for no other one for this time, unless the quota changes.
const OVER_QUOTA_PAUSE: Duration = Duration::from_secs(300);

/// Starts and stops the threads, until the node stops.
pub(crate) async fn supervise(catalog: Handle, config: Arc<ApiConfig>) {
    let Ok(dialer) = super::dialer(&config) else { return };
    let snapshots = config.imports.at_once.div_ceil(2);
    let downloads = Turns::new(snapshots);
    let conversions = Arc::new(Semaphore::new(snapshots));
    let large_batches = Turns::new(2 * config.imports.at_once);
    // Dropping a sender stops its thread.
    let mut threads = BTreeMap::<u64, oneshot::Sender<()>>::new();
    let adapt = |view: &View| {
        let mut jobs =
            if view.counts()?.running_jobs == 0 { Vec::new() } else { view.running_jobs()? };
        jobs.retain(|job| {
            job.pause().is_none()
                && job.follow().is_some_and(|follow| follow.record.node == catalog.member_id())
        });
        let own: BTreeSet<u64> = jobs.iter().map(|job| job.id).collect();
        threads.retain(|job, thread| own.contains(job) && !thread.is_closed());
        for job in jobs {
            threads.entry(job.id).or_insert_with(|| {
                let runner = Runner {
                    catalog: catalog.clone(),
                    config: Arc::clone(&config),
                    dialer: Arc::clone(&dialer),
                    downloads: downloads.clone(),
                    large_batches: large_batches.clone(),
                    conversions: Arc::clone(&conversions),
                    job: job.id,
                    keyspace: job.keyspace,
                    logged: RefCell::default(),
                    refused_snapshot: Arc::default(),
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
    downloads: Turns,
    large_batches: Turns,
    pub(super) conversions: Arc<Semaphore>,
    pub(super) job: u64,
    pub(super) keyspace: String,
    /// The last error in the log.
    logged: RefCell<String>,
    /// When the quota has refused a snapshot, and its size.
    refused_snapshot: Arc<Mutex<Option<(Duration, u64)>>>,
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
                let job = Box::pin(migration::job::run(&self));
                let job = self.catalog.watchdog().run_for(Owner::Job(self.job), job);
                tokio::select! {
                    _ = stopped => {}
                    never = job => match never {},
                }
            }),
        };
        if let Err(error) = std::thread::Builder::new().name("follow".to_owned()).spawn(work) {
            failed(error);
        }
        sender
    }

    /// Applies the quota of the next load to a snapshot, before that load deletes the copy.
    pub(super) fn admit_snapshot(&self, bytes: u64) -> Result<(), Stop> {
        let admitted = self.check_quota(bytes);
        *lock(&self.refused_snapshot) = admitted.is_err().then_some((self.catalog.now(), bytes));
        admitted
    }

    fn check_quota(&self, bytes: u64) -> Result<(), Stop> {
        let catalog = self.catalog.view();
        let job = catalog.job(self.job)?.unwrap_or_default();
        let follow = job.follow().ok_or(Error::JobNotFound)?;
        let keyspace =
            catalog.keyspace(KeyspaceId(follow.keyspace))?.ok_or(Error::KeyspaceNotFound)?;
        let load = Load {
            is_streamed: true,
            fits_quota_to_data: follow.fits_quota_to_data(),
            ..Load::default()
        };
        let checked = load.quota(&keyspace, &self.config.limits).check(bytes);
        checked.map_err(|over| Stop::Refused(format!("the source has {bytes} bytes: {over}")))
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

    fn leases_max(&self) -> usize {
        self.config.limits.leases_max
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
        let handle = self.catalog.keyspace(&self.keyspace).await?;
        Ok(Some(LocalReplica {
            handle,
            large_batches: self.large_batches.clone(),
            nodes: self.catalog.view().nodes()?.len(),
        }))
    }

    async fn begin_download(&self) -> Result<SnapshotDownload, Stop> {
        if let Some((at, bytes)) = *lock(&self.refused_snapshot)
            && self.catalog.now() < at + OVER_QUOTA_PAUSE
        {
            self.check_quota(bytes)?;
        }
        SnapshotDownload::new(self.clone(), self.downloads.take().await)
    }
}

/// This node's replica of the copy.
pub(super) struct LocalReplica {
    handle: Handle,
    large_batches: Turns,
    /// The rate limit applies to each of these, and this one replays the writes of all.
    nodes: usize,
}

impl Replica for LocalReplica {
    type Turn = Turn;

    async fn turn(&self) -> Turn {
        self.large_batches.take().await
    }

    fn view(&self) -> View {
        self.handle.view()
    }

    async fn replay(&self, request: Replay) -> Result<(), Error> {
        let may_enable_logins = matches!(request.change, None | Some(Replayed::Accounts(_)));
        // The source has clients of its own, which no gate limits. Calls that a gate passes on have another bucket, so none counts twice.
        if let Some(Replayed::Revision(revision)) = &request.change
            && self.handle.rate().limit().is_some()
        {
            let cost =
                Cost::of_rows(revision.events.len()) + Cost::of_bytes(revision.encoded_len());
            self.handle.rate().admit(Lane::Calls, cost.shared_by(self.nodes)).await;
        }
        self.handle.execute(Request::Replay(request)).await?;
        // Administrators log in to the catalog, which gets its key for tokens from `default`. And after the takeover, all clients log
        // in at once.
        if may_enable_logins && etcd::Permissions::default().is_enabled(&self.view())? {
            self.handle.execute(crate::auth::new_token_key()?).await?;
        }
        Ok(())
    }
}
