//! Hand-written runs. Every message takes one millisecond.

use super::process::{SHARES, Share};
use crate::facade::Run;
use crate::process::NodeId;
use crate::script::{Act, Action, End, Network, Script, When};

/// The lowest key that belongs to n0's slots.
fn key_of_n0() -> u64 {
    (1..).find(|&key| Share::of(key) == Share(0)).unwrap_or_default()
}

fn by_hand(acts: Vec<(u64, Action)>) -> Run {
    let act = |(ms, what)| Act { when: When::Us(ms * 1_000), what };
    let acts = acts.into_iter().map(act).collect();
    let end = End { events: 20_000, at_us: 1_000_000 };
    // The calm phase starts when all nodes have exchanged pings again.
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: Some(500_000) };
    Run::by_hand("gossip", 2 * SHARES, script)
}

fn write(value: u64) -> Action {
    Action::Client { node: NodeId(0), op: "write".to_owned(), args: vec![value] }
}

pub(super) fn acknowledged_and_lost() -> Run {
    let replica = NodeId(SHARES);
    by_hand(vec![
        (100, Action::Cut { from: NodeId(0), to: replica }),
        (101, write(key_of_n0())),
        (102, Action::Crash(NodeId(0))),
        (103, Action::Heal),
        (400, Action::Restart(NodeId(0))),
    ])
}

pub(super) fn minority() -> Run {
    by_hand(vec![
        (100, Action::Split(vec![NodeId(0)])),
        (120, write(key_of_n0())),
        (450, Action::Heal),
    ])
}

pub(super) fn failover() -> Run {
    by_hand(vec![
        (100, write(key_of_n0())),
        (120, Action::Crash(NodeId(0))),
        (400, Action::Restart(NodeId(0))),
    ])
}
