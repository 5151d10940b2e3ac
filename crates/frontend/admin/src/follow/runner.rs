//! Runs the jobs that the catalog has assigned to this node.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::ApiConfig;
use api::budget::lock;
use catalog::{
    Catalog as _, JobAction, JobChange, JobState, KeyspaceId, KeyspacePhase, Load, Owner,
};
use keyspace::replay::{Replay, Replayed};
use keyspace::timelines::{Fork, TimelineCause};
use keyspace::{Caller, Error, Request};
use migration::job::{Host, Replica, Stop};
use migration::source::{ArrivalLimit, Dialer};
use migration::{Action, Change, Follow};
use mvcc::View;
use node::{Cost, Handle, Lane};
use prost::Message as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::download::{SnapshotDownload, SnapshotSize};
use super::threads::{JobThreads, RunningJob};
use super::turns::Turns;

/// After a snapshot has exceeded the quota, the job downloads no other one for this time, unless the quota is raised enough.
const OVER_QUOTA_PAUSE: Duration = Duration::from_secs(300);

/// Starts and stops the jobs, until the node stops.
pub(crate) async fn supervise(catalog: Handle, config: Arc<ApiConfig>) {
    let Ok(dialer) = config.source_dialer() else { return };
    let at_once = config.imports.at_once;
    let shares = Arc::new(Shares {
        jobs: AtomicUsize::new(0),
        downloads: Turns::new(at_once.div_ceil(2)),
        conversions: Arc::new(Semaphore::new(at_once.div_ceil(2))),
        large_batches: Arc::new(Semaphore::new(2 * at_once)),
        arrivals: ArrivalLimit::for_largest(at_once + 1),
    });
    let mut threads = JobThreads::new(at_once + 1, catalog.clone());
    let mut running = BTreeMap::<u64, RunningJob>::new();
    let adapt = |view: &View| {
        let mut jobs =
            if view.counts()?.running_jobs == 0 { Vec::new() } else { view.running_jobs()? };
        jobs.retain(|job| {
            job.pause().is_none()
                && job.follow().is_some_and(|follow| follow.record.node == catalog.member_id())
        });
        let own: BTreeSet<u64> = jobs.iter().map(|job| job.id).collect();
        shares.jobs.store(own.len(), Relaxed);
        running.retain(|id, job| own.contains(id) && !job.has_ended());
        for job in jobs {
            running.entry(job.id).or_insert_with(|| {
                let runner = Runner {
                    catalog: catalog.clone(),
                    config: Arc::clone(&config),
                    dialer: Arc::clone(&dialer),
                    shares: Arc::clone(&shares),
                    job: job.id,
                    keyspace: job.keyspace,
                    logged: RefCell::default(),
                    refused_snapshot: Arc::default(),
                    unpaid: Arc::default(),
                };
                threads.start(async move || {
                    let work = Box::pin(migration::job::run(&runner));
                    runner.catalog.watchdog().run_for(Owner::Job(runner.job), work).await
                })
            });
        }
        Ok(None::<()>)
    };
    let _node_has_stopped = catalog.wait_for_catalog(adapt).await;
}

/// The costs of the revisions that a job has written, and that the rate limit has not admitted yet.
type Unpaid = Arc<Mutex<Vec<Cost>>>;

/// What the jobs of a node share.
pub(super) struct Shares {
    /// The number of jobs.
    jobs: AtomicUsize,
    downloads: Turns,
    pub(super) conversions: Arc<Semaphore>,
    large_batches: Arc<Semaphore>,
    arrivals: ArrivalLimit,
}

/// The interface through which one job uses this node.
#[derive(Clone)]
pub(super) struct Runner {
    pub(super) catalog: Handle,
    pub(super) config: Arc<ApiConfig>,
    dialer: Arc<dyn Dialer>,
    pub(super) shares: Arc<Shares>,
    pub(super) job: u64,
    pub(super) keyspace: String,
    /// The last error that was logged, so that it is not logged again.
    logged: RefCell<String>,
    /// The time and the size of the last snapshot that exceeded the quota.
    refused_snapshot: Arc<Mutex<Option<(Duration, SnapshotSize)>>>,
    unpaid: Unpaid,
}

impl migration::Clock for Runner {
    fn now(&self) -> std::time::Duration {
        self.catalog.now()
    }

    async fn sleep(&self, time: std::time::Duration) {
        tokio::time::sleep(time).await;
    }
}

impl Runner {
    /// Checks a snapshot against the quota that its load will have. This must come first, because the load deletes the present copy.
    pub(super) fn admit_snapshot(&self, size: SnapshotSize) -> Result<(), Stop> {
        let admitted = self.check_quota(size);
        *lock(&self.refused_snapshot) = admitted.is_err().then_some((self.catalog.now(), size));
        admitted
    }

    fn check_quota(&self, size: SnapshotSize) -> Result<(), Stop> {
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
        size.check(load.quota(&keyspace, &self.config.limits))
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
        let time_ms = api::monitor::unix_time().as_millis().try_into().unwrap_or(0);
        Fork::new(TimelineCause::ByPromotion, time_ms, RandomState::new().hash_one(()))
    }

    fn dialer(&self) -> &dyn Dialer {
        &*self.dialer
    }

    fn jobs(&self) -> usize {
        self.shares.jobs.load(Relaxed)
    }

    fn arrivals(&self) -> ArrivalLimit {
        self.shares.arrivals.clone()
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
            unpaid: Arc::clone(&self.unpaid),
            large_batches: Arc::clone(&self.shares.large_batches),
            nodes: self.catalog.view().nodes()?.len(),
        }))
    }

    async fn begin_download(&self) -> Result<SnapshotDownload, Stop> {
        if let Some((at, size)) = *lock(&self.refused_snapshot)
            && self.catalog.now() < at + OVER_QUOTA_PAUSE
        {
            self.check_quota(size)?;
        }
        SnapshotDownload::new(self.clone(), self.shares.downloads.take().await)
    }
}

/// This node's replica of the copy.
pub(super) struct LocalReplica {
    handle: Handle,
    unpaid: Unpaid,
    large_batches: Arc<Semaphore>,
    /// The number of nodes. The rate limit applies per node, but this node replays the writes of all, so their cost is divided by this
    /// number.
    nodes: usize,
}

impl Replica for LocalReplica {
    type Turn = OwnedSemaphorePermit;

    async fn turn(&self) -> Self::Turn {
        let permit = Arc::clone(&self.large_batches).acquire_owned().await;
        permit.expect("no job closes the semaphore")
    }

    async fn pace(&self) {
        let last = || lock(&self.unpaid).last().copied();
        while let Some(cost) = last() {
            self.handle.rate().admit(Lane::Calls, cost).await;
            lock(&self.unpaid).pop();
        }
    }

    fn view(&self) -> View {
        self.handle.view()
    }

    async fn replay(&self, request: Replay) -> Result<(), Error> {
        let may_enable_logins = matches!(request.change, None | Some(Replayed::Accounts(_)));
        // Charge replayed writes to the rate limit, because the source has direct clients that no gate limits. Calls through a gate use a
        // separate bucket, so no write counts twice in one bucket.
        if let Some(Replayed::Revision(revision)) = &request.change
            && self.handle.rate().limit().is_some()
        {
            let cost =
                Cost::of_rows(revision.events.len()) + Cost::of_bytes(revision.encoded_len());
            lock(&self.unpaid).push(cost.shared_by(self.nodes));
        }
        self.handle.execute(Request::Replay(request)).await?;
        // Create the key for tokens now, for two reasons. Administrators log in to the catalog, which gets its key from `default`. And
        // after the cutover, all clients log in at once.
        if may_enable_logins && keyspace::Permissions::default().is_enabled(&self.view())? {
            self.handle.execute(api::new_token_key()?).await?;
        }
        Ok(())
    }
}
