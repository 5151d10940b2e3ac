//! A simulated cluster. It executes one action at a time.

mod backups;
mod catalog;
mod clients;
mod commit_wait;
mod disaster;
mod disks;
mod faults;
mod fencing;
mod frontends;
pub mod growth;
pub(crate) mod host;
mod jobs;
pub(crate) mod mirror;
mod moves;
mod net;
mod outage;
mod partial;
mod promises;
mod queries;
mod ranges;
mod record;
mod repair;
mod routes;
pub mod scale;
mod separation;
mod shards;
pub mod showcase;
mod split;
mod split_reads;
mod splits_and_merges;
mod turn;
mod upgrades;
pub(crate) mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ::catalog::InitialMember;
use bytes::Bytes;
use history::record::{Commits, History};
use multiraft::{NodeId, RangeId};
use mvcc::View;
use node_core::NodeInput;
use node_core::ShardId;
use node_core::SnapshotOut;
use raft::{FetchRequest, RoleKind, SnapshotOutcome};

use self::catalog::{Catalog, Keyspace};
use crate::Outcome;
use crate::check::{Finding, Rules, Violation};
use crate::judge;
use crate::plan::{ClientRequest, Event, Plan};
use crate::profile::Version;
use crate::tally::Tally;
use crate::trace::{Detail, Trace};
use clients::Clients;
use host::{BootFailure, Clock, Host};
use net::Network;
use record::Recorded;
use repair::Repair;
use watchers::Watchers;

/// The maximum time until a repaired cluster serves requests and all members agree.
const CONVERGE_WITHIN: Duration = Duration::from_secs(120);
/// How long the cluster is idle before very late messages arrive.
const HOURS: Duration = Duration::from_secs(3 * 3_600);
/// The maximum number of faults at critical moments in one simulation.
const TARGETED_FAULTS_MAX: u64 = 60;
/// The maximum number of actions in one simulation. More indicate an infinite loop.
const EVENTS_MAX: u64 = 3_000_000;

/// The requests that check whether a keyspace is available. The second lets the judge see all of its final state.
const PROBES: [ClientRequest; 2] = [
    ClientRequest::Put { key: 0, lease: None, prev: false, bytes: 0 },
    ClientRequest::List {
        from: 0,
        to: None,
        limit: 0,
        serializable: false,
        count: false,
        back: None,
    },
];

/// A scheduled action.
pub(crate) enum Action {
    /// The former holders of locks try their tokens again.
    UseOldTokens,
    /// Executes an event of the plan.
    Planned(usize),
    /// Delivers a frame.
    DeliverFrame(FrameInFlight),
    /// An action within a process. It is ignored if this process has ended.
    Within(NodeId, u64, ProcessAction),
    /// Delivers a snapshot.
    DeliverSnapshot(Box<SnapshotTransfer>),
    /// Starts a process.
    Restart(NodeId),
    /// A request takes its next step between nodes.
    Hop(u64, routes::Hop),
    /// Delivers a response to its client.
    DeliverResponse(u64),
    /// A watch connects to a member.
    ConnectWatch(usize),
    /// The regular work for a watch that a node forwards.
    ReconcileWatch(usize),
    /// A watch receives a message on one of its connections.
    ReceiveWatchMessage(usize, usize),
    /// The operator checks the cluster.
    OperatorStep,
    /// Ends the isolation of a member.
    Rejoin(NodeId),
    /// A client stops waiting for a response.
    ClientTimeout(u64),
    /// Ends the lack of disk space.
    FreeDisk(NodeId),
    /// The operator asks for a retry of the replicas that this member has quarantined.
    Retry(NodeId),
    /// A client creates or deletes a keyspace, or uses it.
    UseKeyspace,
    /// The operator of backups takes a step.
    OperateBackups,
    /// The operator of commit-wait takes a step.
    OperateCommitWait,
    /// A request reaches an object store.
    VisitStore(Box<backups::StoreVisit>),
}

/// An action within a process.
#[derive(Debug)]
pub(crate) enum ProcessAction {
    Tick(ShardId),
    Flush(ShardId),
    /// Delivers the oldest message from one shard to another.
    Message(ShardId, ShardId),
    /// Ends the stall of a shard.
    Resume(ShardId),
    LogBegins,
    LogEnds,
    JobEnds,
    Frontend(RangeId),
    /// The answer of another frontend arrives.
    DirectAnswer(node_core::Token, Box<keyspace::split::Answer>),
    TargetedFault(&'static str),
    Fetched(ShardId, RangeId, FetchRequest),
    TaskDone(ShardId, Box<node_core::Task<host::Engine>>),
    StoreAnswered(ShardId, node_core::Token, backup::store::StoreResult),
    LoadEnded(RangeId, Result<(), node_core::LoadError>),
    /// The client of a restore begins to send the next range for this job.
    LoadBegins(u64, node_core::Token),
    SnapshotSent(SnapshotOut, SnapshotOutcome),
    Unreachable(NodeId),
    /// Writes the version of the data directory.
    StoreVersion(cluster_version::DirectoryVersion),
    /// There is no connection to a member, so the transport returns a frame.
    Undelivered(NodeId, Bytes),
    /// Ends the process as planned, if it has finished its requests or the time is over. It then remains stopped for
    /// a duration.
    Stop {
        by: Duration,
        then: Duration,
    },
}

/// A frame on the network.
pub(crate) struct FrameInFlight {
    /// The number of the frame in traces.
    number: u64,
    from: NodeId,
    to: NodeId,
    frame: Bytes,
}

/// A snapshot on the network.
pub(crate) struct SnapshotTransfer {
    /// The number of the snapshot in traces.
    number: u64,
    from: (NodeId, u64),
    to: NodeId,
    out: SnapshotOut,
    view: View,
    /// The process of the receiver to which the snapshot was offered, and the token of the offer.
    offer: Option<(u64, node_core::Token)>,
}

/// A simulated cluster with its clients, network and disks.
pub(crate) struct Cluster {
    plan: Plan,
    now: Duration,
    next: u64,
    agenda: BTreeMap<(Duration, u64), Action>,
    hosts: BTreeMap<NodeId, Host>,
    net: Network,
    clients: Clients,
    watchers: Watchers,
    /// The current replacement of a lost member.
    repair: Option<Repair>,
    /// Messages that will arrive hours late.
    late: Vec<FrameInFlight>,
    /// How many more faults may occur at critical moments.
    targeted_faults_left: u64,
    rules: BTreeMap<RangeId, Rules>,
    trace: Trace,
    recorded: Recorded,
    awake: ranges::Awake,
    moves: moves::Observed,
    jobs: jobs::Observed,
    backups: backups::Backups,
    commit_wait: commit_wait::Observed,
    upgrades: upgrades::Observed,
    /// All frames that the members have sent. Only `sim::frames` collects them.
    pub(crate) frames: Option<Vec<Bytes>>,
    processors: growth::Processors,
    sequencers: BTreeMap<RangeId, split::Sequencer>,
    former_holders: fencing::FormerHolders,
    /// The last event of the catalog that the tally has counted.
    last_event: u64,
    /// The terms and indexes at which the records of the catalog have been checked.
    checked_catalogs: BTreeSet<(u64, u64)>,
    /// Until when a node receives no frames with messages of a range.
    deaf_until: BTreeMap<(NodeId, RangeId), Duration>,
    /// The most keys that a replica has staged, by the left range and the number of a merge.
    staged_keys: BTreeMap<(RangeId, u64), u64>,
    tally: Tally,
    /// Whether a majority was lost. A recovery breaks the rules of Raft.
    is_after_disaster: bool,
    /// Whether all faults have ended.
    healed: bool,
    /// Whether a client has requested the removal of a member.
    removals: bool,
}

impl Cluster {
    pub(crate) fn new(plan: Plan, detail: Detail) -> Self {
        Self {
            now: Duration::ZERO,
            next: 0,
            agenda: BTreeMap::new(),
            hosts: BTreeMap::new(),
            net: Network::new(plan.seed),
            clients: Clients::default(),
            watchers: Watchers::default(),
            repair: None,
            late: Vec::new(),
            targeted_faults_left: TARGETED_FAULTS_MAX,
            rules: BTreeMap::new(),
            trace: Trace::new(detail),
            recorded: Recorded::default(),
            awake: ranges::Awake::new(),
            moves: moves::Observed::default(),
            jobs: jobs::Observed::default(),
            backups: backups::Backups::new(&plan),
            commit_wait: commit_wait::Observed::default(),
            upgrades: upgrades::Observed::default(),
            frames: None,
            processors: growth::Processors::default(),
            sequencers: BTreeMap::new(),
            former_holders: fencing::FormerHolders::default(),
            last_event: 0,
            checked_catalogs: BTreeSet::new(),
            deaf_until: BTreeMap::new(),
            staged_keys: BTreeMap::new(),
            tally: Tally::default(),
            is_after_disaster: false,
            healed: false,
            removals: false,
            plan,
        }
    }

    /// Runs the plan. Then ends all faults, and waits until the cluster has recovered.
    pub(crate) fn run(&mut self) -> Result<(), Violation> {
        let _checkers_read_all_formats = cluster_version::next::run_as(true);
        let done = self.run_plan();
        done.map_err(|(rule, what)| Violation { rule, what, at: self.now })
    }

    fn run_plan(&mut self) -> Result<(), Finding> {
        self.start_initial_members()?;
        self.wait_for_split_keyspace()?;
        for (at, planned) in self.plan.events.iter().enumerate() {
            let key = (self.now + Duration::from_micros(planned.at_us), self.next);
            self.next += 1;
            self.agenda.insert(key, Action::Planned(at));
        }
        let end = self.now + Duration::from_secs(self.plan.profile.seconds);
        while self.agenda.first_key_value().is_some_and(|(&(at, _), _)| at < end) {
            self.next_event()?;
        }
        self.heal_all();
        self.converge()?;
        if self.plan.profile.late_by_hours {
            self.hours_later();
            self.converge()?;
        }
        if self.fail_partially()? || self.try_promise()? {
            self.heal_all();
            self.converge()?;
        }
        self.finish_upgrade()?;
        self.suffer_outage()?;
        self.settle_backups()?;
        let mut used: BTreeSet<_> =
            self.clients.keyspaces().chain(self.watchers.keyspaces()).collect();
        used.retain(|keyspace| !self.backups.restored.contains(&keyspace.range));
        used.into_iter().try_for_each(|keyspace| {
            self.judge(keyspace).map_err(|(rule, what)| (rule, format!("{keyspace:?}: {what}")))
        })?;
        self.judge_commit_times()?;
        self.end_with_disaster()?;
        self.end_as_copy()
    }

    /// Checks the history of all requests, watches and commits of a keyspace, even if it was deleted.
    fn judge(&mut self, keyspace: Keyspace) -> Result<(), Finding> {
        self.imply_compactions(keyspace);
        self.count_shared_revisions(keyspace.range);
        let (mut commits, end) =
            (self.commits_of(keyspace.range), self.end_of_known(keyspace.range));
        commits.retain(|&revision, _| end.is_none_or(|(last, _)| revision <= last));
        Rules::no_gap(commits.keys().copied())?;
        let commits = commits.values();
        let commits = commits.map(|(commit, seen)| judge::record::commit(commit, *seen)).collect();
        let mut history = History {
            operations: self.clients.operations(keyspace),
            watches: self.watchers.records(keyspace),
            commits: Commits::of_fresh_store(commits),
        };
        if let Some((_, at)) = end {
            self.tally.count("split: deleted with unapplied writes");
            split::cut(&mut history, at);
        }
        self.tally.add("judged: created keyspace", u64::from(keyspace != Catalog::DEFAULT));
        judge::check(&history, &self.plan, &mut self.tally)
    }

    /// Lets several hours pass, and then delivers very late messages.
    fn hours_later(&mut self) {
        self.trace.story(self.now, format_args!("hours pass"));
        self.now += HOURS;
        for sent in std::mem::take(&mut self.late) {
            self.tally.count("message hours late");
            let at = self.now + self.draw_us(3_000_000);
            self.post(at, Action::DeliverFrame(sent));
        }
    }

    /// Converts a panic of the simulated code into a violation.
    pub(crate) fn panicked(&self, panic: &(dyn std::any::Any + Send)) -> Violation {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic");
        Violation { rule: "no panics", what: text.to_owned(), at: self.now }
    }

    pub(crate) fn outcome(mut self, violation: Option<Violation>) -> Outcome {
        if let Some(violation) = &violation {
            self.trace.story(self.now, format_args!("BROKEN: {violation}"));
        }
        for rules in self.rules.values() {
            self.tally.add("election", rules.elections());
            self.tally.add("states compared", rules.states_compared);
            self.tally.add("entry overwritten", rules.overwritten);
            self.tally.add("log truncated", rules.truncated);
            self.tally.add("revision", rules.commits.len() as u64);
        }
        for host in self.hosts.values() {
            let faults = host.disk.faults();
            self.tally.add("sectors lost", faults.sectors_lost);
            self.tally.add("files torn", faults.files_torn);
            self.tally.add("bits flipped", faults.bits_flipped);
            self.tally.add("misread", faults.misread);
            self.tally.add("refused by a full disk", faults.full);
        }
        Outcome {
            violation,
            hash: self.trace.hash(),
            story: self.trace.lines().to_vec(),
            tally: self.tally,
            events: self.trace.events(),
            simulated_us: u64::try_from(self.now.as_micros()).unwrap_or(u64::MAX),
        }
    }

    /// Starts the initial members.
    fn start_initial_members(&mut self) -> Result<(), Finding> {
        let ids = 1..=self.plan.profile.members;
        let initial_member = |id| InitialMember {
            id,
            name: format!("n{id}"),
            peer_urls: vec![format!("http://n{id}:1")],
        };
        let initial_members: Vec<_> = ids.map(initial_member).collect();
        for initial_member in &initial_members {
            self.add_host(NodeId(initial_member.id), Some(&initial_members))?;
        }
        self.post(self.now, Action::UseKeyspace);
        if self.plan.profile.commit_wait.is_some() {
            self.post(self.now, Action::OperateCommitWait);
        }
        if self.has_backups() {
            self.post(self.now, Action::OperateBackups);
        }
        Ok(())
    }

    /// Adds a machine and starts its member.
    fn add_host(
        &mut self,
        id: NodeId,
        initial_members: Option<&[InitialMember]>,
    ) -> Result<(), Finding> {
        let profile = &self.plan.profile;
        let (drift, wrong) = (profile.drift_ppm, profile.wall_error_s);
        let ppm = self.net.draw(2 * drift + 1).cast_signed() - drift.cast_signed();
        let wall_s = self.net.draw(2 * wrong + 1).cast_signed() - wrong.cast_signed();
        let version = match initial_members {
            Some(_) => profile.versions.of_initial_member(id.0 - 1),
            None if self.upgrades.target == cluster_version::next::VERSION => Version::Later,
            None if self.healed && profile.versions.is_rolling => Version::Later,
            None => Version::Ours,
        };
        let seed = self.plan.seed ^ id.0.rotate_left(29);
        let mut host = Host::new(id, seed, Clock::new(ppm, wall_s), version);
        host.format_disks(profile, initial_members).map_err(|what| ("bootstrap", what))?;
        let stored = cluster_version::DirectoryVersion::new(self.upgrades.target);
        host.write_version(stored).map_err(|error| ("bootstrap", error.to_string()))?;
        self.hosts.insert(id, host);
        self.draw_clock_error(id);
        self.restart(id)
    }

    pub(crate) fn post(&mut self, at: Duration, what: Action) {
        self.agenda.insert((at.max(self.now), self.next), what);
        self.next += 1;
    }

    /// Schedules an action within the current process of a machine.
    pub(crate) fn post_within(&mut self, id: NodeId, at: Duration, what: ProcessAction) {
        let incarnation = self.hosts[&id].incarnation;
        self.post(at, Action::Within(id, incarnation, what));
    }

    pub(crate) fn draw_us(&mut self, most: u64) -> Duration {
        Duration::from_micros(self.net.draw(most + 1))
    }

    fn next_event(&mut self) -> Result<(), Finding> {
        let Some(((at, number), what)) = self.agenda.pop_first() else {
            return Err(("liveness", "no action is scheduled".to_owned()));
        };
        if number > EVENTS_MAX {
            return Err(("liveness", format!("more than {EVENTS_MAX} events")));
        }
        // The cluster may have been idle at the scheduled time.
        let at = at.max(self.now);
        self.now = at;
        let nanos = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
        self.trace.mix(&[nanos, number]);
        self.record_changes();
        let done = self.execute(what);
        self.record_changes();
        done
    }

    fn execute(&mut self, what: Action) -> Result<(), Finding> {
        match what {
            Action::Planned(planned) => match self.plan.events[planned].event.clone() {
                Event::Request { client, at, request } => self.send_request(client, at, request),
                Event::Watch { at, request } => self.watch(at, request),
                Event::Fault(fault) => self.inject(fault),
            },
            Action::UseKeyspace => self.use_keyspace(),
            Action::UseOldTokens => self.use_old_tokens(),
            Action::OperateBackups => self.operate_backups(),
            Action::OperateCommitWait => self.operate_commit_wait(),
            Action::VisitStore(visit) => self.visit_store(*visit),
            Action::ReconcileWatch(number) => self.reconcile_watch(number),
            Action::ConnectWatch(number) => self.connect_watch(number),
            Action::ReceiveWatchMessage(number, connection) => {
                self.receive_watch_message(number, connection)
            }
            Action::OperatorStep => self.operator_step(),
            Action::Rejoin(id) => {
                self.net.rejoin(id);
                Ok(())
            }
            Action::DeliverFrame(sent) => self.deliver_frame(sent),
            Action::Within(id, incarnation, what) => self.within(id, incarnation, what),
            Action::DeliverSnapshot(transfer) => self.deliver_snapshot(*transfer),
            Action::Restart(id) => self.restart(id),
            Action::Hop(op, hop) => self.hop(op, hop),
            Action::DeliverResponse(op) => {
                self.deliver_response(op);
                Ok(())
            }
            Action::ClientTimeout(op) => {
                self.client_timeout(op);
                Ok(())
            }
            Action::Retry(id) => self.retry(id),
            Action::FreeDisk(id) => {
                self.free_disk(id);
                Ok(())
            }
        }
    }

    fn restart(&mut self, id: NodeId) -> Result<(), Finding> {
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        if host.is_up() || host.removed || host.corrupt {
            return Ok(());
        }
        let misread = host.disk.faults().misread;
        let release = host.release();
        let booted = host.boot(self.now, &self.plan.profile, self.plan.seed);
        drop(release);
        let misread = host.disk.faults().misread > misread;
        self.tally.add("misread at start", u64::from(misread));
        match booted {
            Ok(()) => {
                self.tally.count("start");
                self.trace.story(
                    self.now,
                    format_args!("n{:x} starts with {} shards", id.0, self.hosts[&id].shards.get()),
                );
                for shard in self.shards_of(id) {
                    self.check(id, shard)?;
                    self.post_within(id, self.now, ProcessAction::Flush(shard));
                }
                self.tally
                    .add("start with several shards", (self.shards_of(id).count() > 1).into());
                self.report_time(id)?;
                self.step(id, NodeInput::Publish(Box::new(self.hosts[&id].description())))
            }
            Err(BootFailure::OtherRelease(reason)) => self.release_refused(id, &reason),
            Err(BootFailure::Disk(reason)) => {
                self.trace.story(self.now, format_args!("n{:x} cannot start: {reason}", id.0));
                self.hosts[&id].disk.kill();
                self.post(self.now + Duration::from_secs(1), Action::Restart(id));
                Ok(())
            }
            Err(BootFailure::Corrupt(reason)) if misread => {
                // Only the read was wrong, not the disk. The next start reads it again.
                self.trace.story(self.now, format_args!("n{:x} cannot start: {reason}", id.0));
                self.hosts[&id].disk.kill();
                self.post(self.now + Duration::from_secs(1), Action::Restart(id));
                Ok(())
            }
            Err(BootFailure::Corrupt(reason)) if self.rotten(id) => {
                self.tally.count("corrupt log refused");
                self.trace.story(self.now, format_args!("n{:x} refuses to start: {reason}", id.0));
                self.lose(id);
                Ok(())
            }
            Err(BootFailure::Corrupt(what)) => Err(("intact logs can be opened", what)),
            Err(BootFailure::Violation(what)) => Err(("members restart with their data", what)),
        }
    }

    fn rotten(&self, id: NodeId) -> bool {
        self.hosts[&id].disk.faults().bits_flipped > 0
    }

    /// The leader of the catalog's range.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        self.leader_of(Catalog::RANGE)
    }

    /// The leader of the highest term. A deposed leader that has not learned of its successor counts, too.
    fn leader_of(&self, range: RangeId) -> Option<NodeId> {
        let replicas = self.hosts.values().filter_map(|host| Some((host.id, host.raft_of(range)?)));
        let leaders = replicas.filter(|(_, raft)| raft.role() == RoleKind::Leader);
        leaders.max_by_key(|(_, raft)| raft.term()).map(|(id, _)| id)
    }

    /// Ends all faults.
    fn heal_all(&mut self) {
        self.trace.story(self.now, format_args!("everything is healed"));
        self.net.heal();
        let was_healed = std::mem::replace(&mut self.healed, true);
        let profile = &mut self.plan.profile;
        (profile.loss_one_in, profile.duplicate_one_in, profile.late_one_in) = (0, 0, 0);
        profile.sync_us.1 = profile.sync_us.1.min(10_000);
        if profile.ranges > 0 {
            // If a round trip takes most of an election timeout, nodes seem to fail again and again, and moves never end.
            let delay_max = profile.election_us / 10;
            profile.delay_us =
                (profile.delay_us.0.min(delay_max), profile.delay_us.1.min(delay_max));
        }
        profile.frontend.read_us = profile.frontend.read_us.min(5_000);
        if !was_healed {
            self.post(self.now, Action::OperatorStep);
        }
        let ids: Vec<NodeId> = self.hosts.keys().copied().collect();
        for id in ids {
            self.draw_clock_error(id);
            let Some(host) = self.hosts.get_mut(&id) else { continue };
            host.end_pause(self.now);
            host.slow_disk = (Duration::ZERO, 0);
            host.free_disks();
            if !host.is_up() {
                self.post(self.now, Action::Restart(id));
            }
            for shard in self.shards_of(id) {
                self.post_within(id, self.now, ProcessAction::Resume(shard));
            }
        }
    }

    /// Waits until the cluster serves requests, all members have the same state, and all leases without keep-alives
    /// have expired.
    fn converge(&mut self) -> Result<(), Finding> {
        let deadline = self.now + CONVERGE_WITHIN;
        let mut asked = None;
        let mut has_leases = false;
        // Comparing all keyspaces after each event would take longer than the whole run.
        let pause = Duration::from_millis(if self.plan.profile.ranges > 0 { 37 } else { 0 });
        let mut next_check = self.now;
        loop {
            if let Some(op) = asked.filter(|&op| next_check <= self.now && self.clients.is_over(op))
            {
                next_check = self.now + pause;
                if self.clients.succeeded(op) {
                    has_leases = self.may_have_leases()?;
                    if has_leases {
                        // No lease expires during an alarm for corruption.
                        self.disarm_single_replicas()?;
                    }
                    if !has_leases && self.agree()? {
                        self.tally.count("converged");
                        return self.finish_keyspaces(deadline);
                    }
                } else {
                    asked = None;
                }
            }
            if asked.is_none() {
                // A recovery may have replaced its range.
                let catalog = self.leader().and_then(|id| self.catalog(id));
                let default =
                    catalog.map(|one| one.by_name(::catalog::DEFAULT_KEYSPACE)).transpose()?;
                asked = self.probe(default.flatten().unwrap_or(Catalog::DEFAULT), PROBES[0])?;
            }
            if self.now > deadline {
                let rule = if has_leases { "leases expire" } else { "liveness" };
                return Err((rule, self.statuses()));
            }
            self.next_event()?;
        }
    }

    /// Checks that every keyspace serves requests and watches. Earlier requests would have woken its range, and hidden that it
    /// hibernates with unfinished work.
    fn finish_keyspaces(&mut self, deadline: Duration) -> Result<(), Finding> {
        self.stop_removed();
        let Some(catalog) = self.leader().and_then(|id| self.catalog(id)) else { return Ok(()) };
        for keyspace in catalog.keyspaces()? {
            for request in PROBES {
                let mut asked = None;
                while !asked.is_some_and(|op| self.clients.succeeded(op)) {
                    if self.now > deadline {
                        return Err(("liveness", format!("{keyspace:?}: {}", self.statuses())));
                    }
                    if asked.is_none_or(|op| self.clients.is_over(op)) {
                        self.disarm_single_replica(keyspace.range)?;
                        asked = self.probe(keyspace, request)?;
                    }
                    self.next_event()?;
                }
            }
            self.finish_watches(keyspace, deadline)?;
        }
        Ok(())
    }

    fn statuses(&self) -> String {
        let of = |host: &Host| match &host.process {
            Some(process) => format!("n{:x}: {:?}", host.id.0, process.core.as_first().status()),
            None => format!("n{:x}: down", host.id.0),
        };
        let all: Vec<String> = self.hosts.values().map(of).collect();
        let (all, keyspaces) = (all.join("; "), self.describe_keyspaces());
        format!("healed, and not recovered within {CONVERGE_WITHIN:?}: {all}{keyspaces}")
    }

    /// Whether all members have applied the same entries. If so, their states must be identical.
    fn agree(&mut self) -> Result<bool, Finding> {
        if self.repair.is_some() {
            return Ok(false);
        }
        let Some(leader) = self.leader() else { return Ok(false) };
        let Some(raft) = self.hosts[&leader].raft() else { return Ok(false) };
        let members = raft.membership().members();
        let mut states = Vec::new();
        for member in members {
            let Some(host) = self.hosts.get(&NodeId(member.get())) else {
                // The response to the request that has added this member was lost, but the membership contains it.
                self.joined(NodeId(member.get()));
                return Ok(false);
            };
            if host.corrupt {
                continue;
            }
            let Some(process) = &host.process else { return Ok(false) };
            // All disks have space again, and every member must notice this.
            if process.core.as_first().status().full_disk.is_some_and(node_core::FullDisk::is_own) {
                return Ok(false);
            }
            states.push((host.id, Catalog::of(&process.core).applied()));
        }
        let (first, rest) = states.split_first().ok_or(("liveness", "no members".to_owned()))?;
        let ids: Vec<NodeId> = states.iter().map(|(id, _)| *id).collect();
        Ok(rest.iter().all(|(_, applied)| *applied == first.1)
            && self.have_versions_converged(leader)?
            && self.have_ranges_converged(&ids)?)
    }
}
