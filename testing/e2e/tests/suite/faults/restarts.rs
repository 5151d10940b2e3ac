//! Planned restarts and crashes of members while clients write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use client::{Config, Put};
use e2e::cluster::Cluster;
use e2e::ports;
use e2e::rpc::block_on;
use e2e::server::Server;
use e2e::tools::subject;

/// The interval between two puts: 300 per second.
const INTERVAL: Duration = Duration::from_micros(3_333);

/// How long the other members may take to notice that the leader's connections are closed.
const NOTICED: Duration = Duration::from_millis(100);

/// Puts at a fixed rate, and their errors.
#[derive(Clone, Default)]
struct Load {
    sent: Arc<AtomicU64>,
    ended: Arc<AtomicU64>,
    /// When the put was sent, and why it has failed.
    errors: Arc<Mutex<Vec<(Instant, String)>>>,
    stop: Arc<AtomicBool>,
}

/// Stops a member with SIGTERM, starts it again, and waits until it serves.
fn restart(server: &mut Server) -> Result<()> {
    tokio::task::block_in_place(|| {
        server.terminate()?;
        server.restart()?;
        server.wait_ready()
    })
}

impl Load {
    async fn run(self, client: client::Client) {
        let mut tick = tokio::time::interval(INTERVAL);
        while !self.stop.load(Ordering::SeqCst) {
            tick.tick().await;
            let number = self.sent.fetch_add(1, Ordering::SeqCst);
            let (load, client, sent_at) = (self.clone(), client.clone(), Instant::now());
            tokio::spawn(async move {
                let put = Put::new(format!("restarts/{}", number % 1000), number.to_string());
                if let Err(error) = client.put(put).await {
                    let error = format!("put {number}: {error}");
                    load.errors.lock().expect("no panic").push((sent_at, error));
                }
                load.ended.fetch_add(1, Ordering::SeqCst);
            });
        }
    }

    /// Stops the load, waits for all responses, and returns the number of puts and their errors.
    async fn end(&self) -> (u64, Vec<(Instant, String)>) {
        self.stop.store(true, Ordering::SeqCst);
        while self.ended.load(Ordering::SeqCst) < self.sent.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let errors = self.errors.lock().expect("no panic").clone();
        (self.sent.load(Ordering::SeqCst), errors)
    }
}

/// Restarts all members, one after the other, `QUORATE_ROUNDS` times (default: 3). No put may fail.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_rolling_restart_fails_no_request() -> Result<()> {
    let rounds = std::env::var("QUORATE_ROUNDS").map_or(Ok(3), |rounds| rounds.parse())?;
    let mut cluster = Cluster::start(&subject()?, 3)?;
    block_on(async {
        let endpoints: Vec<String> =
            cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
        let load = Load::default();
        tokio::spawn(load.clone().run(client::Client::new(Config::new(&endpoints)?)));
        for round in 1..=rounds {
            for server in &mut cluster.servers {
                restart(server)?;
            }
            let (sent, failed) =
                (load.sent.load(Ordering::SeqCst), load.errors.lock().expect("no panic").len());
            println!("round {round} of {rounds}: {sent} puts, {failed} failed");
        }
        let (sent, errors) = load.end().await;
        ensure!(sent > 0 && errors.is_empty(), "{} of {sent} puts: {errors:#?}", errors.len());
        Ok(())
    })
}

/// Changes the peer URLs of all members in the member list, and only then restarts the members with their new URLs. The
/// members must find each other all the time, although the list is wrong.
#[test]
#[ignore = "night: needs the server's binary"]
fn peer_urls_can_change_before_the_members_restart() -> Result<()> {
    let mut cluster = Cluster::start(&subject()?, 3)?;
    block_on(async {
        let endpoints: Vec<String> =
            cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
        let client = client::Client::new(Config::new(&endpoints)?);
        let members = client.members(true).await?.members;
        for server in &mut cluster.servers {
            server.settings.peer_port = ports::free()?;
            let member = members.iter().find(|member| member.name == server.settings.name);
            let id = member.context("a member without name")?.id;
            client.member_update(id, vec![server.settings.peer_url()]).await?;
            client.put(Put::new("k", "after an update")).await?;
        }
        for server in &mut cluster.servers {
            restart(server)?;
            client.put(Put::new("k", "after a restart")).await?;
        }
        Ok(())
    })
}

/// Kills the leader `QUORATE_ROUNDS` times (default: 3). Only puts may fail that the leader may have received. Later
/// ones must wait for the next leader.
#[test]
#[ignore = "night, alone: needs the server's binary"]
fn a_crash_of_the_leader_fails_only_requests_in_flight() -> Result<()> {
    let rounds = std::env::var("QUORATE_ROUNDS").map_or(Ok(3), |rounds| rounds.parse())?;
    let mut cluster = Cluster::start(&subject()?, 3)?;
    block_on(async {
        let endpoints: Vec<String> =
            cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
        let client = client::Client::new(Config::new(&endpoints)?);
        let load = Load::default();
        tokio::spawn(load.clone().run(client.clone()));
        let mut late = Vec::new();
        for round in 1..=rounds {
            let leader = client.find_leader().await?.to_string();
            let leader = endpoints.iter().position(|one| one.contains(&leader));
            let leader = &mut cluster.servers[leader.context("an endpoint of the cluster")?];
            let killed = Instant::now();
            leader.kill()?;
            // The clients' puts wait during the election.
            while client.find_leader().await.is_err() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            leader.restart()?;
            tokio::task::block_in_place(|| leader.wait_ready())?;
            let errors = std::mem::take(&mut *load.errors.lock().expect("no panic"));
            println!("round {round} of {rounds}: {} puts failed", errors.len());
            late.extend(errors.into_iter().filter(|(sent_at, _)| *sent_at > killed + NOTICED));
        }
        let (_, errors) = load.end().await;
        late.extend(errors);
        ensure!(late.is_empty(), "these puts were sent after the crash: {late:#?}");
        Ok(())
    })
}

/// The state on disk is that of the last memtable flush. No client may see it before the member has applied its log.
#[test]
#[ignore = "night: needs the server's binary"]
fn the_first_response_after_a_restart_contains_all_writes() -> Result<()> {
    let mut cluster = Cluster::start(&subject()?, 1)?;
    let server = &mut cluster.servers[0];
    let endpoints = [server.settings.endpoint()];
    block_on(async {
        let client = client::Client::new(Config::new(&endpoints)?);
        for _ in 0..3_000 {
            client.put(Put::new("k", "v".repeat(5_000))).await?;
        }
        server.kill()?;
        server.restart()?;
        while std::net::TcpStream::connect(("127.0.0.1", server.settings.client_port)).is_err() {
            ensure!(server.exited()?.is_none(), "{}", server.log_end());
        }
        let status = client::Client::new(Config::new(&endpoints)?).status().await?;
        let revision = status.header.context("a header")?.revision;
        ensure!(revision == 3_001, "the member has served revision {revision}");
        ensure!(status.version.contains("+quorate."), "the version is {}", status.version);
        Ok(())
    })
}
