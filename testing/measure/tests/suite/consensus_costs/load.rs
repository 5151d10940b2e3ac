//! Runs one kind of call, first with one client and then with many.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use client::{Client, Config, Endpoint, Get, Put};
use e2e::cluster::Cluster;
use e2e::rpc::block_on;
use e2e::server::{Server, cpu_time};
use e2e::shell::TIMEOUT;
use prost::Message as _;
use proto::method::kv;

use super::Options;
use super::connection::Connection;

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
    fn request(self, client: usize) -> Vec<u8> {
        let get = Get::key("data/0");
        match self {
            Self::Put | Self::GuardedPut { .. } => {
                Put::new(format!("data/{client}"), VALUE).0.encode_to_vec()
            }
            Self::Get | Self::StaleGet => get.0.encode_to_vec(),
            Self::SerializableGet => get.serializable().0.encode_to_vec(),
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

    /// Also writes the key for the reads.
    async fn endpoint(&self) -> Result<Endpoint> {
        let client = client(self.cluster, self.keyspace)?;
        if !matches!(self.call, Call::GuardedPut { .. }) {
            client.put(Put::new("data/0", VALUE)).await?;
        }
        let leader = client.find_leader().await?;
        if !matches!(self.call, Call::StaleGet | Call::SerializableGet) {
            return Ok(leader);
        }
        client.config().endpoints.iter().find(|&one| *one != leader).cloned().context("no follower")
    }

    fn connect(&self, endpoint: &Endpoint, clients: &[usize]) -> Result<Connection> {
        let token;
        let mut headers = match self.call {
            Call::Put => vec![(":path", kv::PUT)],
            Call::GuardedPut { fencing_token } => {
                token = fencing_token.to_string();
                vec![(":path", kv::PUT), ("quorate-fencing-token", &token)]
            }
            Call::StaleGet => vec![(":path", kv::RANGE), ("quorate-max-staleness", "1s")],
            Call::Get | Call::SerializableGet => vec![(":path", kv::RANGE)],
        };
        headers.push(("quorate-keyspace", self.keyspace));
        let requests = clients.iter().map(|&client| self.call.request(client));
        let mut connection = Connection::open(endpoint.authority().as_str(), &headers, requests)?;
        connection.run(1, Instant::now())?;
        Ok(connection)
    }

    fn cpu(&self) -> Result<Duration> {
        self.cluster.servers.iter().filter_map(Server::pid).map(cpu_time).sum()
    }

    pub(super) fn run_round(&mut self, &Options { clients, time, .. }: &Options) -> Result<()> {
        let endpoint = block_on(self.endpoint())?;
        let mut single = self.connect(&endpoint, &[0])?;
        let mut connections = Vec::new();
        for group in Vec::from_iter(0..clients).chunks(CLIENTS_PER_CONNECTION) {
            connections.push((self.connect(&endpoint, group)?, group.len()));
        }

        // 1. One client shows the latency without queues.
        let mut latencies_ms = Vec::new();
        let end = Instant::now() + time;
        while latencies_ms.is_empty() || Instant::now() < end {
            let sent = Instant::now();
            single.run(1, sent)?;
            latencies_ms.push(sent.elapsed().as_secs_f64() * 1e3);
        }

        // 2. Many clients show the throughput. Responses come in batches, so a count at a fixed time would be too coarse.
        let cpu_before = self.cpu()?;
        let began = Instant::now();
        let mut threads = Vec::new();
        for (mut connection, clients) in connections {
            threads.push(std::thread::spawn(move || connection.run(clients, began + time)));
        }
        let mut calls = 0.0;
        for thread in threads {
            calls += f64::from(thread.join().ok().context("a client has panicked")??);
        }
        let calls_per_s = calls / began.elapsed().as_secs_f64();
        let cpu_us = (self.cpu()? - cpu_before).as_secs_f64() * 1e6 / calls;
        self.rounds.push(Round { latencies_ms, calls_per_s, cpu_us });
        Ok(())
    }
}
