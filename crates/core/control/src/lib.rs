//! The node-wide decisions, as opposed to those of single ranges: the health of all nodes, placement, jobs, problems, and the use of disks.
//!
//! [`Control`] is a deterministic state machine. It has no access to a range, because this crate does not depend on `node-core`.
//!
//! ```text
//!     views of the catalog  --.                  .--> NodeView: what all ranges may rely on
//!     reports of shards     --+-->  Control  ----+
//!     reports of peers      --'                  '--> Commands: requests to the catalog, work, loads
//! ```
//!
//! | module | decides |
//! |---|---|
//! | `nodes` | how healthy each node is, and which node relays around a broken link |
//! | `clocks` | whether the wall clock of this node is wrong, and which time it uses then |
//! | `bounds` | whether commit-wait may rely on the error bound of that clock |
//! | `controller` | on the leader of the catalog: where replicas and leaders should be |
//! | `busy` | for the controller: which split keyspaces spread by their load |
//! | `jobs` | which copies and restores this node writes |
//! | `upgrade` | when this node confirms or stores a cluster version |
//! | `problems` | what an operator should know |
//! | `disk` | whether a disk is full, when memtable flushes begin, and how fast background work runs |
//!
//! Each part is a self-contained type, and `Control` passes facts to it. The first shard of a node calls `Control`, and executes its
//! commands.
//!
//! Two modules are not part of `Control`: [`bootstrap`] runs before a node has any data, and [`Identities`] checks a peer before its frames
//! are read.

pub mod bootstrap;
mod bounds;
mod busy;
mod clocks;
mod controller;
mod disk;
mod identities;
mod jobs;
mod nodes;
mod options;
mod problems;
mod reports;
mod upgrade;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use catalog::{Catalog as _, KeyspaceId, Publish, RangeRef};
use cluster_version::DirectoryVersion;
use keyspace::times::ClockReading;
use keyspace::{Error, Request};
use multiraft::{NodeId, RangeId, WriteId};
use mvcc::{Reader, View};

use bounds::Bounds;
use clocks::Clocks;
use controller::{Controller, Plan};
use disk::Disks;
use jobs::Jobs;
use nodes::observer::Observer;
use nodes::quorum::QuorumWatch;
use options::Options;
use problems::Problems;
use upgrade::Upgrade;

pub use bounds::ClockBound;
pub use controller::{LOAD_INTERVAL, is_large, notable};
pub use disk::memtable_flushes::{INTERVAL_IF_FULL, MemtableFlushConfig};
pub use disk::space::{DiskSpace, ENGINE_BYTES_A_BYTE, FullDisk, REFUSED_KEYSPACES_MAX, Space};
pub use identities::{Conflict, Identities, Objection, Process};
pub use jobs::error::LoadError;
pub use jobs::loads::{Permit, Progress};
pub use jobs::reconciliation::Reconciliation;
pub use keyspace::times::CLOCK_ERROR_MAX;
pub use nodes::Nodes;
pub use nodes::lag::lag_patience;
pub use nodes::links::{Links, Relay};
pub use nodes::observer::Contact;
pub use nodes::quorum::{MissingMember, QuorumReport};
pub use options::LeaderOptions;
pub use problems::list::{PROBLEMS_OF_KIND_MAX, Problem, ProblemKind};
pub use reports::{
    LinkReport, Measured, NodeReport, RangeLoad, Replay, Usage, data_range_address,
    keyspace_address, shard_address,
};
pub use view::{Marks, NodeView};

/// A peer becomes distant when no shard has needed it for this many election timeouts. A starting or stalled shard has that long to
/// name its partners.
const DISTANT_AFTER_TIMEOUTS: u32 = 10;
/// The minimum of that time. Shards name their partners only twice a second, however short the election timeout is.
const DISTANT_AFTER_MIN: Duration = Duration::from_secs(5);

/// What an operator can choose for [`Control`].
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// The time after which the placement controller replaces all replicas of an unreachable node, unless the catalog has one.
    pub dead_after: Duration,
    /// The free space that must remain on the disks, in addition to what the next memtable flush needs. With less, the node refuses
    /// writes that make the state grow. The default has space for a segment of the log, an interrupted memtable flush, and some deletions.
    pub disk_reserve_bytes: u64,
    /// The share of the time that background work may take while clients are active, from 1 to 100 (no limit).
    pub background_percent: u32,
    /// The number of copies and restores that the node writes at a time.
    pub imports_at_once: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            dead_after: Duration::from_secs(300),
            disk_reserve_bytes: 96 << 20,
            background_percent: 50,
            imports_at_once: 4,
        }
    }
}

/// The [`Settings`], and what follows from the rest of the node.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// The choices of the operator.
    pub settings: Settings,
    /// This node.
    pub node: NodeId,
    /// A number that no earlier process of this node has used.
    pub process: u32,
    /// The number of its shards, at most 64.
    pub shards: usize,
    /// The interval of the heartbeats between all nodes. `None` if they send none.
    pub heartbeat_interval: Option<Duration>,
    /// Most times are multiples of this one.
    pub election_timeout: Duration,
    /// How long a request to the catalog may take.
    pub request_timeout: Duration,
    /// When memtable flushes are due.
    pub memtable_flushes: MemtableFlushConfig,
    /// What the data directory says at the start.
    pub directory_version: DirectoryVersion,
}

/// The state of this node's replica of the catalog.
#[derive(Clone, Copy, Debug, Default)]
pub struct Leadership {
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// Whether this node leads, and has applied all entries of earlier leaders.
    pub is_serving: bool,
    /// Whether it serves, and is not transferring its leadership.
    pub may_propose: bool,
}

/// What the first shard must do for [`Control`].
pub enum Command {
    /// Sends a request to the leader of the catalog. It may be lost, and its response is ignored.
    Ask(Request),
    /// Runs a function on another thread, and passes its result to [`Control::finish`].
    Run(Box<dyn FnOnce() -> Finished + Send>),
    /// Transfers the leadership of the catalog to a better node, if there is one.
    HandOverCatalog,
    /// Sends the [report on the links](Links::report) to a peer, without a relay.
    Probe(NodeId),
    /// Sends loads to the leader of the catalog.
    SendLoads(NodeId, Vec<RangeLoad>),
    /// Reads the source of a copy linearizably, for [`Control::source_read`].
    ReadSource {
        /// The id of the job.
        job: u64,
        /// The keyspace to copy.
        keyspace: KeyspaceId,
        /// Its first range.
        range: RangeRef,
    },
    /// Writes a new range, possibly from the first range of a source, and then calls [`Control::load_ended`].
    Load(Box<Permit>, Option<View>),
    /// Shows the changed [nodes](NodeView::nodes) to the frontends.
    ShowNodes,
    /// Writes the version of the data directory durably, and then calls [`Control::version_stored`].
    StoreVersion(DirectoryVersion),
}

/// The result of a [`Command::Run`].
pub struct Finished {
    began: Duration,
    result: Result<Found, Error>,
}

enum Found {
    Plan(Box<Plan>),
    Problems(Vec<Problem>),
}

/// The read-only state that is passed to each part of `Control`.
#[derive(Clone, Copy)]
struct Context<'a> {
    now: Duration,
    config: &'a Config,
    catalog: &'a Reader,
    leadership: Leadership,
    view: &'a NodeView,
}

/// The owner of the fields of a [`Context`]. It is a separate struct, so that it can be borrowed while a part is borrowed mutably.
struct Known {
    config: Config,
    catalog: Reader,
    leadership: Leadership,
    view: NodeView,
}

impl Known {
    fn at(&self, now: Duration) -> Context<'_> {
        let Self { config, catalog, leadership, view } = self;
        Context { now, config, catalog, leadership: *leadership, view }
    }
}

/// See the [crate]. A method returns an [`Error`] only if it cannot read the catalog. The node must then stop.
pub struct Control {
    known: Known,
    observer: Observer,
    quorum: QuorumWatch,
    clocks: Clocks,
    bounds: Bounds,
    disks: Disks,
    controller: Controller,
    jobs: Jobs,
    options: Options,
    problems: Problems,
    upgrade: Upgrade,
    commands: Vec<Command>,
}

/// The catalog, and the commands.
impl Control {
    /// A control that knows no nodes yet.
    ///
    /// # Panics
    /// If background work gets no time, or if the limit of the memtables is too low for the size of flushes.
    #[must_use]
    pub fn new(config: Config, catalog: Reader) -> Self {
        let view = NodeView::new(&config);
        Self {
            observer: Observer::default(),
            quorum: QuorumWatch::default(),
            clocks: Clocks::default(),
            bounds: Bounds::default(),
            disks: Disks::new(config),
            controller: Controller::default(),
            jobs: Jobs::default(),
            options: Options::default(),
            problems: Problems::default(),
            upgrade: Upgrade::new(config.directory_version),
            commands: Vec::new(),
            known: Known { config, catalog, leadership: Leadership::default(), view },
        }
    }

    /// What the ranges of this node may rely on.
    #[must_use]
    #[inline]
    pub fn view(&self) -> &NodeView {
        &self.known.view
    }

    /// The catalog has changed, or has a new state. `jobs` are the changed jobs, or `None` if any may have changed.
    pub fn handle_catalog(
        &mut self,
        now: Duration,
        catalog: Reader,
        jobs: Option<&BTreeSet<u64>>,
    ) -> Result<(), Error> {
        self.observer.deleted_keyspaces = catalog.view().counts()?.deleted_keyspaces();
        self.upgrade.record = catalog.view().version_record()?;
        self.known.view.cluster_version =
            self.upgrade.record.active().max(cluster_version::supported().oldest);
        self.commands.extend(self.upgrade.next_write(now));
        self.known.catalog = catalog;
        self.controller.is_outdated = true;
        self.problems.is_outdated = true;
        self.jobs.handle_changes(self.known.at(now), jobs)
    }

    /// Writes the new events of the catalog to the log.
    pub fn log_events(&mut self, now: Duration) -> Result<(), Error> {
        self.problems.log_events(self.known.at(now))
    }

    /// The first shard calls this before [`Control::take_commands`], and before each regular duty.
    pub fn set_leadership(&mut self, now: Duration, leadership: Leadership) {
        self.known.leadership = leadership;
        self.controller.set_active(now, leadership.is_serving);
    }

    /// Makes the decisions that are due, and returns all commands since the last call. The first shard calls this in each turn.
    pub fn take_commands(&mut self, now: Duration) -> Result<Vec<Command>, Error> {
        self.check_links(now);
        if self.observer.take_changed() {
            self.known.view.marks.nodes += 1;
            self.controller.is_outdated = true;
            self.problems.is_outdated = true;
            self.commands.push(Command::ShowNodes);
            self.commands.extend(controller::leave_if_unwanted(self.known.at(now)));
        }
        if self.controller.next_deadline().is_some_and(|at| at <= now) {
            self.commands.push(self.controller.begin_plan(self.known.at(now)));
        }
        self.jobs.run(self.known.at(now), &mut self.commands)?;
        Ok(std::mem::take(&mut self.commands))
    }

    /// When the first shard needs another turn.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        if !self.commands.is_empty() {
            return Some(Duration::ZERO);
        }
        self.controller.next_deadline().into_iter().chain(self.quorum.next_deadline()).min()
    }

    /// Continues after a [`Command::Run`].
    pub fn finish(&mut self, now: Duration, finished: Finished) -> Result<(), Error> {
        let took = now.saturating_sub(finished.began);
        match finished.result? {
            Found::Plan(plan) => self.controller.planned(now, took, *plan, &mut self.commands),
            Found::Problems(found) => self.problems.searched(self.known.at(now), took, found),
        }
        Ok(())
    }
}

/// Nodes and placement.
impl Control {
    /// Reads the records of the nodes. The caller must then [observe](Control::observe_nodes) them.
    pub fn read_nodes(&mut self, now: Duration, peers: &[NodeId]) -> Result<(), Error> {
        let Known { config, catalog, view, .. } = &mut self.known;
        let catalog = catalog.view();
        view.links.set_peers(now, peers);
        self.clocks.set_peers(peers);
        view.nodes.settings = catalog.settings()?;
        view.nodes.all = catalog.nodes()?;
        view.patience = view.nodes.settings.patience(config.settings.dead_after);
        self.observer.set_changed();
        Ok(())
    }

    /// Updates the health and the disks of all nodes. `contacts` has the peers that have sent a frame since their last failure.
    pub fn observe_nodes(&mut self, now: Duration, contacts: &BTreeMap<NodeId, Contact>) {
        self.observer.observe(now, &self.known.config, contacts, &mut self.known.view);
    }

    /// A frame of a peer has arrived, directly or through a relay.
    pub fn heard(&mut self, now: Duration, peer: NodeId, relay: Option<NodeId>) {
        self.quorum.heard(now, peer);
        match relay {
            Some(relay) => self.known.view.links.relayed(now, peer, relay),
            None => self.known.view.links.heard(now, peer),
        }
    }

    /// A message of store liveness has arrived, so the disk of the peer works.
    pub fn peer_is_alive(&mut self, now: Duration, peer: NodeId) {
        self.observer.is_alive(now, peer);
    }

    /// Records a peer's report of its broken links.
    pub fn links_reported(&mut self, peer: NodeId, report: LinkReport) {
        self.known.view.links.reported(peer, report);
    }

    /// Records that a shard needs the support of `partners`; each shard calls this regularly. Returns the distant peers, which this node
    /// need not ask for support.
    pub fn choose_distant(
        &mut self,
        now: Duration,
        partners: BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let linger = DISTANT_AFTER_TIMEOUTS * self.known.config.election_timeout;
        self.known.view.links.choose_distant(now, partners, linger.max(DISTANT_AFTER_MIN))
    }

    /// Replaces the nodes whose voters do not keep up, in the ranges that a shard leads.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn set_lagging(&mut self, shard: usize, nodes: BTreeSet<NodeId>) {
        // broken CountsLaggingReplicas: return;
        self.observer.lag.shard_reports(shard, nodes);
    }

    /// A peer has reported on itself.
    pub fn peer_reports(&mut self, now: Duration, peer: NodeId, mut report: NodeReport) {
        self.observer.lag.peer_reports(now, peer, std::mem::take(&mut report.lagging));
        if let Some(unix_time_ms) = report.unix_time_ms {
            self.clocks.peer_reports(now, peer, unix_time_ms);
        }
        if let Some(bound) = &report.clock_bound {
            self.bounds.peer_reports(now, self.known.config.node, peer, bound);
        }
        self.set_has_clock(peer, report.clock_bound.as_ref().is_some_and(|bound| bound.is_usable));
        self.show_clock();
        if self.known.leadership.leader == Some(peer) {
            self.disks.leader_reports(peer, report.memtable_flush_progress);
        }
        self.observer.peer_reports(peer, report, &mut self.known.view);
    }

    /// Returns this node's report for its peers.
    ///
    /// A report that `is_delayed` omits the wall-clock time, because the delay would make the clock seem behind in the median. It still has
    /// the clock bound, which a delay does not falsify, because an idle node sends no other reports.
    #[must_use]
    pub fn report(&self, now: Duration, is_delayed: bool) -> NodeReport {
        NodeReport {
            memtable_flush_progress: self.disks.memtable_flush_progress(),
            unix_time_ms: if is_delayed { None } else { self.clocks.own_ms(now) },
            clock_bound: self.bounds.report(now, &self.view().clock),
            ..self.observer.report(self.view())
        }
    }

    fn show_clock(&mut self) {
        let view = &mut self.known.view;
        view.set_clock(self.clocks.origin());
        view.clock = self.bounds.bound(self.clocks.is_outvoted());
        self.set_has_clock(self.known.config.node, self.view().clock.usable().is_some());
    }

    fn set_has_clock(&mut self, node: NodeId, has_clock: bool) {
        let all = &mut self.known.view.nodes.with_clock;
        let is_changed = if has_clock { all.insert(node) } else { all.remove(&node) };
        if is_changed {
            self.observer.set_changed();
        }
    }

    fn check_links(&mut self, now: Duration) {
        let Known { config, view, .. } = &mut self.known;
        let Some(interval) = config.heartbeat_interval else { return };
        let silence = (config.election_timeout / 2).max(3 * interval);
        for (peer, is_new) in view.links.check(now, config.node, (interval, silence)) {
            self.commands.push(Command::Probe(peer));
            view.marks.relays += u64::from(is_new);
        }
    }

    /// This node is about to stop, so it wants no leaderships.
    pub fn begin_stop(&mut self) {
        self.observer.is_stopping = true;
    }

    /// This node was removed from the cluster.
    pub fn set_removed(&mut self) {
        self.known.view.marks.is_removed = true;
    }

    /// The shards that do not answer, each with the time since when.
    pub fn set_stalled_shards(&mut self, stalled: BTreeMap<usize, Duration>) {
        self.observer.stalled_shards = stalled;
    }

    /// Since when a shard is stalled, if it is.
    #[must_use]
    pub fn stalled_since(&self, shard: usize) -> Option<Duration> {
        self.observer.stalled_shards.get(&shard).copied()
    }

    /// Returns a message for the log if one is due. `membership` is that of the catalog.
    pub fn observe_quorum(
        &mut self,
        now: Duration,
        membership: &raft::Membership,
    ) -> Option<QuorumReport> {
        self.quorum.observe(self.known.at(now), membership)
    }

    /// Since when this node has known no leader of the catalog.
    #[must_use]
    pub fn catalog_lost_at(&self) -> Option<Duration> {
        self.quorum.leaderless_since()
    }

    /// A shard of this node has measured the ranges that it leads.
    pub fn loads_measured(&mut self, now: Duration, loads: Vec<RangeLoad>) {
        match self.known.leadership.leader {
            Some(leader) if leader != self.known.config.node => {
                self.commands.push(Command::SendLoads(leader, loads))
            }
            _ => self.loads_reported(now, loads),
        }
    }

    /// A peer has measured the ranges that it leads.
    pub fn loads_reported(&mut self, now: Duration, loads: Vec<RangeLoad>) {
        self.controller.loads_reported(now, loads);
    }

    /// The regular duties of the catalog's leader.
    pub fn reconcile_catalog(&mut self, now: Duration) -> Result<(), Error> {
        self.controller.reconcile(self.known.at(now), &mut self.commands)
    }

    /// The nodes, as far as the leader of the catalog may rely on them.
    #[must_use]
    pub fn trusted_nodes(&self, now: Duration) -> Vec<placement::Node> {
        self.controller.trusted_nodes(self.known.at(now))
    }

    /// The latest survey of the ranges. It is empty unless this node leads the catalog.
    #[must_use]
    pub fn survey(&self) -> &catalog::Survey {
        self.controller.survey()
    }

    /// A change waits, perhaps for a newer survey. None would follow by itself after a commit that concerns neither ranges nor nodes.
    pub fn refresh_survey(&mut self) {
        self.controller.refresh_survey(self.known.catalog.view().revision().0);
    }
}

/// Disks.
impl Control {
    /// The first shard has passed a write to the log. All shards share the log, so these writes suffice to judge its speed.
    pub fn write_begins(&mut self, now: Duration, id: WriteId) {
        self.observer.write_begins(now, id);
    }

    /// This write and all earlier ones are durable.
    pub fn write_ends(&mut self, now: Duration, id: WriteId) {
        self.observer.write_ends(now, id, &self.known.config, &mut self.known.view.nodes);
    }

    /// The wall-clock time since 1970, and a bound for its error, if the driver knows one.
    pub fn set_wall_time(&mut self, now: Duration, unix_time: Duration, error: Option<Duration>) {
        self.known.view.unix_time_s = unix_time.as_secs();
        self.clocks.set_own(now, unix_time);
        self.bounds.set_own(now, error.map(|error| ClockReading { at: now, unix_time, error }));
        self.show_clock();
    }

    /// The size of all ranges in the state engine.
    pub fn set_state_bytes(&mut self, bytes: u64) {
        self.disks.set_state_bytes(bytes);
    }

    /// The driver has measured the free space.
    pub fn measured(&mut self, found: DiskSpace) {
        let disk = self.disks.measured(found, &mut self.known.view);
        self.observer.set_own_disk(disk);
        self.jobs
            .loads
            .set_free_space(found.state_bytes.saturating_sub(self.needed_bytes(FullDisk::State)));
    }

    /// Whether the log refuses entries for lack of space.
    pub fn set_log_refuses(&mut self, refuses: bool) {
        self.known.view.space.set_log_refuses(refuses);
        self.known.view.mark_space();
    }

    /// Whether a task of any shard waits for space in the state engine, and the ids of the keyspaces that the shards refuse.
    pub fn set_refusals(&mut self, state_refuses: bool, mut keyspaces: Vec<u64>) {
        keyspaces.sort_unstable();
        keyspaces.dedup();
        keyspaces.truncate(REFUSED_KEYSPACES_MAX);
        let view = &mut self.known.view;
        view.refused_keyspaces = keyspaces;
        view.space.set_state_refuses(state_refuses);
        view.mark_space();
    }

    /// Sets the total usage of all shards. The first shard calls this in each turn.
    pub fn set_usage(&mut self, now: Duration, usage: &Usage) {
        self.observer.is_behind = usage.is_behind;
        self.known.view.nodes.own.is_catching_up = usage.is_catching_up;
        self.disks.set_usage(now, usage, &mut self.known.view);
    }

    /// Begins a [round](Marks::rounds) of memtable flushes if one is due. The shards must have completed the last one.
    pub fn begin_round_if_due(&mut self, now: Duration) {
        if self.disks.begins_round(self.known.at(now)) {
            self.known.view.marks.rounds += 1;
        }
    }

    /// The share of the time that background work may take. 100 means that there is no limit.
    #[must_use]
    pub fn background_percent(&self) -> u32 {
        self.disks.background_percent()
    }

    /// The free space that a disk needs so that it is not full.
    #[must_use]
    pub fn needed_bytes(&self, disk: FullDisk) -> u64 {
        self.disks.needed_bytes(disk, self.view())
    }
}

/// Jobs.
impl Control {
    /// Stores this description of the node and its options in the catalog, and keeps them there.
    pub fn publish(
        &mut self,
        now: Duration,
        description: Publish,
        options: LeaderOptions,
    ) -> Result<(), Error> {
        self.options.own = Some(options);
        self.jobs.description = Some(description);
        self.reconcile_jobs(now)
    }

    /// Asks the catalog to store a relocation, unless it has that. The first shard calls this regularly.
    pub fn reconcile_relocation(&mut self, relocation: &catalog::Relocation) -> Result<(), Error> {
        if self.known.leadership.leader.is_some()
            && !relocation.is_stored(&self.known.catalog.view())?
        {
            self.commands.push(Command::Ask(relocation.clone().into()));
        }
        Ok(())
    }

    /// Resends the description if the catalog lacks it, continues a finalization, and ends the restores whose client has not come.
    pub fn reconcile_jobs(&mut self, now: Duration) -> Result<(), Error> {
        self.commands.extend(self.upgrade.next_write(now));
        self.commands.extend(self.upgrade.reconcile(self.known.at(now)));
        if let Some(description) = &mut self.jobs.description {
            description.versions = Some(self.upgrade.published());
        }
        self.commands.extend(self.options.reconcile(self.known.at(now))?);
        if let Some(found) = self.options.compare(self.known.at(now))? {
            let now_s = self.known.view.unix_time_s;
            self.problems.list.set(now_s, ProblemKind::DifferentOptions, found);
        }
        self.jobs.reconcile(self.known.at(now), &mut self.commands)
    }

    /// The result of a [`Command::StoreVersion`]. After a failure, control repeats it later.
    ///
    /// # Panics
    /// If there was none.
    pub fn version_stored(&mut self, now: Duration, is_durable: bool) -> Result<(), Error> {
        self.upgrade.write_ended(self.known.at(now), is_durable);
        self.reconcile_jobs(now)
    }

    /// The result of a [`Command::ReadSource`]: the state, and the size of its keyspace in bytes.
    pub fn source_read(&mut self, job: u64, source: Result<(View, u64), Error>) {
        match source {
            Ok((state, bytes)) => self.commands.extend(self.jobs.load(job, Some(state), bytes)),
            Err(error) => self.jobs.loads.source_failed(job, &error),
        }
    }

    /// Returns the permit to write the next range of a restore, when its client has the data. `None` if the job does not wait for data.
    pub fn permit_restore(&mut self, job: u64) -> Option<Permit> {
        self.jobs.loads.begin(job, 0)
    }

    /// The thread with the [`Permit`] for this range has ended.
    ///
    /// # Panics
    /// If there was none.
    pub fn load_ended(&mut self, range: RangeId, result: Result<(), LoadError>) {
        self.jobs.loads.ended(range, result);
    }

    /// The ranges for which a [`Permit`] is in use. Their partitions must not be cleared.
    #[must_use]
    pub fn loading(&self) -> &BTreeSet<RangeId> {
        self.jobs.loads.written()
    }
}

/// Problems.
impl Control {
    /// The problems that this node knows, the most urgent first.
    pub fn problems(&self) -> impl Iterator<Item = &Problem> {
        self.problems.list.all()
    }

    /// All problems, if they have changed since the last call.
    pub fn take_changed_problems(&mut self) -> Option<Vec<Problem>> {
        self.problems.list.take_changed()
    }

    /// Replaces the problems of a kind that only the driver can find.
    pub fn set_problems(&mut self, kind: ProblemKind, found: Vec<Problem>) {
        self.problems.set_of_driver(self.known.view.unix_time_s, kind, found);
    }

    /// Replaces the problems that a shard has found in its ranges.
    pub fn set_range_problems(&mut self, shard: usize, found: Vec<Problem>) {
        self.problems.set_of_shard(shard, found);
    }

    /// The `witness` has refused a process of a listed `member`. One of the two is this node.
    pub fn objected(&mut self, now: Duration, member: NodeId, witness: NodeId, why: Objection) {
        self.problems.objections.add(now, member, witness, why);
    }

    /// Updates the list, and reports its changes to the catalog.
    pub fn find_problems(&mut self, now: Duration) {
        self.problems.find(
            self.known.at(now),
            &self.observer.stalled_shards,
            self.clocks.skew(),
            &mut self.commands,
        );
    }
}
