//! Sends writes to the cluster, and requests the status of each member.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use client::{Client, Config, Error, Prefer, Put};
use proto::etcdserverpb as pb;
use tokio::time::Instant;

use super::growth::{self, Map};
use super::members::{Members, Process, endpoint};
use super::view::{Row, Sample};
use crate::exit::{Exit, Result};

/// The time between two status requests to a member.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// If a member does not respond within this time, the screen shows no status for it.
const STATUS_TIMEOUT: Duration = Duration::from_millis(400);
/// If a write has no response after this time, its outcome is unknown.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two writes of a client, which limits the CPU load of the demo.
const WRITE_PAUSE: Duration = Duration::from_millis(2);
/// The number of keys that the clients write.
const KEYS: u64 = 1000;
/// How long members can be added.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The outcomes of all writes.
#[derive(Debug, Default)]
struct Counts {
    written: AtomicU64,
    rejected: AtomicU64,
    unknown: AtomicU64,
}

/// The latest status of a member, and when it arrived.
type LatestStatus = Option<(Instant, pb::StatusResponse)>;

/// The tasks that send requests. They end with the runtime.
pub(crate) struct Watcher {
    statuses: Arc<Mutex<Vec<LatestStatus>>>,
    counts: Arc<Counts>,
    started: Instant,
    config: Config,
    map: tokio::sync::watch::Receiver<Map>,
    token: Arc<OnceLock<String>>,
}

impl Watcher {
    /// Starts the status requests, and `writers` clients that write.
    ///
    /// # Errors
    /// Never for the endpoints of [`Members`].
    pub(crate) fn start(endpoints: &[String], writers: usize) -> Result<Self> {
        let counts = Arc::new(Counts::default());
        let started = Instant::now();
        let mut config = Config::new(endpoints).map_err(Exit::failed)?;
        config.prefer = Prefer::Leader;
        config.request_timeout = WRITE_TIMEOUT;
        config.connect_timeout = STATUS_TIMEOUT;
        let writer = Client::new(config.clone());
        for number in 0..writers {
            tokio::spawn(write(writer.clone(), number as u64, Arc::clone(&counts)));
        }
        let (map, token) = (growth::start(config.clone()), Arc::default());
        tokio::spawn(request_token(writer, Arc::clone(&token)));
        config.request_timeout = STATUS_TIMEOUT;
        let mut this = Self { statuses: Arc::default(), counts, started, config, map, token };
        this.follow(endpoints).map(|()| this)
    }

    /// Starts the status requests to the members that were added.
    ///
    /// # Errors
    /// Never for the endpoints of [`Members`].
    pub(crate) fn follow(&mut self, endpoints: &[String]) -> Result<()> {
        let mut statuses = self.statuses.lock().unwrap_or_else(PoisonError::into_inner);
        for (index, text) in endpoints.iter().enumerate().skip(statuses.len()) {
            let one = Client::new(self.config.clone()).only(&endpoint(text)?);
            statuses.push(None);
            tokio::spawn(request_status(one, index, self.started, Arc::clone(&self.statuses)));
        }
        Ok(())
    }

    /// The configuration for a further client of the initial members.
    pub(crate) fn client_config(&self) -> Config {
        Config { request_timeout: WRITE_TIMEOUT, ..self.config.clone() }
    }

    /// The token with which members join, once the cluster has created it.
    pub(crate) fn token(&self) -> Option<&String> {
        self.token.get()
    }

    /// Returns the current state of the cluster.
    pub(crate) fn sample(&self, members: &Members, selected: usize) -> Sample {
        let statuses = self.statuses.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let now = Instant::now();
        let recent = |latest: LatestStatus| {
            latest
                .filter(|(at, _)| now - *at < STATUS_TIMEOUT + STATUS_INTERVAL)
                .map(|(_, status)| status)
        };
        let rows = members
            .processes()
            .zip(statuses)
            .map(|((name, process), latest)| Row {
                name: name.to_owned(),
                process: process.clone(),
                status: recent(latest).filter(|_| *process == Process::Running),
            })
            .collect();
        Sample {
            at: now,
            running_for: now - self.started,
            selected,
            rows,
            endpoints: members.endpoints(),
            hints: members.hints(),
            map: self.map.borrow().clone(),
            written: self.counts.written.load(Ordering::Relaxed),
            rejected: self.counts.rejected.load(Ordering::Relaxed),
            unknown: self.counts.unknown.load(Ordering::Relaxed),
        }
    }
}

/// Requests the status of one member periodically. The requests to all members start at the same time, so that their
/// results are comparable.
async fn request_status(
    one: Client,
    index: usize,
    started: Instant,
    statuses: Arc<Mutex<Vec<LatestStatus>>>,
) {
    let mut ticks = tokio::time::interval_at(started, STATUS_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        if let Ok(Ok(status)) = tokio::time::timeout(STATUS_TIMEOUT, one.status()).await {
            let mut statuses = statuses.lock().unwrap_or_else(PoisonError::into_inner);
            statuses[index] = Some((Instant::now(), status));
        }
    }
}

async fn request_token(client: Client, token: Arc<OnceLock<String>>) {
    while token.get().is_none() {
        tokio::time::sleep(STATUS_INTERVAL).await;
        if let Ok(new) = client.node_token(Some(TOKEN_TTL)).await {
            token.get_or_init(|| new);
        }
    }
}

async fn write(client: Client, writer: u64, counts: Arc<Counts>) {
    for sequence in 0..u64::MAX {
        let key = format!("demo/{:03}", (sequence * 7 + writer) % KEYS);
        let count = match client.put(Put::new(key, sequence.to_string())).await {
            Ok(_) => &counts.written,
            Err(Error::Unknown(_) | Error::Malformed(_)) => &counts.unknown,
            Err(_) => &counts.rejected,
        };
        count.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(WRITE_PAUSE).await;
    }
}
