//! The parts of the comparison, and their workloads.

use super::cluster::Shape;
use super::systems::System::{self, Etcd, Quorate, TunedEtcd};

/// Workloads that run one after the other on a new cluster. Each part has its own file of results.
pub(super) struct Part {
    pub(super) name: &'static str,
    pub(super) file: &'static str,
    pub(super) shape: Shape,
    /// The systems, each with its number of rounds. `--write` accepts no fewer.
    pub(super) rounds: &'static [(System, usize)],
    /// What each new cluster contains.
    pub(super) data: &'static [&'static str],
    pub(super) keyspaces: usize,
    pub(super) workloads: &'static [Workload],
}

pub(super) const PARTS: [Part; 4] = [REQUESTS, OBJECTS, BENCHMARK, KEYSPACES];

/// How fast the clients of a workload send requests. This decides which figures are meaningful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    /// Many clients send as many requests as possible: the throughput is meaningful.
    Maximum,
    /// One client sends as many requests as possible: throughput and latency are meaningful.
    OneClient,
    /// All clients together send requests at a fixed rate: the latency is meaningful.
    Fixed,
}

/// The program that generates a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Generator {
    /// `quorate bench` with the arguments that describe the data.
    Bench(&'static str),
    /// `quorate bench` with TLS, on [`SMALL`].
    BenchWithTls,
    /// The program in `testing/measure/load`. It runs this many times as long as `--seconds`.
    Go { periods: u64 },
    /// The program in `testing/measure/load`, for a number of requests that follows from `--objects`.
    Objects { writes: bool },
    /// etcd's tool `benchmark`. It has no duration, so it sends this many requests for each of `--seconds`.
    Benchmark { requests: u64 },
}

pub(super) struct Workload {
    pub(super) name: &'static str,
    /// The name in the chart and in the published tables.
    pub(super) title: &'static str,
    pub(super) pace: Pace,
    /// The arguments of the generator.
    pub(super) load: &'static str,
    pub(super) generator: Generator,
    /// The systems that do not run it, mostly to save time.
    pub(super) omitted: &'static [System],
}

impl Workload {
    const fn new(
        name: &'static str,
        title: &'static str,
        pace: Pace,
        load: &'static str,
        generator: Generator,
    ) -> Self {
        Self { name, title, pace, load, generator, omitted: &[] }
    }

    const fn of_objects(name: &'static str, title: &'static str, writes: bool) -> Self {
        Self::new(name, title, Pace::Maximum, name, Generator::Objects { writes })
    }

    const fn without(self, omitted: &'static [System]) -> Self {
        Self { omitted, ..self }
    }
}

/// 10,000 keys with values of 256 bytes.
pub(super) const SMALL: &str = "--value-size 256 --prefix small/ --key-space 10000";
/// 1,000 keys with values of 1 KiB.
pub(super) const LARGE: &str = "--value-size 1024 --prefix large/ --key-space 1000";

const ON_SMALL: Generator = Generator::Bench(SMALL);

/// Short bursts in one range. Keys have 32 bytes, and each request selects an existing one at random with equal probability.
///
/// - `update-64` writes like the API server of Kubernetes: a transaction writes a key if its revision is the one in the client's cache.
///   Otherwise it returns the current object, and the client tries again. The figures count successful updates, with all their attempts.
/// - In `get-json`, each client has its own connection of HTTP/1.1.
/// - In `watch-1000`, a request is one event for one watcher, and its latency counts from the start of the write.
#[rustfmt::skip]
pub(super) const REQUESTS: Part = Part {
    name: "requests",
    file: "testing/measure/results/comparison.tsv",
    shape: Shape { members: 3, is_pinned: true, flags: &[] },
    rounds: &[(TunedEtcd, 3), (Etcd, 5), (Quorate, 5)],
    data: &[SMALL, LARGE],
    keyspaces: 0,
    workloads: &[
        Workload::new("put-1", "put, one client", Pace::OneClient,
            "put --clients 1 --connections 3", ON_SMALL).without(&[TunedEtcd]),
        Workload::new("put-64", "put, 64 clients", Pace::Maximum,
            "put --clients 64 --connections 6", ON_SMALL),
        Workload::new("put-1000", "put, 1,000 clients", Pace::Maximum,
            "put --clients 1000 --connections 30", ON_SMALL),
        Workload::new("put-rate", "put, 1,000 per second", Pace::Fixed,
            "put --clients 200 --connections 6 --rate 1000", ON_SMALL).without(&[TunedEtcd]),
        Workload::new("update-64", "update like Kubernetes, 64 clients", Pace::Maximum,
            "txn --clients 64 --connections 6", ON_SMALL),
        Workload::new("get-linearizable", "get, linearizable, 256 clients", Pace::Maximum,
            "get --clients 256 --connections 15", ON_SMALL),
        Workload::new("get-tls", "get, linearizable, 256 clients with TLS", Pace::Maximum,
            "get --clients 256 --connections 15", Generator::BenchWithTls),
        // The tuned etcd serves only gRPC at its endpoints.
        Workload::new("get-json", "get, linearizable, 64 clients with JSON", Pace::Maximum,
            "json-get", Generator::Go { periods: 1 }).without(&[TunedEtcd]),
        Workload::new("get-serializable", "get, serializable, 256 clients", Pace::Maximum,
            "get --clients 256 --connections 15 --serializable", ON_SMALL).without(&[TunedEtcd]),
        Workload::new("get-rate", "get, linearizable, 4,000 per second", Pace::Fixed,
            "get --clients 200 --connections 6 --rate 4000", ON_SMALL).without(&[TunedEtcd]),
        Workload::new("list-1000x1KiB", "list of 1,000 values of 1 KiB, 6 clients", Pace::Maximum,
            "range --clients 6 --connections 6 --range-keys 1000", Generator::Bench(LARGE)),
        Workload::new("watch-1000", "50 events per second for 1,000 watchers", Pace::Fixed,
            "watch --watchers 1000 --streams 30 --connections 6 --rate 50", Generator::Bench("--value-size 256"))
            .without(&[TunedEtcd]),
    ],
};

/// One member with objects of 2 to 4 KB. 64 clients on one connection create them, in another order than that of their keys, and then
/// update and get half as many. One client lists all objects in four ways, and twice watches the last fifth as many revisions.
///
/// A request is one object. Quorate compacts its files more thoroughly after 15 s with few writes, and that work counts for a later
/// workload, or for none.
pub(super) const OBJECTS: Part = Part {
    name: "objects",
    file: "testing/measure/results/comparison-objects.tsv",
    shape: Shape { members: 1, is_pinned: true, flags: &["--quota-backend-bytes=100000000000"] },
    rounds: &[(TunedEtcd, 1), (Etcd, 3), (Quorate, 3)],
    data: &[],
    keyspaces: 0,
    workloads: &[
        Workload::of_objects("create", "create", true),
        Workload::of_objects("update", "update of random keys", true),
        Workload::of_objects("get", "get of random keys", false),
        Workload::of_objects("list", "list in pages of 500", false),
        Workload::of_objects("list-old", "list at the revision before the updates", false),
        Workload::of_objects("list-keys", "list of keys only, in pages of 500", false),
        Workload::of_objects("list-all-keys", "list of keys only, in one request", false),
        Workload::of_objects("watch", "watch from an old revision", false),
        Workload::of_objects("watch-previous", "watch with previous values", false),
    ],
};

/// etcd's own load generator. It needs much more CPU time than `quorate bench`, so one core for it may not saturate Quorate.
#[rustfmt::skip]
pub(super) const BENCHMARK: Part = Part {
    name: "benchmark",
    file: "testing/measure/results/comparison-benchmark.tsv",
    rounds: &[(TunedEtcd, 1), (Etcd, 1), (Quorate, 1)],
    data: &[SMALL],
    workloads: &[
        Workload::new("benchmark-put", "put, 1,000 clients", Pace::Maximum,
            "put --clients 1000 --conns 10 --key-size 32 --val-size 256 --key-space-size 10000",
            Generator::Benchmark { requests: 15_000 }),
        Workload::new("benchmark-get", "get of one key, linearizable, 1,000 clients", Pace::Maximum,
            "range small/00000000000000000000000000 --clients 1000 --conns 10",
            Generator::Benchmark { requests: 25_000 }),
    ],
    ..REQUESTS
};

/// A request is one cycle of a keyspace's client: a put, its event and a get. Its latency counts from the time at which it was due.
#[rustfmt::skip]
pub(super) const KEYSPACES: Part = Part {
    name: "keyspaces",
    file: "testing/measure/results/active-keyspaces.tsv",
    shape: Shape { members: 3, is_pinned: false, flags: &[] },
    rounds: &[(Quorate, 1)],
    data: &[],
    keyspaces: 2000,
    workloads: &[
        Workload::new("keyspaces-1000", "1,000 active keyspaces", Pace::Fixed,
            "--keyspaces 1000 keyspaces", Generator::Go { periods: 10 }),
        Workload::new("keyspaces-2000", "2,000 active keyspaces", Pace::Fixed,
            "--keyspaces 2000 keyspaces", Generator::Go { periods: 20 }),
    ],
};
