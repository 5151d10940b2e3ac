//! What clusters without faults cost, and how long their clients wait. `cargo xtask sim costs` prints the counts.

use std::time::Duration;

use broken::Search;
use sim::cluster::scale::{CalmCluster, Costs};

/// The frames, Raft messages and syncs for an idle second, a lone put, and a put under load. Each limit is about a tenth above its
/// count, because the counts change a little with the order of events. Lower it when a count falls.
fn assert_costs_within(nodes: u64, limits: [[f64; 3]; 3]) {
    let mut cluster = CalmCluster::start(nodes, nodes).unwrap();
    let found = [cluster.idle(), cluster.lone_put(), cluster.busy_put()].map(Result::unwrap);
    for (Costs { frames, raft_messages, syncs }, limits) in found.into_iter().zip(limits) {
        let is_within = frames <= limits[0] && raft_messages <= limits[1] && syncs <= limits[2];
        assert!(is_within, "{nodes} nodes exceed {limits:?}: {found:#?}");
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_costs_of_3_and_9_nodes_do_not_grow() {
    assert_costs_within(3, [[66.0, 1.0, 33.0], [11.0, 13.5, 6.7], [0.40, 1.0, 0.22]]);
    assert_costs_within(9, [[790.0, 1.0, 99.0], [19.7, 17.0, 9.4], [1.9, 1.41, 0.33]]);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn the_costs_of_27_nodes_do_not_grow() {
    assert_costs_within(27, [[4700.0, 1.0, 297.0], [41.7, 26.6, 14.5], [2.93, 1.34, 0.32]]);
}

#[test]
#[ignore = "night: takes a minute"]
fn the_costs_of_50_nodes_do_not_grow() {
    assert_costs_within(50, [[10_700.0, 1.0, 550.0], [71.4, 38.2, 19.9], [3.25, 1.28, 0.31]]);
}

/// A notice is held for up to 20 ms. Without that, no request takes half as long.
fn check_latencies(nodes: u64, ranges: u64) -> Result<(), String> {
    let longest = CalmCluster::start(nodes, ranges).unwrap().latencies().unwrap();
    if longest.put.max(longest.get).max(longest.event) < Duration::from_millis(8) {
        Ok(())
    } else {
        Err(format!("a client has waited for a held notice: {longest:?}"))
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_put_get_or_watch_waits_for_a_held_notice() {
    check_latencies(3, 1).unwrap();
    check_latencies(9, 9).unwrap();
}

/// Most of these nodes exchange no heartbeats with the one that fails.
fn check_failure_detection() -> Result<(), String> {
    let took = CalmCluster::start(12, 1).unwrap().time_to_notice_a_failure().unwrap();
    if took < Duration::from_millis(3200) {
        Ok(())
    } else {
        Err(format!("a distant node has noticed a failure after {took:?}"))
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn distant_nodes_soon_notice_a_failure() {
    check_failure_detection().unwrap();
}

mod every_variant_is_caught {
    use super::*;

    #[test]
    #[ignore = "night: searches for seeds"]
    fn clients_and_nodes_that_wait_too_long() {
        let mut search = Search::new("calm cluster");
        for name in ["ReadWaitsForNotice", "WatchWaitsForNotice"] {
            search.variant(name, None, 0..=0, |_| check_latencies(3, 1));
        }
        search.variant("IgnoresReportsOnDistantPeers", None, 0..=0, |_| check_failure_detection());
        search.end();
    }
}

/// The waits of concurrent puts overlap, and no put waits twice.
#[test]
#[ignore = "ci: slow without optimization"]
fn commit_wait_adds_at_most_twice_the_clock_error() {
    let error = Duration::from_millis(7);
    let intervals = [20_130, 1_130, 230].map(Duration::from_micros);
    for ranges in [1, 3] {
        let mut cluster = CalmCluster::start(3, ranges).unwrap();
        let before = intervals.map(|interval| cluster.mean_put(interval).unwrap());
        cluster.use_commit_wait(error).unwrap();
        let after = intervals.map(|interval| cluster.mean_put(interval).unwrap());
        println!("{ranges} ranges: {before:?} without commit-wait, {after:?} with it");
        assert!(after[0] <= before[0] + 2 * error);
        // Times are whole milliseconds, and a busy node collects the requests for one frame.
        for (before, after) in before.into_iter().zip(after) {
            assert!(2 * error < after && after <= before + 2 * error + Duration::from_millis(1));
        }
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn one_wrong_clock_stops_no_keyspace_with_commit_wait() {
    const YEAR_US: i64 = 365 * 86_400 * 1_000_000;
    let error = Duration::from_millis(7);
    let mut cluster = CalmCluster::start(3, 3).unwrap();
    cluster.use_commit_wait(error).unwrap();
    for offset_us in [30_000, -30_000, YEAR_US, -YEAR_US] {
        cluster.skew_clock_of_leader(offset_us).unwrap();
        let mean = cluster.mean_put(Duration::from_millis(1)).unwrap();
        assert!(mean < 5 * error, "{offset_us}: {mean:?}");
    }
}
