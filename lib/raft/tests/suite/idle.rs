//! Groups with occasional proposals. A node can have thousands of them, so they must send and keep little.

use std::time::Duration;

use crate::cluster::{Cluster, data};
use crate::replaced::fortified;

#[test]
fn a_leader_resends_a_lost_commit_index_only_after_an_election_timeout() {
    let mut cluster = fortified();
    for _ in 0..5 {
        cluster.propose(1, vec![data("x")]).expect("replica 1 leads");
        cluster.settle();
        cluster.pass(900);
        assert!(cluster.network.is_empty(), "the next append makes a heartbeat unnecessary");
    }
    cluster.propose(1, vec![data("last")]).expect("replica 1 leads");
    cluster.deliver(1, 3);
    cluster.sync(3);
    cluster.deliver(3, 1);
    cluster.settle_among(&[1, 2]);
    assert!(cluster.raft(3).committed() < cluster.raft(1).committed());
    assert_eq!(cluster.raft(1).next_deadline(), Some(cluster.now + Duration::from_secs(1)));
    cluster.pass(1000);
    cluster.settle();
    assert_eq!(cluster.raft(3).committed(), cluster.raft(1).committed());
    assert_eq!(cluster.raft(1).next_deadline(), None);
}

#[test]
fn entries_can_leave_the_memory_as_soon_as_all_peers_have_them() {
    let mut cluster = Cluster::with(3, |config| config.caches_for_elections = false);
    let has_entries = |cluster: &Cluster| [1, 2, 3].map(|n| cluster.raft(n).recent_bytes() > 0);
    cluster.elect(1);
    cluster.propose(1, vec![data("x")]).expect("replica 1 leads");
    cluster.settle_among(&[1, 2]);
    assert_eq!(has_entries(&cluster), [true, false, false]);
    for _ in 0..3 {
        cluster.pass(100);
        cluster.settle();
    }
    assert_eq!(cluster.raft(3).applied(), cluster.raft(1).applied());
    assert_eq!(has_entries(&cluster), [false; 3]);
}
