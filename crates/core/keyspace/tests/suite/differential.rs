//! Compares the state machine with a simple model of etcd. Both receive the same random requests, and all responses
//! must be equal. Meanwhile proposals are applied late, retracted, or lost with the leadership, and followers write
//! flushes and restart.

use crate::support::Leader;
use crate::support::cluster::{Cluster, Counts, Profile};
use crate::support::random::{self, Random};
use keyspace::Limits;

fn run(seeds: std::ops::Range<u64>, profile: &Profile) -> Counts {
    let mut total = Counts::default();
    for seed in seeds {
        // In some seeds, almost all requests are long-running ones.
        let rows_at_once = if seed % 3 == 0 { 2 } else { Limits::default().rows_at_once };
        let mut limits = Limits { rows_at_once, ..Limits::default() };
        // In others, most deletions do not name their keys, or a request may hardly read anything.
        match seed % 5 {
            0 | 1 => limits.write_batch_bytes_max = 1200,
            2 => limits.bytes_at_once = 3000,
            _ => {}
        }
        let mut cluster = Cluster::with(limits);
        cluster.run(seed, 250, profile);
        total.long += cluster.counts.long;
        total.answered += cluster.counts.answered;
        total.failed += cluster.counts.failed;
        total.proposed += cluster.counts.proposed;
        total.retracted += cluster.counts.retracted;
        total.lost += cluster.counts.lost;
        total.compacted += cluster.counts.compacted;
        total.flushes += cluster.counts.flushes;
        total.collections += cluster.counts.collections;
        total.restarts += cluster.counts.restarts;
    }
    assert!(total.answered > total.failed && total.failed > 1000, "{total:?}");
    assert!(total.proposed > 1000 && total.compacted > 100 && total.long > 500, "{total:?}");
    total
}

#[test]
#[ignore = "ci: slow without optimization"]
fn each_proposal_is_applied_immediately() {
    run(0..150, &Profile { in_flight_max: 0, failures: false });
}

#[test]
#[ignore = "ci: slow without optimization"]
fn several_proposals_are_in_flight() {
    run(1000..1150, &Profile { in_flight_max: 20, failures: false });
}

#[test]
#[ignore = "ci: slow without optimization"]
fn proposals_are_retracted_and_lost() {
    let total = run(2000..2150, &Profile { in_flight_max: 12, failures: true });
    assert!(total.retracted > 500 && total.lost > 100, "{total:?}");
    assert!(total.flushes > 500 && total.collections > 50, "{total:?}");
    assert!(total.restarts > 100, "{total:?}");
}

/// A read from a view gives the same response as the leader.
#[test]
fn reads_from_a_view_match_those_of_the_leader() {
    let limits = Limits::default();
    for seed in 3000..3040 {
        let mut random = Random::new(seed);
        let mut leader = Leader::new();
        for _ in 0..200 {
            let request = random::request(&mut random, leader.revision());
            let by_view = keyspace::read(&leader.machine.view(), &request, &limits);
            let by_leader = leader.request(request.clone());
            if request.route() != keyspace::Route::Leader {
                assert_eq!(by_view, by_leader, "seed {seed}: {request:?}");
            }
        }
    }
}
