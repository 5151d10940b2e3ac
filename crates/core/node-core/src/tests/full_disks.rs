//! Full disks of a leader, of followers, and of all members.

use proto::etcdserverpb::request_op::Request as Op;

use super::*;

impl Cluster {
    /// A cluster that node 1 leads. The disks of these nodes are full, and the others know it.
    fn with_full_disks(nodes: &[u64]) -> Cluster {
        let mut cluster = Cluster::new();
        cluster.elect(1, &NODES);
        for &node in nodes {
            cluster.measure(node, 0);
        }
        cluster
    }

    /// A node measures its free space, and then the leader sends a heartbeat, whose responses report full disks.
    fn measure(&mut self, node: u64, free_bytes: u64) {
        self.handle(node, disk_with(free_bytes));
        self.deliver_all(&NODES);
        self.now += Duration::from_millis(500);
        for node in NODES {
            self.handle(node, Input::Tick);
        }
        self.deliver_all(&NODES);
    }

    /// The disk of a node has no space for its running task.
    fn refuse_job(&mut self, node: u64) {
        let task = self.jobs.remove(&node).unwrap();
        self.handle(node, Input::StateFull(task, "no space".to_owned()));
    }

    /// Puts a key at each node, and returns the replies.
    fn put_everywhere(&mut self) -> Vec<Option<Result<(), Error>>> {
        self.replies.clear();
        for node in NODES {
            self.put(node, node, "k");
        }
        self.deliver_all(&NODES);
        self.now += Duration::from_millis(500);
        for node in NODES {
            self.handle(node, Input::Tick);
        }
        self.deliver_all(&NODES);
        NODES.iter().map(|token| self.replies.remove(token).map(|reply| reply.map(drop))).collect()
    }

    fn leader(&self) -> Option<u64> {
        NODES.into_iter().find(|node| self.cores[node].status().serving)
    }

    fn full_disk(&self, node: u64) -> Option<FullDisk> {
        self.cores[&node].status().full_disk
    }
}

const ACCEPTED: [Option<Result<(), Error>>; 3] = [const { Some(Ok(())) }; 3];
const REFUSED: [Option<Result<(), Error>>; 3] = [const { Some(Err(Error::NoSpace)) }; 3];

#[test]
fn one_full_follower_does_not_stop_writes() {
    let mut cluster = Cluster::with_full_disks(&[3]);
    assert_eq!(cluster.put_everywhere(), ACCEPTED);
    assert_eq!((cluster.leader(), cluster.full_disk(1)), (Some(1), None));
    assert_eq!(cluster.full_disk(3), Some(FullDisk::Log));
}

/// The leader waits with the requests that arrive during the transfer, so none is refused.
#[test]
fn a_full_leader_transfers_its_leadership_and_refuses_no_write() {
    let mut cluster = Cluster::with_full_disks(&[]);
    cluster.step(1, disk_with(0));
    assert_eq!(cluster.put_everywhere(), ACCEPTED);
    assert_ne!(cluster.leader(), Some(1));
}

#[test]
fn the_successor_of_a_full_leader_has_free_space() {
    for (full, free) in [(2, 3), (3, 2)] {
        let cluster = Cluster::with_full_disks(&[full, 1]);
        assert_eq!(cluster.leader(), Some(free));
    }
}

/// If the full member wins an election, it transfers its leadership before it evaluates a write.
#[test]
fn a_full_member_does_not_refuse_writes_after_its_election() {
    let mut cluster = Cluster::new();
    cluster.handle(2, disk_with(0));
    cluster.put(2, 7, "waits for a leader");
    cluster.now += Duration::from_secs(3);
    for _ in 0..3 {
        cluster.handle(2, Input::Tick);
        cluster.deliver_all(&NODES);
        cluster.now += Duration::from_secs(1);
    }
    assert!(is_put(cluster.replies.get(&7)), "{:?}", cluster.replies.get(&7));
    assert_ne!(cluster.leader(), Some(2));
}

/// Deletions use the reserve. They free space, and then writes continue without any command.
#[test]
fn full_members_refuse_only_what_needs_space() {
    let mut cluster = Cluster::with_full_disks(&[2, 3, 1]);
    assert_eq!(cluster.put_everywhere(), REFUSED);
    let delete = ep::DeleteRangeRequest { key: Bytes::from_static(b"k"), ..Default::default() };
    let op = ep::RequestOp { request: Some(Op::RequestDeleteRange(delete)) };
    let txn = ep::TxnRequest { success: vec![op], ..Default::default() };
    cluster.handle(1, Input::Client(DEFAULT.into(), Token(9), Request::Txn(txn).into()));
    cluster.deliver_all(&NODES);
    assert!(matches!(cluster.replies.get(&9), Some(Ok(_))), "{:?}", cluster.replies.get(&9));
    for node in NODES {
        cluster.measure(node, 2 * DISK_RESERVE_BYTES);
    }
    assert_eq!(cluster.put_everywhere(), ACCEPTED);
}

/// Without a refusal, the full members would use up their reserve. Then no quorum could write, not even deletions.
#[test]
fn writes_need_a_quorum_with_free_space() {
    let mut cluster = Cluster::with_full_disks(&[2, 3]);
    assert_eq!(cluster.put_everywhere(), REFUSED);
    assert_eq!((cluster.leader(), cluster.full_disk(1)), (Some(1), Some(FullDisk::Peers)));
    cluster.measure(3, 2 * DISK_RESERVE_BYTES);
    assert_eq!(cluster.put_everywhere(), ACCEPTED);
    assert_eq!(cluster.full_disk(1), None);
}

/// Free space close to the reserve does not change the decision with each measurement.
#[test]
fn a_disk_stays_full_until_there_is_clearly_more_space() {
    let mut cluster = Cluster::with_full_disks(&[]);
    let mut is_full = |free_bytes| {
        cluster.handle(3, disk_with(free_bytes));
        cluster.full_disk(3).is_some()
    };
    let measured = [1, -1, 1, 10, 31, 33, 1]
        .map(|more_mib: i64| is_full(DISK_RESERVE_BYTES.saturating_add_signed(more_mib << 20)));
    assert_eq!(measured, [false, true, true, true, true, false, false]);
}

#[test]
fn a_disk_is_full_while_a_memtable_flush_does_not_fit() {
    let mut cluster = Cluster::with_full_disks(&[]);
    cluster.handle(3, Input::Persist(Token(900)));
    cluster.refuse_job(3);
    cluster.handle(3, disk_with(2 * DISK_RESERVE_BYTES));
    assert_eq!(cluster.full_disk(3), Some(FullDisk::State));
    assert!(cluster.run_jobs(3).is_empty(), "the next attempt waits");
    cluster.measure(3, 2 * DISK_RESERVE_BYTES);
    cluster.run_jobs(3);
    assert_eq!(cluster.full_disk(3), None);
}

/// The flushes of these nodes do not fit, and deletions have made their memtables far too large.
fn with_full_memtables(nodes: &[u64]) -> Cluster {
    let mut cluster = Cluster::with_full_disks(&[]);
    for token in 0..40 {
        cluster.put(1, token, "k");
        cluster.deliver_all(&NODES);
        for &node in nodes.iter().filter(|_| token == 0) {
            cluster.handle(node, Input::Persist(Token(900)));
        }
    }
    for &node in nodes {
        cluster.refuse_job(node);
        let core = cluster.cores.get_mut(&node).unwrap();
        let limits = &mut core.shared.config.memtable_flushes;
        (limits.bytes_max, limits.memtable_bytes_max) = (1, 4);
    }
    cluster.measure(1, u64::MAX);
    let delete = ep::DeleteRangeRequest { key: "k".into(), ..Default::default() };
    cluster
        .handle(1, Input::Client(DEFAULT.into(), Token(100), Request::DeleteRange(delete).into()));
    cluster.deliver_all(&NODES);
    assert!(nodes.iter().all(|node| cluster.cores[node].shared.throttle.is_far_above_limit(0)));
    let compact = ep::CompactionRequest { revision: 42, ..Default::default() };
    cluster.handle(1, Input::Client(DEFAULT.into(), Token(101), Request::Compact(compact).into()));
    cluster.deliver_all(&NODES);
    cluster
}

#[test]
fn a_compaction_reaches_members_whose_memtable_flushes_wait_for_it() {
    let cluster = with_full_memtables(&NODES);
    for core in cluster.cores.values() {
        assert_eq!(core.data().state().compacted().0, 42);
        assert!(!core.status().turns_clients_away);
    }
}

#[test]
fn a_single_member_whose_memtable_flush_does_not_fit_falls_behind_and_turns_clients_away() {
    let cluster = with_full_memtables(&[3]);
    let compacted = NODES.map(|node| cluster.cores[&node].data().state().compacted().0);
    assert_eq!(compacted, [42, 42, 0]);
    assert!(cluster.cores[&3].status().turns_clients_away);
}
