//! The data that earlier releases have left is in `formats/`. This release must open it, and find the same contents.
//!
//! | in `formats/VERSION/` | contents |
//! |---|---|
//! | `cluster.tar.gz` | the data directories of three killed nodes, their encrypted backup, and its key |
//! | `contents.json` | commands with parts of their output, which also later releases must print |
//!
//! The catalog names the backup and its key by their paths. So an example is always unpacked at the same [`Place`].

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::follow::{Connection, RUNTIME, eventually};
use e2e::lives::relocate;
use e2e::ports;
use e2e::rpc::Client;
use e2e::server::{Server, Settings};
use e2e::shell::{Running, command, json, output, run};
use e2e::tools::quorate;
use serde_json::{Value, json};

const NODES: [&str; 3] = ["m1", "m2", "m3"];

/// What the operator and the tenants do. `@` is the [`Place`]. Each keyspace has the user root.
/// The node m3 is paused later. It has a data range of `halted`, and the sequencer of `splitting`.
const HISTORY: &str = "\
    cluster update --default-quota=1GiB --dead-after=2h; node token; \
    backup enable file://@/store --encryption-key=@/key --interval=200ms --retention=36500d --allow-constrained; \
    keyspace create plain ranges services deleted --root-password=root; \
    keyspace create timed --root-password=root --commit-wait --rate-limit=5000 --auto-compaction=1000rev --survive=host --prefer-leader=host=m2; \
    keyspace create busy --root-password=root --split-at=m --prefer-leader=host=m1; \
    keyspace create halted --root-password=root --replicas=1 --constraint=host=m1; \
    keyspace rule set halted z --replicas=1 --constraint=host=m3 --yes; \
    keyspace create splitting --root-password=root --replicas=1 --constraint=host=m3; \
    keyspace rule set splitting z --replicas=1 --constraint=host=m1 --yes; put zzz v --keyspace=splitting; \
    keyspace update services --publish-dns; keyspace update ranges --range-bytes=64MiB; \
    range split k2 --keyspace=ranges --yes; put k v; put k v --keyspace=timed; \
    user add alice:alice --keyspace=plain; role add own --keyspace=plain; \
    role grant-permission own readwrite a --prefix --keyspace=plain; user grant-role alice own --keyspace=plain; \
    guard add guarded/ --lock=leader --keyspace=plain; keyspace rotate-token-key plain; \
    service register web --address=192.0.2.1 --port=80 --node=host1 --tag=blue --meta=a=b --keyspace=services; \
    service register db --address=192.0.2.2 --node=host2 --ttl=24h --status=passing --keyspace=services; \
    keyspace delete deleted --yes";

/// What follows the first writes. The defragmentation puts those into sorted files, and leaves later ones in the logs.
const LATER_HISTORY: &str = "\
    compact 4 --keyspace=plain; compact 4 --keyspace=ranges; \
    range split p --keyspace=ranges; range split q --keyspace=ranges; range merge p --keyspace=ranges; \
    keyspace copy plain copied; backup full; backup restore ranges --as=restored; defrag";

/// Commands, and the JSON pointers to the lasting parts of their output. A restored backup must give the same answers.
const QUESTIONS: &[(&str, &str)] = &[
    ("get \\ --from-key", "/kvs"),
    ("get \\ --from-key --keyspace=plain", "/kvs"),
    ("get \\ --from-key --keyspace=ranges", "/kvs"),
    ("get \\ --from-key --keyspace=copied", "/kvs"),
    ("get \\ --from-key --keyspace=restored", "/kvs"),
    ("get \\ --from-key --keyspace=timed", "/kvs"),
    ("lease timetolive b --keyspace=plain", "/granted-ttl"),
    ("lease timetolive 15 --keyspace=ranges", "/granted-ttl"),
    ("user list --keyspace=plain", "/users"),
    ("user get alice --keyspace=plain", "/roles"),
    ("role get own --keyspace=plain", "/perm"),
    ("guard list --keyspace=plain", "/guards/0/prefix /guards/0/lock"),
    ("service list --keyspace=services", "/services/0/name /services/1/name"),
    (
        "service show web --keyspace=services",
        "/instances/0/address /instances/0/port /instances/0/tags /instances/0/meta",
    ),
];

/// The same for what only the data directories have, such as revisions and history.
const QUESTIONS_TO_NODES: &[(&str, &str)] = &[
    ("get a/2 --keyspace=plain", "/header/revision /header/cluster_id"),
    ("get a/2 --keyspace=ranges", "/header/revision"),
    ("get \\ --from-key --rev=4 --keyspace=plain", "/kvs"),
    ("get \\ --from-key --rev=9 --keyspace=ranges", "/kvs"),
    ("keyspace show ranges", "/data_ranges /range_bytes"),
    ("keyspace show timed", "/quota_bytes /rate_limit /commit_wait /auto_compaction"),
    ("keyspace show services", "/publish_dns"),
    ("cluster show", "/dead_after_ms /default_quota_bytes"),
    ("backup status", "/targets/0/retention_s /targets/0/url"),
];

/// These keyspaces have work in progress, so the backup has no defined state of them.
const UNFINISHED: &str = "busy,halted,splitting,standby";

/// The directory for the example of a version. One process at a time uses it.
struct Place {
    path: PathBuf,
    _lock: File,
}

impl Place {
    fn of(version: u32) -> Result<Self> {
        let path = PathBuf::from(format!("/tmp/quorate-example-{version}"));
        let lock = File::create(path.with_extension("lock"))?;
        lock.lock()?;
        let _usually_absent = fs::remove_dir_all(&path);
        fs::create_dir(&path)?;
        Ok(Self { path, _lock: lock })
    }

    fn tar(&self, operation: &str, archive: &Path, files: &[&str]) -> Result<()> {
        let mut tar = Command::new("tar");
        tar.args([operation, "--gzip", "--no-same-owner", "--file"]).arg(archive);
        output(tar.arg("--directory").arg(&self.path).args(files)).map(drop)
    }

    /// The settings of the nodes, with new ports.
    fn nodes(&self) -> Result<Vec<Server>> {
        let mut all = Vec::new();
        for name in NODES {
            let options = [
                "--bcrypt-cost=4".to_owned(),
                "--clock-error=20ms".to_owned(),
                format!("--locality=host={name}"),
                format!("--listen-consul-urls=http://127.0.0.1:{}", ports::free()?),
            ];
            let program = quorate()?.with(&options.each_ref().map(String::as_str));
            all.push(Settings::new(&program, self.path.join(name), ports::free()?, ports::free()?));
        }
        let pair = |node: &Settings| format!("{}={}", node.name, node.peer_url());
        let initial_cluster = Vec::from_iter(all.iter().map(pair)).join(",");
        let stopped = |settings: Settings| {
            let log = settings.data_dir.with_extension("log");
            Server::stopped(Settings { initial_cluster: initial_cluster.clone(), ..settings }, log)
        };
        Ok(all.into_iter().map(stopped).collect())
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let _left_behind_at_worst = fs::remove_dir_all(&self.path);
    }
}

fn examples_of(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../formats/{version}"))
}

/// The administrator of a cluster.
struct Root(String);

impl Root {
    fn at(node: &Server) -> Self {
        Self(node.settings.endpoint())
    }

    fn run(&self, lines: &str) -> Result<String> {
        let one = |_, line| run(&self.0, &format!("{line} --user=root:root"));
        lines.split("; ").try_fold(String::new(), one)
    }

    fn json(&self, line: &str) -> Result<Value> {
        json(self.run(&format!("{line} -w json")))
    }

    fn begin(&self, line: &str) -> Result<Running> {
        let mut command = command(&self.0, &format!("{line} --user=root:root"))?;
        Ok(Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?))
    }

    fn connect(&self, keyspace: &str) -> Result<Connection> {
        RUNTIME.block_on(async {
            let client = Client::new(&self.0)?.with_keyspace(keyspace);
            let token = client.authenticate("root", "root").await?;
            Ok(Connection { client: client.with_token(Some(&token)) })
        })
    }

    /// Returns a list of commands, each with the values at its pointers.
    fn answers(&self, questions: &[(&str, &str)]) -> Result<Value> {
        let mut answers = Vec::new();
        for (line, pointers) in questions {
            let printed = self.json(line)?;
            for pointer in pointers.split(' ') {
                let value = printed.pointer(pointer).filter(|value| !value.is_null());
                let value = value.with_context(|| format!("{line}: no {pointer} in {printed}"))?;
                answers.push(json!({ "command": line, "pointer": pointer, "value": value }));
            }
        }
        Ok(answers.into())
    }

    fn compare(&self, answers: &Value) -> Result<()> {
        let answers = answers.as_array().filter(|all| !all.is_empty()).context("no answers")?;
        for answer in answers {
            let text = |name: &str| answer[name].as_str().context("an answer without a question");
            let line = text("command")?;
            let printed = eventually(line, || self.json(line))?;
            let found = printed.pointer(text("pointer")?);
            ensure!(
                found == Some(&answer["value"]),
                "expected {answer:.300}, found {printed:.600}"
            );
        }
        Ok(())
    }

    fn unfinished_work(&self) -> Result<String> {
        Ok([self.run("job list")?, self.run("keyspace show splitting")?].join("\n"))
    }

    /// The number that the last transaction has written into both ranges of a keyspace.
    fn last_transaction(&self, keyspace: &str) -> Result<u64> {
        let kvs = eventually(keyspace, || self.connect(keyspace)?.read_all(0))?.kvs;
        ensure!(kvs.len() == 2 && kvs[0].value == kvs[1].value, "half a transaction: {kvs:?}");
        Ok(std::str::from_utf8(&kvs[0].value)?.parse()?)
    }
}

fn write_to_both_ranges(connection: &Connection, number: u64) -> Result<i64> {
    connection.put_all(["a", "z"].map(str::to_owned), &number.to_string(), None)
}

/// Lets a keyspace follow another cluster, which then disappears.
fn follow_lost_source(root: &Root) -> Result<()> {
    // No other test has this address, so the standby never reaches a stranger.
    let mut source = Cluster::spawn_with(&quorate()?, 1, |settings| {
        settings.hosts.fill("127.77.0.1".to_owned());
    })?;
    source.wait_ready()?;
    let lines = "put followed yes; user add root:root; user grant-role root root";
    run(&source.endpoints(), lines)?;
    root.run(&format!("keyspace follow standby --source=http://{} --anonymous", source.endpoints()))
        .map(drop)
}

/// Kills the nodes during a split, a copy, a transaction that waits for a paused node, and a stream of others. Returns the number of the
/// last acknowledged one of those.
fn kill_during_work(nodes: &mut [Server], root: &Root) -> Result<u64> {
    let halted = root.connect("halted")?;
    write_to_both_ranges(&halted, 1)?;
    nodes[2].pause()?;
    let acknowledged = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| write_to_both_ranges(&halted, 2));
        let outcome = (|| {
            eventually("a catalog without the paused node", || root.run("node token"))?;
            let _split = root.begin("range split zz --keyspace=splitting --yes")?;
            let _copy = root.begin("keyspace copy halted waiting")?;
            eventually("the copy and the split", || {
                let work = root.unfinished_work()?;
                ensure!(
                    work.contains("copy ") && work.contains("waiting for the sequencer"),
                    "{work}"
                );
                Ok(())
            })?;
            let busy = eventually("a write", || {
                let busy = root.connect("busy")?;
                write_to_both_ranges(&busy, 0).map(|_| busy)
            })?;
            let acknowledged = &acknowledged;
            scope.spawn(move || {
                for number in (1..).take_while(|&next| write_to_both_ranges(&busy, next).is_ok()) {
                    acknowledged.store(number, Ordering::SeqCst);
                }
            });
            eventually("some transactions", || {
                ensure!(acknowledged.load(Ordering::SeqCst) >= 20);
                Ok(())
            })
        })();
        nodes.iter_mut().try_for_each(Server::kill).and(outcome)
    })?;
    Ok(acknowledged.into_inner())
}

/// Runs a cluster, and stores what it leaves in a directory.
fn create(version: u32, into: &Path) -> Result<()> {
    let place = Place::of(version)?;
    fs::create_dir(place.path.join("store"))?;
    fs::write(place.path.join("key"), "5a".repeat(32))?;
    let mut nodes = place.nodes()?;
    nodes.iter_mut().try_for_each(Server::restart)?;
    nodes.iter_mut().try_for_each(Server::wait_ready)?;
    let root = Root::at(&nodes[0]);
    run(&root.0, "user add root:root; user grant-role root root; auth enable")?;
    root.run(&HISTORY.replace('@', &place.path.to_string_lossy()))?;
    let write = |round| {
        let write = |name| root.connect(name)?.write_history(round).map(drop);
        ["plain", "ranges"].into_iter().try_for_each(write)
    };
    write(1)?;
    root.run(LATER_HISTORY)?;
    follow_lost_source(&root)?;
    write(2)?;
    // The backup has the last writes as changes after a full one.
    let now_ms = std::time::UNIX_EPOCH.elapsed()?.as_millis();
    eventually("a current backup", || {
        // The time of an idle archive does not advance. No question concerns this key.
        root.run("put 0 now")?;
        let complete_ms = root.json("backup list")?["archives"][0]["complete_ms"].as_u64();
        ensure!(complete_ms.map(u128::from) >= Some(now_ms), "complete until {complete_ms:?}");
        Ok(())
    })?;
    let everywhere = root.answers(QUESTIONS)?;
    let at_nodes = root.answers(QUESTIONS_TO_NODES)?;
    let acknowledged = kill_during_work(&mut nodes, &root)?;
    let contents =
        json!({ "everywhere": everywhere, "at_nodes": at_nodes, "acknowledged": acknowledged });
    fs::write(into.join("contents.json"), format!("{contents}\n"))?;
    place.tar("--create", &into.join("cluster.tar.gz"), &[&NODES[..], &["store", "key"]].concat())
}

fn restore_backup(place: &Place, contents: &Value) -> Result<()> {
    let cluster = Cluster::start(&quorate()?.with(&["--clock-error=20ms"]), 1)?;
    let from = format!("--from=file://{0}/store --encryption-key={0}/key", place.path.display());
    let options = format!("--except={UNFINISHED} --drop-constraints");
    run(&cluster.endpoints(), &format!("backup verify {from}"))?;
    run(&cluster.endpoints(), &format!("backup restore --all {options} {from}"))?;
    Root::at(&cluster.servers[0]).compare(&contents["everywhere"])
}

fn finish_work(root: &Root, acknowledged: u64) -> Result<()> {
    ensure!(root.last_transaction("busy")? >= acknowledged, "a transaction is lost");
    let halted = root.last_transaction("halted")?;
    eventually("the end of the copy and the split", || {
        let work = root.unfinished_work()?;
        ensure!(!work.contains("copy ") && !work.contains("split at \"zz"), "{work}");
        Ok(())
    })?;
    ensure!((1..=halted).contains(&root.last_transaction("waiting")?));
    ensure!(root.json("keyspace show splitting")?["data_ranges"] == 4, "the split is lost");
    ensure!(root.run("get zzz --keyspace=splitting")? == "zzz\nv");
    for name in ["busy", "halted"] {
        eventually("a new transaction", || write_to_both_ranges(&root.connect(name)?, 0))?;
    }
    eventually("the promotion", || root.run("keyspace promote standby --yes --force"))?;
    ensure!(root.run("get followed --keyspace=standby")? == "followed\nyes");
    // The archives of the old release continue.
    root.run("put k later --keyspace=plain; backup full; backup verify").map(drop)
}

fn open(version: u32, from: &Path) -> Result<()> {
    let place = Place::of(version)?;
    place.tar("--extract", &from.join("cluster.tar.gz"), &[])?;
    let contents: Value = serde_json::from_slice(&fs::read(from.join("contents.json"))?)?;
    restore_backup(&place, &contents).context("the backup")?;
    // A release restores all earlier backups, but opens only the directories of its range.
    if version < cluster_version::supported().oldest.get() {
        return Ok(());
    }
    let mut nodes = place.nodes()?;
    relocate(&nodes, &[])?;
    nodes.iter_mut().try_for_each(Server::restart)?;
    nodes.iter_mut().try_for_each(Server::wait_ready)?;
    for node in &nodes {
        let root = Root::at(node);
        root.compare(&contents["everywhere"])?;
        root.compare(&contents["at_nodes"])?;
    }
    let acknowledged = contents["acknowledged"].as_u64().context("no number")?;
    finish_work(&Root::at(&nodes[0]), acknowledged).with_context(|| nodes[0].log_end())?;
    nodes.iter_mut().try_for_each(Server::check_alive)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_data_of_each_released_version_has_the_same_contents() -> Result<()> {
    let newest = cluster_version::supported().newest.get();
    // The newest version gets its examples when it is released.
    let released =
        (1..=newest).filter(|&version| version < newest.max(2) || examples_of(version).exists());
    for version in released {
        open(version, &examples_of(version)).with_context(|| format!("version {version}"))?;
    }
    Ok(())
}

/// `cargo xtask formats --release` sets the variable.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_cluster_leaves_data_for_new_examples() -> Result<()> {
    let version = cluster_version::supported().newest.get();
    let temporary = tempfile::tempdir()?;
    let is_release = std::env::var_os("QUORATE_NEW_EXAMPLES").is_some();
    let directory = if is_release { examples_of(version) } else { temporary.path().to_owned() };
    create(version, &directory)?;
    open(version, &directory)
}
