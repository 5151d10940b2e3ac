//! Multi-Raft: splits and moves under faults.

use lab::facade::{Detail, Run};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::script::{Act, Action, End, Network, Script};

use crate::support::{clean, subject, variants_are_caught};

fn request(ms: u64, node: usize, op: &str, args: &[u64]) -> Act {
    Act::at_ms(ms, Action::Client { node: NodeId(node), op: op.to_owned(), args: args.to_vec() })
}

/// Runs four servers and a spare one. Returns the responses, and the last state of each server.
fn run(acts: Vec<Act>) -> (Vec<String>, Vec<String>) {
    let end = End { events: 20_000, at_us: 2_000_000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    let run = Run::by_hand("multi-raft", 4, script).with("spares", 1);
    let outcome = subject("multi-raft").run(&run, Detail::Trace).unwrap();
    assert_eq!((outcome.broken, outcome.lost), (None, Some(0)));
    let mut answers = Vec::new();
    let mut states = vec![String::new(); 5];
    for event in outcome.trace.unwrap().events {
        answers.extend(event.texts.into_iter().filter(|text| text.starts_with("answers")));
        if let Some((node, frame)) = event.node.zip(event.now) {
            states[node.0] = frame.view.line();
        }
    }
    (answers, states)
}

#[test]
fn a_new_server_takes_over_the_half_of_a_range() {
    let (answers, states) = run(vec![
        request(20, 0, "write", &[3]),
        request(20, 0, "write", &[7]),
        request(30, 4, "move", &[7]),
        request(40, 4, "join", &[]),
        // This write follows the split in the log of range A.
        request(50, 0, "split", &[0]),
        request(50, 0, "write", &[8]),
        request(100, 4, "move", &[7]),
        request(300, 4, "move", &[7]),
        request(310, 0, "split", &[0]),
    ]);
    assert_eq!(
        answers[2..],
        [
            "answers r2: refused: the server has not joined",
            "answers r3: has joined, without replicas",
            "answers r4: the split in entry 5 of range A",
            "answers r5: key 8 in entry 3 of range D",
            "answers r6: the end of the move in entry 6 of range D",
            "answers r7: refused: the server has a replica of this range",
            "answers r8: refused: a range of the lab splits only once",
        ]
    );
    assert_eq!(states[4], "follows in D, stores 7 8, follower of D");
    assert_eq!(states.iter().filter(|state| state.contains("of D")).count(), 3);
}

#[test]
fn a_server_that_has_missed_a_move_erases_its_replica_and_can_get_it_back() {
    let away = vec![
        Act::at_ms(20, Action::Crash(NodeId(2))),
        request(30, 0, "write", &[3]),
        request(400, 3, "move", &[3]),
        Act::at_ms(700, Action::Restart(NodeId(2))),
        request(710, 3, "move", &[3]),
    ];
    let (_, states) = run(away.clone());
    assert!(!states[2].contains("of A") && states[3].contains("stores 3"), "{states:?}");
    let (_, states) = run([away, vec![request(1_500, 2, "move", &[3])]].concat());
    assert!(states[2].contains("stores 3, follower of A"), "{states:?}");
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_while_ranges_split_and_move() {
    for (n, spares) in [(3, 2), (4, 0), (5, 1)] {
        let knobs = [("spares".to_owned(), spares)].into();
        clean("multi-raft", &Setup { n, knobs, ..Setup::default() }, 200);
    }
}

#[test]
#[ignore = "ci: searches for seeds"]
fn every_variant_is_caught() {
    variants_are_caught("multi-raft", &["ends-when-calm"]);
}
