//! Hand-written runs. Every message takes one millisecond, so that links can be cut between two known messages.

use crate::facade::Run;
use crate::process::NodeId;
use crate::script::{Act, Action, End, Network, Script};

const A: u64 = 1;
const B: u64 = 2;
const C: u64 = 3;

fn by_hand(n: usize, acts: Vec<Act>, end_ms: u64) -> Run {
    let end = End { events: 20_000, at_us: end_ms * 1000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    Run::by_hand("paxos", n, script)
}

fn write(node: usize, value: u64) -> Action {
    Action::Client { node: NodeId(node), op: "write".to_owned(), args: vec![value] }
}

fn split(some: &[usize]) -> Action {
    Action::Split(some.iter().copied().map(NodeId).collect())
}

fn cut(from: usize, to: usize) -> Action {
    Action::Cut { from: NodeId(from), to: NodeId(to) }
}

fn at_us(us: u64, what: Action) -> Act {
    Act { when: crate::script::When::Us(us), what }
}

pub(super) fn highest_not_commonest() -> Run {
    by_hand(
        5,
        vec![
            // A in ballot 1.0: promised by n0, n1 and n2, but accepted only by n0 and n1.
            at_us(0, split(&[0, 1, 2])),
            at_us(0, write(0, A)),
            at_us(2_500, cut(0, 2)),
            // B in ballot 1.4: chosen by n2, n3 and n4.
            at_us(10_000, Action::Heal),
            at_us(10_000, split(&[2, 3, 4])),
            at_us(10_000, write(4, B)),
            // n0 tries again, with n1 and n2. n2 restarts, so it cannot tell n0 that B was chosen.
            at_us(20_000, Action::Heal),
            at_us(20_000, split(&[0, 1, 2])),
            at_us(20_000, Action::Crash(NodeId(2))),
            at_us(20_000, Action::Restart(NodeId(2))),
            at_us(20_500, Action::Expire(NodeId(0))),
        ],
        40,
    )
}

pub(super) fn minority_comes_back() -> Run {
    by_hand(
        3,
        vec![
            // A in ballot 1.0: promised by all, but accepted only by n0, which then crashes.
            at_us(0, write(0, A)),
            at_us(1_500, cut(0, 1)),
            at_us(1_500, cut(0, 2)),
            at_us(10_000, Action::Crash(NodeId(0))),
            // n0 restarts and n2 crashes, so that n1 receives A from n0.
            at_us(20_000, Action::Heal),
            at_us(20_000, Action::Restart(NodeId(0))),
            at_us(20_000, Action::Crash(NodeId(2))),
            at_us(21_000, write(1, B)),
        ],
        40,
    )
}

pub(super) fn mixed_ballots() -> Run {
    by_hand(
        3,
        vec![
            at_us(0, cut(0, 2)),
            at_us(0, cut(2, 0)),
            // A in 1.0: promised by n0 and n1. Before n1 accepts it, n1 promises 1.2.
            at_us(0, write(0, A)),
            at_us(1_000, write(2, B)),
            // n0 does not receive the rejection from n1.
            at_us(3_500, cut(1, 0)),
            at_us(9_000, Action::Mend { from: NodeId(1), to: NodeId(0) }),
            // n0 restarts as an acceptor that proposes nothing.
            at_us(9_000, Action::Restart(NodeId(0))),
            // B in 1.2: accepted only by n2.
            at_us(2_500, cut(2, 1)),
            at_us(5_000, cut(1, 2)),
            // n1 receives A from n0 and proposes it in 2.1. Only n1 accepts it.
            at_us(10_000, write(1, C)),
            at_us(11_500, cut(1, 0)),
            // n0 has accepted A in 1.0, and n1 in 2.1. Now n2 gets a promise from n0. B in 1.2 is higher than A in 1.0.
            at_us(20_000, Action::Heal),
            at_us(20_000, split(&[1])),
            at_us(20_500, Action::Expire(NodeId(2))),
        ],
        40,
    )
}

pub(super) fn duel() -> Run {
    let acts = vec![at_us(0, write(0, A)), at_us(1_000, write(2, B))];
    by_hand(3, acts, 2_000).with("patience_ms", 0)
}

pub(super) fn leader_ends_it() -> Run {
    duel().with("leader", 1)
}
