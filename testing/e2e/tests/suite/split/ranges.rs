//! One keyspace in many ranges on six nodes, with TLS and users, as operators use it.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::server::wait_for;
use e2e::shell::{Running, TIMEOUT, check, command, json, refused, run};
use e2e::tools::quorate;

const ADMIN: &str = "--user=root:admin";
const OWNER: &str = "--user=root:owner --keyspace=big";
const READER: &str = "--user=reader:pw --keyspace=big";

/// The nodes m1 to m3 are in us, and m4 to m6 in eu. The keyspace `big` is in us, except for the prefix `eu/`.
struct World {
    files: Files,
    cluster: Cluster,
}

/// The first columns of `range list`.
#[derive(Debug, PartialEq)]
struct Row {
    id: String,
    leader: String,
    voters: String,
}

impl World {
    fn start() -> Result<Self> {
        let files = Files::new()?;
        let cluster = Cluster::spawn_with(&quorate()?, 6, |settings| {
            let region = if *settings.name <= *"m3" { "us" } else { "eu" };
            settings.tls = true;
            settings.program.extra.extend(files.flags(&format!(
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4 --locality=region={region}"
            )));
        })?;
        let world = Self { files, cluster };
        (0..6).try_for_each(|node| world.shows(node, "", "put k v", "OK"))?;
        world.run(0, "", "user add root:admin; user grant-role root root; auth enable")?;
        let create = "keyspace create big --split-at t,n --constraint region=us --anonymous";
        world.administer(create)?;
        world.administer("keyspace rule set big eu/ --constraint region=eu")?;
        world.run(
            0,
            "--keyspace=big",
            "user add root:owner; user grant-role root root; auth enable",
        )?;
        world.run(0, OWNER, "put a 1; put eu/k 2; put p 3; put z 4")?;
        world.wait_converged()?;
        Ok(world)
    }

    fn url(&self, node: usize) -> String {
        self.cluster.servers[node].settings.client_url()
    }

    fn line(&self, user: &str, line: &str) -> String {
        self.files.flags(&format!("{line} {user} --cacert=@ca.crt")).join(" ")
    }

    fn run(&self, node: usize, user: &str, lines: &str) -> Result<String> {
        lines
            .split("; ")
            .try_fold(String::new(), |_, line| run(&self.url(node), &self.line(user, line)))
    }

    fn advice(&self, kind: &str, text: &str) -> Result<Advice> {
        let options = self.files.flags(&format!("{ADMIN} --cacert=@ca.crt")).join(" ");
        Advice::wait_with(&self.url(0), &options, kind, text)
    }

    fn administer(&self, lines: &str) -> Result<String> {
        self.run(0, ADMIN, lines)
    }

    /// Retries a command until it prints a text, whatever its exit code.
    fn shows(&self, node: usize, user: &str, line: &str, text: &str) -> Result<()> {
        let printed = || self.run(node, user, line).unwrap_or_else(|error| error.to_string());
        self.until(text, || Some(printed().contains(text))).with_context(printed)
    }

    fn until(&self, what: &str, holds: impl Fn() -> Option<bool>) -> Result<()> {
        let slowly = || {
            holds()
                .filter(|&holds| holds)
                .ok_or_else(|| std::thread::sleep(Duration::from_millis(200)))
                .ok()
        };
        wait_for(what, TIMEOUT, slowly)
            .map(drop)
            .with_context(|| self.administer("range list").unwrap_or_default())
    }

    fn rows(&self, line: &str) -> Result<Vec<Row>> {
        let row = |line: &str| {
            let mut cells = line.split_whitespace().map(str::to_owned);
            let id = cells.next().filter(|id| id.parse::<u64>().is_ok())?;
            Some(Row { id, leader: cells.nth(1)?, voters: cells.next()? })
        };
        Ok(self
            .administer(&format!("range {line} --keyspace=big"))?
            .lines()
            .filter_map(row)
            .collect())
    }

    fn locate(&self, key: &str) -> Result<Row> {
        self.rows(&format!("locate {key}"))?.pop().context("no range")
    }

    fn wait_converged(&self) -> Result<()> {
        self.until("the end of all moves", || {
            Some(self.rows("list --unconverged").ok()?.is_empty())
        })
    }

    fn has_values(&self, node: usize, values: &str) -> Result<()> {
        self.shows(node, OWNER, "get a --from-key --print-value-only", &values.replace(' ', "\n"))
    }
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn ranges_follow_their_rules_and_the_operator_and_any_node_serves_them() {
    check((|| {
        let mut world = World::start()?;
        let (list, eu) = (world.administer("range list")?, world.locate("eu/k")?);
        println!("{list}\n{}", world.administer("keyspace show big")?);
        ensure!(list.contains(r#""eu/".."eu0""#) && world.rows("list")?.len() == 6, "{list}");
        ensure!(eu.voters == "m4,m5,m6" && world.locate("eu0")?.voters == "m1,m2,m3", "{list}");
        let shown = || json(world.administer("keyspace show big -w json")).ok();
        world.until("the keys of all ranges", || Some(shown()?["keys"] == 4))?;
        ensure!(json(world.administer("top --once -w json"))?["keyspaces"] == 2);
        world.shows(0, ADMIN, "top --largest-keys", "\"eu/k\"")?;

        world.run(0, OWNER, "user add reader:pw; role add r; role grant-permission r read eu/ --prefix; user grant-role reader r")?;
        for node in 0..6 {
            ensure!(world.run(node, OWNER, "put eu/z 0; put f 0; del eu/z g")? == "2");
            ensure!(world.run(node, READER, "get eu/k")? == "eu/k\n2");
            refused(world.run(node, READER, "get eu/ q"), "permission denied")?;
            refused(world.run(node, READER, "put eu/k 0"), "permission denied")?;
        }
        refused(world.run(0, "", &format!("range move {} --auto", eu.id)), "user name is empty")?;
        refused(
            world.administer(&format!("range move {} --from m4 --to m1", eu.id)),
            "violates the constraints",
        )?;

        // The sequencer loses its learners when no data is left in eu.
        world.administer("keyspace rule remove big eu/")?;
        world.until("no learners", || Some(shown()?["learners"].as_array()?.is_empty()))?;
        world.has_values(5, "1 2 3 4")?;
        world.administer("cluster update --placement paused; keyspace update big --constraint=")?;
        let sequencer = world.rows("list")?.remove(0);
        for (id, leader) in [(&eu.id, "m2"), (&sequencer.id, "m4")] {
            let replica = format!("range move {id} --from m1 --to m4");
            world.until("the move", || Some(world.administer(&replica).is_ok()))?;
            ensure!(world.rows(&format!("move {id} --leader {leader}"))?[0].leader == leader);
        }
        world.administer("cluster update --placement running")?;
        world.until("other moves", || Some(world.rows("list --node m6").ok()?.len() > 1))?;
        world.wait_converged()?;
        ensure!(
            world.locate("eu/k")? == Row { leader: "m2".into(), voters: "m2,m3,m4".into(), ..eu }
        );
        world.administer(&format!("range move {} --auto", world.locate("eu/k")?.id))?;
        world
            .until("the sequencer's leader", || Some(world.locate("eu/k").ok()?.leader == "m4"))?;

        world.cluster.check_alive()?;
        world.administer("node drain m4; node decommission m4")?;
        world.has_values(0, "1 2 3 4")?;
        world.administer("keyspace delete big --yes")?;
        ensure!(!world.administer("range list")?.contains("big"));
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_range_without_a_quorum_stops_only_its_own_keys_until_it_is_recovered() {
    check((|| {
        let mut world = World::start()?;
        let (eu, events) = (world.locate("eu/k")?.id, world.cluster.file("events"));
        let mut watch = command(&world.url(3), &world.line(OWNER, "watch n zz --rev=1"))?;
        let _watch =
            Running(watch.stdin(Stdio::null()).stdout(std::fs::File::create(&events)?).spawn()?);
        let port = e2e::ports::free()?;
        let lease = json(world.run(0, OWNER, "lease grant 600 -w json"))?["ID"].as_i64();
        let lease = format!("{:x}", lease.context("no lease")?);
        world.run(0, OWNER, &format!("put eu/leased 9 --lease {lease}"))?;
        world.administer(&format!("keyspace update big --port {port}; backup save @backup"))?;
        world.run(0, OWNER, &format!("lease revoke {lease}"))?;
        world.cluster.servers[5].kill()?;
        world.shows(0, ADMIN, "node can-stop m5", &format!("big (range {eu})"))?;
        world.cluster.servers[4].kill()?;
        world.shows(0, ADMIN, "status", &format!("no quorum in keyspace big (range {eu})"))?;

        let mut stuck = command(&world.url(0), &world.line(OWNER, "put eu/k 2"))?;
        let _stuck = Running(stuck.stderr(Stdio::null()).spawn()?);
        let stalled = world.advice("stalled_range", &format!("range {eu} of keyspace big"))?;
        let ranges = stalled.run("range list", &[])?;
        ensure!(ranges.contains("m5 is down"), "{ranges}");
        for node in 0..4 {
            ensure!(world.run(node, OWNER, "put s 0; put u 0; del s v")? == "2");
        }
        let deletions = || Some(std::fs::read_to_string(&events).ok()?.matches("DELETE").count());
        world.until("the events of the other ranges", || Some(deletions()? == 8))?;

        world.shows(0, ADMIN, "cluster recover", &format!("big (range {eu})"))?;
        world.administer("cluster recover --yes --lost m5,m6")?;
        world.has_values(0, "1 2 3 4")?;
        world.shows(0, OWNER, "put eu/k 5", "OK")?;
        world.has_values(3, "1 5 3 4")?;
        stalled.wait_for_end()?;

        // The last replica of the range is lost, too.
        world.cluster.servers[3].kill()?;
        world.shows(0, ADMIN, "status", "node m4 is down")?;
        refused(
            world.administer("cluster recover --yes --lost m4"),
            "backup restore big --lost-ranges",
        )?;
        let lost = format!("no replica is left of keyspace big (range {eu})");
        world.shows(0, ADMIN, "status", &lost)?;
        ensure!(json(world.administer("keyspace show big -w json"))?["state"] == "lost");
        ensure!(world.run(0, OWNER, "put p 6; get n --from-key --print-value-only")? == "6\n4");
        refused(world.administer("keyspace copy big other"), "has lost all its replicas")?;
        let restore =
            "backup restore --all --from @backup --except default --reuse-name --accept-privileges";
        refused(world.administer(restore), "backup restore big --lost-ranges")?;
        let refill = "backup restore big --lost-ranges --from @backup --yes";
        refused(world.administer(refill), "passes the constraints region=eu")?;
        world.administer("keyspace rule remove big eu/")?;
        let backup = format!("--from={}", world.files.path("backup").display());
        world
            .advice("lost_range", &lost)?
            .follow("--lost-ranges", &["KEYSPACE=big", &backup, "--yes"])?;
        world.has_values(1, "1 2 6 4")?;
        refused(world.run(0, OWNER, "get eu/leased --rev 5"), "compacted")?;
        refused(world.administer(refill), "has no lost range")?;
        world.run(2, OWNER, "put eu/k 7")?;
        world.administer("backup save @second")?;

        world.administer("keyspace delete big --yes")?;
        refused(world.administer(restore), "passes the constraints region=eu")?;
        world.administer(&format!("{restore} --drop-constraints"))?;
        ensure!(json(world.administer("keyspace show big -w json"))?["port"] == port);
        world.shows(0, OWNER, "get eu/k", "eu/k\n2")
    })());
}

#[test]
#[ignore = "night, alone: the election must end before the put's timeout"]
fn a_put_to_a_frozen_leader_succeeds_after_the_election() {
    check((|| {
        let mut world = World::start()?;
        let leader = world.locate("eu/k")?.leader;
        let leader = (3..6)
            .find(|&node| world.cluster.servers[node].settings.name == leader)
            .context("no leader")?;
        let follower = if leader == 3 { 4 } else { 3 };
        world.run(follower, OWNER, "get eu/k")?;
        world.cluster.servers[leader].pause()?;
        world.run(follower, OWNER, "put eu/k 5")?;
        ensure!(json(world.run(follower, OWNER, "get eu/k -w json"))?["kvs"][0]["version"] == 2);
        Ok(())
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_lost_range_continues_empty() {
    check((|| {
        let mut world = World::start()?;
        refused(world.administer("range discard-lost --yes --keyspace big"), "has no lost range")?;
        (3..6).try_for_each(|node| world.cluster.servers[node].kill())?;
        for node in ["m4", "m5", "m6"] {
            world.shows(0, ADMIN, "status", &format!("node {node} is down"))?;
        }

        refused(
            world.administer("cluster recover --yes --lost m4,m5,m6"),
            "backup restore big --lost-ranges",
        )?;
        world.administer("keyspace rule remove big eu/")?;
        world
            .advice("lost_range", "keyspace big")?
            .follow("discard-lost", &["KEYSPACE=big", "--yes"])?;
        world.has_values(1, "1 3 4")?;
        world.run(2, OWNER, "put eu/k 5")?;
        world.has_values(0, "1 5 3 4")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_lost_range_returns_from_the_continuous_backup() {
    check((|| {
        let mut world = World::start()?;
        let store = tempfile::tempdir()?;
        world.administer(&format!("backup enable {} --keyspace big", store.path().display()))?;
        (3..6).try_for_each(|node| world.cluster.servers[node].kill())?;
        for node in ["m4", "m5", "m6"] {
            world.shows(0, ADMIN, "status", &format!("node {node} is down"))?;
        }
        refused(world.administer("cluster recover --lost m4,m5,m6"), "This removes m4,m5,m6")?;
        let restore = "backup restore big --lost-ranges";
        refused(world.administer("cluster recover --yes --lost m4,m5,m6"), restore)?;
        world.administer("keyspace rule remove big eu/")?;
        world.shows(0, OWNER, "put p 6", "OK")?;
        refused(world.administer(restore), r#"the keys "eu/".."eu0" return to revision"#)?;
        world.administer(&format!("{restore} --yes"))?;
        world.has_values(1, "1 2 6 4")
    })());
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_dead_node_is_replaced_in_all_ranges() {
    check((|| {
        let mut world = World::start()?;
        world.cluster.servers[2].kill()?;
        world.shows(0, ADMIN, "status", "node m3 is down")?;
        world.administer("keyspace update big --constraint=; cluster update --dead-after 3s")?;
        world.until("no replica on m3", || Some(world.rows("list --node m3").ok()?.is_empty()))?;
        world.wait_converged()?;
        world.cluster.servers[1].kill()?;
        world.shows(5, OWNER, "put z 5", "OK")?;
        world.has_values(4, "1 2 3 5")
    })());
}
