//! `bench`: generates load and measures it.

use std::time::Duration;

use bench::kubernetes::{KubernetesConfig, StepResult};
use bench::watch::WatchConfig;
use bench::{Distribution, Keys, LoadConfig, Operation, Until};

use super::Global;
use crate::exit::{Exit, Result};
use crate::print::{print_text, text};

/// Measure the throughput and latency of a cluster
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Works with any etcd endpoint. Without --rate, each client sends its next request when it has
received the last response; this measures the maximum throughput. With --rate, requests start at a
fixed rate; this measures the latency that users see, including all delays after a pause of the
server. The keys under --prefix are not deleted afterwards.

Examples:
  quorate bench put --clients 64 --duration 10s
  quorate bench get --clients 256 --connections 16 --serializable
  quorate bench put --rate 2000 --clients 200            latency at 2,000 requests per second
  quorate bench range --range-keys 1000 --value-size 1024 --key-space 1000
  quorate bench list --list-keys 100000 --key-space 100000 --clients 1 --total 3
  quorate bench txn --clients 64                         updates of objects, like Kubernetes
  quorate bench watch --watchers 1000 --rate 100         events of one key to 1,000 watchers
  quorate bench mixed --reads 0.95 -w json
  quorate bench kubernetes --nodes 200                   the load of a cluster of Kubernetes")]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum BenchCommand {
    /// Write keys
    Put(Load),
    /// Read keys
    Get(Reading),
    /// Read several keys per request, in order
    Range {
        #[command(flatten)]
        reading: Reading,
        /// Keys per request
        #[arg(long, value_name = "N", default_value_t = 1000)]
        range_keys: i64,
    },
    /// Read many keys in pages at one revision, like a list request of Kubernetes
    List {
        #[command(flatten)]
        reading: Reading,
        /// Keys per list; a list counts as one request
        #[arg(long, value_name = "N", default_value_t = 10_000)]
        list_keys: u64,
        /// Keys per page
        #[arg(long, value_name = "N", default_value_t = 500)]
        page: i64,
        /// Read no values
        #[arg(long)]
        keys_only: bool,
    },
    /// Update keys like Kubernetes: write a key if its revision is unchanged, otherwise try again with the current one
    Txn(Load),
    /// Write a key that has many watchers, and measure how long the events take
    Watch(Fanout),
    /// Send the requests of Kubernetes' API servers, and find out how many nodes the cluster can serve
    Kubernetes(Nodes),
    /// Read and write in random order
    Mixed {
        #[command(flatten)]
        reading: Reading,
        /// Fraction of requests that are reads
        #[arg(long, value_name = "0..1", default_value_t = 0.9)]
        reads: f64,
    },
}

/// The options of all benchmarks.
#[derive(Debug, Clone, clap::Args)]
struct Common {
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = text::parse_duration)]
    duration: Duration,
    /// Stop after this number of requests instead of --duration
    #[arg(long, value_name = "N")]
    total: Option<u64>,
    /// Requests per second of all clients [default: as many as possible]
    #[arg(long, value_name = "PER_SECOND")]
    rate: Option<f64>,
    /// Time before the measurement in which the clients already send requests
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = text::parse_duration)]
    warm_up: Duration,
    /// Number of HTTP/2 connections, distributed over the endpoints; clients use them in turn
    #[arg(long, value_name = "N", default_value_t = 4)]
    connections: usize,
    /// Size of a value
    #[arg(long, value_name = "SIZE", default_value_t = 256, value_parser = parse_length)]
    value_size: usize,
    /// Do not show a progress bar
    #[arg(long)]
    quiet: bool,
}

fn parse_length(text: &str) -> std::result::Result<usize, String> {
    text::parse_size(text)?.try_into().map_err(|_| "this size is too large".to_owned())
}

impl Common {
    fn until(&self) -> Until {
        self.total.map_or(Until::Elapsed(self.duration), Until::Requests)
    }
}

#[derive(Debug, Clone, clap::Args)]
struct Load {
    #[command(flatten)]
    common: Common,
    /// Number of clients; each has one request in progress
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// Number of threads; use more if this process is the bottleneck
    #[arg(long, value_name = "N", default_value_t = 1)]
    threads: usize,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    key_space: u64,
    /// Size of a key
    #[arg(long, value_name = "SIZE", default_value_t = 32, value_parser = parse_length)]
    key_size: usize,
    /// Common prefix of the keys
    #[arg(long, default_value = "bench/")]
    prefix: String,
    /// How the next key is selected: uniform, zipf or sequential
    #[arg(long, value_name = "NAME", default_value = "uniform")]
    dist: Distribution,
    /// Distribute the keys over this many keyspaces. Create them first, for example with `quorate keyspace create
    /// bench-{1..100}`
    #[arg(long, value_name = "N", default_value_t = 0)]
    keyspaces: u64,
    /// Write objects of Kubernetes instead of random bytes: mostly pods and events, about 3 KB on average
    #[arg(long, conflicts_with = "value_size")]
    objects: bool,
    /// The part of each value that is random. Compression removes the rest
    #[arg(long, value_name = "PERCENT", default_value_t = 100, value_parser = clap::value_parser!(u8).range(..=100), conflicts_with = "objects")]
    random_percent: u8,
    /// Seed for keys and values
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Do not write all keys before the measurement
    #[arg(long)]
    no_fill: bool,
}

#[derive(Debug, Clone, clap::Args)]
struct Reading {
    #[command(flatten)]
    load: Load,
    /// Let each member respond without contacting the leader; values may be outdated
    #[arg(long)]
    serializable: bool,
}

#[derive(Debug, Clone, clap::Args)]
struct Fanout {
    #[command(flatten)]
    common: Common,
    /// Number of watchers
    #[arg(long, value_name = "N", default_value_t = 1000)]
    watchers: usize,
    /// Number of gRPC streams that carry the watchers
    #[arg(long, value_name = "N", default_value_t = 10)]
    streams: usize,
    /// Number of writers; each has one write in progress
    #[arg(long, value_name = "N", default_value_t = 1)]
    writers: usize,
    /// The watched key
    #[arg(long, value_name = "KEY", default_value = "bench/watched")]
    watched_key: String,
}

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
First creates the objects of all nodes: about 300 kB for each node with 30 pods. Then sends the requests that these nodes
cause, and those of more and more nodes, until 1 % of the requests take longer than --latency-max.

The benchmark deletes all keys under --prefix, and compacts the history of the whole store: do not use it on a cluster
whose clients need their history.")]
struct Nodes {
    /// Number of nodes to begin with
    #[arg(long, value_name = "N", default_value_t = 100)]
    nodes: u64,
    /// Number of pods on each node
    #[arg(long, value_name = "N", default_value_t = 30)]
    pods_per_node: u64,
    /// How long to send the requests of each number of nodes
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = text::parse_duration)]
    duration: Duration,
    /// Time within which 99 % of the requests must be complete
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = text::parse_duration)]
    latency_max: Duration,
    /// How often to compact the history, like --etcd-compaction-interval of API servers
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = text::parse_duration)]
    compaction_interval: Duration,
    /// Send only the requests of --nodes, without looking for the highest number
    #[arg(long)]
    no_search: bool,
    /// Store events in this keyspace, like --etcd-servers-overrides of API servers
    #[arg(long, value_name = "NAME")]
    events_keyspace: Option<String>,
    /// Store the leases of the nodes in this keyspace
    #[arg(long, value_name = "NAME")]
    leases_keyspace: Option<String>,
    /// Number of HTTP/2 connections, distributed over the endpoints
    #[arg(long, value_name = "N", default_value_t = 6)]
    connections: usize,
    /// Common prefix of the keys
    #[arg(long, default_value = "/bench-registry/")]
    prefix: String,
    /// Do not show a progress bar
    #[arg(long)]
    quiet: bool,
}

impl Nodes {
    fn run(self, global: &Global) -> Result<()> {
        let config = KubernetesConfig {
            client: global.config()?,
            connections: self.connections,
            prefix: self.prefix,
            events_keyspace: self.events_keyspace,
            leases_keyspace: self.leases_keyspace,
            nodes: self.nodes,
            pods_per_node: self.pods_per_node,
            duration: self.duration,
            latency_max: self.latency_max,
            compaction_interval: self.compaction_interval,
            search: !self.no_search,
            progress: !self.quiet,
        };
        if global.wants_json() {
            let report = bench::kubernetes::run(&config, |_| {}).map_err(Exit::failed)?;
            return print_text(&format!("{}\n", report.json()));
        }
        // The search takes minutes, so each result is printed at once.
        print_text(StepResult::HEADINGS)?;
        let mut printed = Ok(());
        let print = |step: &StepResult| printed = print_text(&step.row());
        let report = bench::kubernetes::run(&config, print).map_err(Exit::failed)?;
        printed?;
        print_text(&report.summary())
    }
}

impl BenchArgs {
    /// Runs the command. The benchmark creates its own threads.
    ///
    /// # Errors
    /// If the configuration is invalid, or if no request succeeded.
    pub(crate) fn run(self, global: &Global) -> Result<()> {
        if let Some(warning) = daemon::QUICK_BUILD_WARNING {
            eprintln!("Warning: {warning}");
        }
        let report = match self.command {
            BenchCommand::Put(load) => load.run("put", Operation::Put, global),
            BenchCommand::Txn(load) => load.run("txn", Operation::Update, global),
            BenchCommand::Get(Reading { load, serializable }) => {
                load.run("get", Operation::Get { serializable }, global)
            }
            BenchCommand::Range { reading: Reading { load, serializable }, range_keys: keys } => {
                load.run("range", Operation::Range { keys, serializable }, global)
            }
            BenchCommand::List { reading, list_keys: keys, page, keys_only } => {
                let Reading { load, serializable } = reading;
                load.run("list", Operation::List { keys, page, keys_only, serializable }, global)
            }
            BenchCommand::Mixed { reading: Reading { load, serializable }, reads } => {
                load.run("mixed", Operation::Mixed { reads, serializable }, global)
            }
            BenchCommand::Watch(fanout) => fanout.run(global),
            BenchCommand::Kubernetes(nodes) => return nodes.run(global),
        }?;
        if global.wants_json() {
            print_text(&format!("{}\n", report.json()))?;
        } else {
            print_text(&report.table())?;
        }
        if report.operations() == 0 && report.failures() > 0 {
            return Err(Exit::failed("no request succeeded: the report above lists the errors"));
        }
        Ok(())
    }
}

impl Load {
    fn run(self, name: &str, operation: Operation, global: &Global) -> Result<bench::Report> {
        let values = match self.objects {
            true => "objects of Kubernetes".to_owned(),
            false => format!("values of {} B", self.common.value_size),
        };
        let title = format!(
            "{name}: {} clients on {} connections, {values}, {} keys",
            self.clients, self.common.connections, self.key_space
        );
        let keys = Keys::new(&self.prefix, self.key_size, self.key_space, self.dist);
        let config = LoadConfig {
            client: global.config()?,
            operation,
            keys,
            keyspaces: self.keyspaces,
            objects: self.objects,
            random_percent: self.random_percent,
            value_bytes: self.common.value_size,
            connections: self.common.connections,
            clients: self.clients,
            threads: self.threads,
            until: self.common.until(),
            warm_up: self.common.warm_up,
            rate: self.common.rate,
            fill: operation.reads() && !self.no_fill,
            seed: self.seed,
            progress: !self.common.quiet,
        };
        bench::run(&title, config).map_err(Exit::failed)
    }
}

impl Fanout {
    fn run(self, global: &Global) -> Result<bench::Report> {
        let title = format!(
            "watch: {} watchers on {} streams on {} connections, {} writers",
            self.watchers, self.streams, self.common.connections, self.writers
        );
        let config = WatchConfig {
            client: global.config()?,
            key: self.watched_key.clone().into(),
            value_bytes: self.common.value_size,
            watchers: self.watchers,
            streams: self.streams,
            connections: self.common.connections,
            writers: self.writers,
            rate: self.common.rate,
            until: self.common.until(),
            warm_up: self.common.warm_up,
            progress: !self.common.quiet,
        };
        bench::watch::run(&title, &config).map_err(Exit::failed)
    }
}
