//! Requests that exceed the size limit of an entry, and entries of the maximum size.

use raft::{LogPosition, Payload};
use storage::Log;
use storage::log::{GroupWrite, Options};
use vfs::SimDisk;

use super::*;

/// The size of a large key. A put of such a key is almost a request of the maximum size.
const NAME_BYTES: usize = 1_500_000;

fn large_key(number: u8) -> Bytes {
    Bytes::from(vec![b'a' + number; NAME_BYTES])
}

fn delete(from: Bytes, to: Bytes) -> Request {
    Request::DeleteRange(ep::DeleteRangeRequest { key: from, range_end: to, prev_kv: false })
}

fn delete_all() -> Request {
    delete(Bytes::from_static(b"\0"), Bytes::from_static(b"\0"))
}

impl Cluster {
    pub(super) fn with_limits(limits: &keyspace::Limits, entry_bytes_max: usize) -> Cluster {
        let core = |node| (node, core_with(node, limits.clone(), entry_bytes_max));
        Cluster::with(NODES.map(core).into())
    }

    fn put_large(&mut self, node: u64, count: u8, lease: i64) {
        for number in 0..count {
            let put = ep::PutRequest { key: large_key(number), lease, ..Default::default() };
            let token = u64::from(number);
            self.handle(
                node,
                Input::Client(DEFAULT.into(), Token(token), Request::Put(put).into()),
            );
            self.deliver_all(&NODES);
            assert!(is_put(self.replies.get(&token)), "{:?}", self.replies.get(&token));
        }
    }

    fn grant(&mut self, node: u64, ttl: i64) {
        let grant = Request::LeaseGrant(ep::LeaseGrantRequest { ttl, id: 7 });
        self.handle(node, Input::Client(DEFAULT.into(), Token(1000), grant.into()));
        self.deliver_all(&NODES);
        assert!(matches!(self.replies.get(&1000), Some(Ok(_))));
    }

    /// Flushes a node and appends its writes to a log, to check that the log accepts them. Returns the size of the
    /// longest entry.
    fn written(&mut self, node: u64) -> usize {
        let now = self.now;
        let output = self.cores.get_mut(&node).unwrap().flush(now).unwrap();
        self.replies.extend(output.replies.into_iter().map(|(token, reply)| (token.0, reply)));
        let mut longest = 0;
        let mut written = None;
        for write in output.writes {
            for group in &write.groups {
                let Some(first) = group.entries.first() else { continue };
                let lengths = group.entries.iter().map(|entry| match &entry.payload {
                    Payload::Data(data) => data.len(),
                    _ => 0,
                });
                longest = longest.max(lengths.max().unwrap_or(0));
                let before = LogPosition { index: first.index.prev().unwrap(), term: first.term };
                let append = GroupWrite {
                    reset: Some(before),
                    entries: group.entries.clone(),
                    ..GroupWrite::new(group.range.group())
                };
                let log = Log::open(SimDisk::new(1), "/log".as_ref(), Options::default());
                log.unwrap().0.append(&[append]).unwrap();
            }
            written = Some(write.id);
            let frames = write.then.release(&Synced::in_memory());
            self.frames.extend(frames.into_iter().map(|out| (node, out.to.0, out.bytes)));
        }
        self.frames.extend(output.send.into_iter().map(|out| (node, out.to.0, out.bytes)));
        if let Some(id) = written {
            self.handle(node, Input::LogWritten(id));
        }
        longest
    }

    /// Advances the time while all members exchange messages.
    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 50 {
            self.now += Duration::from_millis(50);
            for node in NODES {
                if self.cores[&node].next_deadline().is_some_and(|due| due <= self.now) {
                    self.handle(node, Input::Tick);
                }
            }
            self.deliver_all(&NODES);
        }
    }

    fn keys(&self, node: u64) -> u64 {
        self.cores[&node].data().state().live_keys()
    }
}

/// The entry does not name all deleted keys.
#[test]
fn a_request_deletes_more_keys_than_an_entry_can_name() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.put_large(1, 24, 0);
    cluster.handle(1, Input::Client(DEFAULT.into(), Token(99), delete_all().into()));
    cluster.pass(200);
    let Some(Ok(Response::DeleteRange(response))) = cluster.replies.get(&99) else {
        panic!("{:?}", cluster.replies.get(&99));
    };
    assert_eq!(response.deleted, 24);
    assert!(NODES.iter().all(|&node| cluster.keys(node) == 0));
}

#[test]
fn a_lease_with_more_keys_than_an_entry_holds_expires_despite_a_new_leader() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.grant(1, 2);
    cluster.put_large(1, 24, 7);
    cluster.pass(1950);
    assert_eq!(cluster.keys(1), 24);
    cluster.now += Duration::from_millis(50);
    // The first leader proposes the revocation, which is lost with its leadership.
    cluster.handle(1, Input::Tick);
    assert_eq!(cluster.cores[&1].data().in_flight(), 1);
    cluster.frames.clear();
    cluster.elect(2, &[2, 3]);
    for _ in 0..100 {
        cluster.now += Duration::from_millis(50);
        cluster.handle(2, Input::Tick);
        cluster.deliver_all(&[2, 3]);
        assert!([0, 24].contains(&cluster.keys(2)), "all keys are deleted at one revision");
    }
    assert_eq!(cluster.keys(3), 0);
    assert_eq!(keyspace::leases(&cluster.cores[&3].data().view()), Ok(vec![]));
}

/// A follower forwards a transaction whose write batch has almost the maximum size.
#[test]
fn a_forwarded_request_can_cause_an_entry_of_the_maximum_size() {
    let limits = keyspace::Limits { max_request_bytes: 15 << 20, ..keyspace::Limits::default() };
    let write_batch_bytes_max = limits.write_batch_bytes_max;
    let mut cluster = Cluster::with_limits(&limits, Options::default().entry_bytes_max());
    cluster.elect(1, &NODES);
    let put = |key: &'static str, bytes| {
        let (value, ignore_value) = (vec![0; bytes].into(), bytes == 0);
        ep::PutRequest { key: key.into(), value, ignore_value, ..Default::default() }
    };
    let first = Request::Put(put("a", (2 << 20) - 90));
    cluster.handle(2, Input::Client(DEFAULT.into(), Token(1), first.into()));
    cluster.deliver_all(&NODES);
    let op = |put| ep::RequestOp { request: Some(ep::request_op::Request::RequestPut(put)) };
    let success = vec![op(put("a", 0)), op(put("b", 14 << 20))];
    let txn = Request::Txn(ep::TxnRequest { success, ..Default::default() });
    cluster.handle(2, Input::Client(DEFAULT.into(), Token(2), txn.into()));
    let forwards = cluster.take_frames(2, 1);
    for frame in forwards {
        cluster.step(1, Input::Frame(NodeId(2), frame));
    }
    let longest = cluster.written(1);
    assert!((write_batch_bytes_max - 50..=write_batch_bytes_max).contains(&longest), "{longest}");
    cluster.deliver_all(&NODES);
    assert!(matches!(cluster.replies.get(&2), Some(Ok(Response::Txn(_)))));
    assert!(NODES.iter().all(|&node| cluster.keys(node) == 2));
}

#[test]
fn payloads_that_exceed_the_limit_of_the_log_are_not_proposed() {
    let mut cluster = Cluster::with_limits(&keyspace::Limits::default(), 1000);
    cluster.elect(1, &NODES);
    cluster.grant(1, 10);
    let put = |key: &str, bytes: usize| {
        let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), vec![0; bytes].into());
        Request::Put(ep::PutRequest { key, value, lease: 7, ..Default::default() })
    };
    for (token, bytes) in [(0, 1), (1, 2000), (2, 1)] {
        cluster.step(1, Input::Client(DEFAULT.into(), Token(token), put("k", bytes).into()));
    }
    cluster.flush(1);
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&0)) && is_put(cluster.replies.get(&2)));
    assert_eq!(cluster.replies.get(&1), Some(&Err(Error::RequestTooLarge)));
    // The revocation of a lease with too many keys fails, and is retried after a pause. The member continues.
    for token in 3..30 {
        cluster.handle(
            1,
            Input::Client(DEFAULT.into(), Token(token), put(&format!("{token:040}"), 1).into()),
        );
        cluster.deliver_all(&NODES);
    }
    cluster.pass(11_000);
    assert_eq!(cluster.keys(1), 28);
    assert!(cluster.cores[&1].next_deadline().unwrap() > cluster.now);
    cluster.handle(1, Input::Client(DEFAULT.into(), Token(40), put("other", 1).into()));
    cluster.deliver_all(&NODES);
    assert!(is_put(cluster.replies.get(&40)));
}

/// The driver steps the core as soon as its deadline has passed. A deadline in the past would keep it busy.
#[test]
fn the_end_of_a_lease_waits_while_too_many_proposals_are_in_flight() {
    let limits = keyspace::Limits { max_proposals_in_flight: 3, ..keyspace::Limits::default() };
    let mut cluster = Cluster::with_limits(&limits, Options::default().entry_bytes_max());
    cluster.elect(1, &NODES);
    cluster.grant(1, 2);
    cluster.pass(1950);
    for token in 0..3 {
        cluster.put(1, token, "k");
    }
    cluster.now += Duration::from_millis(50);
    cluster.handle(1, Input::Tick);
    let deadline = cluster.cores[&1].next_deadline().unwrap();
    assert!(deadline > cluster.now, "{deadline:?} at {:?}", cluster.now);
    cluster.deliver_all(&NODES);
    assert_eq!(cluster.cores[&1].next_deadline(), Some(cluster.now), "it does not continue");
    cluster.handle(1, Input::Tick);
    cluster.deliver_all(&NODES);
    assert_eq!(keyspace::leases(&cluster.cores[&2].data().view()), Ok(vec![]));
}
