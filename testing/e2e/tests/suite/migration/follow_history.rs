//! Checks the history of random requests during a migration with faults.
//!
//! The clients of `blackbox` log in, and use all nodes. Further clients use the three members of the source. From the beginning of
//! the promotion on these only put, because a frozen etcd answers reads with stale data. Clients of both sides compact.
//!
//! Each of `QUORATE_ROUNDS` rounds is one migration, with the seeds from `QUORATE_SEED` on. The seed selects the [`Kill`].

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::blackbox::record::{Keys, Record};
use e2e::blackbox::verdict;
use e2e::blackbox::worker::{SharedState, Worker};
use e2e::blackbox::workload::Workload;
use e2e::follow::{FROZEN, Migration, RUNTIME, Trap, ensure_equal, eventually, fails, variable};
use e2e::random::Rng;
use e2e::server::wait_for;
use e2e::shell::TIMEOUT;
use history::record::{Call, Compact, Failure, Get, History, Outcome, Revision, Span};
use history::replay::{self, Rule};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::alarm_request::AlarmAction;
use proto::method::maintenance;
use tokio::task::JoinHandle;

const ROOT: Option<&str> = Some("root");
const WRITES_PER_STEP: u64 = 150;
/// The ids of the clients of the source.
const DIRECT_CLIENTS: Range<u32> = 100..104;

/// Which nodes die during the promotion, and when.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Kill {
    /// The node of the job, while its request for the freeze is on the way.
    JobInFreeze,
    /// The node of the job, at a random time around the cutover.
    JobAfterFreeze,
    /// The node of the job, as soon as the promotion has begun.
    JobInComparison,
    OtherInFreeze,
    AllInFreeze,
}

const KILLS: [Kill; 5] = [
    Kill::JobInFreeze,
    Kill::JobAfterFreeze,
    Kill::JobInComparison,
    Kill::OtherInFreeze,
    Kill::AllInFreeze,
];

struct Round<'a> {
    migration: &'a mut Migration,
    trap: Trap,
    rng: Rng,
    /// The clients of the nodes.
    moved: SharedState,
    workload: Workload,
    /// The clients of the source.
    direct: SharedState,
    direct_workers: Vec<JoinHandle<()>>,
    direct_stop: Arc<AtomicBool>,
}

impl<'a> Round<'a> {
    fn start(migration: &'a mut Migration, seed: u64) -> Result<Self> {
        migration.source.enable_users()?;
        let trap = migration.follow_through_trap(&migration.as_root()?)?;
        let incarnations = |first| (0..3).map(|_| Arc::new(AtomicU32::new(first))).collect();
        let moved = SharedState {
            incarnations: incarnations(0),
            endpoints: migration.target.endpoints.clone(),
            tls: None,
            user: ROOT,
            record: Arc::new(Record::default()),
            keys: Keys::new(8),
            leases: Arc::default(),
        };
        // Both sides number their members from 1, so the incarnations distinguish their processes.
        let direct = SharedState {
            incarnations: incarnations(1_000),
            endpoints: migration.source.endpoints.clone(),
            ..moved.clone()
        };
        let workload = RUNTIME.block_on(async { Workload::start(&moved, seed) })?;
        Ok(Self {
            migration,
            trap,
            rng: Rng::new(seed, 1),
            moved,
            workload,
            direct,
            direct_workers: Vec::new(),
            direct_stop: Arc::default(),
        })
    }

    /// Replaces the clients of the source with some that send only the allowed calls.
    fn start_direct_workers(&mut self, is_allowed: fn(&Call) -> bool) -> Result<()> {
        self.stop_direct_workers()?;
        let _runtime = RUNTIME.enter();
        for id in DIRECT_CLIENTS {
            let mut worker = Worker::new(&self.direct, id, self.rng.below(1 << 32))?;
            let stop = Arc::clone(&self.direct_stop);
            self.direct_workers.push(RUNTIME.spawn(async move {
                while !stop.load(SeqCst) {
                    worker.step(is_allowed).await;
                }
            }));
        }
        Ok(())
    }

    fn stop_direct_workers(&mut self) -> Result<()> {
        std::mem::take(&mut self.direct_stop).store(true, SeqCst);
        Ok(self.direct_workers.drain(..).try_for_each(|worker| RUNTIME.block_on(worker))?)
    }

    /// Prints an event with the time of the history.
    fn log(&self, event: &str) {
        println!("{:.3?}: {event}", Duration::from_nanos(self.moved.record.now().0));
    }

    fn progress(&self) -> Result<()> {
        let record = &self.moved.record;
        let goal = record.acknowledged.load(SeqCst) + WRITES_PER_STEP;
        wait_for("writes", TIMEOUT, || (record.acknowledged.load(SeqCst) >= goal).then_some(()))
            .with_context(|| format!("{:#?}", record.tally().errors))
    }

    fn kill(&mut self, node: usize) -> Result<()> {
        self.migration.target.cluster.check_alive()?;
        self.migration.target.cluster.servers[node].kill()?;
        self.moved.incarnations[node].fetch_add(1, SeqCst);
        self.log(&format!("node {} is killed", node + 1));
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        self.migration.target.restart()?;
        for node in 0..3 {
            eventually("a restart", || self.migration.target.connect(node, ROOT)?.revision())?;
        }
        self.progress()
    }

    fn leader_of_source(&self) -> Result<usize> {
        let source = &self.migration.source;
        eventually("a leader", || {
            let status: pb::StatusResponse =
                source.connect(0, ROOT)?.call(maintenance::STATUS, &())?;
            source.index_of(status.leader)
        })
    }

    /// The source changes its leader twice: by a transfer, and by a crash.
    fn change_leaders(&mut self) -> Result<()> {
        eventually("a transfer", || {
            let leader = self.leader_of_source()?;
            let source = &self.migration.source;
            let request = pb::MoveLeaderRequest { target_id: source.id_of((leader + 1) % 3) };
            source.connect(leader, ROOT)?.call::<()>(maintenance::MOVE_LEADER, &request)
        })?;
        self.progress()?;
        let leader = self.leader_of_source()?;
        self.migration.source.cluster.servers[leader].kill()?;
        self.direct.incarnations[leader].fetch_add(1, SeqCst);
        self.log("the leader of the source is killed");
        self.progress()?;
        self.migration.source.restart()?;
        eventually("a restart", || self.migration.source.connect(leader, ROOT)?.revision())?;
        self.progress()
    }

    fn disturb_the_copy(&mut self) -> Result<()> {
        self.start_direct_workers(|_| true)?;
        self.progress()?;
        self.migration.source.run(ROOT, "user add bob:bob; user delete alice")?;
        self.change_leaders()?;
        self.kill(self.migration.node_of_job()?)?;
        self.progress()?;
        let revision = Revision(self.moved.record.collected.load(SeqCst) - 1);
        execute(&self.direct, &Call::Compact(Compact { revision }))?;
        self.restart()?;
        self.migration.target.run(ROOT, "user add carol:carol; user grant-role bob own")?;
        let node = self.rng.index(3);
        self.kill(node)?;
        self.restart()?;
        self.migration.wait_for_copy(self.moved.record.highest_revision())
    }

    fn promote(&mut self, kill: Kill) -> Result<()> {
        self.start_direct_workers(|call| matches!(call, Call::Put(_)))?;
        let node = self.migration.node_of_job()?;
        self.trap.set(AlarmAction::Activate);
        self.log("the promotion begins");
        let command = self.migration.begin("promote", "")?;
        if kill == Kill::JobInComparison {
            let has_begun =
                || self.migration.job().ok().filter(|job| job["follow"]["stage"] != "following");
            wait_for("the comparison", TIMEOUT, has_begun)?;
            self.kill(node)?;
        }
        if let Err(error) = self.trap.wait() {
            return command.wait().and(Err(error));
        }
        match kill {
            Kill::JobInFreeze => self.kill(node)?,
            Kill::OtherInFreeze => self.kill((node + 1) % 3)?,
            Kill::AllInFreeze => {
                (0..3).try_for_each(|node| self.kill(node))?;
                self.migration.target.restart()?;
            }
            Kill::JobAfterFreeze => {
                self.trap.release();
                std::thread::sleep(Duration::from_millis(self.rng.below(300)));
                self.kill(node)?;
            }
            Kill::JobInComparison => {}
        }
        self.trap.release();
        self.log(&command.wait()?);
        self.progress()?;
        self.restart()
    }

    /// Stops all clients, and reads all keys.
    fn finish(&mut self) -> Result<History> {
        self.stop_direct_workers()?;
        RUNTIME.block_on(self.workload.stop_workers())?;
        // Otherwise a lease could expire after the collector of commits has stopped.
        let connection = self.migration.target.connect(0, ROOT)?;
        eventually("the end of all leases", || {
            ensure!(connection.read_all(0)?.kvs.iter().all(|kv| kv.lease == 0));
            Ok(())
        })?;
        execute(&self.moved, &read_all())?;
        RUNTIME.block_on(self.workload.stop_watchers())?;
        println!("{:#?}", self.moved.record.tally().errors);
        Ok(self.moved.record.history())
    }
}

fn read_all() -> Call {
    Call::Get(Get { span: Span::all(), ..Get::default() })
}

/// Retries a call until the first member of a side has executed it, and records it.
fn execute(side: &SharedState, call: &Call) -> Result<()> {
    let mut worker = RUNTIME.block_on(async { Worker::new(side, 200, 0) })?;
    wait_for("a response", TIMEOUT, || {
        RUNTIME.block_on(worker.execute(1, call.clone(), TIMEOUT)).then_some(())
    })
}

fn judge(history: &History) -> Result<verdict::Verdict> {
    // Until the promotion, the headers come from etcd.
    verdict::check_with(
        history,
        replay::Settings { event_headers_claim: false, ..Default::default() },
    )
}

fn migrate(migration: &mut Migration, seed: u64) -> Result<()> {
    let kill = KILLS[usize::try_from(seed)? % KILLS.len()];
    println!("seed {seed}: {kill:?}");
    let mut round = Round::start(migration, seed)?;
    round.disturb_the_copy().context("before the promotion")?;
    let users = round.migration.source.connect(0, ROOT)?.users()?;
    round.promote(kill).context("the promotion")?;
    let history = round.finish()?;
    println!("{:?}", judge(&history)?.replay.seen);
    let frozen = Outcome::Failed(Failure::Other(format!("etcdserver: {FROZEN}")));
    for operation in history.operations.iter().filter(|operation| operation.outcome == frozen) {
        ensure!(DIRECT_CLIENTS.contains(&operation.client.0), "a node has not held {operation:?}");
    }

    let target = &round.migration.target;
    ensure_equal(&users, &target.connect(0, ROOT)?.users()?)?;
    target.connect(1, Some("bob"))?.revision()?;
    fails(target.connect(2, Some("carol"))?.revision(), "permission denied")?;

    // The checker must notice a client that still reads at the source.
    execute(&round.direct, &read_all())?;
    fails(judge(&round.moved.record.history()), Rule::ReadStale.words())
}

#[test]
#[ignore = "night: takes minutes"]
fn both_sides_are_one_store_while_nodes_are_killed() -> Result<()> {
    let first = variable("QUORATE_SEED", 0)?;
    for seed in first..first + variable("QUORATE_ROUNDS", KILLS.len() as u64)? {
        Migration::start(3)?.test(|migration| migrate(migration, seed))?;
    }
    Ok(())
}
