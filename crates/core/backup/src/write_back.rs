//! Decides which requests bring the keys of a span back to an old state, in a keyspace that clients use.
//!
//! The write-back works in rounds, in key order: it reads a few current keys, compares them with the old ones, and writes the differences.
//! So a second run continues an interrupted one. All puts of a transaction have the same lease. The keyspace refuses the transaction if
//! that lease has ended, so no separate check of the lease is needed, which could be stale by the time of the write.
//!
//! It leaves *coordination state* as it is, and reports it: see [`WriteBack::belongs_to_others`]. An old lock would return to a client that
//! has released it, beside its present holder.
//!
//! Caveat: it is not atomic, and may overwrite what clients write meanwhile.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use mvcc::{KeySpan, Record};
use proto::etcdserverpb::request_op::Request;
use proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
};
use proto::quorate::v1::BackupWrittenBack;

/// The number of current keys in a round. Each may have the largest value.
const ROUND_KEYS: u8 = 64;

/// The number of skipped keys that the result names.
const SKIPPED_KEYS_MAX: usize = 20;

/// What a [`WriteBack`] needs next. It stays the same until the driver reports its result.
#[derive(Debug, PartialEq)]
pub enum WriteBackStep {
    /// The next page of the old state, for [`WriteBack::add_old`].
    ReadOld,
    /// A read, for [`WriteBack::compare`].
    ReadCurrent(RangeRequest),
    /// A write, for [`WriteBack::written`] or [`WriteBack::lease_has_ended`].
    Txn(TxnRequest),
    /// Like `Txn`, for a single key. The largest values do not fit into a transaction.
    Put(PutRequest),
    /// The write-back is complete.
    Done,
}

/// See the module.
pub struct WriteBack {
    /// The keys that no round has compared yet. `None` after the last round.
    rest: Option<KeySpan>,
    deletes_newer: bool,
    /// The prefixes under which a service keeps its sessions and locks.
    reserved: &'static [&'static str],
    operations_max: usize,
    bytes_max: usize,
    old: VecDeque<Record>,
    has_all_old: bool,
    transactions: VecDeque<Vec<Request>>,
    counts: BackupWrittenBack,
}

impl WriteBack {
    /// Begins to write back the keys of `span`. With `deletes_newer`, it also deletes the keys that the old state lacks. It changes no key
    /// with a `reserved` prefix.
    #[must_use]
    pub fn new(
        span: KeySpan,
        deletes_newer: bool,
        reserved: &'static [&'static str],
        limits: &keyspace::Limits,
    ) -> Self {
        Self {
            rest: Some(span),
            deletes_newer,
            reserved,
            operations_max: limits.max_txn_ops,
            // Leave half of the request limit for the encoding around the operations.
            bytes_max: limits.max_request_bytes / 2,
            old: VecDeque::new(),
            has_all_old: false,
            transactions: VecDeque::new(),
            counts: BackupWrittenBack::default(),
        }
    }

    /// What has happened so far.
    #[must_use]
    pub fn counts(&self) -> &BackupWrittenBack {
        &self.counts
    }

    /// What the driver must do.
    #[must_use]
    pub fn step(&self) -> WriteBackStep {
        if let Some(operations) = self.transactions.front() {
            if let [Request::RequestPut(put)] = &operations[..] {
                return WriteBackStep::Put(put.clone());
            }
            let success =
                operations.iter().map(|one| RequestOp { request: Some(one.clone()) }).collect();
            return WriteBackStep::Txn(TxnRequest { success, ..Default::default() });
        }
        if self.old.is_empty() && !self.has_all_old {
            return WriteBackStep::ReadOld;
        }
        let Some(KeySpan { start, mut end }) = self.round() else { return WriteBackStep::Done };
        // Two long keys do not fit into one request, so use the end of the whole span instead. `compare` ignores the keys after the round.
        if start.len() + end.as_ref().map_or(0, Bytes::len) > self.bytes_max {
            end = self.rest.as_ref().and_then(|rest| rest.end.clone());
        }
        // In etcd's API, a single zero byte is the lowest key, and as `range_end` it means "no end".
        let zero = || Bytes::from_static(&[0]);
        WriteBackStep::ReadCurrent(RangeRequest {
            key: start.max(zero()),
            range_end: end.unwrap_or_else(zero),
            limit: ROUND_KEYS.into(),
            keys_only: self.old.is_empty(),
            ..Default::default()
        })
    }

    /// Returns the span of the next round, or `None` if no round remains. All old records in this span are already loaded.
    fn round(&self) -> Option<KeySpan> {
        let mut span = self.rest.clone()?;
        if !self.deletes_newer {
            span.start = self.old.front()?.key();
        }
        if let Some(last) = self.old.iter().take(ROUND_KEYS.into()).next_back() {
            span.end = KeySpan::one(&last.key()).end;
        }
        Some(span)
    }

    /// Takes the next page of a [`StateReader`](crate::StateReader) for the same span. The last page is empty.
    ///
    /// # Panics
    /// After the last page.
    pub fn add_old(&mut self, page: Vec<Record>) {
        assert!(!self.has_all_old, "no page follows the last one");
        self.has_all_old = page.is_empty();
        self.old.extend(page);
    }

    /// Plans the writes of a round.
    ///
    /// # Panics
    /// Unless the step is [`WriteBackStep::ReadCurrent`].
    pub fn compare(&mut self, mut response: RangeResponse) {
        assert!(self.transactions.is_empty(), "a round begins after the writes of the last one");
        let mut round = self.round().expect("a round has begun");
        if response.more
            && let Some(last) = response.kvs.last()
            && round.contains(&last.key)
        {
            round.end = KeySpan::one(&last.key).end;
        }
        response.kvs.retain(|one| round.contains(&one.key));
        let mut current: BTreeMap<_, _> =
            response.kvs.into_iter().map(|one| (one.key.clone(), one)).collect();
        let mut by_lease = BTreeMap::<i64, Vec<Request>>::new();
        let count = self.old.iter().take_while(|old| round.contains(&old.key())).count();
        for old in Vec::from_iter(self.old.drain(..count)) {
            let lease = old.lease.map_or(0, |lease| lease.0);
            let put =
                PutRequest { key: old.key(), value: old.value(), lease, ..Default::default() };
            let now = current.remove(&put.key);
            if now.as_ref().is_some_and(|now| now.value == put.value && now.lease == lease) {
                self.counts.unchanged += 1;
            } else if self.belongs_to_others(&put.key, lease, now.map_or(0, |now| now.lease)) {
                self.skip(&put.key);
            } else {
                by_lease.entry(lease).or_default().push(Request::RequestPut(put));
            }
        }
        for puts in by_lease.into_values() {
            self.enqueue(puts);
        }
        if self.deletes_newer {
            let mut deletions = Vec::new();
            for (key, now) in current {
                if self.belongs_to_others(&key, 0, now.lease) {
                    self.skip(&key);
                } else {
                    let delete = DeleteRangeRequest { key, ..Default::default() };
                    deletions.push(Request::RequestDeleteRange(delete));
                }
            }
            self.enqueue(deletions);
        }
        let end = self.rest.take().and_then(|rest| rest.end);
        self.rest = round.end.map(|start| KeySpan { start, end }).filter(|rest| !rest.is_empty());
    }

    /// Whether only its clients may change a key, which had the lease `old` and has the lease `present`. 0 stands for none.
    ///
    /// - It has a reserved prefix.
    /// - It is in the queue of a lock or an election. etcd's server and clients end such a key with its lease in hexadecimal.
    /// - Another lease has it now, so a client that still runs has taken it since. Patroni's leader is such a key.
    fn belongs_to_others(&self, key: &[u8], old: i64, present: i64) -> bool {
        self.reserved.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
            || (old != 0 && is_queued(key, old))
            || (present != 0 && present != old)
    }

    fn skip(&mut self, key: &[u8]) {
        self.counts.skipped += 1;
        if self.counts.skipped_keys.len() < SKIPPED_KEYS_MAX {
            self.counts.skipped_keys.push(mvcc::shown_key(key));
        }
    }

    /// Divides operations into new transactions.
    fn enqueue(&mut self, operations: impl IntoIterator<Item = Request>) {
        let mut operations = operations.into_iter().peekable();
        while let Some(first) = operations.next() {
            let mut bytes = first.encoded_len();
            let mut transaction = vec![first];
            while transaction.len() < self.operations_max
                && let Some(next) =
                    operations.next_if(|next| bytes + next.encoded_len() <= self.bytes_max)
            {
                bytes += next.encoded_len();
                transaction.push(next);
            }
            self.transactions.push_back(transaction);
        }
    }

    /// Reports that the keyspace has executed the current write.
    pub fn written(&mut self) {
        for operation in self.transactions.pop_front().unwrap_or_default() {
            match operation {
                Request::RequestPut(_) => self.counts.written += 1,
                _ => self.counts.deleted += 1,
            }
        }
    }

    /// Reports that the keyspace has refused the current write, because its lease no longer exists. Its keys are skipped, because without
    /// their lease they would never expire.
    pub fn lease_has_ended(&mut self) {
        for operation in self.transactions.pop_front().unwrap_or_default() {
            if let Request::RequestPut(put) = operation {
                self.skip(&put.key);
            }
        }
    }
}

fn is_queued(key: &[u8], lease: i64) -> bool {
    let sign = if lease < 0 { "-" } else { "" };
    key.ends_with(format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes())
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::mvccpb::KeyValue;
    use rand::{RngExt as _, SeedableRng as _};
    use rand_pcg::Pcg64;

    use super::*;

    type Keys = BTreeMap<Bytes, KeyValue>;

    const ENDED_LEASE: i64 = 2;

    fn entry(key: Bytes, value: Bytes, lease: i64) -> (Bytes, KeyValue) {
        (
            key.clone(),
            KeyValue { key, value, lease, create_revision: 2, mod_revision: 2, version: 1 },
        )
    }

    fn random_keys(random: &mut Pcg64, lease_max: i64) -> Keys {
        let count = [0, 10, 900][random.random_range(0..3)];
        let one = |_| {
            let key = format!("{}/k{}", random.random_range(0..3), random.random_range(0..300));
            let value = vec![0; [0, 1, 90, 500][random.random_range(0..4)]];
            entry(key.into(), value.into(), random.random_range(0..=lease_max))
        };
        (0..count).map(one).collect()
    }

    fn read(current: &Keys, request: &RangeRequest) -> RangeResponse {
        assert!(!request.key.is_empty());
        let is_inside = |one: &&KeyValue| {
            request.key <= one.key && (request.range_end == "\0" || one.key < request.range_end)
        };
        let mut found = current.values().filter(is_inside).cloned();
        let kvs = found.by_ref().take(request.limit.try_into().unwrap()).collect();
        RangeResponse { kvs, more: found.next().is_some(), ..Default::default() }
    }

    fn write(work: &mut WriteBack, current: &mut Keys, operations: Vec<Request>) {
        if operations
            .iter()
            .any(|one| matches!(one, Request::RequestPut(put) if put.lease == ENDED_LEASE))
        {
            return work.lease_has_ended();
        }
        for operation in operations {
            match operation {
                Request::RequestPut(put) => current.extend([entry(put.key, put.value, put.lease)]),
                Request::RequestDeleteRange(delete) => {
                    assert!(current.remove(&delete.key).is_some())
                }
                other => panic!("{other:?}"),
            }
        }
        work.written();
    }

    fn run(
        old: &Keys,
        current: &mut Keys,
        span: &KeySpan,
        deletes_newer: bool,
    ) -> BackupWrittenBack {
        let limits =
            keyspace::Limits { max_txn_ops: 5, max_request_bytes: 400, ..Default::default() };
        let mut work = WriteBack::new(span.clone(), deletes_newer, &["sessions/"], &limits);
        let mut records =
            old.values().map(|one| Record::decode(one.encode_to_vec().into()).unwrap());
        loop {
            match work.step() {
                WriteBackStep::ReadOld => work.add_old(records.by_ref().take(100).collect()),
                WriteBackStep::ReadCurrent(request) => work.compare(read(current, &request)),
                WriteBackStep::Put(put) => {
                    write(&mut work, current, vec![Request::RequestPut(put)])
                }
                WriteBackStep::Txn(txn) => {
                    assert!(
                        txn.success.len() <= limits.max_txn_ops
                            && txn.encoded_len() <= limits.max_request_bytes
                    );
                    write(
                        &mut work,
                        current,
                        txn.success.into_iter().filter_map(|one| one.request).collect(),
                    );
                }
                WriteBackStep::Done => return work.counts,
            }
        }
    }

    #[test]
    fn only_the_differences_in_the_span_are_written() {
        for seed in 0..100 {
            let random = &mut Pcg64::seed_from_u64(seed);
            let span = KeySpan::prefix(if random.random() { b"1/" } else { b"" });
            let deletes_newer: bool = random.random();
            let mut old = random_keys(random, ENDED_LEASE);
            old.retain(|key, _| span.contains(key));
            let mut current = random_keys(random, 0);

            let mut expected = current.clone();
            expected
                .retain(|key, _| !deletes_newer || !span.contains(key) || old.contains_key(key));
            let mut counts = BackupWrittenBack {
                deleted: (current.len() - expected.len()) as u64,
                ..Default::default()
            };
            for (key, one) in &old {
                if one.lease == ENDED_LEASE {
                    counts.skipped += 1;
                    counts.skipped_keys.push(mvcc::shown_key(key));
                } else if expected.insert(key.clone(), one.clone()).as_ref() == Some(one) {
                    counts.unchanged += 1;
                } else {
                    counts.written += 1;
                }
            }
            counts.skipped_keys.truncate(SKIPPED_KEYS_MAX);
            assert_eq!(run(&old, &mut current, &span, deletes_newer), counts, "seed {seed}");
            assert_eq!(current, expected, "seed {seed}");
        }
    }

    #[test]
    fn locks_sessions_and_the_keys_of_other_leases_stay_as_they_are() {
        let keys = |all: &[(&'static str, &'static str, i64)]| -> Keys {
            all.iter().map(|&(key, value, lease)| entry(key.into(), value.into(), lease)).collect()
        };
        let registered = ("services/a", "up", 26);
        let mut current = keys(&[
            ("leader", "b", 27),
            ("lock/1b", "", 27),
            ("sessions/locks/x", "b", 0),
            ("sessions/locks/y", "b", 0),
        ]);
        let old = keys(&[
            ("election/-3", "a", -3),
            ("leader", "a", 26),
            ("lock/1a", "", 26),
            ("sessions/locks/x", "a", 0),
            registered,
        ]);
        let mut expected = current.clone();
        expected.extend(keys(&[registered]));
        let counts = run(&old, &mut current, &KeySpan::all(), true);
        assert_eq!(current, expected);
        assert_eq!((counts.written, counts.deleted, counts.skipped), (1, 0, 6));
    }
}
