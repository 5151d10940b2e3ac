//! Hand-written runs. Every message takes one millisecond, so that links can be cut between two known messages.

use crate::facade::Run;
use crate::process::NodeId;
use crate::script::{Act, Action, End, Network, Script, When};

const A: u64 = 1;
const B: u64 = 2;
const C: u64 = 3;
const D: u64 = 5;

fn by_hand(n: usize, acts: Vec<Act>, end_ms: u64) -> Run {
    let end = End { events: 20_000, at_us: end_ms * 1000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    Run::by_hand("multi-paxos", n, script)
}

/// Declares that there are no more faults after this time.
fn calm_from(ms: u64, run: Run) -> Run {
    let script = Script { calm_from_us: Some(ms * 1000), ..run.script };
    Run { script, ..run }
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

/// Lets the election timeout of a replica run out.
fn expire(node: usize) -> Action {
    Action::Expire(NodeId(node))
}

fn at_us(us: u64, what: Action) -> Act {
    Act { when: When::Us(us), what }
}

pub(super) fn steady_state() -> Run {
    let mut acts = vec![at_us(1_000, expire(0))];
    acts.extend((1..=10).map(|nth| at_us(10_000 + 3_000 * nth, write(0, nth))));
    by_hand(3, acts, 60)
}

pub(super) fn fill_a_gap() -> Run {
    let run = by_hand(
        3,
        vec![
            at_us(1_000, expire(0)),
            // A in slot 1: chosen, and applied by all replicas at the next heartbeat.
            at_us(5_000, write(0, A)),
            // B in slot 2: accepted only by n0.
            at_us(20_000, split(&[0])),
            at_us(20_000, write(0, B)),
            // C in slot 3: accepted by n0 and n1, so it is chosen.
            at_us(22_000, Action::Mend { from: NodeId(0), to: NodeId(1) }),
            at_us(22_000, Action::Mend { from: NodeId(1), to: NodeId(0) }),
            at_us(22_000, write(0, C)),
            at_us(25_000, Action::Crash(NodeId(0))),
            at_us(26_000, Action::Heal),
            at_us(26_000, expire(1)),
            at_us(50_000, Action::Restart(NodeId(0))),
        ],
        150,
    );
    calm_from(50, run)
}

pub(super) fn highest_not_commonest() -> Run {
    by_hand(
        5,
        vec![
            // A in ballot 1.0: promised by n0, n1 and n2, but accepted only by n0 and n1.
            at_us(0, split(&[0, 1, 2])),
            at_us(0, write(0, A)),
            at_us(1_000, expire(0)),
            at_us(3_000, cut(0, 2)),
            // B in ballot 1.4: chosen by n2, n3 and n4.
            at_us(10_000, Action::Heal),
            at_us(10_000, split(&[2, 3, 4])),
            at_us(10_000, write(4, B)),
            at_us(10_500, expire(4)),
            at_us(14_000, Action::Crash(NodeId(4))),
            // n0 begins a new ballot with n0, n1 and n2.
            at_us(15_000, Action::Crash(NodeId(0))),
            at_us(15_000, Action::Restart(NodeId(0))),
            at_us(15_000, Action::Heal),
            at_us(15_000, split(&[0, 1, 2])),
            at_us(15_500, expire(0)),
        ],
        40,
    )
}

pub(super) fn lagging_replica() -> Run {
    let mut acts = vec![at_us(1_000, expire(0)), at_us(5_000, split(&[2]))];
    acts.extend((1..=6).map(|nth| at_us(5_000 + 3_000 * nth, write(0, nth))));
    acts.push(at_us(40_000, Action::Heal));
    calm_from(50, by_hand(3, acts, 100))
}

pub(super) fn candidate_lags() -> Run {
    let mut acts = vec![at_us(1_000, expire(0)), at_us(5_000, split(&[2]))];
    acts.extend((1..=4).map(|nth| at_us(5_000 + 3_000 * nth, write(0, nth))));
    acts.extend([
        // By this heartbeat, n1 has learned that all four are chosen.
        at_us(34_500, Action::Crash(NodeId(0))),
        at_us(35_000, Action::Heal),
        at_us(35_000, write(2, D)),
        at_us(35_500, expire(2)),
        at_us(60_000, Action::Restart(NodeId(0))),
    ]);
    calm_from(60, by_hand(3, acts, 150))
}
