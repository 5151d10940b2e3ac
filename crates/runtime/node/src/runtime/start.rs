//! Starts a node with its settings and the data on disk.

mod bootstrap;
mod catch_up;
mod force_option;
pub(super) mod founding;
mod join;
pub(super) mod relocation;
mod restored;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::Mutex;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;
use catalog::{Catalog as _, InitialMember, PeerAddress, Relocation, SYSTEM_RANGE};
use cluster_version::ClusterVersion;
use keyspace::Machine;
use multiraft::{NodeId, Store};
use mvcc::engine::partition::Partition;
use node_core::boot::{self, BootError, LivenessLog};
use node_core::{CoreConfig, MemberStatus, MemtableFlushConfig, RangeStatus, Shard};
use raft::{Raft, ReplicaId};
use storage::log::{Log, OpenError, Recovered};
use storage::{DataDir, DataDirError, EngineOptions, Identity};
use tokio::sync::oneshot;
use vfs::RealDisk;

use self::force_option::ForceOption;
use self::join::{ask_members, block_on, join, refuse_own_cluster, refuse_second_life};
use super::clock::Clock;
use super::core_thread::{self, Ended, Services};
use super::gauges::Gauges;
use super::log_thread::{self, LogThreads};
use super::pacer::SleepingPacer;
use super::peers::FromPeers;
use super::queue::queue;
use super::ranges;
use super::restore::refuse_unfinished;
use super::snapshots::{Receiving, Snapshots};
use super::workers::Workers;
use super::{Event, Inbox, Limit, force};
use crate::Engine;
use crate::config::Config;
use crate::handle::{Handle, NodeResources, Served};
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::side_files::{BOOTSTRAP, FOUNDED, INIT, NEW_ID, ROLLED_BACK};
use crate::state_engine::{self, StateEngineError};
use crate::transport::hello::DescribedMember;
use crate::transport::{self, Links, Port, Transport, Verifier};

/// A reason why a node could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Invalid settings.
    #[error("{0}")]
    Config(String),
    /// The node cannot listen on a peer URL.
    #[error("cannot listen on {url}: {source}")]
    Listen {
        /// The URL.
        url: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// An error of the data directory.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// An error of the log.
    #[error("the log cannot be opened: {0}")]
    Log(String),
    /// An error of the state engine.
    #[error("the state cannot be opened: {0}")]
    Engine(#[from] StateEngineError),
    /// Log and state contradict each other, or something is missing.
    #[error("the data directory is corrupt: {0}")]
    Corrupt(String),
    /// The disk has no space for what the start has to write. The data is unchanged.
    #[error("the disk is full: {0}. Free some space, and start the member again")]
    DiskFull(String),
    /// A peer has found that the disk was rolled back.
    #[error("{}", node_core::Fatal::RolledBack)]
    RolledBack,
    /// The data belongs to another program.
    #[error("{0}")]
    OfEtcd(String),
    /// The cluster cannot be joined.
    #[error("cannot join the cluster: {0}")]
    Join(String),
    /// A thread or socket could not be created.
    #[error("{0}")]
    Io(#[from] std::io::Error),
}

/// A running node. Dropping it does not stop it: [`Node::stop`] does.
pub struct Node {
    handle: Handle,
    /// The commit index that was stored in the log.
    committed_at_start: raft::LogIndex,
    ended: Mutex<Option<oneshot::Receiver<Ended>>>,
    /// The thread of the first shard, and the threads that the shards use.
    core: Mutex<Option<JoinHandle<bool>>>,
    threads: Mutex<Vec<JoinHandle<()>>>,
    /// Stops the peer runtime when it is dropped.
    peers: Mutex<Option<oneshot::Sender<()>>>,
    data: DataDir<RealDisk>,
    relocation: Relocation,
}

/// The reason why a node has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// [`Node::stop`] was called.
    Stopped,
    /// The member was removed from the cluster.
    Removed,
    /// An error, with its description.
    Failed(String),
    /// A corruption check has found wrong data in the catalog of this node, or a peer has found that its disk was rolled back. Contains the
    /// message for the operator.
    Corrupt(String),
}

impl From<BootError> for StartError {
    fn from(error: BootError) -> StartError {
        match error {
            BootError::Corrupt(reason) => unreadable(reason),
            BootError::Log(reason) => StartError::Log(reason),
            BootError::DiskFull(reason) => StartError::DiskFull(reason),
        }
    }
}

/// The error for a state that cannot be read, with the remedy.
fn unreadable(reason: impl std::fmt::Display) -> StartError {
    StartError::Corrupt(format!("{reason}. {}", crate::state_engine::WHAT_TO_DO))
}

impl Node {
    /// Starts a node. When this function returns, the node is running, but may not have a leader yet.
    ///
    /// # Errors
    /// Returns a [`StartError`].
    pub fn start(config: &Config) -> Result<Node, StartError> {
        config.validate_limits().map_err(StartError::Config)?;
        // The peer ports are bound first, so that an address that is in use does not leave a new cluster behind.
        let links = Links::new(config).map_err(|error| StartError::Config(error.to_string()))?;
        let ports = transport::bind(&config.listen_peer_urls)?;
        let mut data = DataDir::open(RealDisk, &config.data_dir)?;
        refuse_unfinished(&data)?;
        if data.identity().is_none() {
            refuse_foreign_files(config)?;
        }
        let force = ForceOption::decide(config, &data)?;
        let identity = match data.identity() {
            Some(identity) => identity,
            None => bootstrap_or_join(config, &links, &mut data)?,
        };
        let files = data.side_files();
        // A member must not reuse the id that it had while joining, if it loses its other files.
        files.remove(NEW_ID)?;
        files.remove(INIT)?;
        let Memory { engine_cache_bytes, memtable_flush_bytes, memtable_bytes_max, .. } =
            config.memory;
        tracing::info!(engine_cache_bytes, memtable_flush_bytes, memtable_bytes_max, "memory");
        tracing::info!(core_threads = config.core.shards.get(), "core threads");
        if force == ForceOption::Acts {
            force_option::refuse_running_cluster(config, &links, &data, identity)?;
        } else if files.has(ROLLED_BACK)? {
            return Err(StartError::RolledBack);
        }
        let parts = restore(config, &links, &data, identity, force)?;
        let node = run(config, data, identity, (links, ports), parts)?;
        if let Some(problem) = force.problem(&config.name) {
            node.handle.set_problems(problem.kind, vec![problem]);
        }
        Ok(node)
    }

    /// The interface for the frontend. It uses the catalog, and [opens](Handle::keyspace) the other keyspaces.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Waits until the node has ended.
    pub async fn ended(&self) -> Outcome {
        let ended = self.ended.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        let Some(ended) = ended else { return Outcome::Stopped };
        match ended.await {
            Ok(Ended::Stopped) => Outcome::Stopped,
            Ok(Ended::Removed) => Outcome::Removed,
            Ok(Ended::Corrupt(reason)) => Outcome::Corrupt(reason),
            Ok(Ended::Fatal(reason)) => Outcome::Failed(reason),
            Err(_) => Outcome::Failed("a core thread panicked".to_owned()),
        }
    }

    /// Stops the node and waits for its threads. All acknowledged writes are in the log.
    pub fn stop(&self) {
        for inbox in self.handle.inbox.all() {
            inbox.send(Event::Stop);
        }
        let threads = std::mem::take(
            &mut *self.threads.lock().unwrap_or_else(std::sync::PoisonError::into_inner),
        );
        let core = self.core.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take();
        if core.is_some_and(|core| matches!(core.join(), Ok(false))) {
            // A shard is stalled, and the other threads would wait for it.
            tracing::warn!("stopping without a core thread that is stalled");
            return;
        }
        drop(self.peers.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take());
        for thread in threads {
            let _already_reported_panic = thread.join();
        }
    }
}

impl Handle {
    /// Compares the settings for the first start with the cluster, for a member that has data and therefore ignores them.
    /// Returns the differences as messages for the operator.
    #[must_use]
    pub fn ignored_settings(&self, config: &Config) -> Vec<String> {
        let members = self.catalog().view().members().unwrap_or_default();
        let own = members.iter().find(|member| member.id == self.member_id());
        let urls = |urls: &[String]| urls.iter().cloned().collect::<BTreeSet<_>>();
        let mut differences = Vec::new();
        if let Err(difference) = config.validate() {
            differences.push(difference);
        } else if let Some(own) = own
            && urls(&own.peer_urls) != urls(&config.advertise_peer_urls)
        {
            differences.push(format!(
                "--initial-advertise-peer-urls={}, but the cluster uses {}: change it with `member update`",
                config.advertise_peer_urls.join(","),
                own.peer_urls.join(",")
            ));
        }
        differences
    }
}

fn replica(id: u64) -> Result<ReplicaId, StartError> {
    ReplicaId::new(id).ok_or_else(|| StartError::Corrupt("a member with id 0".to_owned()))
}

/// Executes the first start of a member, which creates a cluster together with the others or joins one.
fn bootstrap_or_join(
    config: &Config,
    links: &Links,
    data: &mut DataDir<RealDisk>,
) -> Result<Identity, StartError> {
    config.validate().map_err(StartError::Config)?;
    if founding::awaits_init(config)? {
        return Err(StartError::Config(founding::advice(config)));
    }
    let (initial_members, identity) = if config.bootstraps_cluster() {
        let (members, identity) = bootstrap_identity(config)?;
        block_on(refuse_second_life(config, links, identity))?;
        (Some(members), identity)
    } else {
        let (identity, version) = block_on(join(config, links))?;
        data.adopt(version)?;
        (None, identity)
    };
    create(config, data, identity, initial_members.as_deref()).map(|()| identity)
}

/// Refuses a directory without an owner that has the data of etcd, or of a member whose identity is lost. It remains unchanged.
fn refuse_foreign_files(config: &Config) -> Result<(), StartError> {
    let directory = config.data_dir.display();
    let database = config.data_dir.join("member/snap/db");
    let failed = |path: &Path, source| DataDirError::Io { path: path.to_owned(), source };
    if database.try_exists().map_err(|error| failed(&database, error))? {
        return Err(StartError::OfEtcd(format!(
            "{directory} is a data directory of etcd and remains unchanged. To import its data, stop etcd and run \
             `quorate snapshot restore {} --skip-hash-check --data-dir ANOTHER`",
            text::shell::path(database)
        )));
    }
    if config.side_files().has(BOOTSTRAP)? {
        return Ok(());
    }
    let own = storage::data_dir::CONTENT.map(|name| config.data_dir.join(name));
    for dir in own.iter().chain(&config.log_dir) {
        let holds_data = match fs::read_dir(dir) {
            Ok(mut entries) => entries.next().is_some(),
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                false
            }
            // A later start would take its files for those of an interrupted first start, and delete them.
            Err(error) => return Err(failed(dir, error).into()),
        };
        if holds_data {
            return Err(StartError::Corrupt(format!(
                "{directory} contains data, but its file `identity` is missing. Restore the file, or \
                 move the directory away and let the member join again"
            )));
        }
    }
    Ok(())
}

/// Writes the data of a new member: the first catalog if it is one of the `initial_members`, or else an empty state.
///
/// A marker file is created first, and the identity is written last, when log and state are complete. After an
/// interruption the next start begins again.
fn create(
    config: &Config,
    data: &mut DataDir<RealDisk>,
    identity: Identity,
    initial_members: Option<&[InitialMember]>,
) -> Result<(), StartError> {
    let log = log_dir(config, data);
    data.side_files().mark(BOOTSTRAP)?;
    match fs::remove_dir_all(&log) {
        Err(source) if source.kind() != ErrorKind::NotFound => {
            return Err(DataDirError::Io { path: log, source }.into());
        }
        _ => {}
    }
    state_engine::remove(data)?;
    let engine = state_engine::open_or_create(&data.engine_dir(), engine_options(config))?;
    if let Some(members) = initial_members {
        boot::write_bootstrap_state(&engine, members, None)?;
        data.side_files().mark(FOUNDED)?;
    } else {
        data.side_files().remove(FOUNDED)?;
    }
    drop(engine);
    make_log(config, data, identity)?;
    data.claim(identity)?;
    Ok(data.side_files().remove(BOOTSTRAP)?)
}

/// Creates an empty log.
pub(super) fn make_log(
    config: &Config,
    data: &DataDir<RealDisk>,
    identity: Identity,
) -> Result<(), StartError> {
    // An interrupted attempt has left it.
    data.side_files().remove(storage::data_dir::LOG_END)?;
    let (log, _) = open_log(config, data, identity, storage::log::Options::default())?;
    log.close().map_err(|error| StartError::Log(error.to_string()))
}

fn open_log(
    config: &Config,
    data: &DataDir<RealDisk>,
    identity: Identity,
    options: storage::log::Options,
) -> Result<(Log<RealDisk>, Recovered), StartError> {
    let end_file = Some(data.log_end());
    let options = storage::log::Options { log_id: identity.member_id, end_file, ..options };
    Log::open(RealDisk, &log_dir(config, data), options).map_err(|error| match error {
        OpenError::Missing { dir } => StartError::Corrupt(format!(
            "the log is missing in {}. If it is in another directory, set --wal-dir. Otherwise the votes and \
             acknowledged writes of this member are lost: run `quorate node repair`, or remove the member from the \
             cluster and add it again",
            dir.display()
        )),
        error @ OpenError::Shortened { .. } => StartError::Corrupt(format!(
            "{error}. Put the latest files back, or run `quorate node repair`. If no other member and no backup has the data, remove {} \
             to start without these writes",
            text::shell::path(data.log_end())
        )),
        error @ OpenError::MissingSegment { .. } => StartError::Corrupt(format!(
            "{error}. Put the file back, or run `quorate node repair`"
        )),
        error => StartError::Log(error.to_string()),
    })
}

fn engine_options(config: &Config) -> EngineOptions {
    EngineOptions { cache_bytes: config.memory.engine_cache_bytes, ..EngineOptions::default() }
}

fn log_dir(config: &Config, data: &DataDir<RealDisk>) -> PathBuf {
    config.log_dir.clone().unwrap_or_else(|| data.log_dir())
}

/// The initial members according to the settings, and the identity of this member.
pub(super) fn bootstrap_identity(
    config: &Config,
) -> Result<(Vec<InitialMember>, Identity), StartError> {
    let members = config.initial_cluster.iter().map(|(name, urls)| InitialMember {
        id: catalog::member_id(urls, &config.initial_cluster_token, None),
        name: name.clone(),
        peer_urls: urls.clone(),
    });
    let members: Vec<_> = members.collect();
    let ids: BTreeSet<u64> = members.iter().map(|member| member.id).collect();
    let own = members.iter().find(|member| member.name == config.name);
    let own = own.ok_or_else(|| StartError::Config("not a member".to_owned()))?;
    let cluster_id = catalog::cluster_id(&ids);
    let identity = Identity { cluster_id, member_id: own.id };
    Ok((members, identity))
}

/// The parts of a member that are opened from disk.
struct Parts {
    log: Log<RealDisk>,
    liveness: LivenessLog,
    shards: Vec<Shard<Engine>>,
    pacer: Arc<SleepingPacer>,
    crash_file: Arc<super::CrashFile>,
    relocation: Relocation,
}

fn restore(
    config: &Config,
    links: &Links,
    data: &DataDir<RealDisk>,
    identity: Identity,
    force: ForceOption,
) -> Result<Parts, StartError> {
    let relocation = relocation::at_start(data, identity)?;
    let pacer = Arc::new(SleepingPacer::new());
    let options = EngineOptions { pacer: pacer.clone(), ..engine_options(config) };
    let engine = state_engine::open(data, options)?.ok_or_else(|| {
        StartError::Corrupt(format!("{} contains no state", data.path().display()))
    })?;
    let state = boot::open_range(&engine, SYSTEM_RANGE, ranges::high_priority(config).state);
    let state = state.map_err(|error| match error {
        mvcc::OpenError::Engine(error) => state_engine::failed(&data.engine_dir(), error).into(),
        mvcc::OpenError::ImportUnfinished => StartError::Corrupt(error.to_string()),
    })?;
    // A new log would let the member serve without its votes and acknowledged writes.
    let options = storage::log::Options {
        must_exist: true,
        pacer: pacer.clone(),
        ..storage::log::Options::for_free_space(
            crate::free_bytes(&log_dir(config, data)).unwrap_or(u64::MAX),
        )
    };
    let (mut log, mut recovered) = open_log(config, data, identity, options)?;
    if recovered.torn {
        tracing::info!("removed incomplete writes from the end of the log");
    }
    let (liveness, record) = LivenessLog::open(&log, &mut recovered.groups)?;
    let group = SYSTEM_RANGE.group();
    let found = recovered.groups.remove(&group).unwrap_or_default();
    let mut restored = boot::reconcile(&mut log, group, found, &state)?;
    let own = replica(identity.member_id)?;
    let node = NodeId(identity.member_id);
    let seed = process_seed(identity.member_id);
    let machine_config =
        keyspace::Config { member_id: identity.member_id, limits: config.limits.clone(), seed };
    let mut machine = Machine::open(state, machine_config.clone());
    refuse_own_cluster(config, links, identity, &data.side_files(), &machine.view())?;
    let limits = ranges::normal_priority(config).state;
    let mut keyspaces = boot::recover_keyspaces(
        &mut log,
        recovered.groups,
        &engine,
        (&machine.view(), node),
        limits,
    )?;
    if force == ForceOption::Acts {
        let time = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
        let time_ms = u64::try_from(time.as_millis()).unwrap_or(0);
        restored = force::alone(&mut log, restored, &mut machine, own, time_ms)?;
        force::keyspaces_alone(
            &mut log,
            &machine,
            &mut keyspaces,
            limits,
            time_ms,
            config.forced_bump,
        )?;
        ForceOption::record(&data.side_files())?;
    }
    let mut raft_config = raft::Config::new(own, seed);
    raft_config.election_timeout = config.election_timeout;
    raft_config.heartbeat_interval = config.heartbeat_interval;
    raft_config.pre_vote = config.pre_vote;
    raft_config.fortify = true;
    raft_config.recent_bytes_max = config.memory.log_cache_bytes;
    raft_config.uncommitted_bytes_max = config.uncommitted_bytes_max;
    let crash_file = Arc::new(super::CrashFile::open(&data.side_files())?);
    let mut core_config = core_config(config, machine_config, raft_config.clone());
    core_config.crashes = crash_file.crashes();
    core_config.relocation = relocation.clone();
    core_config.directory_version = data.version();
    let raft = Raft::new(Duration::ZERO, raft_config, restored).map_err(unreadable)?;
    let store = Store::open(Duration::ZERO, core_config.node, store_config(config), record)
        .map_err(|error| StartError::Config(error.to_owned()))?;
    // The core opens the states of the ranges, which may crash it.
    let open = || Shard::open_all(Duration::ZERO, &core_config, store, &engine, raft, keyspaces);
    let shards = crash_file.watch(open)?.map_err(unreadable)?;
    Ok(Parts { log, liveness, shards, pacer, crash_file, relocation })
}

fn core_config(config: &Config, machine: keyspace::Config, replica: raft::Config) -> CoreConfig {
    CoreConfig {
        node: NodeId(machine.member_id),
        settings: config.core,
        crashes: BTreeMap::new(),
        relocation: Relocation::default(),
        directory_version: Default::default(),
        high_priority: ranges::high_priority(config),
        normal_priority: ranges::normal_priority(config),
        flight_bytes_max: config.memory.client_bytes / 8,
        log_caches_bytes_max: config.memory.total_bytes / 32,
        process: process_number(replica.seed),
        entry_bytes_max: storage::log::Options::default().entry_bytes_max(),
        memtable_flushes: memtable_flush_config(config),
        machine,
        replica: ranges::replica(config, &replica),
        high_replica: replica,
    }
}

fn memtable_flush_config(config: &Config) -> MemtableFlushConfig {
    MemtableFlushConfig {
        bytes_min: config.memory.memtable_flush_bytes_min,
        bytes_max: config.memory.memtable_flush_bytes,
        memtable_bytes_max: config.memory.memtable_bytes_max,
        interval: config.memtable_flush_interval,
    }
}

/// The settings of the store. If a leader sends no more heartbeats, the support for it ends before the election
/// timeout.
fn store_config(config: &Config) -> multiraft::Config {
    let support_duration = config.election_timeout * 7 / 10;
    let liveness = multiraft::liveness::LivenessConfig {
        heartbeat_interval: config.heartbeat_interval,
        support_duration,
        drift_margin: support_duration / 100,
        ..multiraft::liveness::LivenessConfig::default()
    };
    multiraft::Config { liveness: Some(liveness), ..multiraft::Config::default() }
}

/// A seed for lease ids and election timeouts, which differs between members and between starts.
fn process_seed(member_id: u64) -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    member_id ^ since.as_secs().rotate_left(32) ^ u64::from(since.subsec_nanos())
}

/// Derives 31 bits from all bits of `seed`.
fn process_number(seed: u64) -> u32 {
    u32::try_from(random::finalize(seed) >> 33).unwrap_or(0)
}

fn shared(
    config: &Config,
    member: &Arc<transport::Member>,
    version_at_start: ClusterVersion,
    core: &Shard<Engine>,
    metrics: &Arc<Metrics>,
    (pacer, crash_file): (&Arc<SleepingPacer>, Arc<super::CrashFile>),
) -> NodeResources {
    let state = catalog_of(core).state();
    NodeResources {
        process: core.process(),
        stores: Arc::clone(&config.stores),
        pacer: Arc::clone(pacer),
        watchdog: super::Watchdog::new(Arc::clone(&crash_file), config.memory.total_bytes).into(),
        crash_file,
        cluster_id: member.cluster_id,
        node: member.node,
        limits: config.limits.clone(),
        election_timeout: config.election_timeout,
        request_timeout: config.core.request_timeout,
        catalog: Served::new(SYSTEM_RANGE, state.reader(), RangeStatus::default()),
        engine: Arc::clone(state.engine().inner()),
        status: ArcSwap::from_pointee(MemberStatus::default()),
        full_disks: ArcSwap::default(),
        shard_loads: ArcSwap::default(),
        wall_clock: ArcSwap::default(),
        in_flight: Limit::new(config.requests_in_flight_max),
        request_unit_bytes: (config.memory.client_bytes / 2 / config.requests_in_flight_max.max(1))
            .max(1),
        metrics: Arc::clone(metrics),
        nodes: ArcSwap::default(),
        problems: ArcSwap::default(),
        dead_after: config.core.control.dead_after,
        auto_compaction: config.core.auto_compaction,
        member: Arc::clone(member),
        attached: Default::default(),
        forwarded: Mutex::default(),
        calls: Mutex::default(),
        catalog_limits: config.core.catalog_limits,
        side_files: config.side_files(),
        version_at_start,
        awaits_replicas: false.into(),
        awaits_restore: false.into(),
    }
}

fn run(
    config: &Config,
    data: DataDir<RealDisk>,
    identity: Identity,
    (links, ports): (Links, Vec<Port>),
    parts: Parts,
) -> Result<Node, StartError> {
    let node = NodeId(identity.member_id);
    let Parts { log, liveness, shards, pacer, crash_file, relocation } = parts;
    let (inbox, events) = Inbox::new(Clock::start(), config.core.shards);
    let first = &shards[0];
    let metrics = Arc::new(Metrics::new());
    let links = Arc::new(links);
    let verifier =
        Verifier::open(data.side_files(), node, bootstrap::random()?, log.synced_position())?;
    verifier.identities().relocate(relocation.addresses.clone());
    if data.side_files().has(FOUNDED)? {
        verifier.identities().set_founder();
    }
    let cluster_id = identity.cluster_id;
    let own = Arc::new(transport::Member { cluster_id, node, links: Arc::clone(&links), verifier });
    let version = data.version().stored;
    let shared = Arc::new(shared(config, &own, version, first, &metrics, (&pacer, crash_file)));
    let mut threads = Vec::new();
    let (runtime, peers_stop, peers_thread) = peer_runtime()?;
    threads.push(peers_thread);
    let receiving = Arc::new(Receiving::new(runtime.clone(), inbox.clone(), Arc::clone(&shared)));
    let committed_at_start =
        first.store().replica(SYSTEM_RANGE).map(|own| own.raft().committed()).unwrap_or_default();
    let from_peers = Arc::new(FromPeers {
        inbox: inbox.clone(),
        shared: Arc::clone(&shared),
        receiving,
        initial_members: bootstrap::initial_member_ids(&shared.side_files)?,
        committed_at_start,
    });
    bootstrap::await_replicas(config, &shared, &runtime)?;
    let known_peers = known_peers(config, &links, node, catalog_of(first))?;
    let transport =
        Transport::start(own, ports, from_peers, runtime.clone(), metrics.sent.clone())?;
    metrics.know_peers(node, known_peers.iter().map(|peer| NodeId(peer.node)));
    transport.set_peers(known_peers);

    let log = log_threads((log, liveness), &mut threads, &transport, &inbox, metrics)?;

    let services = Services {
        transport,
        log,
        workers: Workers::spawn(&inbox, &shared, &mut threads)?,
        snapshots: Snapshots { runtime, pacer, move_bytes_per_s: config.core.move_bytes_per_s },
    };
    let gauges = Gauges::new(
        Arc::clone(&shared),
        inbox.clone(),
        log_dir(config, &data),
        data.engine_dir(),
        config.clock_error,
    );
    let (ended_sender, ended) = oneshot::channel();
    let report_end = move |end| drop(ended_sender.send(end));
    let shards = shards.into_iter().zip(events);
    let core =
        core_thread::spawn_all(shards, inbox.clone(), &shared, services, gauges, report_end)?;
    Ok(Node {
        handle: Handle::new(shared, &inbox),
        committed_at_start,
        ended: Mutex::new(Some(ended)),
        core: Mutex::new(Some(core)),
        threads: Mutex::new(threads),
        peers: Mutex::new(Some(peers_stop)),
        data,
        relocation,
    })
}

/// Starts the log thread and the reader thread. Their queues are bounded by the limits for proposals in flight, and for
/// one read request per peer.
fn log_threads(
    (log, liveness): (Log<RealDisk>, LivenessLog),
    threads: &mut Vec<JoinHandle<()>>,
    transport: &Arc<Transport>,
    inbox: &Inbox,
    metrics: Arc<Metrics>,
) -> Result<LogThreads, StartError> {
    let (commands, command_queue) = queue();
    let (fetches, fetch_queue) = crossbeam_channel::unbounded();
    threads.push(log_thread::spawn_reader(log.reader(), fetch_queue, inbox.clone())?);
    let transport = Arc::clone(transport);
    let writer = log_thread::spawn_writer(
        (log, liveness),
        command_queue,
        transport,
        inbox.clone(),
        metrics,
    )?;
    threads.push(writer);
    Ok(LogThreads { commands, fetches })
}

/// Starts a tokio runtime on a new thread. It ends when the sender is dropped.
fn peer_runtime()
-> Result<(tokio::runtime::Handle, oneshot::Sender<()>, JoinHandle<()>), std::io::Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let (stop, stopped) = oneshot::channel::<()>();
    let thread = std::thread::Builder::new().name("peers".to_owned()).spawn(move || {
        let _ended_in_any_way = runtime.block_on(stopped);
    })?;
    Ok((handle, stop, thread))
}

fn catalog_of(first: &Shard<Engine>) -> &Machine<Partition<Engine>> {
    first.as_first().expect("the shards are in order").machine()
}

/// The peer URLs of the members. A new member has no state yet, so it requests them from the cluster. Otherwise it
/// could not connect to the peer that sends its state.
fn known_peers(
    config: &Config,
    links: &Links,
    own: NodeId,
    machine: &Machine<Partition<Engine>>,
) -> Result<Vec<PeerAddress>, StartError> {
    let stored = node_core::addresses(&machine.view()).map_err(unreadable)?;
    if !stored.is_empty() {
        return Ok(stored);
    }
    let members = match &config.set {
        Some(set) => bootstrap::ask_members(set, links, own.0)?,
        None => block_on(ask_members(config, links))?.members,
    };
    let address =
        |one: DescribedMember| PeerAddress { node: one.id, urls: one.peer_urls, version: 0 };
    Ok(members.into_iter().map(address).collect())
}
