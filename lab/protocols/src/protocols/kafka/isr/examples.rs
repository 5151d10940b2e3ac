//! Hand-written runs. Every message takes one millisecond, so that links can be cut and processes crashed between two
//! known messages. n0 leads epoch 1, starting at 2 ms.

use crate::facade::Run;
use crate::process::NodeId;
use crate::script::{Act, Action, End, Map, Network, Script, When};

const N0: NodeId = NodeId(0);
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);

fn by_hand(n: usize, network: Network, acts: &[(u64, Action)], end_ms: u64) -> Run {
    let act = |(us, what): &(u64, Action)| Act { when: When::Us(*us), what: what.clone() };
    let end = End { events: 20_000, at_us: end_ms * 1_000 };
    let acts = acts.iter().map(act).collect();
    Run::by_hand("isr", n, Script { network, acts, end, calm_from_us: None })
}

fn write(node: NodeId, value: u64) -> Action {
    Action::Client { node, op: "write".to_owned(), args: vec![value] }
}

/// KIP-101, scenario 1, and its consequences.
pub(super) fn watermark_is_no_truncation_point() -> Run {
    let acts = [
        (10_000, write(N0, 1)),
        // v2 is on both brokers and acknowledged at 22 ms. The high watermark that includes it is still on its way to
        // n1.
        (20_000, write(N0, 2)),
        (22_500, Action::Restart(N1)),
        // At 24.5 ms, n1 learns which broker it follows. Its next request gets no response.
        (25_000, Action::Crash(N0)),
        // n1 is the leader. n0 restarts, and its high watermark includes v2.
        (180_000, write(N1, 3)),
        (200_000, Action::Restart(N0)),
        (300_000, write(N1, 4)),
    ];
    by_hand(2, Network::lockstep(), &acts, 400)
}

/// KIP-101, scenario 2.
pub(super) fn power_failure() -> Run {
    let acts = [
        // This restart makes n1 flush at 80 and 130 ms. n0 flushes at 50 and 100 ms.
        (30_000, Action::Restart(N1)),
        (40_000, write(N0, 1)),
        // v2 is in both logs, but only on the disk of n0.
        (90_000, write(N0, 2)),
        (110_000, Action::Crash(N0)),
        (110_000, Action::Crash(N1)),
        // n1 restarts first and is elected, because it is in the ISR. v2 is lost, and this cannot be avoided.
        (120_000, Action::Restart(N1)),
        (250_000, write(N1, 3)),
        (260_000, Action::Restart(N0)),
        (350_000, write(N1, 4)),
    ];
    let run = by_hand(2, Network::lockstep(), &acts, 450);
    run.with_variant("power-failure").watching("one-lineage")
}

/// KIP-279: each log has an epoch that the other one does not have.
pub(super) fn two_fast_failovers() -> Run {
    let acts = [
        (10_000, write(N0, 1)),
        (20_000, Action::Split(vec![N0, N2])),
        (20_000, Action::Mend { from: N1, to: N2 }),
        (20_000, Action::Mend { from: N2, to: N1 }),
        // Only n0 has v2, of epoch 1. n0 restarts, and n1 leads epoch 2.
        (21_000, write(N0, 2)),
        (25_000, Action::Restart(N0)),
        // Only n1 has v3, of epoch 2. n1 restarts, and n0 leads epoch 3.
        (28_000, write(N1, 3)),
        (30_000, Action::Restart(N1)),
        (34_000, write(N0, 4)),
        (40_000, Action::Heal),
    ];
    by_hand(2, Network::lockstep(), &acts, 200)
}

pub(super) fn min_insync() -> Run {
    let acts = [
        (10_000, Action::Crash(N1)),
        (10_000, Action::Crash(N2)),
        // n1 and n2 are still in the ISR. So the value is appended, but cannot be acknowledged.
        (50_000, write(N0, 1)),
        (250_000, write(N0, 2)),
        (300_000, Action::Restart(N1)),
        (400_000, write(N0, 3)),
    ];
    by_hand(3, Network::lockstep(), &acts, 500).with("min_insync", 2)
}

pub(super) fn unclean_election() -> Run {
    let acts = [
        (10_000, Action::Crash(N1)),
        // Only n0 is in sync, which is enough with min_insync=1.
        (200_000, write(N0, 1)),
        (210_000, Action::Crash(N0)),
        (250_000, Action::Restart(N1)),
        (600_000, Action::Restart(N0)),
    ];
    by_hand(2, Network::lockstep(), &acts, 800)
}

pub(super) fn slowest_in_sync() -> Run {
    let acts = [
        (50_000, write(N0, 1)),
        (100_000, Action::Crash(N2)),
        (110_000, write(N0, 2)),
        (300_000, write(N0, 3)),
    ];
    // The round trip between n2 and the others takes 20 ms. The controller is next to n0.
    let far = vec![vec![0, 0, 20, 0], vec![0, 0, 20, 0], vec![20, 20, 0, 20], vec![0, 0, 20, 0]];
    let network = Network { map: Map::RoundTripsMs(far), ..Network::lockstep() };
    by_hand(3, network, &acts, 400)
}
