//! The workload: keys, their distribution, and the requests.
//!
//! # Updates
//!
//! The API server of Kubernetes updates an object as follows. It takes the object from its cache, changes it, and
//! writes it in a transaction that compares the revision of the key. If the comparison fails, the transaction returns
//! the current object, and the API server starts again with this one. [`Operation::Update`] does the same. All clients
//! of a benchmark share a cache ([`Revisions`]), like the requests to one API server.

use std::rc::Rc;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use client::{Client, Get, Put, Txn, kv};
use proto::etcdserverpb as pb;
use random::SplitMix64;

use crate::RequestError;
use crate::revisions::{Revisions, mod_revision};

/// The size of the pool of random bytes from which values are cut. In a small one, values overlap so often that a store compresses them.
const POOL_BYTES: usize = 8 << 20;

/// The exponent of the Zipf distribution, as in YCSB.
const ZIPF_THETA: f64 = 0.99;

/// The random numbers of a workload.
#[derive(Debug, Clone)]
pub struct Random(SplitMix64);

impl Random {
    /// Creates a generator. Each seed yields another sequence.
    pub fn new(seed: u64) -> Self {
        Self(SplitMix64::new(seed))
    }

    /// Returns the next 64 bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number less than `bound`, which must not be zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        // Multiply-shift (Lemire 2019). Its bias of bound / 2^64 is irrelevant here.
        let wide = u128::from(self.next_u64()) * u128::from(bound);
        u64::try_from(wide >> 64).unwrap_or(0)
    }

    /// Returns a number in [0, 1).
    #[expect(clippy::cast_precision_loss, reason = "53 bits fit a double exactly")]
    pub fn unit(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

/// How the next key is selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Distribution {
    /// All keys have the same probability.
    #[default]
    Uniform,
    /// A few keys get most of the requests. The first key is the most frequent.
    Zipf,
    /// All keys in order, repeatedly.
    Sequential,
}

impl std::str::FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "uniform" => Ok(Self::Uniform),
            "zipf" => Ok(Self::Zipf),
            "sequential" => Ok(Self::Sequential),
            _ => Err("expected uniform, zipf or sequential".to_owned()),
        }
    }
}

/// A set of numbered keys that have the same length.
#[derive(Debug, Clone)]
pub struct Keys {
    prefix: Bytes,
    key_bytes: usize,
    count: u64,
    distribution: Distribution,
    zipf: Zipf,
}

impl Keys {
    /// Creates `count` keys that start with `prefix`. They are padded with zeros to `key_bytes` bytes. They are longer
    /// if their number needs more digits.
    pub fn new(prefix: &str, key_bytes: usize, count: u64, distribution: Distribution) -> Self {
        let count = count.max(1);
        let zipf = match distribution {
            Distribution::Zipf => Zipf::new(count),
            _ => Zipf::new(1),
        };
        let prefix = Bytes::copy_from_slice(prefix.as_bytes());
        Self { prefix, key_bytes, count, distribution, zipf }
    }

    /// The number of keys; at least one.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// The common prefix of all keys.
    pub fn prefix(&self) -> Bytes {
        self.prefix.clone()
    }

    /// Returns the number of a key, or `None` if the key is not one of these.
    pub fn number(&self, key: &[u8]) -> Option<u64> {
        let digits = std::str::from_utf8(key.strip_prefix(&self.prefix[..])?).ok()?;
        let number = digits.parse().ok()?;
        (number < self.count && self.key(number) == key).then_some(number)
    }

    /// Returns the key with this number.
    pub fn key(&self, number: u64) -> Bytes {
        let mut digits = [b'0'; 20];
        let mut used = 0;
        let mut rest = number;
        for digit in digits.iter_mut().rev() {
            *digit = b'0' + u8::try_from(rest % 10).unwrap_or(0);
            used += 1;
            rest /= 10;
            if rest == 0 {
                break;
            }
        }
        let padding = self.key_bytes.saturating_sub(self.prefix.len() + used);
        let mut key = BytesMut::with_capacity(self.prefix.len() + padding + used);
        key.extend_from_slice(&self.prefix);
        key.put_bytes(b'0', padding);
        key.extend_from_slice(&digits[digits.len() - used..]);
        key.freeze()
    }

    /// Selects the number of the next key. `sequence` is the number of the request, counted over all clients.
    pub fn draw(&self, random: &mut Random, sequence: u64) -> u64 {
        match self.distribution {
            Distribution::Uniform => random.below(self.count),
            Distribution::Zipf => self.zipf.draw(random.unit()),
            Distribution::Sequential => sequence % self.count,
        }
    }
}

/// Draws Zipf-distributed ranks in constant time (Gray et al., "Quickly generating billion-record synthetic databases",
/// SIGMOD 1994).
#[derive(Debug, Clone)]
struct Zipf {
    count: f64,
    alpha: f64,
    eta: f64,
    zeta: f64,
}

#[expect(clippy::cast_precision_loss, reason = "key spaces are far below 2^53")]
impl Zipf {
    fn new(count: u64) -> Self {
        let term = |rank: u64| (rank as f64).powf(-ZIPF_THETA);
        let zeta: f64 = (1..=count).map(term).sum();
        let zeta_two = 1.0 + term(2);
        let eta = (1.0 - (2.0 / count as f64).powf(1.0 - ZIPF_THETA)) / (1.0 - zeta_two / zeta);
        Self { count: count as f64, alpha: 1.0 / (1.0 - ZIPF_THETA), eta, zeta }
    }

    fn draw(&self, unit: f64) -> u64 {
        let scaled = unit * self.zeta;
        if scaled < 1.0 || self.count < 2.0 {
            return 0;
        }
        if scaled < 1.0 + 0.5_f64.powf(ZIPF_THETA) {
            return 1;
        }
        let rank = self.count * (self.eta * unit - self.eta + 1.0).powf(self.alpha);
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "between 0 and count - 1"
        )]
        let rank = rank.clamp(0.0, self.count - 1.0) as u64;
        rank
    }
}

/// The kinds of request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Operation {
    /// Writes a key.
    Put,
    /// Reads a key.
    Get {
        /// Whether the member may respond without contacting the leader.
        serializable: bool,
    },
    /// Reads several keys in order, starting at a random key.
    Range {
        /// The maximum number of keys per request.
        keys: i64,
        /// Whether the member may respond without contacting the leader.
        serializable: bool,
    },
    /// Reads many keys in pages. All pages are read at the revision of the first page, like a list request of
    /// Kubernetes. The measurement counts the whole list as one request.
    List {
        /// The total number of keys.
        keys: u64,
        /// The number of keys per page.
        page: i64,
        /// Whether the pages lack the values.
        keys_only: bool,
        /// Whether the member may respond without contacting the leader.
        serializable: bool,
    },
    /// Updates a key like Kubernetes: writes it if its revision is unchanged, and otherwise retries this with the
    /// current revision. The measurement counts all attempts together as one request.
    Update,
    /// Reads and writes in random order.
    Mixed {
        /// The fraction of reads, between 0 and 1.
        reads: f64,
        /// Whether the member may respond without contacting the leader.
        serializable: bool,
    },
}

impl Operation {
    /// Whether the keys must exist before the measurement.
    pub fn reads(self) -> bool {
        !matches!(self, Self::Put)
    }

    /// The number of keys that each read returns; 0 if the operation does not read.
    pub fn keys_per_read(self) -> u64 {
        match self {
            Self::Put | Self::Update => 0,
            Self::Get { .. } | Self::Mixed { .. } => 1,
            Self::Range { keys, .. } => u64::try_from(keys).unwrap_or(0),
            Self::List { keys, .. } => keys,
        }
    }
}

/// The keys and values that all clients of a benchmark share.
#[derive(Debug)]
pub struct Data {
    /// The keys.
    pub keys: Keys,
    /// The number of keyspaces over which the keys are distributed. 0: all keys are in the client's keyspace.
    pub keyspaces: u64,
    /// The size of a value in bytes.
    pub value_bytes: usize,
    /// Whether the values are objects of Kubernetes instead of random bytes.
    pub objects: bool,
    /// Random bytes from which all values are cut.
    pub pool: Bytes,
    /// The cache of [`Operation::Update`]; empty for other operations.
    pub revisions: Revisions,
}

impl Data {
    /// Returns a value for a key. `version` can be any number.
    pub fn value(&self, key: u64, version: u64) -> Bytes {
        if self.objects {
            return crate::kubernetes::objects::of_cluster(key, self.keys.count(), version);
        }
        let offsets = (self.pool.len() - self.value_bytes) as u64 + 1;
        let start = usize::try_from(version % offsets).unwrap_or(0);
        self.pool.slice(start..start + self.value_bytes)
    }

    /// Returns the client for the keyspace that contains the key.
    pub fn client(&self, any: &Client, key: u64) -> Client {
        keyspace_of(key, self.keyspaces).map_or_else(|| any.clone(), |name| any.in_keyspace(&name))
    }

    /// Returns the first key of a read of `keys` keys: the selected one, or an earlier one if fewer keys follow it.
    fn first_of(&self, drawn: u64, keys: u64) -> Bytes {
        // Only one key in `keyspaces` is in the keyspace that the request reads.
        let span = keys.saturating_mul(self.keyspaces.max(1));
        self.keys.key(drawn.min(self.keys.count().saturating_sub(span)))
    }
}

/// A simulated client. It uses its connections in turn, like the client library of etcd, so that every member receives
/// the same number of requests.
#[derive(Debug)]
pub struct User {
    connections: Rc<[Client]>,
    next_connection: usize,
    data: Arc<Data>,
    random: Random,
}

/// The result of a successful request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Completed {
    /// The number of returned keys.
    pub keys: u64,
    /// The size of the returned keys and values in bytes.
    pub bytes: u64,
    /// How often an update had to be retried because another client had changed the key.
    pub conflicts: u64,
}

impl Completed {
    fn add(&mut self, response: &pb::RangeResponse) {
        self.keys += response.kvs.len() as u64;
        self.bytes +=
            response.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>() as u64;
    }
}

impl User {
    /// Creates a simulated client with its own random numbers. `first_connection` is the index of the connection that
    /// it uses first.
    pub fn new(
        connections: Rc<[Client]>,
        first_connection: usize,
        data: Arc<Data>,
        seed: u64,
    ) -> Self {
        Self { connections, next_connection: first_connection, data, random: Random::new(seed) }
    }

    /// Sends one request.
    ///
    /// # Errors
    /// The error of the client, or [`RequestError::MissingKeys`].
    pub async fn execute(
        &mut self,
        operation: Operation,
        sequence: u64,
    ) -> Result<Completed, RequestError> {
        let number = self.data.keys.draw(&mut self.random, sequence);
        let key = self.data.keys.key(number);
        let connection = &self.connections[self.next_connection % self.connections.len()];
        self.next_connection += 1;
        let client = self.data.client(connection, number);
        match operation {
            Operation::Put => self.put(&client, number, key).await,
            Operation::Get { serializable } => read(&client, Get::key(key), serializable, 1).await,
            Operation::Range { keys, serializable } => {
                let expected = operation.keys_per_read();
                let first = self.data.first_of(number, expected);
                let end = kv::prefix_end(&self.data.keys.prefix());
                read(&client, Get::range(first, end).limit(keys), serializable, expected).await
            }
            Operation::List { keys, page, keys_only, serializable } => {
                let first = self.data.first_of(number, keys);
                self.list(&client, first, keys, page, keys_only, serializable).await
            }
            Operation::Update => self.update(&client, number, key).await,
            Operation::Mixed { reads, serializable } => {
                if self.random.unit() < reads {
                    read(&client, Get::key(key), serializable, 1).await
                } else {
                    self.put(&client, number, key).await
                }
            }
        }
    }

    /// Returns a random value.
    fn value(&mut self, number: u64) -> Bytes {
        self.data.value(number, self.random.next_u64())
    }

    async fn put(
        &mut self,
        client: &Client,
        number: u64,
        key: Bytes,
    ) -> Result<Completed, RequestError> {
        client.put(Put::new(key, self.value(number))).await?;
        Ok(Completed::default())
    }

    async fn list(
        &self,
        client: &Client,
        first: Bytes,
        keys: u64,
        page: i64,
        keys_only: bool,
        serializable: bool,
    ) -> Result<Completed, RequestError> {
        let end = kv::prefix_end(&self.data.keys.prefix());
        let (mut next, mut revision, mut done) = (first, None, Completed::default());
        while done.keys < keys {
            let rest = i64::try_from(keys - done.keys).unwrap_or(i64::MAX);
            let mut get = Get::range(next, end.clone()).limit(page.min(rest));
            get.0.keys_only = keys_only;
            if let Some(revision) = revision {
                get = get.revision(revision);
            }
            let get = if serializable { get.serializable() } else { get };
            let response = client.get(get).await?;
            revision = revision.or(response.header.as_ref().map(|header| header.revision));
            done.add(&response);
            // Continue with the smallest key after the last one.
            let last = response.kvs.last().ok_or(RequestError::MissingKeys)?;
            next = [&last.key[..], &[0]].concat().into();
        }
        Ok(done)
    }

    async fn update(
        &mut self,
        client: &Client,
        number: u64,
        key: Bytes,
    ) -> Result<Completed, RequestError> {
        let mut revision = self.data.revisions.get(number);
        let mut conflicts = 0;
        loop {
            let txn = Txn::new()
                .when([kv::mod_revision(key.clone()).equals(revision)])
                .then([Put::new(key.clone(), self.value(number))])
                .otherwise([Get::key(key.clone())]);
            let response = client.txn(txn).await?;
            if response.succeeded {
                let written = response.header.map_or(0, |header| header.revision);
                self.data.revisions.learn(number, written);
                return Ok(Completed { conflicts, ..Completed::default() });
            }
            conflicts += 1;
            revision = mod_revision(&response);
        }
    }
}

/// Reads keys, and checks that the response contains `expected` of them.
async fn read(
    client: &Client,
    get: Get,
    serializable: bool,
    expected: u64,
) -> Result<Completed, RequestError> {
    let get = if serializable { get.serializable() } else { get };
    let mut done = Completed::default();
    done.add(&client.get(get).await?);
    if done.keys == expected { Ok(done) } else { Err(RequestError::MissingKeys) }
}

/// Returns the keyspace that contains the key, if the keys are distributed: `bench-1`, `bench-2` and so on.
pub(crate) fn keyspace_of(key: u64, keyspaces: u64) -> Option<String> {
    key.checked_rem(keyspaces).map(keyspace_name)
}

pub(crate) fn keyspace_name(nth: u64) -> String {
    format!("bench-{}", nth + 1)
}

/// Creates the pool of random bytes from which values of up to `value_bytes` are cut. Of each 100 bytes, only the
/// first `random_percent` are random.
pub fn value_pool(value_bytes: usize, random_percent: u8, seed: u64) -> Bytes {
    let mut random = Random::new(seed);
    let mut pool = BytesMut::with_capacity(POOL_BYTES + value_bytes);
    while pool.len() < POOL_BYTES + value_bytes {
        pool.put_u64(random.next_u64());
    }
    pool.truncate(POOL_BYTES + value_bytes);
    for chunk in pool.chunks_mut(100) {
        chunk.iter_mut().skip(random_percent.into()).for_each(|byte| *byte = b' ');
    }
    pool.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_padded_and_ordered() {
        let keys = Keys::new("k/", 8, 1000, Distribution::Uniform);
        assert_eq!(keys.key(7), &b"k/000007"[..]);
        assert_eq!(keys.key(123_456_789), &b"k/123456789"[..]);
        assert!(keys.key(99) < keys.key(100));
        assert_eq!(Keys::new("", 0, 1, Distribution::Uniform).key(0), &b"0"[..]);
        assert_eq!(Keys::new("", 0, 1, Distribution::Uniform).key(u64::MAX).len(), 20);
    }

    #[test]
    fn the_number_of_a_key_is_found_only_for_keys_of_the_same_shape() {
        let keys = Keys::new("k/", 8, 1000, Distribution::Uniform);
        assert!((0..1000).all(|number| keys.number(&keys.key(number)) == Some(number)));
        for other in ["k/001000", "k/0007", "k/+00007", "x/000007", "k/"] {
            assert_eq!(keys.number(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn enough_keys_of_the_keyspace_follow_the_first_key_of_a_read() {
        for keyspaces in [0, 1, 3] {
            let keys = Keys::new("", 3, 100, Distribution::Uniform);
            let revisions = Revisions::default();
            let data = Data {
                keys,
                keyspaces,
                value_bytes: 0,
                objects: false,
                pool: value_pool(0, 100, 1),
                revisions,
            };
            for drawn in 0..100 {
                let first = data.keys.number(&data.first_of(drawn, 20)).unwrap();
                let in_range =
                    |number: &u64| keyspace_of(*number, keyspaces) == keyspace_of(drawn, keyspaces);
                assert!((first..100).filter(in_range).count() >= 20, "{keyspaces} {drawn} {first}");
            }
        }
    }

    #[test]
    fn every_distribution_selects_all_keys_and_no_others() {
        for distribution in [Distribution::Uniform, Distribution::Zipf, Distribution::Sequential] {
            for count in [1, 2, 3, 50] {
                let keys = Keys::new("", 4, count, distribution);
                let mut random = Random::new(1);
                let seen: std::collections::BTreeSet<u64> =
                    (0..20_000).map(|sequence| keys.draw(&mut random, sequence)).collect();
                assert_eq!(seen.into_iter().collect::<Vec<_>>(), (0..count).collect::<Vec<_>>());
            }
        }
    }

    #[test]
    fn zipf_frequencies_match_the_formula() {
        let keys = Keys::new("", 4, 1000, Distribution::Zipf);
        let mut random = Random::new(7);
        let mut hits = vec![0_u32; 1000];
        for sequence in 0..200_000 {
            hits[usize::try_from(keys.draw(&mut random, sequence)).unwrap()] += 1;
        }
        let zeta: f64 = (1..=1000).map(|rank| f64::from(rank).powf(-ZIPF_THETA)).sum();
        for (rank, hits) in [(1, hits[0]), (2, hits[1])] {
            let expected = 200_000.0 * f64::from(rank).powf(-ZIPF_THETA) / zeta;
            let share = f64::from(hits) / expected;
            assert!((0.95..1.05).contains(&share), "rank {rank}: {share}");
        }
        let tail: u32 = hits[500..].iter().sum();
        assert!((10_000..30_000).contains(&tail), "{tail}");
    }

    #[test]
    fn random_numbers_depend_only_on_the_seed() {
        let mut a = Random::new(3);
        let mut b = Random::new(3);
        assert_eq!(a.next_u64(), b.next_u64());
        assert!((0..1000).all(|_| a.below(7) < 7 && (0.0..1.0).contains(&a.unit())));
    }

    #[test]
    fn a_pool_is_large_enough_for_every_value() {
        for value_bytes in [0, 1, 256, 1 << 20] {
            assert_eq!(value_pool(value_bytes, 33, 1).len(), POOL_BYTES + value_bytes);
        }
    }
}
