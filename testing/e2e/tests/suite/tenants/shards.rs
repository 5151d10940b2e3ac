//! Nodes with different numbers of shards, and a node with a shard that is stalled.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::{Server, Settings, http_get, wait_for};
use e2e::shell::{TIMEOUT, check, command, json, output, refused, run};
use e2e::tenants::Tenants;
use e2e::tools::quorate;

fn set_shards(node: &mut Settings, count: u64) {
    node.program.extra.retain(|flag| !flag.starts_with("--core-threads"));
    node.program.extra.push(format!("--core-threads={count}"));
}

/// Retries an attempt until it succeeds. Fails with its last error.
fn eventually<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    wait_for("a success", TIMEOUT, || attempt().ok()).or_else(|_| attempt())
}

fn wait_for_text(text: &str, read: impl Fn() -> Result<String>) -> Result<String> {
    eventually(|| {
        let found = read()?;
        ensure!(found.contains(text), "no {text:?} in {found}");
        Ok(found)
    })
}

/// Three nodes with TLS. The keyspace `default` has users.
struct Site {
    files: Files,
    cluster: Cluster,
}

impl Site {
    fn start(counts: [u64; 3]) -> Result<Self> {
        let files = Files::new()?;
        let mut counts = counts.into_iter();
        let cluster = Cluster::spawn_with(&quorate()?, 3, |node| {
            node.tls = true;
            let flags = "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4 --cert-expiry-warning=1h";
            node.program.extra.extend(files.flags(flags));
            set_shards(node, counts.next().unwrap());
        })?;
        let site = Self { files, cluster };
        for node in 0..3 {
            eventually(|| site.run(node, "default", "get k"))?;
        }
        Ok(site)
    }

    fn run(&self, node: usize, keyspace: &str, lines: &str) -> Result<String> {
        let url = self.cluster.servers[node].settings.client_url();
        let flags =
            self.files.flags(&format!("--cacert=@ca.crt --keyspace={keyspace} --user=root:secret"));
        lines
            .split("; ")
            .try_fold(String::new(), |_, line| output(command(&url, line)?.args(&flags)))
    }

    /// Uses the node that begins with the most shards.
    fn administer(&self, lines: &str) -> Result<String> {
        self.run(2, "default", lines)
    }

    /// Checks the values of all keys of a keyspace, through each node.
    fn has_values(&self, keyspace: &str, expected: &[&str]) -> Result<()> {
        for node in 0..3 {
            let found =
                eventually(|| self.run(node, keyspace, "get a --from-key --print-value-only"))?;
            ensure!(found == expected.join("\n"), "{keyspace} on node {node}: {found}");
        }
        Ok(())
    }

    /// The shard that has a keyspace on a node, according to `keyspace show`.
    fn shard_of(&self, keyspace: &str, node: usize) -> Result<u64> {
        eventually(|| {
            let shown = json(self.administer(&format!("keyspace show {keyspace} -w json")))?;
            ensure!(
                shown["core_threads"][node]["node"] == *self.cluster.servers[node].settings.name,
                "{shown}"
            );
            shown["core_threads"][node]["core_thread"].as_u64().context("no shard")
        })
    }

    /// Checks that status and metrics have each shard, with the replicas that belong there.
    fn shows_loads(&self, counts: [u64; 3]) -> Result<()> {
        let status = json(self.administer("status -w json"))?;
        let list = json(self.administer("keyspace list -w json"))?;
        let keyspaces = list["keyspaces"].as_array().context("no keyspaces")?;
        let ranges = json(self.run(2, "big", "range list -w json"))?;
        // The sequencer is the first one.
        let data_ranges = &ranges["ranges"].as_array().context("no ranges")?[1..];
        for (node, count) in counts.into_iter().enumerate() {
            let url = format!("{}/metrics", self.cluster.servers[node].settings.client_url());
            let metrics = output(Command::new("curl").args(["-sSk", &url]))?;
            let loads = status["nodes"][node]["core_threads"].as_array().context("no shards")?;
            ensure!(loads.len() as u64 == count, "{status}");
            for (shard, load) in (0..).zip(loads) {
                // The first shard also has the catalog.
                let mut replicas = u64::from(shard == 0);
                for keyspace in keyspaces {
                    if (keyspace["id"].as_u64().unwrap() - 1) % count == shard {
                        replicas += 1;
                    }
                }
                for range in data_ranges {
                    replicas += u64::from(range["range"].as_u64().unwrap() % count == shard);
                }
                ensure!(
                    load["replicas"] == replicas && load["is_stalled"] == false,
                    "{replicas} replicas: {load}"
                );
                for series in [
                    format!("quorate_core_thread_ranges{{core_thread=\"{shard}\"}} {replicas}\n"),
                    format!("quorate_core_thread_busy_seconds_total{{core_thread=\"{shard}\"}} "),
                ] {
                    ensure!(metrics.contains(&series), "no {series} in {metrics}");
                }
            }
        }
        Ok(())
    }
}

fn change_the_counts() -> Result<()> {
    // 1. Keyspaces in all shards. One is split.
    let mut site = Site::start([1, 2, 4])?;
    site.administer("keyspace create a; keyspace create b; keyspace create big --split-at g,n")?;
    for (at, name) in ["a", "b", "big", "default"].into_iter().enumerate() {
        site.run(at % 3, name, "user add root:secret; user grant-role root root; auth enable")?;
        site.run(at % 3, name, &format!("put a {name}; put z last"))?;
    }

    // 2. Data and a name pass from one shard to another.
    site.administer("keyspace copy a copy")?;
    ensure!(site.shard_of("a", 2)? != site.shard_of("copy", 2)?);
    let before = site.shard_of("b", 2)?;
    site.administer(
        "keyspace delete b --yes; keyspace create b --reuse-name --root-password=secret",
    )?;
    ensure!(site.shard_of("b", 2)? != before);
    site.has_values("b", &[])?;
    site.run(1, "b", "put a new; put z last")?;
    eventually(|| site.shows_loads([1, 2, 4]))?;

    // 3. Other shards recover the data: after a crash from the log, and after a stop from the state engine.
    for (counts, stop) in
        [([3, 4, 1], Server::kill as fn(&mut Server) -> _), ([16, 1, 2], Server::terminate)]
    {
        site.cluster.servers.iter_mut().try_for_each(stop)?;
        for (server, count) in site.cluster.servers.iter_mut().zip(counts) {
            set_shards(&mut server.settings, count);
            server.restart()?;
        }
        for (name, first) in
            [("default", "default"), ("a", "a"), ("b", "new"), ("big", "big"), ("copy", "a")]
        {
            site.has_values(name, &[first, "last"])?;
            eventually(|| site.run(0, name, "put z last"))?;
        }
        eventually(|| site.shows_loads(counts))?;
    }
    println!("{}", wait_for_text("THREAD 0", || site.administer("status --all"))?);
    println!(
        "{}",
        wait_for_text("3 on m1, 0 on m2, 1 on m3", || site.administer("keyspace show big"))?
    );
    site.cluster.check_alive()
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_number_of_shards_differs_between_nodes_and_restarts() {
    check(change_the_counts());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_node_refuses_an_invalid_number_of_shards() {
    check([0, 17].into_iter().try_for_each(|count| {
        let mut cluster = Cluster::spawn_with(&quorate()?, 1, |node| set_shards(node, count))?;
        refused(cluster.wait_ready().map(|()| String::new()), "must be between 1 and 16")
    }));
}

/// The key of the tenants is `counter`. Each split gives it to a new range, and so to another shard.
fn split_and_merge_across_shards() -> Result<()> {
    let mut cluster = Cluster::spawn_with(&quorate()?, 3, |node| set_shards(node, 4))?;
    cluster.wait_ready()?;
    let endpoints: Vec<_> = cluster.servers.iter().map(|one| one.settings.endpoint()).collect();
    let all = endpoints.join(",");
    run(&all, "keyspace create big")?;
    let big = |line: &str| eventually(|| run(&all, &format!("--keyspace big {line}")));
    let tenants = Tenants::start(&endpoints, &["big".to_owned()], Duration::from_millis(2))?;
    let boundaries = ["a", "b", "c"];
    for (key, (node, count)) in boundaries.into_iter().zip([(0, 4), (1, 3), (2, 2)]) {
        big(&format!("range split --yes {key}"))?;
        let server = &mut cluster.servers[node];
        server.kill()?;
        tenants.outages()?;
        set_shards(&mut server.settings, count);
        server.restart()?;
        cluster.wait_ready()?;
    }
    tenants.finish()?;

    // A merge needs a compaction after the last write of its range.
    for key in boundaries {
        big(&format!("put {key} {key}"))?;
    }
    let revision = &json(big("put 0 0 -w json"))?["header"]["revision"];
    big(&format!("compaction {revision}"))?;
    let keys = big("get 0 --from-key")?;
    for key in ["b", "c"] {
        big(&format!("range merge {key}"))?;
    }
    cluster.servers.iter_mut().try_for_each(Server::kill)?;
    cluster.servers.iter_mut().try_for_each(Server::restart)?;
    for endpoint in &endpoints {
        wait_for_text(&keys, || run(endpoint, "--keyspace big get 0 --from-key"))?;
    }
    cluster.check_alive()
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_ranges_of_a_keyspace_split_and_merge_across_shards() {
    check(split_and_merge_across_shards());
}

const FREEZER: &str = "/sys/fs/cgroup/freezer";

/// A thread that does not run until this is dropped. Its process cannot end before that.
pub(crate) struct Frozen {
    group: PathBuf,
    thread: u32,
}

impl Frozen {
    pub(crate) fn new(thread: u32) -> Result<Self> {
        let frozen = Self { group: format!("{FREEZER}/quorate-{thread}").into(), thread };
        std::fs::create_dir(&frozen.group)
            .context("the test needs root, and control groups of version 1")?;
        std::fs::write(frozen.group.join("tasks"), thread.to_string())?;
        std::fs::write(frozen.group.join("freezer.state"), "FROZEN")?;
        Ok(frozen)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // A thread continues when it leaves the group.
        let _may_have_ended = std::fs::write(format!("{FREEZER}/tasks"), self.thread.to_string());
        let _may_not_exist = std::fs::remove_dir(&self.group);
    }
}

fn freeze_a_shard() -> Result<()> {
    // 1. The node m1 leads `a` in shard 1, and `b` in shard 2.
    let mut cluster =
        Cluster::spawn_with(&quorate()?.with(&["--election-timeout=2000"]), 3, |node| {
            set_shards(node, 3);
            node.program.extra.push(format!("--locality=node={}", node.name));
        })?;
    cluster.wait_ready()?;
    let endpoints: Vec<_> = cluster.servers.iter().map(|one| one.settings.endpoint()).collect();
    let port = cluster.servers[0].settings.client_port;
    let page_has = |path, text| wait_for_text(text, || http_get(port, path, TIMEOUT));
    let prints = |node: usize, line, text| wait_for_text(text, || run(&endpoints[node], line));
    let names = ["a", "b"].map(str::to_owned);
    for name in &names {
        run(&endpoints[0], &format!("keyspace create {name} --prefer-leader node=m1"))?;
    }
    prints(0, "keyspace show a", "1 on m1")?;
    page_has("/metrics", "quorate_core_thread_ranges_led{core_thread=\"1\"} 1")?;

    // 2. The other nodes take over. The thread is idle now, so it is unlikely to keep a lock of all shards.
    let frozen = Frozen::new(cluster.servers[0].core_thread(1)?)?;
    let tenants = Tenants::start(&endpoints[1..], &names, Duration::from_millis(100))?;
    let problem = "core thread 1 of node m1 does not answer";
    prints(1, "status", problem)?;
    println!("outages: {:?}", tenants.outages()?);

    // 3. The node reports the shard, and still serves all keyspaces.
    prints(1, "events", problem)?;
    prints(0, "status", problem)?;
    println!("{}", prints(0, "status", "STALLED")?);
    let url = format!("http://{}/console/api/monitor/overview", endpoints[0]);
    let request = ["-sS", "-H", "quorate-keyspace: system", "-d", "{}", &url];
    wait_for_text("\"is_stalled\":true", || output(Command::new("curl").args(request)))?;
    page_has("/metrics", "quorate_problems{kind=\"stalled_core_thread\"} 1")?;
    page_has("/metrics/keyspaces", "quorate_keyspace_keys{keyspace=\"b\"} 1")?;
    page_has("/readyz", "[-]disk failed")?;
    ensure!(!cluster.servers[0].log_with(problem).is_empty());
    let bundle = cluster.file("bundle.json");
    run(&endpoints[0], &format!("debug bundle {}", bundle.display()))?;
    ensure!(std::fs::read_to_string(bundle)?.contains(problem));
    eventually(|| run(&endpoints[0], "--keyspace b get counter"))?;
    eventually(|| run(&endpoints[0], "--keyspace a lease grant 600"))?;
    tenants.outages()?;

    // 4. With the same shard stalled on a second node, only `a` has no quorum.
    let second = Frozen::new(cluster.servers[1].core_thread(1)?)?;
    let status = || {
        let printed = Command::new(&cluster.servers[2].settings.program.path)
            .args(["--endpoints", &endpoints[2], "status"])
            .output()?;
        Ok(String::from_utf8(printed.stdout)?)
    };
    let status = wait_for_text("stalled core threads leave no quorum in keyspace a", status)?;
    ensure!(!status.contains("is down") && !status.contains("quorate cluster recover"), "{status}");
    eventually(|| run(&endpoints[1], "--keyspace b lease grant 600"))?;
    drop(second);

    // 5. The shard catches up, and leads again.
    drop(frozen);
    prints(1, "status", "No problems.")?;
    page_has("/readyz", "200 OK")?;
    prints(0, "--keyspace a get counter", "counter")?;
    page_has("/metrics/keyspaces", "quorate_keyspace_is_leader{keyspace=\"a\"} 1")?;
    tenants.outages()?;
    tenants.finish()?;
    cluster.check_alive()
}

#[test]
#[ignore = "night: needs root"]
fn other_nodes_serve_the_keyspaces_of_a_stalled_shard() {
    check(freeze_a_shard());
}
