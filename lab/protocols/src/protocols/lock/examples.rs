//! Hand-written runs. Every message takes one millisecond.

use crate::facade::Run;
use crate::process::NodeId;
use crate::script::{Act, Action, End, Network, Script};

fn by_hand(acts: Vec<Act>) -> Run {
    let end = End { events: 20_000, at_us: 500_000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    Run::by_hand("lock", 4, script)
}

fn write(node: usize, value: u64) -> Action {
    Action::Client { node: NodeId(node), op: "write".to_owned(), args: vec![value] }
}

fn at_us(us: u64, what: Action) -> Act {
    Act { when: crate::script::When::Us(us), what }
}

pub(super) fn paused_holder() -> Run {
    by_hand(vec![
        // Acquire, Granted and Read have arrived. n2 is paused when the contents arrive.
        at_us(0, write(2, 1)),
        at_us(3_500, Action::Pause(NodeId(2))),
        at_us(10_000, write(3, 10)),
        // n2's lease ended at 61 ms, and n3 finished at 66 ms.
        at_us(100_000, Action::Resume(NodeId(2))),
    ])
}

pub(super) fn late_write() -> Run {
    let slow = Network { delay_us_min: 80_000, delay_us_max: 80_000, ..Network::lockstep() };
    by_hand(vec![
        at_us(0, write(2, 1)),
        // n2 sends its write at 4 ms, while messages are slow.
        at_us(3_500, Action::Network(slow)),
        at_us(4_500, Action::Network(Network::lockstep())),
        at_us(10_000, write(3, 10)),
    ])
}
