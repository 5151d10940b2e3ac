//! `status` says what a cluster survives, warns if that is too little, and its advice helps. Lists work without a quorum.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::disk::SlowSyncs;
use e2e::server::{Settings, http_get, wait_for};
use e2e::shell::{TIMEOUT, command, json, output, refused, run};
use e2e::tools::quorate;
use tempfile::TempDir;

/// A cluster with TLS and users. Each node has its own certificate and its own trust bundle.
struct Site {
    cluster: Cluster,
    certs: TempDir,
    /// The index of the node that receives the commands.
    asked: usize,
}

/// Runs `quorate cert` for a directory below `certs`.
fn cert(certs: &TempDir, dir: &str, line: &str) -> Result<()> {
    output(command("unused:1", &format!("cert {line} --dir"))?.arg(certs.path().join(dir)))
        .map(drop)
}

/// Gives a node the certificate and the key with its name from a directory below `certs`.
fn install(certs: &TempDir, dir: &str, name: &str) -> Result<()> {
    for file in [format!("{name}.crt"), format!("{name}.key")] {
        std::fs::rename(certs.path().join(dir).join(&file), certs.path().join(&file))?;
    }
    Ok(())
}

/// Makes a node trust the authorities in these directories below `certs`.
fn trust(certs: &TempDir, name: &str, dirs: &[&str]) -> Result<()> {
    let read = |dir: &&str| std::fs::read_to_string(certs.path().join(dir).join("ca.crt"));
    let bundle: String = dirs.iter().map(read).collect::<Result<_, _>>()?;
    Ok(std::fs::write(certs.path().join(format!("{name}.trusted")), bundle)?)
}

fn secure(certs: &TempDir, node: &mut Settings) -> Result<()> {
    let name = &node.name;
    cert(certs, "old", &format!("node {name} 127.0.0.1"))?;
    install(certs, "old", name)?;
    trust(certs, name, &["old"])?;
    let dir = certs.path().display();
    let flags = format!(
        "--peer-cert-file={dir}/{name}.crt --peer-key-file={dir}/{name}.key --peer-trusted-ca-file={dir}/{name}.trusted \
         --cert-file={dir}/old/server.crt --key-file={dir}/old/server.key --bcrypt-cost=4"
    );
    node.program.extra.extend(flags.split(' ').map(str::to_owned));
    node.tls = true;
    node.peer_tls = true;
    Ok(())
}

impl Site {
    /// Starts one node for each letter, which is its region. The split keyspace `shop` has one key.
    fn start(regions: &str) -> Result<Self> {
        let certs = tempfile::tempdir()?;
        cert(&certs, "old", "ca")?;
        cert(&certs, "old", "node server 127.0.0.1")?;
        let mut letters = regions.chars();
        let cluster = Cluster::spawn_with(&quorate()?, regions.len(), |node| {
            let region = letters.next().expect("one letter for each node");
            node.program.extra.push(format!("--locality=region={region}"));
            secure(&certs, node).expect("certificates");
        })?;
        let site = Self { cluster, certs, asked: 0 };
        let all_have_started =
            || site.run("member list").ok().filter(|all| !all.contains("unstarted"));
        wait_for("the cluster", TIMEOUT, all_have_started)?;
        for line in [
            "keyspace create shop --split-at m",
            "put k v --keyspace shop",
            "user add root:secret",
            "user grant-role root root",
            "auth enable",
        ] {
            site.run(line)?;
        }
        Ok(site)
    }

    /// Runs a command as the administrator.
    fn run(&self, line: &str) -> Result<String> {
        let mut command = command(&self.cluster.servers[self.asked].settings.client_url(), line)?;
        output(
            command
                .args(["--user=root:secret", "--cacert"])
                .arg(self.certs.path().join("old/ca.crt")),
        )
    }

    /// Waits until the output of a command has all these texts, whatever its exit code.
    fn shows(&self, line: &str, texts: &[&str]) -> Result<String> {
        let printed = || self.run(line).unwrap_or_else(|error| error.to_string());
        let has_all = || Some(printed()).filter(|all| texts.iter().all(|text| all.contains(text)));
        let found = wait_for(line, TIMEOUT, has_all)
            .with_context(|| format!("{texts:?} in {}", printed()))?;
        println!("$ quorate {line}\n{found}\n");
        Ok(found)
    }

    fn add_node(&mut self, name: &str) -> Result<()> {
        let token = format!("--join-token={}", self.run("node token")?);
        let mut node = self.cluster.joining_node(name, &[&token])?;
        secure(&self.certs, &mut node)?;
        self.cluster.join(node).map(drop)
    }
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn the_first_status_has_only_what_concerns_one_node() -> Result<()> {
    let cluster = Cluster::start(&quorate()?, 1)?;
    let expected = "nodes up: 1 of 1  keyspaces: 1\n\nNo problems.\nThe only node has the only copy of the data.\n\
                    No backup is set up: see `quorate backup enable --help`.";
    let status = || run(&cluster.endpoints(), "status").unwrap_or_default();
    wait_for("an idle node", TIMEOUT, || (status() == expected).then_some(())).with_context(status)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn lists_answer_without_a_quorum_and_a_recovered_cluster_warns_until_it_has_grown() -> Result<()> {
    let mut site = Site::start("aaaaa")?;
    site.run("keyspace update shop --replicas 5")?;
    std::fs::create_dir(site.cluster.file("backups"))?;
    site.run(&format!("backup enable file://{}", site.cluster.file("backups").display()))?;
    site.shows("status", &["No problems.", "moving: 0", "survives the loss of any 2 nodes."])?;
    ensure!(!site.run("keyspace list")?.contains("Warning"));

    // The first command begins while its node still believes in a leader.
    for server in &mut site.cluster.servers[2..] {
        server.kill()?;
    }
    for (line, text) in [
        ("keyspace list", "shop"),
        ("keyspace show shop", "and a sequencer"),
        ("range list", "shop"),
        ("range list --keyspace shop", "\"m\""),
        ("backup status", "Target of the cluster"),
    ] {
        let began = Instant::now();
        let printed = site.run(line)?;
        println!("$ quorate {line} # {:?}\n{printed}\n", began.elapsed());
        ensure!(printed.contains(text) && printed.contains("m1 has had no leader of the catalog"));
        ensure!(began.elapsed() < Duration::from_secs(9), "a step has waited for its timeout");
    }
    for line in ["keyspace show default -w json", "backup status -w json"] {
        ensure!(json(site.run(line))?["is_outdated"] == true, "{line}");
    }
    let status = site.shows("status", &["the catalog has no quorum"])?;
    ensure!(!status.contains("survives"), "{status}");
    site.shows("cluster recover", &["Keyspaces without a quorum: 2, and the catalog."])?;

    site.run("cluster recover --lost m3,m4,m5 --yes")?;
    let warning =
        "set up with 5 nodes and has 2, so the number of nodes that may fail is 0 instead of 2";
    site.shows(
        "status",
        &[warning, "add 3 more", "one node can stop the catalog and 2 keyspaces"],
    )?;
    site.add_node("m6")?;
    site.shows("status", &["add 2 more", "--expected-nodes 3", "the loss of any one node."])?;
    site.add_node("m7")?;
    site.add_node("m8")?;
    site.shows("status", &["No problems.", "nodes up: 5 of 5"]).map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn an_operator_can_want_a_smaller_cluster() -> Result<()> {
    let mut site = Site::start("aaaaa")?;
    site.shows("status", &["No problems.", "nodes up: 5 of 5"])?;
    site.run("node decommission m5")?;
    site.shows("cluster show -w json", &["\"expected_nodes\":4"])?;
    site.shows("status", &["No problems.", "nodes up: 4 of 4"])?;

    for at in [3, 2] {
        site.cluster.servers[at].kill()?;
        site.shows("status", &[&format!("node m{} is down", at + 1)])?;
        site.run(&format!("node decommission m{} --force", at + 1))?;
    }
    site.shows("status", &["set up with 4 nodes and has 2", "cluster update --expected-nodes 2"])?;
    site.run("cluster update --expected-nodes 2")?;
    site.shows("status", &["No problems.", "nodes up: 2 of 2"]).map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_catalog_in_one_of_three_regions_survives_it_after_the_advised_command() -> Result<()> {
    let mut site = Site::start("bcaaa")?;
    let advice = "keyspace update default --survive region";
    let warning = "3 of the 5 voters of the catalog are in region=a";
    site.shows("status", &[warning, advice, "one region can stop the catalog"])?;
    site.run(advice)?;
    site.shows("status", &["No problems.", "moving: 0", "any one node, or of any one region."])?;
    for server in &mut site.cluster.servers[2..] {
        server.kill()?;
    }
    site.shows("keyspace update shop --quota 1GiB", &["Keyspace shop updated"])?;
    site.shows("put k w", &["OK"]).map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_certificate_that_peers_will_refuse_is_reported_before_a_restart() -> Result<()> {
    let mut site = Site::start("aaa")?;
    let warning = "will refuse the certificate of node m3";
    site.shows("status", &["No problems."])?;

    // The wrong host. The advice is a new certificate.
    cert(&site.certs, "old", "node m3 elsewhere.example")?;
    install(&site.certs, "old", "m3")?;
    site.shows("status", &[warning, "nodes up: 3 of 3", "quorate cert node"])?;
    site.asked = 2;
    site.shows("status", &[warning, "is not valid for the peer URLs"])?;
    cert(&site.certs, "old", "node m3 127.0.0.1")?;
    install(&site.certs, "old", "m3")?;
    site.shows("status", &["No problems."])?;

    // A new authority, which one peer does not know yet. The advice is to add it.
    cert(&site.certs, "new", "ca")?;
    trust(&site.certs, "m1", &["old", "new"])?;
    trust(&site.certs, "m3", &["old", "new"])?;
    cert(&site.certs, "new", "node m3 127.0.0.1")?;
    install(&site.certs, "new", "m3")?;
    site.shows("status", &[&format!("node m2 {warning}"), "its authority is not trusted there"])?;
    site.asked = 1;
    site.shows(
        "status",
        &[&format!("node m2 {warning}"), "no trusted authority", "trust bundle of m2"],
    )?;
    site.shows("node can-stop m3", &[warning])?;

    // The warning explains why a node that has restarted nevertheless cannot return.
    site.cluster.servers[2].kill()?;
    trust(&site.certs, "m1", &["old"])?;
    site.shows("status", &["node m3 is down"])?;
    site.cluster.servers[2].restart()?;
    site.shows("status", &["node m3 is down", warning])?;
    for name in ["m1", "m2"] {
        trust(&site.certs, name, &["old", "new"])?;
    }
    site.shows("status", &["No problems."])?;

    site.cluster.servers[2].kill()?;
    site.shows("status", &["node m3 is down"])?;
    site.cluster.servers[2].restart()?;
    site.shows("status", &["No problems.", "nodes up: 3 of 3"]).map(drop)
}

#[test]
#[ignore = "ci: needs the server's binary and a C compiler"]
fn a_hibernating_keyspace_is_not_ready_if_its_clock_would_refuse_a_write() -> Result<()> {
    let mut clock = None;
    let mut cluster = Cluster::spawn_with(&quorate()?.with(&["--clock-error=100ms"]), 3, |node| {
        node.program.extra.push(format!("--locality=host={}", node.name));
        if node.name == "m3" {
            clock = Some(SlowSyncs::prepare(node));
        }
    })?;
    cluster.wait_ready()?;
    let clock = clock.context("no node m3")??;
    let first = cluster.servers[0].settings.endpoint();
    let create = "keyspace create a --commit-wait --replicas=1 --constraint=host=m3";
    wait_for("the bounds of all clocks", TIMEOUT, || run(&first, create).ok())?;
    run(&first, "--keyspace a put k v")?;
    let port = cluster.servers[2].settings.client_port;
    let awake = || {
        let page = http_get(port, "/metrics", TIMEOUT).ok()?;
        page.lines()
            .find_map(|line| line.strip_prefix("quorate_ranges_awake ")?.parse::<u32>().ok())
    };
    let before = awake().context("no metric")?;
    wait_for("the keyspace hibernates", TIMEOUT, || awake().filter(|&now| now < before))?;

    // Unlike `keyspace show`, the list wakes no range.
    clock.set_clock_ahead(Duration::from_secs(1))?;
    let listed = || run(&first, "keyspace list").ok().filter(|all| all.contains("no commit time"));
    wait_for("the state", TIMEOUT, listed)?;
    refused(run(&first, "--keyspace a put k v"), "commit-wait")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_drained_node_is_named_as_the_cause_of_a_violated_rule() -> Result<()> {
    let site = Site::start("aabc")?;
    site.shows("node drain m4", &["has no leaders"])?;
    site.run("keyspace create spread --survive region --anonymous")?;
    site.shows("status", &["violated rules in", "but is drained: run `quorate node resume m4`"])?;
    site.run("node resume m4")?;
    site.shows("status", &["No problems."]).map(drop)
}
