//! Continuous backups to a real S3 server, with TLS and users, while nodes and the store fail.
//!
//! `QUORATE_SEED` selects the requests and faults, and `QUORATE_ROUNDS` the number of faults.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::random::Rng;
use e2e::rpc::{Client, block_on};
use e2e::seaweed::Seaweed;
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, check, json, run};
use e2e::tools::quorate;
use prost::Message;
use proto::{etcdserverpb as pb, method, mvccpb};
use serde_json::Value;

/// The password of `root` in all keyspaces.
const PASSWORD: &str = "secret";

struct World {
    files: Files,
    cluster: Cluster,
    store: Seaweed,
    /// The options that give access to the backups.
    access: String,
}

impl World {
    /// Starts a cluster whose backups are encrypted, and have these options.
    fn start(nodes: usize, options: &str) -> Result<Self> {
        let files = Files::new()?;
        let store = Seaweed::start()?;
        std::fs::write(files.path("backup.key"), "5e".repeat(32))?;
        std::fs::copy(store.credentials_file(), files.path("credentials"))?;
        let cluster = Cluster::spawn_with(&quorate()?, nodes, |settings| {
            settings.tls = true;
            settings.program.extra.extend(files.flags(
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4",
            ));
        })?;
        let access = format!(
            "{} --credentials=@credentials --encryption-key=@backup.key",
            store.https_url("backups")
        );
        let mut world = Self { files, cluster, store, access };
        wait_for("the cluster", TIMEOUT, || world.run("put k v").ok())?;
        world.protect("default")?;
        world.store.wait_writable()?;
        world.administer(&format!("backup enable {} {options}", world.access))?;
        Ok(world)
    }

    fn run(&self, line: &str) -> Result<String> {
        let running = self.cluster.servers.iter().filter(|server| server.is_running());
        let endpoints: Vec<_> = running.map(|server| server.settings.client_url()).collect();
        run(
            &endpoints.join(","),
            &self.files.flags(&format!("{line} --cacert=@ca.crt --command-timeout=60s")).join(" "),
        )
    }

    fn administer(&self, line: &str) -> Result<String> {
        self.run(&format!("{line} --user=root:{PASSWORD}"))
    }

    fn protect(&self, name: &str) -> Result<()> {
        for line in
            [&format!("user add root:{PASSWORD}"), "user grant-role root root", "auth enable"]
        {
            self.run(&format!("{line} --keyspace={name}"))?;
        }
        Ok(())
    }

    fn create(&self, name: &str, options: &str) -> Result<()> {
        self.administer(&format!("keyspace create {name} --anonymous {options}"))?;
        self.protect(name)?;
        self.wait_current(name)
    }

    /// Retries a command until its JSON passes a test.
    fn until(&self, line: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        let ask = || {
            std::thread::sleep(Duration::from_millis(200));
            json(self.administer(&format!("{line} -w json"))).ok().filter(&holds)
        };
        wait_for(line, TIMEOUT, ask).with_context(|| format!("{:?}", self.administer("status")))
    }

    fn wait_current(&self, name: &str) -> Result<()> {
        let is_current = |shown: &Value| {
            shown["backup"]["revision"] == shown["revision"] && shown["backup"]["age_ms"] == 0
        };
        self.until(&format!("keyspace show {name}"), is_current).map(drop)
    }

    /// Waits until `status` has a text, or no longer has it. Its exit code shows problems, too.
    fn wait_status(&self, text: &str, is_wanted: bool) -> Result<String> {
        let status = || self.administer("status").unwrap_or_else(|error| error.to_string());
        let ask = || {
            std::thread::sleep(Duration::from_millis(500));
            Some(status())
                .filter(|shown| shown.contains("nodes up") && shown.contains(text) == is_wanted)
        };
        wait_for(text, TIMEOUT, ask).with_context(status)
    }

    fn session(&self, keyspace: &str) -> Result<Session> {
        Ok(Session {
            urls: self.cluster.servers.iter().map(|server| server.settings.client_url()).collect(),
            tls: net::tls::Connector::new(&self.files.client(None))?.into(),
            keyspace: keyspace.to_owned(),
            client: None,
        })
    }
}

/// The user `root` of a keyspace. After an error it logs in at the next node.
struct Session {
    urls: Vec<String>,
    tls: std::sync::Arc<net::tls::Connector>,
    keyspace: String,
    client: Option<Client>,
}

/// What a restore must bring back.
#[derive(Debug, PartialEq)]
struct Contents {
    kvs: Vec<mvccpb::KeyValue>,
    /// The time to live and the keys of each lease.
    leases: BTreeMap<i64, (i64, Vec<Bytes>)>,
    users: Vec<String>,
}

impl Session {
    async fn call<A: Message + Default>(
        &mut self,
        method: &'static str,
        request: &impl Message,
    ) -> Result<A> {
        let client = match self.client.take() {
            Some(client) => client,
            None => {
                self.urls.rotate_left(1);
                tokio::time::sleep(Duration::from_millis(20)).await;
                let anonymous = Client::with_tls(&self.urls[0], self.tls.clone())?
                    .with_keyspace(&self.keyspace);
                anonymous.with_token(Some(&anonymous.authenticate("root", PASSWORD).await?))
            }
        };
        let response = client.call(method, request).await?;
        self.client = Some(client);
        Ok(response)
    }

    /// Retries a change of leases or users until it is known to have its effect, so that it has none later.
    async fn ensure(&mut self, method: &'static str, request: &impl Message) -> Result<()> {
        let began = Instant::now();
        loop {
            let Err(error) = self.call::<()>(method, request).await else { return Ok(()) };
            if ["already exists", "not found"].iter().any(|text| error.to_string().contains(text)) {
                return Ok(());
            }
            ensure!(began.elapsed() < TIMEOUT, "{method}: {error}");
        }
    }

    /// Returns the revision.
    async fn put(&mut self, key: &str, value: &str, lease: i64) -> Result<i64> {
        let request = pb::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            lease,
            ..Default::default()
        };
        Ok(self
            .call::<pb::PutResponse>(method::kv::PUT, &request)
            .await?
            .header
            .context("no header")?
            .revision)
    }

    async fn contents(&mut self) -> Result<(i64, Contents)> {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        let pb::RangeResponse { header, kvs, .. } = self.call(method::kv::RANGE, &all).await?;
        let mut leases = BTreeMap::new();
        for pb::LeaseStatus { id } in
            self.call::<pb::LeaseLeasesResponse>(method::lease::LEASES, &()).await?.leases
        {
            let request = pb::LeaseTimeToLiveRequest { id, keys: true };
            let mut lease: pb::LeaseTimeToLiveResponse =
                self.call(method::lease::TIME_TO_LIVE, &request).await?;
            lease.keys.sort();
            leases.insert(id, (lease.granted_ttl, lease.keys));
        }
        let users =
            self.call::<pb::AuthUserListResponse>(method::auth::USER_LIST, &()).await?.users;
        Ok((header.context("no header")?.revision, Contents { kvs, leases, users }))
    }

    /// Makes one random request. Returns the state after it, if that is certainly the last one with its revision.
    async fn step(&mut self, rng: &mut Rng) -> Result<Option<(i64, Contents)>> {
        // The keys from `w` on stay as they are, so their ranges can merge.
        let mut key = || format!("{}{}", rng.choose(&["a", "f", "k", "p"]), rng.below(8));
        let keys = [key(), key()];
        let id = 1 + rng.below(4).cast_signed();
        let name = format!("user-{id}");
        let value = rng.next_u64().to_string();
        match rng.below(16) {
            0..=2 => {
                self.ensure(method::lease::GRANT, &pb::LeaseGrantRequest { id, ttl: 100_000 + id })
                    .await?
            }
            3 => self.ensure(method::lease::REVOKE, &pb::LeaseRevokeRequest { id }).await?,
            4 => {
                self.ensure(
                    method::auth::USER_ADD,
                    &pb::AuthUserAddRequest { name, password: value.clone(), ..Default::default() },
                )
                .await?
            }
            5 => {
                self.ensure(method::auth::USER_DELETE, &pb::AuthUserDeleteRequest { name }).await?
            }
            6 => {
                let [key, range_end] = keys.clone().map(Bytes::from);
                let _any = self
                    .call::<()>(
                        method::kv::DELETE_RANGE,
                        &pb::DeleteRangeRequest { key, range_end, prev_kv: false },
                    )
                    .await;
            }
            _ => drop(self.put(&keys[0], &value, id).await),
        }
        let Ok((revision, contents)) = self.contents().await else { return Ok(None) };
        let Ok(next) = self.put(&keys[1], &value, 0).await else { return Ok(None) };
        if rng.one_in(5) {
            let _any = self
                .call::<()>(
                    method::kv::COMPACT,
                    &pb::CompactionRequest { revision: next, physical: false },
                )
                .await;
        }
        Ok((next == revision + 1).then_some((revision, contents)))
    }
}

fn number_from(variable: &str, default: u64) -> Result<u64> {
    Ok(std::env::var(variable).map_or(Ok(default), |text| text.parse())?)
}

/// Splits, merges and moves ranges, and kills nodes and the store. `progress` waits for some more requests.
fn disturb(
    world: &mut World,
    rng: &mut Rng,
    rounds: u64,
    progress: &dyn Fn() -> Result<()>,
) -> Result<()> {
    let retry = |world: &World, line: &str| {
        let line = format!("range {line} --keyspace=shop");
        wait_for(&line, TIMEOUT, || world.administer(&line).ok())
            .with_context(|| format!("{:?}", world.administer(&line)))
    };
    for round in 0..rounds {
        progress()?;
        // The store misses a split, a move and an election, and the compactions between them.
        let loses_store = round % 2 == 0;
        if loses_store {
            world.store.kill()?;
            progress()?;
        }
        retry(world, &format!("split --yes {}{round}", rng.choose(&["a", "f", "k", "p"])))?;
        retry(world, "split x")?;
        let ranges = json(retry(world, "list -w json"))?["ranges"].take();
        let range = rng.choose(ranges.as_array().context("no ranges")?);
        let nodes = json(world.administer("node list -w json"))?["nodes"].take();
        let nodes = nodes.as_array().context("no nodes")?;
        let votes = |node: &&Value| {
            range["voters"].as_array().is_some_and(|voters| voters.contains(&node["id"]))
        };
        if let Some((from, to)) =
            nodes.iter().find(votes).zip(nodes.iter().find(|node| !votes(node)))
        {
            let line = format!(
                "range move {} --from={} --to={}",
                range["range"], from["name"], to["name"]
            );
            let _may_move_already = world.administer(&line.replace('"', ""));
        }
        let leader = nodes.iter().position(|node| node["id"] == ranges[0]["leader"]);
        let victim =
            if round % 3 == 2 { None } else { leader }.unwrap_or_else(|| rng.index(nodes.len()));
        world.cluster.check_alive()?;
        world.cluster.servers[victim].kill()?;
        progress()?;
        world.cluster.servers[victim].restart()?;
        if loses_store {
            world.store.restart()?;
        }
        progress()?;
        retry(world, "merge x")?;
    }
    Ok(())
}

fn restores_equal_the_past(rounds: u64, restores: usize) -> Result<()> {
    let seed = number_from("QUORATE_SEED", 1)?;
    let rounds = number_from("QUORATE_ROUNDS", rounds)?;
    let mut world = World::start(4, "--interval=200ms")?;
    world.create("shop", "")?;
    world.administer("put y still --keyspace=shop")?;
    let mut session = world.session("shop")?;
    let mut rng = Rng::new(seed, 0);
    let steps = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let work = async {
        let mut rng = Rng::new(seed, 1);
        let mut states = Vec::new();
        while !is_over.load(SeqCst) {
            states.extend(session.step(&mut rng).await?);
            steps.store(states.len(), SeqCst);
        }
        Ok(states)
    };
    let progress = || {
        let goal = steps.load(SeqCst) + 20;
        wait_for("requests", TIMEOUT, || (steps.load(SeqCst) >= goal).then_some(()))
    };
    let mut states = std::thread::scope(|scope| {
        let worker = scope.spawn(|| block_on(work));
        let disturbed = disturb(&mut world, &mut rng, rounds, &progress);
        is_over.store(true, SeqCst);
        disturbed.and(worker.join().expect("the worker returns its errors"))
    })?;
    world.wait_current("shop")?;
    let events = world.administer("events --last=1000")?;
    let [splits, merges, moves] =
        ["splits at", "is merged", "moves from"].map(|text| events.matches(text).count());
    println!("{} states, {splits} splits, {merges} merges, {moves} moves", states.len());
    println!("{}", world.administer("backup verify")?);
    for _ in 0..restores {
        let (revision, expected) = states.swap_remove(rng.index(states.len()));
        let name = format!("at-{revision}");
        world.administer(&format!("backup restore shop --rev={revision} --as={name}"))?;
        let (_, found) = block_on(world.session(&name)?.contents())?;
        ensure!(
            found == expected,
            "revision {revision} had {expected:#?}, but its restore has {found:#?}"
        );
        world.administer(&format!("keyspace delete {name} --yes"))?;
    }
    world.cluster.check_alive()
}

#[test]
#[ignore = "ci: needs SeaweedFS"]
fn restores_equal_the_past_after_a_failure_of_the_leader_and_the_store() {
    check(restores_equal_the_past(1, 4));
}

#[test]
#[ignore = "night: takes minutes"]
fn a_hundred_restores_equal_the_past_after_many_failures() {
    check(restores_equal_the_past(6, 100));
}

/// Increases a counter until `is_over`. Returns when each value was acknowledged.
async fn count(mut session: Session, is_over: &AtomicBool) -> Result<Vec<Instant>> {
    let mut acknowledged = Vec::new();
    while !is_over.load(SeqCst) {
        if session.put("counter", &acknowledged.len().to_string(), 0).await.is_ok() {
            acknowledged.push(Instant::now());
        }
    }
    Ok(acknowledged)
}

#[test]
#[ignore = "night, alone: measures the lost time"]
fn a_new_cluster_lacks_only_the_last_interval() {
    const NAMES: [&str; 3] = ["default", "whole", "split"];
    let scenario = || {
        let mut world = World::start(3, "")?;
        world.create("whole", "--rate-limit=5000")?;
        world.create("split", "--split-at=b,d")?;
        world.create("idle", "")?;
        let sessions = NAMES.iter().map(|name| world.session(name)).collect::<Result<Vec<_>>>()?;
        let is_over = AtomicBool::new(false);
        let counts = std::thread::scope(|scope| {
            let writers: Vec<_> = sessions
                .into_iter()
                .map(|one| scope.spawn(|| block_on(count(one, &is_over))))
                .collect();
            // The end of an interval is the worst moment.
            let is_late = |shown: &Value| {
                shown["backup"]["revision"].as_u64() > Some(500)
                    && shown["backup"]["age_ms"].as_u64() > Some(2400)
            };
            let destroyed = world.until("keyspace show split", is_late).and_then(|_| {
                world.cluster.servers.iter_mut().try_for_each(|server| server.kill())
            });
            is_over.store(true, SeqCst);
            destroyed.and(
                writers
                    .into_iter()
                    .map(|writer| writer.join().expect("no writer panics"))
                    .collect::<Result<Vec<_>>>(),
            )
        })?;
        for server in &mut world.cluster.servers {
            server.wipe()?;
            server.restart()?;
        }
        wait_for("the new cluster", TIMEOUT, || world.run("get k").ok())?;
        println!("{}", world.run(&format!("backup restore --all --from={}", world.access))?);
        ensure!(world.run("keyspace list").is_err(), "the cluster has no administrators");
        for (name, acknowledged) in NAMES.into_iter().zip(counts) {
            let restored: usize = world
                .administer(&format!("get counter --print-value-only --keyspace={name}"))?
                .trim()
                .parse()?;
            let lost = acknowledged
                .last()
                .zip(acknowledged.get(restored + 1))
                .map(|(last, first)| *last - *first)
                .unwrap_or_default();
            println!(
                "{name} has {} of {} writes, and lacks {lost:?}",
                restored + 1,
                acknowledged.len()
            );
            // The interval has 3 s. The rest allows for an upload on a slow machine.
            ensure!(lost < Duration::from_secs(10), "{name} lacks {lost:?}");
        }
        world.until("keyspace show whole", |shown| shown["rate_limit"] == 5000)?;
        world.until("keyspace show split", |shown| shown["data_ranges"] == 3)?;
        world.administer("user get root --keyspace=idle").map(drop)
    };
    check(scenario());
}

#[test]
#[ignore = "night: needs root, and waits for problems"]
fn a_failing_store_stops_no_client_and_is_a_problem() {
    type Change = fn(&mut World) -> Result<()>;
    let wrong = |world: &mut World| {
        Ok(std::fs::write(
            world.files.path("credentials"),
            "AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=b\n",
        )?)
    };
    let right = |world: &mut World| {
        Ok(std::fs::copy(world.store.credentials_file(), world.files.path("credentials"))
            .map(drop)?)
    };
    let faults: [(&str, Change, Change); 3] = [
        ("down", |world| world.store.kill(), |world| world.store.restart()),
        ("hanging", |world| world.store.pause(), |world| world.store.resume()),
        ("refusing", wrong, right),
    ];
    let scenario = || {
        let mut world = World::start(3, "--interval=1s")?;
        world.create("shop", "--split-at=m")?;
        for (name, begin, end) in faults {
            begin(&mut world)?;
            survives(&mut world, name, &end)?;
        }
        // A directory on a small file system is a store that can be full.
        let disk = e2e::disk::SmallDisk::mount(8)?;
        world.administer(&format!(
            "backup enable file://{} --encryption-key=@backup.key --keyspace=shop --interval=1s",
            disk.path().display()
        ))?;
        disk.take_all()?;
        survives(&mut world, "full", &|_| disk.free())
    };
    check(scenario());
}

/// Writes and compacts while the store has a fault, ends that, and restores a compacted revision.
fn survives(world: &mut World, fault: &str, end: &dyn Fn(&mut World) -> Result<()>) -> Result<()> {
    let began = Instant::now();
    let revision = block_on(world.session("shop")?.put("key", fault, 0))?;
    let overwrite = || {
        let later = block_on(world.session("shop")?.put("key", "later", 0))?;
        world.administer(&format!("compaction {later} --physical --keyspace=shop"))
    };
    overwrite()?;
    let status = world.wait_status("the backup of keyspace shop", true)?;
    println!("A store that is {fault} is a problem after {:?}:\n{status}", began.elapsed());
    ensure!(began.elapsed() < Duration::from_secs(60), "the problem is late");
    overwrite()?;
    e2e::shell::refused(
        world.administer(&format!("get key --rev={revision} --keyspace=shop")),
        "compacted",
    )?;
    end(world)?;
    world.wait_current("shop")?;
    world.wait_status("the backup", false)?;
    world.administer(&format!("backup restore shop --rev={revision} --as={fault}"))?;
    ensure!(
        world.administer(&format!("get key --keyspace={fault}"))?.contains(fault),
        "the write is lost"
    );
    world.administer(&format!("keyspace delete {fault} --yes")).map(drop)
}
