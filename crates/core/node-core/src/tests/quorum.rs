//! A member without a leader reports which members are missing.

use super::hung_disk::cluster_with_liveness;
use super::*;

const STEP: Duration = Duration::from_millis(20);

/// Lets these nodes run for one step.
pub(super) fn run_step(cluster: &mut Cluster, nodes: &[u64]) {
    cluster.now += STEP;
    for (from, to, frame) in std::mem::take(&mut cluster.frames) {
        if nodes.contains(&to) {
            cluster.step(to, Input::Frame(NodeId(from), frame));
        }
    }
    for &node in nodes {
        let deadline = cluster.cores[&node].next_deadline();
        if deadline.is_some_and(|deadline| deadline <= cluster.now) {
            cluster.step(node, Input::Tick);
        }
        cluster.flush(node);
    }
}

/// Lets these nodes run for `seconds`, while the others are stopped. Returns the new reports of node 1 with their
/// times.
pub(super) fn run(
    cluster: &mut Cluster,
    nodes: &[u64],
    seconds: u64,
) -> Vec<(Duration, QuorumReport)> {
    let end = cluster.now + Duration::from_secs(seconds);
    while cluster.now < end {
        run_step(cluster, nodes);
    }
    let reports = std::mem::take(&mut cluster.reports).into_iter();
    reports.filter(|(node, ..)| *node == 1).map(|(_, at, report)| (at, report)).collect()
}

#[test]
fn a_lost_quorum_is_reported_with_the_missing_members() {
    let mut cluster = cluster_with_liveness();
    cluster.begin();
    assert_eq!(run(&mut cluster, &NODES, 30), [], "an election is no reason for a report");

    let stopped = cluster.now;
    let reports = run(&mut cluster, &[1], 200);
    let seconds: Vec<u64> = reports.iter().map(|(at, _)| (*at - stopped).as_secs()).collect();
    assert!((10..=14).contains(&seconds[0]), "{seconds:?}");
    assert_eq!(seconds.len(), 8, "six in the first minute, then one per minute: {seconds:?}");
    let QuorumReport::NoLeader { has_quorum: false, missing, .. } = &reports[0].1 else {
        panic!("{reports:?}")
    };
    let names: Vec<&str> = missing.iter().map(|member| &member.name[..]).collect();
    assert_eq!(names, ["n2", "n3"]);
    for member in missing {
        let silent = member.silent.unwrap().as_secs();
        assert!((10..=14).contains(&silent), "{member}");
    }

    let reports = run(&mut cluster, &[1, 2], 30);
    let [(_, QuorumReport::LeaderIsBack { lasted, .. })] = &reports[..] else {
        panic!("{reports:?}")
    };
    assert!(lasted.as_secs() >= 190, "{lasted:?}");
}
