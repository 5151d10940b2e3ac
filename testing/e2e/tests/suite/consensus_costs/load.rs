//! Runs one kind of call, first with one client and then with many.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use client::{Client, Config, Get, Put};
use e2e::cluster::Cluster;
use e2e::server::{Server, cpu_time};
use e2e::shell::TIMEOUT;
use tokio::task::JoinSet;

use super::Options;

const CLIENTS_PER_CONNECTION: usize = 128;
const VALUE: &[u8] = &[b'v'; 100];

/// Calls go to the leader, except for the two reads that do not need it.
#[derive(Clone, Copy)]
pub(super) enum Call {
    Put,
    GuardedPut { fencing_token: i64 },
    Get,
    StaleGet,
    SerializableGet,
}

impl Call {
    async fn send(self, client: &Client, number: usize) -> client::Result<()> {
        let get = Get::key("data/0");
        match self {
            Self::Put | Self::GuardedPut { .. } => {
                client.put(Put::new(format!("data/{number}"), VALUE)).await.map(drop)
            }
            Self::Get => client.get(get).await.map(drop),
            Self::StaleGet => client.get_stale(get, Duration::from_secs(1)).await.map(drop),
            Self::SerializableGet => client.get(get.serializable()).await.map(drop),
        }
    }
}

/// The figures of one round.
pub(super) struct Round {
    /// With one client.
    pub(super) latencies_ms: Vec<f64>,
    /// With many clients.
    pub(super) calls_per_s: f64,
    /// Of all servers, for one call of many clients.
    pub(super) cpu_us: f64,
}

/// One row of a table.
pub(super) struct Load<'a> {
    pub(super) name: &'static str,
    pub(super) rounds: Vec<Round>,
    cluster: &'a Cluster,
    keyspace: &'static str,
    call: Call,
}

pub(super) fn client(cluster: &Cluster, keyspace: &str) -> Result<Client> {
    let mut config = Config::new(cluster.endpoints().split(','))?;
    config.request_timeout = TIMEOUT;
    config.read_attempt_timeout = TIMEOUT;
    Ok(Client::new(config).in_keyspace(keyspace))
}

impl<'a> Load<'a> {
    pub(super) fn new(
        name: &'static str,
        cluster: &'a Cluster,
        keyspace: &'static str,
        call: Call,
    ) -> Self {
        Self { name, rounds: Vec::new(), cluster, keyspace, call }
    }

    async fn connect(&self, count: usize) -> Result<Vec<Client>> {
        let mut all = client(self.cluster, self.keyspace)?;
        if let Call::GuardedPut { fencing_token } = self.call {
            all = all.with_fencing_token(fencing_token);
        }
        Call::Put.send(&all, 0).await?;
        let leader = all.find_leader().await?;
        let mut endpoint = &leader;
        if matches!(self.call, Call::StaleGet | Call::SerializableGet) {
            endpoint =
                all.config().endpoints.iter().find(|&one| *one != leader).context("no follower")?;
        }
        let connections: Vec<_> = (0..count).map(|_| all.only(endpoint)).collect();
        for connection in &connections {
            self.call.send(connection, 0).await?;
        }
        Ok(connections)
    }

    fn cpu(&self) -> Result<Duration> {
        self.cluster.servers.iter().filter_map(Server::pid).map(cpu_time).sum()
    }

    pub(super) async fn run_round(
        &mut self,
        &Options { clients, time, .. }: &Options,
    ) -> Result<()> {
        let connections = self.connect(clients.div_ceil(CLIENTS_PER_CONNECTION)).await?;
        let call = self.call;

        // 1. One client shows the latency without queues.
        let mut latencies_ms = Vec::new();
        let end = Instant::now() + time;
        while latencies_ms.is_empty() || Instant::now() < end {
            let sent = Instant::now();
            call.send(&connections[0], 0).await?;
            latencies_ms.push(sent.elapsed().as_secs_f64() * 1e3);
        }

        // 2. Many clients show the throughput. Responses come in batches, so a count at a fixed time would be too coarse.
        let cpu_before = self.cpu()?;
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for number in 0..clients {
            let client = connections[number / CLIENTS_PER_CONNECTION].clone();
            tasks.spawn(async move {
                let mut calls = 0.0;
                while began.elapsed() < time {
                    call.send(&client, number).await?;
                    calls += 1.0;
                }
                anyhow::Ok(calls)
            });
        }
        let calls = tasks.join_all().await.into_iter().sum::<Result<f64>>()?;
        let calls_per_s = calls / began.elapsed().as_secs_f64();
        let cpu_us = (self.cpu()? - cpu_before).as_secs_f64() * 1e6 / calls;
        self.rounds.push(Round { latencies_ms, calls_per_s, cpu_us });
        Ok(())
    }
}
