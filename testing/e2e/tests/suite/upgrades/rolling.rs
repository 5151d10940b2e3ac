//! Rolling upgrades of a cluster with TLS, users and backups, while clients run.
//!
//! The night runs these tests twice: with this build as the old release, and with the binary of the commit in `formats/baseline`.
//! A change of the architecture has the same steps, so its test is here, too.

use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use e2e::blackbox::record::{Keys, Record};
use e2e::blackbox::verdict;
use e2e::blackbox::worker::{SharedState, Worker};
use e2e::blackbox::workload::Workload;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::follow::{KEYSPACE, Migration, RUNTIME, Side, ensure_equal, eventually, fails};
use e2e::ports;
use e2e::server::{Program, Server, Settings, wait_for};
use e2e::shell::{Running, TIMEOUT, json, output};
use e2e::tools::{clients, quorate, quorate_for_arm64};
use history::record::{Call, Get, Span};

use super::{NEXT, install, next_release, old_release, refuses_to_start};

const ROOT: Option<&str> = Some("root");
const NODES: usize = 3;
/// The successful writes that must follow each step.
const WRITES_PER_STEP: u64 = 100;

/// Runs a command as the administrator. A cluster without users ignores the login.
fn admin(side: &Side, line: &str) -> Result<String> {
    side.administer(&format!("{line} --user=root:root"))
}

/// Starts the old release, with users, a split keyspace and an encrypted backup.
fn start_cluster(files: &Arc<Files>) -> Result<Side> {
    start_cluster_of(&old_release()?, files)
}

fn start_cluster_of(release: &Program, files: &Arc<Files>) -> Result<Side> {
    let side = Side::of_release(release, NODES, Some(files))?;
    for line in ["user add root:root", "user grant-role root root", "auth enable"] {
        side.administer(line)?;
    }
    let options = format!("--root-password=root --split-at=g02,g05{}", side.port_option());
    admin(&side, &format!("keyspace create {KEYSPACE} {options}"))?;
    std::fs::write(side.cluster.file("key"), "7f".repeat(32))?;
    std::fs::create_dir(side.cluster.file("store"))?;
    admin(&side, &format!("backup enable {} --interval=500ms", store(&side)))?;
    Ok(side)
}

fn store(side: &Side) -> String {
    let directory = side.cluster.directory().display();
    format!("file://{directory}/store --encryption-key={directory}/key")
}

/// The step of the guide for one node: ask, stop, replace the binary, start, and wait.
fn switch(side: &mut Side, node: usize, release: &Program, stopped: impl FnOnce()) -> Result<()> {
    let name = side.cluster.servers[node].settings.name.clone();
    eventually("the permission to stop", || admin(side, &format!("node can-stop {name}")))?;
    side.cluster.servers[node].terminate()?;
    stopped();
    install(&mut side.cluster.servers[node], release);
    side.cluster.servers[node].restart()?;
    eventually("the restarted node", || side.connect(node, ROOT)?.revision()).map(drop)
}

fn wait_for_stage(side: &Side, stage: &str) -> Result<()> {
    eventually(stage, || {
        let status = json(admin(side, "upgrade status -w json"))?;
        ensure!(status["stage"] == stage, "{status}");
        Ok(())
    })
}

fn finalize(side: &Side) -> Result<()> {
    wait_for_stage(side, "unfinalized")?;
    let changed = json(admin(side, "upgrade finalize --yes -w json"))?;
    ensure!(changed["active_version"] == NEXT && changed["previous_version"] != NEXT, "{changed}");
    Ok(())
}

/// A cluster and its standby, under the clients of the history checker.
struct Upgrade<'a> {
    sides: &'a mut Migration,
    clients: SharedState,
    workload: Workload,
    /// Makes the names of new keyspaces and ranges unique.
    round: u32,
}

impl<'a> Upgrade<'a> {
    fn start(sides: &'a mut Migration) -> Result<Self> {
        let tls = sides.source.source_tls()?;
        let login = sides.as_root()?;
        sides.follow(&format!(
            "--source-keyspace={KEYSPACE} --clients-use-passwords {tls} {login}"
        ))?;
        let clients = SharedState {
            incarnations: (0..NODES).map(|_| Arc::default()).collect(),
            endpoints: sides.source.endpoints.clone(),
            tls: sides.source.connector()?,
            user: ROOT,
            record: Arc::new(Record::default()),
            keys: Keys::new(8),
            leases: Arc::default(),
        };
        let workload = RUNTIME.block_on(async { Workload::start(&clients, 1) })?;
        Ok(Self { sides, clients, workload, round: 0 })
    }

    fn admin(&self, line: &str) -> Result<String> {
        admin(&self.sides.source, line)
    }

    /// Reports a step, and waits until the clients have written enough after it.
    fn done(&self, step: &str) -> Result<()> {
        let record = &self.clients.record;
        println!("{:.1?}: {step}", Duration::from_nanos(record.now().0));
        let goal = record.acknowledged.load(SeqCst) + WRITES_PER_STEP;
        wait_for(step, TIMEOUT, || (record.acknowledged.load(SeqCst) >= goal).then_some(()))
    }

    fn switch(&mut self, node: usize, release: &Program) -> Result<()> {
        let incarnation = &self.clients.incarnations[node];
        switch(&mut self.sides.source, node, release, || {
            incarnation.fetch_add(1, SeqCst);
        })?;
        self.done(&format!("node {node} has changed its release"))
    }

    /// Splits, merges, creates a keyspace, and restores a backup.
    fn use_old_features(&mut self) -> Result<()> {
        self.round += 1;
        let round = self.round;
        self.admin(&format!("range split g0{round}.0/2 --keyspace={KEYSPACE} --yes"))?;
        self.admin(&format!("range split x{round} --keyspace={KEYSPACE} --yes"))?;
        self.admin(&format!("range merge x{round} --keyspace={KEYSPACE}"))?;
        let name = format!("new{round}");
        self.admin(&format!("keyspace create {name} --root-password=root"))?;
        self.admin(&format!("put k {round} --keyspace={name}"))?;
        self.admin(&format!("backup full --keyspace={name}"))?;
        self.admin(&format!("backup restore {name} --as={name}-restored"))?;
        ensure!(self.admin(&format!("get k --keyspace={name}-restored"))? == format!("k\n{round}"));
        self.admin(&format!("backup restore {KEYSPACE} --as=split{round}"))?;
        self.admin(&format!("keyspace delete split{round} --yes"))?;
        self.done("the old features work")
    }

    /// Starts a new node of a release, with the addresses and options of these settings.
    fn join(&self, name: &str, release: &Program, settings: Settings) -> Result<Server> {
        let cluster = &self.sides.source.cluster;
        let mut extra = settings.program.extra.clone();
        extra.push(format!("--join={}", cluster.servers[0].settings.peer_url()));
        extra.push(format!("--join-token={}", self.admin("node token")?));
        let node = Server::start(Settings {
            program: Program { extra, ..release.clone() },
            name: name.to_owned(),
            data_dir: cluster.file(name),
            initial_cluster: String::new(),
            ..settings
        })?;
        eventually("the new node", || self.admin(&format!("node resume {name}")))
            .with_context(|| node.log_end())?;
        Ok(node)
    }

    /// Adds a node of the next release, replaces a lost disk by a node of the old one, and removes the first again.
    fn change_nodes(&mut self, old: &Program, next: &Program) -> Result<()> {
        let lost = self.sides.source.cluster.servers[1].settings.clone();
        let mut spare = Settings { peer_port: ports::free()?, ..lost.clone() };
        spare.use_host(5);
        let _spare = self.join("spare", next, spare)?;
        self.done("a node of the next release has joined")?;

        self.sides.source.cluster.servers[1].kill()?;
        self.sides.source.cluster.servers[1].wipe()?;
        self.clients.incarnations[1].fetch_add(1, SeqCst);
        eventually("the removal of the lost node", || self.admin("node decommission m2"))?;
        self.sides.source.cluster.servers[1] = self.join("m2b", old, lost)?;
        self.done("a node of the old release has replaced a lost disk")?;

        eventually("the removal of the spare node", || self.admin("node decommission spare"))?;
        self.done("a node was removed")
    }

    /// Stops the clients, and checks all that they have seen.
    fn check_history(&mut self) -> Result<()> {
        RUNTIME.block_on(self.workload.stop_workers())?;
        // Otherwise a lease could expire after the collector of commits has stopped.
        let connection = self.sides.source.connect(0, ROOT)?;
        eventually("the end of all leases", || {
            ensure!(connection.read_all(0)?.kvs.iter().all(|kv| kv.lease == 0));
            Ok(())
        })?;
        let mut reader = RUNTIME.block_on(async { Worker::new(&self.clients, 200, 0) })?;
        let read_all = Call::Get(Get { span: Span::all(), ..Get::default() });
        wait_for("a last read", TIMEOUT, || {
            RUNTIME.block_on(reader.execute(1, read_all.clone(), TIMEOUT)).then_some(())
        })?;
        RUNTIME.block_on(self.workload.stop_watchers())?;
        println!("{:#?}", self.clients.record.tally().errors);
        println!("{:?}", verdict::check(&self.clients.record.history())?.replay.seen);
        Ok(())
    }
}

/// After the finalization, the old release restores the last write before it, and refuses the present state.
fn restore_with_old_release(source: &Side) -> Result<()> {
    let status = json(admin(source, "upgrade status -w json"))?;
    let last_ms = status["previous_release_restores_until_ms"].as_u64().context("no time")?;
    let last = SystemTime::UNIX_EPOCH + Duration::from_millis(last_ms);
    wait_for("that time", TIMEOUT, || last.elapsed().ok().filter(|since| since.as_secs() > 0))?;
    let old = old_release()?;
    let cluster = Cluster::start(&old, 1)?;
    let run = |line: &str| {
        let mut command = Command::new(&old.path);
        output(command.args(["--endpoints", &cluster.endpoints()]).args(line.split(' ')))
    };
    let restore = format!("backup restore new1 --from={}", store(source));
    admin(source, "put k finalized --keyspace=new1")?;
    admin(source, "backup full --keyspace=new1")?;
    fails(run(&format!("{restore} --as=late")), &format!("cluster version {NEXT}"))?;
    let at = humantime::format_rfc3339_millis(last);
    run(&format!("{restore} --as=early --at={at}"))?;
    ensure!(run("get k --keyspace=early --user=root:root")? == "k\nlast");
    Ok(())
}

fn up_back_and_up_again(sides: &mut Migration) -> Result<()> {
    let [old, next] = [old_release()?, next_release()?];
    let mut upgrade = Upgrade::start(sides)?;
    upgrade.switch(0, &next)?;
    wait_for_stage(&upgrade.sides.source, "mixed")?;
    upgrade.use_old_features()?;
    upgrade.change_nodes(&old, &next)?;
    upgrade.switch(1, &next)?;
    upgrade.switch(2, &next)?;
    wait_for_stage(&upgrade.sides.source, "unfinalized")?;
    upgrade.use_old_features()?;

    (0..NODES).try_for_each(|node| upgrade.switch(node, &old))?;
    wait_for_stage(&upgrade.sides.source, "current")?;
    upgrade.use_old_features()?;

    // So far the standby had the old release. From now on it is ahead of its source.
    (0..NODES).try_for_each(|node| switch(&mut upgrade.sides.target, node, &next, || {}))?;
    finalize(&upgrade.sides.target)?;
    (0..NODES).rev().try_for_each(|node| upgrade.switch(node, &next))?;
    wait_for_stage(&upgrade.sides.source, "unfinalized")?;
    upgrade.admin("put k last --keyspace=new1")?;
    finalize(&upgrade.sides.source)?;
    upgrade.use_old_features()?;
    restore_with_old_release(&upgrade.sides.source)?;

    let node = &mut upgrade.sides.source.cluster.servers[2];
    node.kill()?;
    upgrade.clients.incarnations[2].fetch_add(1, SeqCst);
    install(node, &old);
    refuses_to_start(node, &format!("has cluster version {NEXT}"))?;
    install(node, &next);
    node.restart()?;
    upgrade.done("the old release has refused the directory")?;
    upgrade.check_history()?;
    promote_standby(sides)
}

/// The standby must have all keys and users of its source.
fn promote_standby(sides: &mut Migration) -> Result<()> {
    let expected = sides.source.connect(0, ROOT)?.read_all(0)?.kvs;
    let users = sides.source.connect(0, ROOT)?.users()?;
    sides.source.cluster.check_alive()?;
    sides.promote("")?;
    sides.source.kill()?;
    let promoted = sides.target.connect(0, ROOT)?;
    ensure!(promoted.read_all(0)?.kvs == expected, "the standby has other keys");
    ensure_equal(&users, &promoted.users()?)
}

fn logs(side: &Side) -> String {
    Vec::from_iter(side.cluster.servers.iter().map(Server::log_end)).join("\n--\n")
}

/// Each step makes one architecture read what the other has written: messages, snapshots between replicas, data directories and backups.
fn to_arm64_and_back(sides: &mut Migration) -> Result<()> {
    let [amd64, arm64] = [quorate()?, quorate_for_arm64()?];
    let mut change = Upgrade::start(sides)?;
    change.switch(0, &arm64)?;
    change.use_old_features()?;
    ensure_equal_hashes(&change.sides.source)?;
    change.change_nodes(&arm64, &arm64)?;
    change.switch(2, &arm64)?;
    change.admin("backup restore new1 --as=from-both")?;
    change.use_old_features()?;

    // After a crash, the other architecture must replay the log.
    let node = &mut change.sides.source.cluster.servers[0];
    node.kill()?;
    change.clients.incarnations[0].fetch_add(1, SeqCst);
    install(node, &amd64);
    node.restart()?;
    eventually("the restarted node", || change.sides.source.connect(0, ROOT)?.revision())?;
    change.switch(1, &amd64)?;
    ensure_equal_hashes(&change.sides.source)?;
    change.switch(2, &amd64)?;
    change.admin("backup restore new2 --as=from-arm64")?;
    for (keyspace, value) in [("from-both", "k\n1"), ("from-arm64", "k\n2")] {
        ensure!(change.admin(&format!("get k --keyspace={keyspace}"))? == value, "{keyspace}");
    }
    change.admin("backup verify")?;
    change.check_history()?;
    promote_standby(sides)
}

/// A member whose hash differed would stop as corrupt.
fn ensure_equal_hashes(side: &Side) -> Result<()> {
    admin(side, "put hashed value")?;
    eventually("equal hashes", || {
        let members = json(admin(side, "endpoint hashkv -w json"))?;
        let hashes = Vec::from_iter((0..NODES).map(|node| &members[node]["HashKV"]["hash"]));
        ensure!(hashes.iter().all(|hash| hash.is_u64() && *hash == hashes[0]), "{members}");
        Ok(())
    })
}

#[test]
#[ignore = "release: needs the shipped binary for arm64, and QEMU"]
fn the_history_is_correct_while_a_cluster_changes_to_arm64_and_back() -> Result<()> {
    with_standby(to_arm64_and_back)
}

#[test]
#[ignore = "night: starts two clusters, and restarts their nodes a dozen times"]
fn the_history_is_correct_while_a_cluster_goes_up_back_and_up_again() -> Result<()> {
    with_standby(up_back_and_up_again)
}

/// Starts a cluster and its future standby, and adds their state to an error of the steps.
fn with_standby(steps: fn(&mut Migration) -> Result<()>) -> Result<()> {
    let files = Arc::new(Files::new()?);
    let source = start_cluster(&files)?;
    let target = Side::of_release(&old_release()?, NODES, Some(&files))?;
    Migration { source, target }.test(|sides| {
        steps(sides).map_err(|error| {
            let status = admin(&sides.source, "status").unwrap_or_else(|error| error.to_string());
            anyhow::anyhow!("{error:#}\n\n{status}\n\n{}", logs(&sides.source))
        })
    })
}

/// Runs a `mode` of the Go program during some steps, and returns its report. None of its requests may fail.
fn with_go_client(
    side: &mut Side,
    files: &Files,
    mode: &str,
    endpoints: &str,
    steps: impl FnOnce(&mut Side) -> Result<()>,
) -> Result<String> {
    side.run(ROOT, "user add app:secret; user grant-role app root")?;
    let mut command = Command::new(clients()?.join("main-go"));
    let name = side.certificate()?;
    command.args([mode, endpoints]).args(files.flags(&format!("@ca.crt @{name}.crt @{name}.key")));
    let mut client = Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?);
    let mut printed = BufReader::new(client.0.stdout.take().context("a pipe")?);
    let mut report = String::new();
    printed.read_line(&mut report)?;
    ensure!(report == "running\n", "{report}");

    steps(side)?;

    drop(client.0.stdin.take());
    printed.read_to_string(&mut report)?;
    println!("{report}");
    ensure!(client.0.wait()?.success() && report.contains(", 0 failed"), "{}", logs(side));
    Ok(report)
}

#[test]
#[ignore = "night: needs the server's binary and the clients"]
fn no_request_of_the_go_client_fails() -> Result<()> {
    let [old, next] = [old_release()?, next_release()?];
    let files = Arc::new(Files::new()?);
    let mut side = start_cluster(&files)?;
    let endpoints = side.endpoints.join(",");
    with_go_client(&mut side, &files, "steady", &endpoints, |side| {
        for release in [&next, &old, &next] {
            (0..NODES).try_for_each(|node| switch(side, node, release, || {}))?;
        }
        finalize(side)?;
        (0..NODES).try_for_each(|node| switch(side, node, &next, || {}))
    })
    .map(drop)
}

#[test]
#[ignore = "night: needs the server's binary and the clients"]
fn a_go_client_that_syncs_its_endpoints_survives_a_rolling_restart() -> Result<()> {
    let files = Arc::new(Files::new()?);
    let mut side = start_cluster_of(&quorate()?, &files)?;
    let first = side.endpoints[0].clone();
    let report = with_go_client(&mut side, &files, "synced", &first, |side| {
        for node in 0..NODES {
            let other = side.connect((node + 1) % NODES, ROOT)?;
            let mut progress = Ok(());
            // A client that depended on this node would only wait for its return.
            switch(side, node, &quorate()?, || {
                progress = eventually("a read", || other.revision()).and_then(|before| {
                    eventually("writes while the node is down", || {
                        ensure!(other.revision()? > before + 20);
                        Ok(())
                    })
                });
            })?;
            progress?;
        }
        Ok(())
    })?;
    let expected = format!("endpoints: https://{}\n", side.endpoints.join(",https://"));
    ensure!(report.ends_with(&expected), "{report}");
    Ok(())
}
