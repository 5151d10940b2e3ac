//! The interface between a member and its frontend.

mod batches;
mod calls;
mod cluster;
mod jobs;
mod keyspaces;
mod lag;
mod nodes;
mod queries;
mod rate;
mod served;
mod shards;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use catalog::KeyspaceId;
use keyspace::{Caller, Command, Error, Request, Response, Route};
use multiraft::NodeId;
use mvcc::engine::Engine as _;
use mvcc::{Commit, View};
use node_core::wire::encoded_len;
use node_core::{Input, MemberStatus, RangeStatus, Token};
use node_core::{NodeInput, ShardId};
use prometheus_client::registry::Registry;
use tokio::sync::{mpsc, oneshot};

pub use batches::{Batcher, end_of_burst};
pub(crate) use batches::{Recipient, Results};
pub(crate) use calls::Calls;
pub use jobs::{Access, Chunks};
pub use lag::LagReporter;
pub use rate::{Cost, Lane, Rate, ReadTurn};
pub(crate) use served::Served;

use crate::Engine;
use crate::metrics::Metrics;
use crate::runtime::{Event, Inbox, Limit, Permit, Reply};
use crate::transport::Member;

/// The maximum number of commits that wait for one subscriber. The feed of a slower subscriber ends.
pub const FEED_COMMITS_MAX: usize = 8192;

/// The memory of a decoded operation, in addition to its keys and values.
const OPERATION_BYTES: usize = size_of::<proto::etcdserverpb::RequestOp>();

/// The state that all threads of a node share.
pub(crate) struct NodeResources {
    pub(crate) cluster_id: u64,
    pub(crate) crash_file: Arc<crate::runtime::CrashFile>,
    pub(crate) watchdog: Arc<crate::Watchdog>,
    pub(crate) node: NodeId,
    /// See [`CoreConfig::process`](node_core::CoreConfig::process).
    pub(crate) process: u32,
    pub(crate) limits: keyspace::Limits,
    pub(crate) election_timeout: Duration,
    pub(crate) request_timeout: Duration,
    /// The system range.
    pub(crate) catalog: Arc<Served>,
    pub(crate) attached: queries::Attached,
    pub(crate) engine: Arc<Engine>,
    pub(crate) stores: Arc<dyn backup::store::Stores>,
    pub(crate) pacer: Arc<crate::runtime::pacer::SleepingPacer>,
    pub(crate) status: ArcSwap<MemberStatus>,
    /// The members with full disks.
    pub(crate) full_disks: ArcSwap<Vec<NodeId>>,
    pub(crate) shard_loads: ArcSwap<Vec<crate::ShardLoad>>,
    pub(crate) wall_clock: ArcSwap<proto::quorate::v1::NodeClock>,
    pub(crate) in_flight: Arc<Limit>,
    /// A pending request counts as one more request for each multiple of this size.
    pub(crate) request_unit_bytes: usize,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) nodes: ArcSwap<Vec<placement::Node>>,
    pub(crate) problems: ArcSwap<Vec<node_core::Problem>>,
    /// See [`control::Settings::dead_after`].
    pub(crate) dead_after: Duration,
    /// The automatic compaction that the options of this node ask for.
    pub(crate) auto_compaction: catalog::AutoCompaction,
    /// What a frontend needs to connect to another one, and where such connections arrive.
    pub(crate) member: Arc<Member>,
    pub(crate) forwarded: Mutex<Option<mpsc::Sender<net::Stream>>>,
    pub(crate) calls: Mutex<calls::Calls>,
    pub(crate) catalog_limits: catalog::Limits,
    pub(crate) side_files: crate::SideFiles,
    /// The version that the data directory had at the start.
    pub(crate) version_at_start: cluster_version::ClusterVersion,
    /// See [`Handle::awaits_replicas`].
    pub(crate) awaits_replicas: std::sync::atomic::AtomicBool,
    /// See [`Handle::awaits_restore`].
    pub(crate) awaits_restore: std::sync::atomic::AtomicBool,
}

/// Access to a running member, and to one of its keyspaces. It is cheap to clone and works on any thread and any runtime.
#[derive(Clone)]
pub struct Handle {
    pub(crate) shared: Arc<NodeResources>,
    /// The inbox of the shard that has the range.
    pub(crate) inbox: Inbox,
    served: Arc<Served>,
    name: Arc<str>,
    id: KeyspaceId,
}

impl Handle {
    /// A handle for the catalog.
    pub(crate) fn new(shared: Arc<NodeResources>, inbox: &Inbox) -> Handle {
        let served = Arc::clone(&shared.catalog);
        let name = catalog::SYSTEM_KEYSPACE.into();
        Handle { shared, inbox: inbox.of(ShardId::FIRST), served, name, id: KeyspaceId::SYSTEM }
    }

    /// The id of the cluster.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.shared.cluster_id
    }

    /// The id of this member.
    #[must_use]
    pub fn member_id(&self) -> u64 {
        self.shared.node.0
    }

    /// The limits of the API.
    #[must_use]
    pub fn limits(&self) -> &keyspace::Limits {
        &self.shared.limits
    }

    /// The minimum time that a follower waits for a leader before it campaigns.
    #[must_use]
    pub fn election_timeout(&self) -> Duration {
        self.shared.election_timeout
    }

    /// Executes the request as the member itself, which has all permissions. When this function returns, this member has
    /// applied the effect, so a new view contains it.
    ///
    /// # Errors
    /// Returns the error of the request, or the reason why it could not be executed. [`Error::effect`] returns whether
    /// it may have had an effect.
    pub async fn execute(&self, request: Request) -> Result<Response, Error> {
        match if request.concerns_cluster() { Route::Leader } else { request.route() } {
            Route::Leader => self.execute_as(Command::new(Caller::Node, request)).await,
            Route::ReadIndex => {
                let view = self.read_index().await?;
                self.read(view, &request).await
            }
            Route::Here => self.read(self.view(), &request).await,
        }
    }

    /// Executes a client's request on the leader, which checks its permissions.
    ///
    /// # Errors
    /// Returns the same errors as [`Handle::execute`].
    pub async fn execute_as(&self, command: Command) -> Result<Response, Error> {
        if !self.involves_catalog(&command.request) {
            self.submit(command).await
        } else if command.request.concerns_cluster() {
            Box::pin(self.change_cluster(command)).await
        } else {
            Box::pin(self.change_administrators(command)).await
        }
    }

    /// Whether a request changes the cluster, or its administrators.
    fn involves_catalog(&self, request: &Request) -> bool {
        request.concerns_cluster() || (self.id == KeyspaceId::DEFAULT && request.concerns_users())
    }

    async fn submit(&self, command: Command) -> Result<Response, Error> {
        let (reply, response) = oneshot::channel();
        let (shard, event) = self.command_event(command, Reply::Response(reply))?;
        self.inbox.of(shard).send(event);
        response.await.unwrap_or(Err(Error::Stopped))
    }

    /// The event for a command, and the shard that must receive it.
    fn command_event(&self, command: Command, reply: Reply) -> Result<(ShardId, Event), Error> {
        let request = &command.request;
        let bytes = encoded_len(request) + request.reach().operations * OPERATION_BYTES;
        let permits = Some(self.permits(1 + bytes / self.shared.request_unit_bytes)?);
        let range = self.served.reference();
        Ok(match self.inbox_for(request) {
            Some(other) => {
                let input = |token| Input::Write(self.id, range, token, command);
                (other.shard(), other.question(permits, reply, input))
            }
            None => {
                let input = |token| Input::Client(range, token, command);
                (self.inbox.shard(), self.inbox.question(permits, reply, input))
            }
        })
    }

    /// Returns the inbox of the shard whose data range has all keys of a request. Returns `None` if the request must go to the sequencer's
    /// shard, for example because the other shard is stalled. An outdated layout only costs a detour.
    fn inbox_for(&self, request: &Request) -> Option<Inbox> {
        let shards = self.inbox.shards();
        if shards == node_core::ShardCount::ONE || self.has_lagging_queue() {
            return None;
        }
        let shard = shards.of_data_range(self.served.layout.load().as_ref()?.only_range(request)?);
        let other = (shard != shards.of(self.id)).then(|| self.inbox.of(shard))?;
        other.stalled_since().is_none().then_some(other)
    }

    /// Returns a view that contains every write that any member acknowledged before the call.
    ///
    /// # Errors
    /// Returns an error if leadership could not be confirmed in time.
    pub async fn read_index(&self) -> Result<View, Error> {
        self.ask(Reply::Ready, |token| Input::ReadIndex(self.served.reference(), token)).await?;
        // The core thread no longer updates the view of a handle that has ended.
        self.ended().map_or_else(|| Ok(self.view()), Err)
    }

    /// The current state of this member, which may be older than that of the leader.
    #[must_use]
    pub fn view(&self) -> View {
        self.served.view()
    }

    /// The time since this member has started. On Linux, it continues while the machine sleeps.
    #[must_use]
    pub fn now(&self) -> Duration {
        self.inbox.now()
    }

    /// The status of this member.
    #[must_use]
    pub fn status(&self) -> MemberStatus {
        **self.shared.status.load()
    }

    /// The load of each shard. It is up to two seconds old, and empty for a moment after the start.
    #[must_use]
    pub fn shard_loads(&self) -> Vec<crate::ShardLoad> {
        self.shared.shard_loads.load().to_vec()
    }

    /// What this node knows about the error of its wall clock.
    #[must_use]
    pub fn wall_clock(&self) -> proto::quorate::v1::NodeClock {
        **self.shared.wall_clock.load()
    }

    /// The status of this member's replica of the keyspace. In a stalled shard it has no leader, so the frontends try other nodes.
    #[must_use]
    pub fn range_status(&self) -> RangeStatus {
        let mut status = self.served.status();
        if self.inbox.stalled_since().is_some() {
            status.leader = None;
        }
        status
    }

    /// The ids of the members whose disks are full, as far as this member knows.
    #[must_use]
    pub fn full_disks(&self) -> Vec<u64> {
        self.shared.full_disks.load().iter().map(|node| node.0).collect()
    }

    /// The budget for background work, which long work outside of the node should use, too.
    #[must_use]
    pub fn pacer(&self) -> Arc<dyn crate::Pacer> {
        self.shared.pacer.clone()
    }

    /// The size of the state on disk without compression, and how much of it is in use, in bytes.
    ///
    /// # Errors
    /// Returns an error if the size of the file cannot be read.
    pub fn state_bytes(&self) -> Result<(u64, u64), Error> {
        self.shared.engine.size_bytes().map_err(|error| Error::Storage(error.to_string()))
    }

    /// Subscribes to all commits from now on. A view that is taken after this call contains every commit that the feed
    /// does not deliver. The feed ends if the subscriber is too slow ([`FEED_COMMITS_MAX`]) or if a snapshot replaces
    /// the state. Then the subscriber must subscribe again and read the missed commits from the state.
    #[must_use]
    pub fn subscribe(&self) -> mpsc::Receiver<Arc<Commit>> {
        let feed = self.served.subscribe();
        // The core thread marks a range without feeds as unwatched, so the feed must exist first.
        self.inbox.input(Input::Watched(self.served.range, true));
        feed
    }

    /// Transfers the leadership to `to`. Only the leader can do this.
    ///
    /// # Errors
    /// Returns [`Error::NotLeader`], [`Error::BadLeaderTransferee`], or a timeout.
    pub async fn move_leader(&self, to: u64) -> Result<(), Error> {
        // Otherwise the new leader would transfer the leadership back.
        let is_placed = self.name_leader(to).await?;
        let input = |token| Input::MoveLeader(self.served.range, token, NodeId(to));
        match self.ask(Reply::Response, input).await {
            Err(Error::NotLeader) if is_placed => Ok(()),
            result => result.map(drop),
        }
    }

    /// Transfers the leadership of all ranges, because this member will stop. Returns when another member leads, or at
    /// once if this member does not lead.
    ///
    /// # Errors
    /// Returns an error if no other member can lead, or a timeout.
    pub async fn step_down(&self) -> Result<(), Error> {
        self.ask_all(Reply::Response, Input::StepDown).await
    }

    /// Writes the memtable to the state engine, and returns unused space to the file system. Reads and writes continue
    /// meanwhile.
    ///
    /// # Errors
    /// Returns an error if the state engine fails or has no space for the memtable.
    pub async fn defragment(&self) -> Result<(), Error> {
        self.ask_all(Reply::Ready, Input::Persist).await?;
        let node = self.clone();
        tokio::task::spawn_blocking(move || node.shrink()).await.unwrap_or(Err(Error::Stopped))
    }

    // Not a part of the async function, which each calling crate would compile with the whole state engine.
    fn shrink(&self) -> Result<(), Error> {
        let reload = || self.inbox.node_input(NodeInput::StateMoved);
        self.shared
            .engine
            .shrink_in_steps(&reload)
            .map_err(|error| Error::Storage(error.to_string()))
    }

    /// Registers the metrics of this member.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.shared.metrics.register(registry);
        self.shared.metrics.shards.register(registry);
        self.shared.watchdog.register(registry);
    }

    /// The watchdog for the threads, the jobs and the mirrors of this node.
    #[must_use]
    pub fn watchdog(&self) -> &crate::Watchdog {
        &self.shared.watchdog
    }

    /// Asks all shards at once, and waits for all. Returns the first error.
    async fn ask_all<T>(
        &self,
        reply: fn(oneshot::Sender<Result<T, Error>>) -> Reply,
        input: fn(Token) -> Input<Engine>,
    ) -> Result<(), Error> {
        let answers: Vec<_> = self.inbox.all().map(|inbox| inbox.ask(reply, input)).collect();
        let mut result = Ok(());
        for answer in answers {
            result = result.and(answer.await.unwrap_or(Err(Error::Stopped)).map(drop));
        }
        result
    }

    async fn ask<T>(
        &self,
        reply: impl FnOnce(oneshot::Sender<Result<T, Error>>) -> Reply,
        input: impl FnOnce(Token) -> Input<Engine>,
    ) -> Result<T, Error> {
        let permits = self.permits(1)?;
        self.inbox.ask_with(Some(permits), reply, input).await.unwrap_or(Err(Error::Stopped))
    }

    /// Acquires the permits for a request that counts as `count` pending requests.
    fn permits(&self, count: usize) -> Result<[Permit; 2], Error> {
        // A stalled shard would keep the request and its permits for ever. A shard that is only overloaded recovers before the request
        // timeout.
        if self
            .inbox
            .stalled_since()
            .is_some_and(|since| self.now() >= since + self.shared.request_timeout)
        {
            return Err(Error::NoReplica);
        }
        let permits = self.shared.in_flight.acquire_shared(&self.served.in_flight, count);
        permits.ok_or(Error::TooManyRequests)
    }
}
