//! Prepared runs. Every message takes one millisecond, so that a link can be cut between two known messages. The logs
//! begin after entry 1 of term 1.

use crate::facade::Run;
use crate::process::NodeId;
use crate::script::{Act, Action, End, Network, Script, When};

fn at_us(us: u64, what: Action) -> Act {
    Act { when: When::Us(us), what }
}

fn cut(from: usize, to: usize) -> Action {
    Action::Cut { from: NodeId(from), to: NodeId(to) }
}

/// Raft as in the paper: no pre-vote, no check-quorum, one entry per message, and writes that take no time.
fn plain(n: usize, acts: Vec<Act>, end_ms: u64) -> Run {
    let end = End { events: 20_000, at_us: end_ms * 1000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    Run::by_hand("raft", n, script)
        .with("pre_vote", 0)
        .with("check_quorum", 0)
        .with("one_by_one", 1)
        .with("write_us", 0)
}

/// Raft with the store's settings, on a network without faults.
fn calm(n: usize, acts: Vec<Act>, end_ms: u64) -> Run {
    let end = End { events: 20_000, at_us: end_ms * 1000 };
    Run::by_hand("raft", n, Script { network: Network::calm(), acts, end, calm_from_us: None })
}

fn write(node: usize, value: u64) -> Action {
    Action::Client { node: NodeId(node), op: "write".to_owned(), args: vec![value] }
}

pub(super) fn election() -> Run {
    let acts = vec![
        Act::at_ms(1, Action::Expire(NodeId(0))),
        Act::at_ms(30, write(0, 1)),
        Act::at_ms(60, Action::Crash(NodeId(0))),
        Act::at_ms(400, Action::Restart(NodeId(0))),
    ];
    calm(5, acts, 500)
}

pub(super) fn replication() -> Run {
    let mut acts = vec![
        Act::at_ms(1, Action::Expire(NodeId(0))),
        Act::at_ms(20, Action::Split(vec![NodeId(2)])),
    ];
    acts.extend((1..=4).map(|nth| Act::at_ms(20 + 10 * nth, write(0, nth))));
    acts.push(Act::at_ms(90, Action::Heal));
    calm(3, acts, 200)
}

pub(super) fn figure_8() -> Run {
    let (n0, n4) = (NodeId(0), NodeId(4));
    let mut acts = vec![
        // (a) n0 leads term 2. Only n1 receives its entry 2@2.
        at_us(1_000, Action::Expire(n0)),
        at_us(2_500, cut(0, 2)),
        at_us(2_500, cut(0, 3)),
        at_us(2_500, cut(0, 4)),
        at_us(10_000, Action::Crash(n0)),
        // (b) n2 and n3 elect n4 in term 3. No other server receives its entry 2@3.
        at_us(11_000, Action::Expire(n4)),
    ];
    acts.extend((1..4).map(|to| at_us(12_500, cut(4, to))));
    acts.extend([
        at_us(20_000, Action::Crash(n4)),
        // (c) n0 wins term 4 at the second attempt, and sends 2@2 to n2. Now a majority has it.
        at_us(20_000, Action::Heal),
        at_us(20_000, Action::Restart(n0)),
        at_us(21_000, Action::Expire(n0)),
        at_us(25_000, Action::Expire(n0)),
        at_us(27_500, cut(0, 3)),
        at_us(31_500, cut(0, 2)),
        at_us(31_500, cut(0, 1)),
        // (d) n2 and n3 elect n4 in term 5, at the second attempt. It overwrites 2@2 with 2@3.
        at_us(40_000, Action::Crash(n0)),
        at_us(40_000, Action::Heal),
        at_us(40_000, Action::Restart(n4)),
        at_us(41_000, Action::Expire(n4)),
        at_us(45_000, Action::Expire(n4)),
    ]);
    // With the mistake, the run must not end when the leader counts replicas, but when the committed entry is lost.
    plain(5, acts, 80).watching("leader-completeness")
}

/// D. Ongaro, *bug in single-server membership changes*, raft-dev, 2015. The steps differ from his, because this Raft
/// uses a new membership when the change is committed and not when it is appended.
pub(super) fn change_too_soon() -> Run {
    let (n0, n1, n2) = (NodeId(0), NodeId(1), NodeId(2));
    let client = |node, op: &str, arg| Action::Client { node, op: op.to_owned(), args: vec![arg] };
    let acts = vec![
        // n0 leads term 2. Only n1 receives its change 3@2, which removes n4.
        at_us(1_000, Action::Expire(n0)),
        at_us(9_000, cut(0, 2)),
        at_us(9_000, cut(0, 3)),
        at_us(9_000, cut(0, 4)),
        at_us(10_000, client(n0, "remove", 4)),
        // n1 leads term 3. A client requests another change before n1's own entry 4@3 is committed.
        at_us(15_000, Action::Heal),
        at_us(16_000, Action::Expire(n1)),
        at_us(17_500, cut(1, 3)),
        at_us(17_500, cut(1, 4)),
        at_us(18_500, client(n1, "remove", 3)),
        // n0, n1 and n2 have both changes: a majority of five. n2 does not learn that they are committed.
        at_us(21_500, cut(1, 2)),
        // For n0 and n1 the members are now n0, n1 and n2. The two of them commit a value.
        at_us(25_000, client(n1, "write", 7)),
        // For n2 there are still five members. n3 and n4 elect it, and none of the three has the value.
        at_us(29_000, Action::Split(vec![n0, n1])),
        at_us(30_000, Action::Expire(n2)),
    ];
    plain(5, acts, 60).with("one_by_one", 0)
}
