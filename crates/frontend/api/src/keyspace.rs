//! What a frontend thread keeps for each keyspace that its clients use.
//!
//! The first call for a keyspace *opens* it on this thread. It is closed again when it has had no call for a while, so
//! idle keyspaces cost the frontend nothing.
//!
//! INVARIANT: A call reaches views, watches, permissions and tokens only through its [`Keyspace`]. So no data crosses
//! keyspaces.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId};
use keyspace::split::SequencerCache;
use keyspace::{Error, Permissions};
use mvcc::Revision;
use node::retry::{self, Backoff};
use node::{Batcher, Handle};
use proto::etcdserverpb::ResponseHeader;
use tokio::sync::{Notify, oneshot};
use tokio::task::{AbortHandle, spawn_local};

use crate::api::{Api, ApiResources, Drain};
use crate::auth::Authenticator;
use crate::budget::Tenant;
use crate::config::ApiConfig;
use crate::failure::Failure;
use crate::forward::Queries;
use crate::metrics::Metrics;
use crate::monitor::samples::Countdown;
use crate::pool::{Pools, TenantId};
use crate::read_index::ReadIndexBatch;
use crate::renewals::Renewals;
use crate::status::{RaftStatus, ReplicaStatus};
use crate::watch::{Feed, Watches};

/// The number of election timeouts without a leader after which streams that require a leader are ended.
const LEADERLESS_TICKS_MAX: u32 = 3;

/// The number of election timeouts without a call after which a keyspace is closed.
const UNUSED_TICKS_MAX: u32 = 5;

/// The state of one keyspace on one frontend thread.
pub struct Keyspace {
    /// The handle of the local replica of the keyspace.
    pub node: Handle,
    /// Whether a deleted keyspace had the same name. If so, connections that are older than this keyspace must not use it.
    pub(crate) reuses_name: bool,
    /// The settings of the API.
    pub config: Arc<ApiConfig>,
    /// The metrics of all keyspaces.
    pub metrics: Arc<Metrics>,
    pub(crate) authenticator: Arc<Authenticator>,
    /// Checks callers against the users and roles in a view.
    pub permissions: RefCell<Permissions>,
    pub(crate) watches: Watches,
    pub(crate) read_index: ReadIndexBatch,
    /// Sends writes to the core thread, in batches.
    pub(crate) batcher: Rc<Batcher>,
    pub(crate) queries: Rc<Queries>,
    /// For a split keyspace: caches what reads have looked up in the sequencer.
    pub(crate) sequencer_cache: RefCell<SequencerCache>,
    /// The threads for long work, which all keyspaces share.
    pub pools: Arc<Pools>,
    pub(crate) tenant: Arc<Tenant>,
    pub(crate) renewals: RefCell<Renewals>,
    pub(crate) next_sample: Countdown,
    pub(crate) activity_turn: tokio::sync::Mutex<()>,
    /// Sending the first feed starts the task that passes commits to the watches. See [`Keyspace::follow`].
    first_feed: Cell<Option<oneshot::Sender<Feed>>>,
    /// Notified when the keyspace is deleted or moves away, or has had no leader for too long.
    interruption: Notify,
    /// Notified when the watches should look for a replica that has a leader.
    pub(crate) stranded: Notify,
    /// Notified when [`Keyspace::notice_users`] finds a change.
    pub(crate) users_changed: Notify,
    noticed_users: Cell<Option<u64>>,
    leaderless_ticks: Cell<u32>,
    unused_ticks: Cell<u32>,
}

/// An open keyspace, and the tasks that work for it.
struct Open {
    keyspace: Rc<Keyspace>,
    tasks: [AbortHandle; 2],
}

impl Drop for Open {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// The open keyspaces of a frontend thread.
pub struct Keyspaces {
    api: Weak<Api>,
    catalog: Open,
    /// Each call looks up its keyspace. Only administrators choose the names in this map, so the hash need not resist attacks.
    others: RefCell<HashMap<String, Open, foldhash::fast::FixedState>>,
    resources: ApiResources,
    seed: u64,
}

impl Keyspaces {
    pub(crate) fn new(api: Weak<Api>, catalog: Handle, resources: ApiResources, seed: u64) -> Self {
        Self {
            catalog: Open::new(&api, catalog, false, &resources, seed),
            api,
            others: RefCell::default(),
            resources,
            seed,
        }
    }

    /// The catalog, which every node has, and which is always open.
    pub fn catalog(&self) -> &Rc<Keyspace> {
        &self.catalog.keyspace
    }

    /// Returns a keyspace if it is open.
    pub fn get(&self, name: &str) -> Option<Rc<Keyspace>> {
        if name == self.catalog().node.keyspace_name() {
            return Some(Rc::clone(self.catalog()));
        }
        let others = self.others.borrow();
        let keyspace =
            &others.get(name).filter(|open| open.keyspace.node.ended().is_none())?.keyspace;
        keyspace.unused_ticks.set(0);
        Some(Rc::clone(keyspace))
    }

    /// Returns a keyspace, and opens it if necessary.
    pub async fn open(&self, name: &str) -> Result<Rc<Keyspace>, Failure> {
        if let Some(keyspace) = self.get(name) {
            return Ok(keyspace);
        }
        let node = self.catalog().node.keyspace(name).await;
        let node = node.map_err(|error| with_name(error, name))?;
        let reuses_name = self.catalog().node.view().was_used(name)?;
        // Another call may have opened it meanwhile.
        Ok(self.get(name).unwrap_or_else(|| {
            let open = Open::new(&self.api, node, reuses_name, &self.resources, self.seed);
            let keyspace = Rc::clone(&open.keyspace);
            if let Some(deleted) = self.others.borrow_mut().insert(name.to_owned(), open) {
                deleted.keyspace.interruption.notify_waiters();
            }
            keyspace
        }))
    }

    /// Regularly checks the leaders of all keyspaces, and closes those that are unused or deleted.
    pub(crate) async fn maintain(&self) {
        let mut interval = tokio::time::interval(self.resources.config.election_timeout);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            self.catalog().check_leader();
            self.catalog().notice_users();
            self.others.borrow_mut().retain(|_, open| {
                open.keyspace.check_leader();
                // A change of the users is no commit, so nothing else wakes an idle stream.
                open.keyspace.notice_users();
                open.keyspace.watches.signal_starved();
                open.keyspace.watches.measure_lags();
                open.is_needed()
            });
        }
    }
}

/// Sets the fields of a response header that identify this member and its term.
pub(crate) fn fill_header(node: &Handle, header: &mut ResponseHeader) {
    let range = node.range_status();
    header.cluster_id = keyspace::timelines::client_cluster_id(node.cluster_id(), range.timeline);
    header.member_id = node.member_id();
    header.raft_term = range.term;
}

/// Converts an error into a failure. If the error is about a keyspace, puts the name of the keyspace into the message.
pub fn with_name(error: Error, name: &str) -> Failure {
    let is_about_name = matches!(
        error,
        Error::KeyspaceNotFound
            | Error::KeyspaceExists
            | Error::KeyspaceNameUsed
            | Error::KeyspaceNotReady
            | Error::RateLimited
    );
    let mut failure = Failure::from(error);
    if is_about_name {
        failure.message =
            failure.message.replacen("the keyspace", &format!("keyspace {name}"), 1).into();
    }
    failure
}

impl Open {
    fn new(
        api: &Weak<Api>,
        node: Handle,
        reuses_name: bool,
        resources: &ApiResources,
        seed: u64,
    ) -> Self {
        let raft_status = RaftStatus::of(&node);
        let watch_config = keyspace::watch::WatchConfig {
            cluster_id: raft_status.cluster_id,
            member_id: raft_status.member_id,
            limits: keyspace::watch::Limits {
                silence: resources.config.election_timeout / 2,
                ..resources.config.watch_limits
            },
            seed,
        };
        let revision = node.view().revision();
        let slow = resources.metrics.slow_watchers.clone();
        let tenant = resources.budget.tenant(node.keyspace_name());
        let (first_feed, feed) = oneshot::channel();
        let batcher = Batcher::new(node.clone());
        let keyspace = Rc::new(Keyspace {
            queries: Queries::new(api.clone(), node.clone(), Rc::clone(&batcher)),
            node,
            reuses_name,
            config: Arc::clone(&resources.config),
            metrics: Arc::clone(&resources.metrics),
            authenticator: Arc::clone(&resources.authenticator),
            permissions: RefCell::default(),
            watches: Watches::new(watch_config, revision, raft_status.term, slow, &tenant),
            read_index: ReadIndexBatch::default(),
            batcher,
            sequencer_cache: RefCell::default(),
            pools: Arc::clone(&resources.pools),
            tenant,
            renewals: RefCell::default(),
            next_sample: Countdown::default(),
            activity_turn: Default::default(),
            first_feed: Cell::new(Some(first_feed)),
            interruption: Notify::new(),
            stranded: Notify::new(),
            users_changed: Notify::new(),
            noticed_users: Cell::new(None),
            leaderless_ticks: Cell::new(0),
            unused_ticks: Cell::new(0),
        });
        let tasks = [
            spawn_local(Rc::clone(&keyspace).handle_commits(feed, resources.drain.clone()))
                .abort_handle(),
            spawn_local(crate::watch::drive(Rc::clone(&keyspace))).abort_handle(),
        ];
        Self { keyspace, tasks }
    }

    /// Returns whether the keyspace should stay open. Call it once per tick, because it also counts the ticks without a call.
    fn is_needed(&self) -> bool {
        if self.keyspace.node.ended().is_some() {
            self.keyspace.interruption.notify_waiters();
            return false;
        }
        let has_calls = Rc::strong_count(&self.keyspace) > 1 + self.tasks.len();
        let ticks = &self.keyspace.unused_ticks;
        ticks.set(if has_calls { 0 } else { ticks.get() + 1 });
        ticks.get() < UNUSED_TICKS_MAX || self.keyspace.is_reserved()
    }
}

impl Keyspace {
    /// The role of this node in the Raft group of the keyspace.
    pub fn raft_status(&self) -> RaftStatus {
        RaftStatus::of(&self.node)
    }

    /// Whether the replica knows a leader.
    pub fn has_leader(&self) -> bool {
        self.node.range_status().leader.is_some()
    }

    /// The progress of the replica, with the size and the quota of the whole node.
    pub fn status(&self) -> ReplicaStatus {
        ReplicaStatus::of(&self.node)
    }

    /// Returns the status with the size and the quota of the keyspace. For a keyspace that is replicated on all members, the size is that
    /// of the whole node.
    pub async fn sized_status(&self) -> Result<ReplicaStatus, Error> {
        let mut status = self.status();
        let handle = &self.node;
        let Some(record) = handle.catalog().view().keyspace(handle.keyspace_id())? else {
            return Ok(status);
        };
        status.quota_bytes = Some(handle.quota_of(&record)).filter(|&bytes| bytes > 0);
        if !record.rules.replicated_on_all_members {
            let bytes = handle.describe(vec![handle.range()]).await?.remove(0).size_bytes;
            status.db_size_bytes = bytes;
            status.db_in_use_bytes = bytes;
        }
        Ok(status)
    }

    /// Whether this is the catalog or `default`, which belong to the administrators of the cluster.
    pub fn is_reserved(&self) -> bool {
        self.node.keyspace_id() <= KeyspaceId::DEFAULT
    }

    /// Whether this is the catalog.
    pub fn is_catalog(&self) -> bool {
        self.node.keyspace_id() == KeyspaceId::SYSTEM
    }

    /// Returns the catalog record and the placement of this keyspace. `None` if it is replicated on all members, as in etcd.
    pub(crate) fn placed(&self) -> Result<Option<catalog::Placed>, Error> {
        let node = &self.node;
        let found = node.catalog().view().placed(node.range())?;
        Ok(found.filter(|found| !found.keyspace.rules.replicated_on_all_members))
    }

    /// The tenant under which the work of this keyspace is scheduled in the thread pools.
    pub fn tenant_id(&self) -> TenantId {
        if self.is_reserved() {
            TenantId::Default
        } else {
            TenantId::Keyspace(self.node.keyspace_id().0)
        }
    }

    /// The header of a response that is based on `revision`.
    pub fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let mut header = ResponseHeader { revision: revision.0, ..Default::default() };
        fill_header(&self.node, &mut header);
        Some(header)
    }

    /// Whether authentication is enabled, as far as this member has applied the log.
    pub fn is_auth_enabled(&self) -> Result<bool, Error> {
        self.permissions.borrow_mut().is_enabled(&self.node.view())
    }

    /// Looks whether the users, the roles or the authentication have changed. If so, the long calls check their permissions again.
    pub(crate) fn notice_users(&self) {
        let changes = self.permissions.borrow_mut().changes(&self.node.view()).ok();
        if self.noticed_users.replace(changes) != changes {
            self.users_changed.notify_waiters();
        }
    }

    /// A number for the state that [`Keyspace::notice_users`] has last seen. `None` if it could not read one.
    pub(crate) fn noticed_users(&self) -> Option<u64> {
        self.noticed_users.get()
    }

    /// Waits until the keyspace is deleted or moves away, or, if `require_leader` is set, until it has had no leader for too long.
    pub(crate) async fn interrupted(&self, require_leader: bool) -> Failure {
        // Subscribe to the commits, because the end of their feed is the first sign of a deletion or a move.
        self.follow();
        loop {
            if let Some(reason) = self.node.ended() {
                return with_name(reason, self.node.keyspace_name());
            }
            self.interruption.notified().await;
            if require_leader && self.node.ended().is_none() {
                return Error::NoLeader.into();
            }
        }
    }

    /// Waits up to an election timeout for a leader, and otherwise fails with `NoLeader`.
    ///
    /// A keyspace that is replicated on all members fails at once, as in etcd. Other keyspaces wait, because their leader can move together
    /// with a replica, just when the clients of that replica reopen their watches. etcd's clients give up a watch after `NoLeader`.
    pub(crate) async fn wait_for_leader(&self) -> Result<(), Error> {
        const CHECKS: u32 = 50;
        for _ in 0..self.placed()?.map_or(0, |_| CHECKS) {
            tokio::time::sleep(self.config.election_timeout / CHECKS).await;
            if let Some(reason) = self.node.ended() {
                return Err(reason);
            }
            if self.has_leader() {
                return Ok(());
            }
        }
        Err(Error::NoLeader)
    }

    fn check_leader(&self) {
        let has_leader = self.has_leader();
        let ticks = if has_leader { 0 } else { self.leaderless_ticks.get().saturating_add(1) };
        self.leaderless_ticks.set(ticks);
        if node::routing::streams_leave(ticks) {
            self.stranded.notify_waiters();
        }
        if ticks >= LEADERLESS_TICKS_MAX {
            self.interruption.notify_waiters();
        }
    }

    /// Subscribes this thread to all further commits, until it closes the keyspace. The subscription is made on demand, because each commit
    /// wakes the thread, and only streams and waiting requests need the commits.
    pub(crate) fn follow(&self) {
        if let Some(task) = self.first_feed.take() {
            // The task has ended if the keyspace was closed.
            let _if_still_wanted = task.send(self.subscribe());
        }
    }

    fn subscribe(&self) -> Feed {
        let feed = self.node.subscribe();
        Watches::skip_to_current(self);
        feed
    }

    /// Passes the commits of the keyspace to its watches.
    async fn handle_commits(self: Rc<Self>, first: oneshot::Receiver<Feed>, drain: Drain) {
        let Ok(mut feed) = first.await else { return };
        let mut pauses = retry::pauses(Backoff::constant(Duration::from_millis(10)));
        loop {
            Watches::publish_all(&self, &mut feed).await;
            if self.node.ended().is_some() {
                return self.interruption.notify_waiters();
            }
            if *drain.borrow() {
                return;
            }
            tracing::warn!(
                keyspace = self.node.keyspace_name(),
                "the subscription to commits ended; watches read the missed changes"
            );
            // When the member has stopped, every subscription ends immediately. Do not retry in a busy loop.
            tokio::time::sleep(pauses.after_failure()).await;
            feed = self.subscribe();
        }
    }
}
