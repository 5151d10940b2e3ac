//! Comparisons: one script runs on several protocols, and the figures are those that clients observe.

use std::collections::BTreeSet;

use lab::compare::compare;
use lab::facade::Subject;
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::registry::PROTOCOLS;
use lab::script::{Act, Action, End, Network, Script};

use crate::support::subject;

/// A script with these acts, followed by ten writes to n0, one every 100 ms.
fn writes(acts: Vec<Act>) -> Script {
    let write = |nth| Action::Client { node: NodeId(0), op: "write".into(), args: vec![nth] };
    let writes = (1..=10).map(|nth| Act::at_ms(1_900 + 100 * nth, write(nth)));
    let end = End { events: 100_000, at_us: 5_000_000 };
    let acts = acts.into_iter().chain(writes).collect();
    Script { network: Network::calm(), acts, end, calm_from_us: None }
}

/// n0 is down during all writes. Clients send them to n1 instead, and protocols that tolerate a crash respond.
#[test]
fn a_client_sends_its_request_to_the_next_process_if_one_is_down() {
    let crash = Action::Crash(NodeId(0));
    for crash in [Act::at_ms(500, crash.clone()), Act::after_event(100, crash)] {
        let names = ["raft", "kraft", "zab", "multi-paxos"];
        let subjects = names.map(|name| (subject(name), Setup::default()));
        for row in compare(&subjects, &writes(vec![crash.clone()])).unwrap() {
            assert_eq!((10, 10, Some(0)), (row.asked, row.answered, row.lost), "{row:#?}");
            assert!(row.notes[1].starts_with("10 requests of 10 went"), "{row:#?}");
        }
    }
}

/// Only requests to processes that are down go to another process.
#[test]
fn a_client_sends_its_request_to_the_named_process_if_it_is_up() {
    let acts = vec![
        Act::at_ms(1_950, Action::Crash(NodeId(0))),
        Act::at_ms(2_250, Action::Restart(NodeId(0))),
    ];
    let rows = compare(&[(subject("raft"), Setup::default())], &writes(acts)).unwrap();
    assert!(rows[0].notes[1].starts_with("3 requests of 10 went"), "{rows:#?}");
    let rows = compare(&[(subject("raft"), Setup::default())], &writes(vec![])).unwrap();
    assert_eq!((10, 1), (rows[0].answered, rows[0].notes.len()), "{rows:#?}");
}

/// An isolated process refuses a write or does not respond. Neither counts as an answer, whatever the number of
/// processes is.
#[test]
fn a_refusal_does_not_count_as_an_answer() {
    let names = ["raft", "kraft", "isr", "paxos", "multi-paxos", "zab", "commit-wait"];
    for n in [3, 5] {
        let subjects = names.map(|name| (subject(name), Setup { n, ..Setup::default() }));
        let cut_off = Act::at_ms(500, Action::Split(vec![NodeId(0)]));
        for row in compare(&subjects, &writes(vec![cut_off])).unwrap() {
            assert_eq!((10, 0, None), (row.asked, row.answered, row.latency_us), "{row:#?}");
            let refused = "10 requests of 10 were refused.";
            let refused = row.notes.iter().any(|note| note == refused);
            assert!(refused || row.protocol != "kraft", "{row:#?}");
        }
    }
}

/// Every message takes one millisecond, and nothing else takes any time. So the latency is the number of rounds,
/// whichever process leads or responds.
#[test]
#[ignore = "ci: slow without optimization"]
fn latency_is_measured_at_the_process_that_received_the_request() {
    let at_once = Setup { knobs: [("write_us".to_owned(), 0)].into(), ..Setup::default() };
    let mut seen = BTreeSet::new();
    for seed in 0..8 {
        let of = |name| (subject(name), Setup { seed, ..Setup::default() });
        let names = ["zab", "multi-paxos", "kraft", "isr", "pbft", "gossip"];
        let mut subjects: Vec<_> = names.map(of).into();
        subjects.push((subject("raft"), Setup { seed, ..at_once.clone() }));
        let script = Script { network: Network::lockstep(), ..writes(vec![]) };
        for row in compare(&subjects, &script).unwrap() {
            let (median_us, _) = row.latency_us.unwrap();
            assert_eq!(Some(median_us), row.rounds.map(|rounds| rounds * 1_000), "{row:#?}");
            seen.insert((row.protocol, median_us / 1_000));
        }
    }
    // If n0 leads, a write needs one round trip to a majority. Otherwise, it also needs one from n0 to the leader.
    let rounds = |name: &str| {
        seen.iter().filter(|(of, _)| of == name).map(|&(_, rounds)| rounds).collect::<Vec<_>>()
    };
    assert_eq!(vec![2, 4], rounds("raft"));
    // In these seeds, n0 never leads Zab and Multi-Paxos.
    assert_eq!([vec![4], vec![4]], [rounds("zab"), rounds("multi-paxos")]);
}

/// The commit wait ends last, but the leader must also have received the acceptances of a majority.
#[test]
fn commit_wait_also_waits_for_a_majority() {
    let rows = compare(&[(subject("commit-wait"), Setup::default())], &writes(vec![])).unwrap();
    assert_eq!((10, Some(2)), (rows[0].answered, rows[0].rounds), "{rows:#?}");
}

/// The script sends all requests to n0. This is the lock service, so clients send them to other processes. In
/// protocols where each process has an input, every process gets a request.
#[test]
fn requests_go_to_processes_that_accept_them() {
    let names = ["lock", "pbft", "ben-or", "wait-for-all"];
    let subjects = names.map(|name| (subject(name), Setup::default()));
    let rows = compare(&subjects, &writes(vec![])).unwrap();
    for row in &rows {
        assert!(row.messages > 0 && row.notes[1].contains("went to another process"), "{row:#?}");
    }
    assert_eq!([10, 10], [rows[0].answered, rows[1].answered], "{rows:#?}");
    assert!(rows[2].answered > 0, "{rows:#?}");
    // If the script names a process that accepts requests, the request goes to it.
    let lock = subject("lock");
    let script = lock.generate(&Setup::default()).unwrap().script;
    let rows = compare(&[(lock, Setup::default())], &script).unwrap();
    assert!(!rows[0].notes.iter().any(|note| note.contains("send requests only to")), "{rows:#?}");
}

/// Each row explains what a write means in this protocol, and why there may be few answers.
#[test]
fn each_row_explains_what_a_write_is() {
    let all: Vec<_> = PROTOCOLS.iter().map(|&subject| (subject, Setup::default())).collect();
    for row in compare(&all, &writes(vec![])).unwrap() {
        assert!(row.notes[0].ends_with('.') && !row.title.is_empty(), "{row:#?}");
        let says = row.notes[0].contains("There is only one value");
        assert_eq!(["paxos", "ben-or"].contains(&row.protocol.as_str()), says, "{row:#?}");
    }
}

/// A script for five processes can also run with three. Acts on missing processes are left out, and the row reports
/// this.
#[test]
fn acts_on_missing_processes_are_left_out() {
    let four = NodeId(4);
    let acts = vec![
        Act::at_ms(500, Action::Crash(four)),
        Act::at_ms(600, Action::Split(vec![four])),
        Act::at_ms(700, Action::Cut { from: four, to: NodeId(0) }),
    ];
    let of = |n| (subject("raft"), Setup { n, ..Setup::default() });
    let rows = compare(&[of(3), of(5)], &writes(acts)).unwrap();
    assert_eq!([10, 10], [rows[0].answered, rows[1].answered], "{rows:#?}");
    let says = "3 acts of the script were left out: no such process exists here.";
    assert_eq!([true, false], [0, 1].map(|row| rows[row].notes.iter().any(|note| note == says)));
}

/// A generated script of any protocol can run on all others. If a rule breaks, the row names the faults that the
/// protocol does not tolerate. Requests that are not in the script do not count.
#[test]
#[ignore = "ci: slow without optimization"]
fn every_script_can_run_on_every_protocol() {
    let all =
        PROTOCOLS.iter().filter(|one| one.about().operations.iter().any(|op| op.name == "write"));
    let mut broke = BTreeSet::new();
    for of in all.clone() {
        for seed in 0..6 {
            let run = of.generate(&Setup { seed, ..Setup::default() }).unwrap();
            let setup = |one: &dyn Subject| {
                let n = one.about().nodes.nearest(run.setup.n);
                Setup { n, seed, ..Setup::default() }
            };
            let subjects: Vec<_> = all.clone().map(|&one| (one, setup(one))).collect();
            for row in compare(&subjects, &run.script).unwrap() {
                let own = row.protocol == run.protocol;
                assert!(
                    !own || row.notes.iter().all(|note| !note.contains("left out")),
                    "{row:#?}"
                );
                let says = row.notes.iter().find(|note| note.starts_with("A rule broke, but"));
                assert_eq!(row.broken.is_some(), says.is_some(), "{row:#?}");
                broke.extend(says.map(|says| (row.protocol.clone(), says.clone())));
            }
        }
    }
    let under = |what: &str| broke.iter().any(|(_, says)| says.contains(what));
    assert!(under("traitors") && under("clock errors of more than"), "{broke:#?}");
}
