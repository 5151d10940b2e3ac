//! Measures how long events take to reach many watchers of one key.
//!
//! Each written value contains its send time, in nanoseconds since the start of the first write. So each event that
//! reaches a watcher yields one latency sample. If a writer with a fixed rate is late, the time at which it should have
//! sent the write counts instead. As in kube-apiserver and other etcd clients, one gRPC stream carries many watches.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use client::grpc::{Requests, Responses};
use client::{Client, Config, Put};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::BenchError;
use crate::load::{Until, connection, wait_until_due};
use crate::progress::bar;
use crate::report::{Report, Tally, process_cpu};

/// How long the measurement waits for the remaining events after the last write.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The configuration of a watch measurement.
#[derive(Debug, Clone)]
pub struct WatchConfig {
    /// The endpoints and limits.
    pub client: Config,
    /// The watched key.
    pub key: Bytes,
    /// The size of a value in bytes; at least 8 for the send time.
    pub value_bytes: usize,
    /// The number of watchers.
    pub watchers: usize,
    /// The number of streams that carry the watchers.
    pub streams: usize,
    /// The number of connections that carry the streams.
    pub connections: usize,
    /// The number of writers. Each has one write in progress.
    pub writers: usize,
    /// The number of writes per second of all writers. `None`: each writer sends its next write when it has received
    /// the last response.
    pub rate: Option<f64>,
    /// When to stop writing.
    pub until: Until,
    /// The time before the measurement starts, in which the writers already write.
    pub warm_up: Duration,
    /// Whether to show a progress bar.
    pub progress: bool,
}

/// The state that all tasks share. They run on one thread.
struct WatchRun {
    epoch: Instant,
    /// When the measurement starts.
    start: Instant,
    tally: RefCell<Tally>,
    delivered: Cell<u64>,
    written: Cell<u64>,
}

/// Runs the measurement on the calling thread. This function blocks.
///
/// # Errors
/// [`BenchError`] if the watches cannot be created. The report counts missing events as errors.
pub fn run(title: &str, config: &WatchConfig) -> Result<Report, BenchError> {
    if [config.watchers, config.streams, config.connections, config.writers].contains(&0) {
        return Err(BenchError::Config(
            "watchers, streams, connections and writers must not be 0".into(),
        ));
    }
    if config.rate.is_some_and(|rate| !rate.is_finite() || rate <= 0.0) {
        return Err(BenchError::Config("the rate must be greater than 0".into()));
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(LocalSet::new().run_until(measure(title, config)))
}

async fn measure(title: &str, config: &WatchConfig) -> Result<Report, BenchError> {
    let connections: Vec<Client> =
        (0..config.connections).map(|index| connection(&config.client, index)).collect();
    let count = config.streams.min(config.watchers);
    let mut streams = Vec::with_capacity(count);
    for stream in 0..count {
        let watchers = (stream..config.watchers).step_by(count).count();
        let client = &connections[stream % connections.len()];
        streams.push(open(client, &config.key, watchers).await?);
    }
    let epoch = Instant::now();
    let shared = Rc::new(WatchRun {
        epoch,
        start: epoch + config.warm_up,
        tally: RefCell::default(),
        delivered: Cell::new(0),
        written: Cell::new(0),
    });
    let readers: Vec<_> = streams
        .into_iter()
        .map(|(requests, responses)| {
            tokio::task::spawn_local(read(requests, responses, Rc::clone(&shared)))
        })
        .collect();
    let cpu = Rc::new(Cell::new(process_cpu()));
    let (start, cpu_at_start) = (shared.start, Rc::clone(&cpu));
    tokio::task::spawn_local(async move {
        tokio::time::sleep_until(start).await;
        cpu_at_start.set(process_cpu());
    });
    write_all(config, &connections, &shared).await;
    let expected = shared.written.get() * config.watchers as u64;
    let drain_until = Instant::now() + DRAIN_TIMEOUT;
    let mut last = Instant::now();
    while shared.delivered.get() < expected && Instant::now() < drain_until {
        tokio::time::sleep(Duration::from_millis(1)).await;
        last = Instant::now();
    }
    let client_cpu = process_cpu().saturating_sub(cpu.get());
    readers.iter().for_each(tokio::task::JoinHandle::abort);
    let missing = expected.saturating_sub(shared.delivered.get());
    let mut tally = shared.tally.borrow().clone();
    if missing > 0 {
        tally.errors.insert("missing event".into(), missing);
    }
    let title = format!("{title}, {} writes", shared.written.get());
    Ok(Report { title, tally, elapsed: last.saturating_duration_since(start), client_cpu })
}

/// Opens a stream and waits until the server has confirmed all its watchers.
async fn open(
    client: &Client,
    key: &Bytes,
    watchers: usize,
) -> Result<(Requests<pb::WatchRequest>, Responses<pb::WatchResponse>), BenchError> {
    let create = pb::WatchCreateRequest { key: key.clone(), ..Default::default() };
    let (requests, mut responses) = client.watch_stream(create.clone()).await?;
    let (mut requested, mut created) = (1, 0);
    while created < watchers {
        // Send and receive alternately, so that the queues of both sides cannot fill up and block each other.
        if requested < watchers {
            let union = RequestUnion::CreateRequest(create.clone());
            requests.send(&pb::WatchRequest { request_union: Some(union) }).await;
            requested += 1;
        }
        let response = responses.message().await.map_err(stream_error)?;
        created += usize::from(response.is_some_and(|response| response.created));
    }
    Ok((requests, responses))
}

fn stream_error(failure: client::error::Failure) -> BenchError {
    BenchError::Client(client::Error::Unavailable { attempts: 1, last: failure })
}

async fn read(
    _open: Requests<pb::WatchRequest>,
    mut responses: Responses<pb::WatchResponse>,
    shared: Rc<WatchRun>,
) {
    let warm_up = shared.start - shared.epoch;
    while let Ok(Some(response)) = responses.message().await {
        let now = shared.epoch.elapsed();
        let mut tally = shared.tally.borrow_mut();
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            let Some(moment) = kv.value.first_chunk::<8>() else { continue };
            let sent = Duration::from_nanos(u64::from_be_bytes(*moment));
            if sent < warm_up {
                tally.warm_up += 1;
            } else {
                tally.record(now.saturating_sub(sent));
            }
            shared.delivered.set(shared.delivered.get() + 1);
        }
    }
}

/// Writes until the end of the measurement, and returns after the last response.
async fn write_all(config: &WatchConfig, connections: &[Client], shared: &Rc<WatchRun>) {
    let length = match config.until {
        Until::Requests(writes) => Some(writes),
        Until::Elapsed(_) => None,
    };
    let bar = bar(config.progress, length, "writes");
    let begun = Rc::new(Cell::new(0));
    let counted = Rc::new(Cell::new(0));
    let writers: Vec<_> = (0..config.writers)
        .map(|_| {
            let connections = connections.to_vec();
            let (config, shared, bar) = (config.clone(), Rc::clone(shared), bar.clone());
            let (begun, counted) = (Rc::clone(&begun), Rc::clone(&counted));
            tokio::task::spawn_local(async move {
                let interval = config.rate.map(|rate| Duration::from_secs_f64(1.0 / rate));
                loop {
                    let sequence: u32 = begun.replace(begun.get() + 1);
                    let begin = match interval {
                        Some(interval) => wait_until_due(shared.epoch + interval * sequence).await,
                        None => Instant::now(),
                    };
                    let over = match config.until {
                        Until::Requests(writes) => {
                            begin >= shared.start && counted.replace(counted.get() + 1) >= writes
                        }
                        Until::Elapsed(duration) => begin >= shared.start + duration,
                    };
                    if over {
                        return;
                    }
                    // Each write uses another connection, so that every member receives the same number of them.
                    let client = &connections[sequence as usize % connections.len()];
                    write_one(client, begin, &config, &shared).await;
                    bar.inc(1);
                }
            })
        })
        .collect();
    for writer in writers {
        let _only_if_it_panicked = writer.await;
    }
    bar.finish_and_clear();
}

async fn write_one(client: &Client, begin: Instant, config: &WatchConfig, shared: &WatchRun) {
    let mut value = vec![0; config.value_bytes.max(8)];
    let moment = u64::try_from((begin - shared.epoch).as_nanos()).unwrap_or(u64::MAX);
    value[..8].copy_from_slice(&moment.to_be_bytes());
    match client.put(Put::new(config.key.clone(), value)).await {
        Ok(_) => shared.written.set(shared.written.get() + 1),
        Err(error) => {
            *shared.tally.borrow_mut().errors.entry(error.to_string()).or_default() += 1;
        }
    }
}
