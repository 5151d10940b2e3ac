//! Runs the clients on several threads and connections, in a closed loop or at a fixed rate.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::{Client, Config, Put};
use indicatif::ProgressBar;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep_until};

use crate::BenchError;
use crate::progress::bar;
use crate::report::{Report, Tally, thread_cpu};
use crate::revisions::Revisions;
use crate::workload::{Data, Keys, Operation, User, value_pool};

/// The number of clients that fill the key space.
const FILL_CLIENTS: u64 = 64;

/// Each client updates the progress bar after this many requests.
const PROGRESS_EVERY: u64 = 64;

/// When to end the measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// After this many requests of all clients, without those of the warm-up.
    Requests(u64),
    /// After this time.
    Elapsed(Duration),
}

/// The configuration of a measurement.
#[derive(Debug, Clone)]
pub struct LoadConfig {
    /// The endpoints and limits. The connections are distributed over the endpoints.
    pub client: Config,
    /// The requests to send.
    pub operation: Operation,
    /// The keys to use.
    pub keys: Keys,
    /// The number of keyspaces over which the keys are distributed: `bench-1`, `bench-2` and so on. They must exist. With 0,
    /// all keys are in the keyspace of the client.
    pub keyspaces: u64,
    /// The size of a value in bytes.
    pub value_bytes: usize,
    /// The part of a value that compression cannot remove, from 0 to 100.
    pub random_percent: u8,
    /// Whether the values are objects of Kubernetes. They have their own sizes.
    pub objects: bool,
    /// The number of HTTP/2 connections; each thread has at least one. The clients use them in turn.
    pub connections: usize,
    /// The number of clients. Each has one request in progress.
    pub clients: usize,
    /// The number of threads. Each has its own runtime.
    pub threads: usize,
    /// When to end the measurement.
    pub until: Until,
    /// The time before the measurement starts, in which clients already send requests.
    pub warm_up: Duration,
    /// The number of requests per second of all clients; `None` for a closed loop.
    pub rate: Option<f64>,
    /// Whether to write every key once before the measurement.
    pub fill: bool,
    /// The seed for keys and values.
    pub seed: u64,
    /// Whether to show a progress bar.
    pub progress: bool,
}

/// The state that all threads share.
struct LoadRun {
    config: LoadConfig,
    data: Arc<Data>,
    /// The number of requests that have been started. It numbers the requests.
    begun: AtomicU64,
    /// The number of requests that belong to the measurement.
    counted: AtomicU64,
    bar: ProgressBar,
}

/// Writes all keys if configured, and then runs the measurement. This function blocks, and creates its own threads.
///
/// # Errors
/// [`BenchError`] if the configuration is invalid, or if a write of the preparation or the creation of a thread fails.
/// The report counts failed requests of the measurement.
pub fn run(title: &str, config: LoadConfig) -> Result<Report, BenchError> {
    if config.clients == 0 || config.threads == 0 || config.connections == 0 {
        return Err(BenchError::Config("clients, connections and threads must not be 0".into()));
    }
    if config.rate.is_some_and(|rate| !rate.is_finite() || rate <= 0.0) {
        return Err(BenchError::Config("the rate must be greater than 0".into()));
    }
    let keys_per_keyspace = config.keys.count() / config.keyspaces.max(1);
    if config.operation.keys_per_read() > keys_per_keyspace {
        return Err(BenchError::Config(format!(
            "a request cannot read {} of {keys_per_keyspace} keys: increase --key-space",
            config.operation.keys_per_read()
        )));
    }
    let data = prepare(&config)?;
    let length = match config.until {
        Until::Requests(requests) => Some(requests),
        Until::Elapsed(_) => None,
    };
    let bar = bar(config.progress, length, title);
    let threads = config.threads.min(config.clients);
    let shared = Arc::new(LoadRun {
        config,
        data,
        begun: AtomicU64::new(0),
        counted: AtomicU64::new(0),
        bar,
    });
    let warm_up = shared.config.warm_up;
    let start = Instant::now() + warm_up;
    let handles: Vec<_> = (0..threads)
        .map(|thread| {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || one_thread(&shared, thread, threads, start))
        })
        .collect();
    let mut tally = Tally::default();
    // Each thread measures its own CPU time, because this is not possible after the thread has ended.
    let mut cpu_of_threads = Duration::ZERO;
    for handle in handles {
        let joined = handle.join().map_err(|_| std::io::Error::other("a load thread panicked"))?;
        let (thread_tally, cpu) = joined?;
        tally.merge(&thread_tally);
        cpu_of_threads += cpu;
    }
    let elapsed = start.elapsed();
    shared.bar.finish_and_clear();
    Ok(Report { title: title.to_owned(), tally, elapsed, client_cpu: cpu_of_threads })
}

/// Creates the data of all clients. Writes all keys and reads their revisions, if necessary.
fn prepare(config: &LoadConfig) -> Result<Arc<Data>, BenchError> {
    let is_update = config.operation == Operation::Update;
    let data = Arc::new(Data {
        keys: config.keys.clone(),
        keyspaces: config.keyspaces,
        value_bytes: config.value_bytes,
        objects: config.objects,
        pool: value_pool(config.value_bytes, config.random_percent, config.seed),
        revisions: Revisions::new(if is_update { config.keys.count() } else { 0 }),
    });
    if config.fill {
        fill(config, &data)?;
    }
    if is_update {
        let client = connection(&config.client, 0);
        runtime()?.block_on(data.revisions.read(&client, &config.keys, config.keyspaces))?;
    }
    Ok(data)
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Runs the clients that belong to this thread.
fn one_thread(
    shared: &Arc<LoadRun>,
    thread: usize,
    threads: usize,
    start: Instant,
) -> std::io::Result<(Tally, Duration)> {
    let tally = Rc::new(RefCell::new(Tally::default()));
    let cpu_at_start = Rc::new(RefCell::new(Duration::ZERO));
    let config = &shared.config;
    let connections: Rc<[Client]> = (thread..config.connections.max(threads))
        .step_by(threads)
        .enumerate()
        .map(|(at, _)| connection(&config.client, thread + at))
        .collect();
    let local = LocalSet::new();
    let cpu = Rc::clone(&cpu_at_start);
    local.spawn_local(async move {
        sleep_until(start).await;
        cpu.replace(thread_cpu());
    });
    let users: Vec<_> = (thread..config.clients)
        .step_by(threads)
        .enumerate()
        .map(|(at, index)| {
            let seed =
                config.seed.wrapping_add(1 + index as u64).wrapping_mul(0x2545_f491_4f6c_dd1d);
            let user = User::new(Rc::clone(&connections), at, Arc::clone(&shared.data), seed);
            local.spawn_local(one_user(Arc::clone(shared), user, index, start, Rc::clone(&tally)))
        })
        .collect();
    runtime()?.block_on(local.run_until(async {
        for user in users {
            user.await.map_err(std::io::Error::other)?;
        }
        Ok::<(), std::io::Error>(())
    }))?;
    let cpu = thread_cpu().saturating_sub(*cpu_at_start.borrow());
    let tally = tally.borrow().clone();
    Ok((tally, cpu))
}

/// Creates a client with its own connection. It prefers the endpoint with this index.
pub(crate) fn connection(config: &Config, index: usize) -> Client {
    let mut own = config.clone();
    let endpoints = own.endpoints.len();
    own.endpoints.rotate_left(index % endpoints);
    Client::new(own)
}

/// Sends the requests of one client until the measurement ends.
async fn one_user(
    shared: Arc<LoadRun>,
    mut user: User,
    index: usize,
    start: Instant,
    tally: Rc<RefCell<Tally>>,
) {
    let config = &shared.config;
    let mut schedule = Schedule::new(config, index, start);
    let mut since_progress = 0;
    loop {
        let sequence = shared.begun.fetch_add(1, Ordering::Relaxed);
        let begin = schedule.next().await;
        let over = match config.until {
            Until::Requests(requests) => {
                begin >= start && shared.counted.fetch_add(1, Ordering::Relaxed) >= requests
            }
            Until::Elapsed(duration) => begin >= start + duration,
        };
        if over {
            shared.bar.inc(since_progress);
            return;
        }
        let result = user.execute(config.operation, sequence).await;
        since_progress += 1;
        if since_progress == PROGRESS_EVERY {
            shared.bar.inc(std::mem::take(&mut since_progress));
        }
        let mut tally = tally.borrow_mut();
        if begin < start {
            tally.warm_up += u64::from(result.is_ok());
            continue;
        }
        match result {
            Ok(done) => {
                tally.record(begin.elapsed());
                tally.keys += done.keys;
                tally.bytes += done.bytes;
                tally.conflicts += done.conflicts;
            }
            Err(error) => *tally.errors.entry(error.to_string()).or_default() += 1,
        }
    }
}

/// The start times of a client's requests.
enum Schedule {
    Closed,
    Open { next: Instant, interval: Duration, end: Option<Instant> },
}

impl Schedule {
    fn new(config: &LoadConfig, index: usize, start: Instant) -> Self {
        let Some(rate) = config.rate else {
            return Self::Closed;
        };
        let between_all = Duration::from_secs_f64(1.0 / rate);
        let offset = between_all * u32::try_from(index).unwrap_or(u32::MAX);
        let interval = between_all * u32::try_from(config.clients).unwrap_or(u32::MAX);
        let end = match config.until {
            Until::Elapsed(duration) => Some(start + duration),
            Until::Requests(_) => None,
        };
        Self::Open { next: start - config.warm_up + offset, interval, end }
    }

    /// Waits until the next request is due, and returns the time from which its latency counts: the current time, or
    /// the due time if the client is late.
    async fn next(&mut self) -> Instant {
        match self {
            Self::Closed => Instant::now(),
            Self::Open { next, interval, end } => {
                // A wait beyond the end would lower the reported rate.
                let due = end.map_or(*next, |end| end.min(*next));
                *next += *interval;
                wait_until_due(due).await
            }
        }
    }
}

/// Waits until a request is due, and returns the time from which its latency counts: the current time, or the due time
/// if it has already passed.
pub(crate) async fn wait_until_due(due: Instant) -> Instant {
    if due <= Instant::now() {
        return due;
    }
    sleep_until(due).await;
    Instant::now()
}

/// Writes every key once.
fn fill(config: &LoadConfig, data: &Arc<Data>) -> Result<(), BenchError> {
    let count = config.keys.count();
    let bar = bar(config.progress, Some(count), "fill");
    let next = Arc::new(AtomicU64::new(0));
    let client = connection(&config.client, 0);
    let filled = runtime()?.block_on(async {
        let writers: Vec<_> = (0..FILL_CLIENTS.min(count))
            .map(|_| {
                let (next, client, bar) = (Arc::clone(&next), client.clone(), bar.clone());
                let data = Arc::clone(data);
                tokio::spawn(async move {
                    loop {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        if number >= count {
                            return Ok::<(), BenchError>(());
                        }
                        let put = Put::new(data.keys.key(number), data.value(number, number));
                        fill_one(&data.client(&client, number), put).await?;
                        bar.inc(1);
                    }
                })
            })
            .collect();
        for writer in writers {
            writer.await.map_err(|e| BenchError::Io(std::io::Error::other(e)))??;
        }
        Ok(())
    });
    bar.finish_and_clear();
    filled
}

/// Writes one key. Repeating the write is harmless, so one retry after an unknown outcome is safe.
async fn fill_one(client: &Client, put: Put) -> Result<(), BenchError> {
    match client.put(put.clone()).await {
        Err(client::Error::Unknown(_)) => client.put(put).await?,
        other => other?,
    };
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::Distribution;

    fn config() -> LoadConfig {
        LoadConfig {
            client: Config::new(["127.0.0.1:1"]).unwrap(),
            operation: Operation::Put,
            keys: Keys::new("k", 4, 10, Distribution::Uniform),
            keyspaces: 0,
            value_bytes: 8,
            random_percent: 100,
            objects: false,
            connections: 1,
            clients: 4,
            threads: 2,
            until: Until::Requests(8),
            warm_up: Duration::ZERO,
            rate: None,
            fill: false,
            seed: 1,
            progress: false,
        }
    }

    #[test]
    fn invalid_configurations_are_rejected() {
        for invalid in [
            LoadConfig { clients: 0, ..config() },
            LoadConfig { threads: 0, ..config() },
            LoadConfig { connections: 0, ..config() },
            LoadConfig { rate: Some(0.0), ..config() },
            LoadConfig { rate: Some(f64::NAN), ..config() },
            // There are only 10 keys.
            LoadConfig { operation: Operation::Range { keys: 11, serializable: true }, ..config() },
        ] {
            assert!(matches!(run("x", invalid), Err(BenchError::Config(_))));
        }
    }

    #[test]
    fn failed_requests_are_counted() {
        let mut config = config();
        config.client.request_timeout = Duration::from_millis(50);
        let report = run("x", config).unwrap();
        assert_eq!((report.operations(), report.failures()), (0, 8));
    }

    #[test]
    fn requests_of_the_warm_up_do_not_count() {
        let mut config = LoadConfig { warm_up: Duration::from_millis(30), ..config() };
        config.client.request_timeout = Duration::from_millis(1);
        let report = run("x", config).unwrap();
        assert_eq!((report.operations(), report.failures()), (0, 8));
    }

    #[test]
    fn a_failed_write_of_the_preparation_is_an_error() {
        let mut config = LoadConfig { fill: true, ..config() };
        config.client.request_timeout = Duration::from_millis(50);
        assert!(matches!(run("x", config), Err(BenchError::Client(_))));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn in_an_open_loop_the_latency_counts_from_the_due_time() {
        let config = LoadConfig { rate: Some(1000.0), ..config() };
        let start = Instant::now() - Duration::from_millis(100);
        let mut schedule = Schedule::new(&config, 1, start);
        // Four clients share 1,000 requests per second, so each sends one every 4 ms. The second client starts after 1
        // ms.
        assert_eq!(schedule.next().await, start + Duration::from_millis(1));
        assert_eq!(schedule.next().await, start + Duration::from_millis(5));

        let config = LoadConfig { until: Until::Elapsed(Duration::from_millis(2)), ..config };
        assert_eq!(Schedule::new(&config, 3, start).next().await, start + Duration::from_millis(2));
    }
}
