//! The Byzantine generals.

use lab::facade::{Detail, Outcome, Run};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::protocols::generals::COMMANDER;
use lab::script::{Act, Action, Conduct, End, Network, Script};

use crate::support::{breaks, clean, example, holds, subject, variants_are_caught};

/// A run in which all generals are loyal, or one is a traitor with these lies.
fn run(name: &str, n: usize, m: u64, attack: u64, traitor: Option<(usize, Vec<u64>)>) -> Run {
    let mut acts: Vec<Act> = traitor
        .into_iter()
        .map(|(traitor, lies)| Action::Traitor {
            node: NodeId(traitor),
            conduct: Conduct::Script(lies),
        })
        .map(|what| Act::at_ms(0, what))
        .collect();
    acts.push(Act::at_ms(
        0,
        Action::Client { node: COMMANDER, op: "order".into(), args: vec![attack] },
    ));
    let end = End { events: 100_000, at_us: 1_000_000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: Some(0) };
    Run::by_hand(name, n, script).with("m", m)
}

/// Runs every possible behaviour of one traitor: each of its messages is either true or one of these lies.
fn try_all_lies(name: &str, n: usize, lies: u64, mut check: impl FnMut(Outcome)) -> usize {
    let mut runs = 0;
    for traitor in 0..n {
        // The commander sends a message to each lieutenant, and a lieutenant to each other lieutenant.
        let messages = if traitor == 0 { n - 1 } else { n - 2 };
        for number in 0..(lies + 1).pow(u32::try_from(messages).unwrap()) {
            let digit =
                |place: usize| number / (lies + 1).pow(u32::try_from(place).unwrap()) % (lies + 1);
            for attack in [0, 1] {
                let script: Vec<u64> = (0..messages).map(digit).collect();
                let run = run(name, n, 1, attack, Some((traitor, script)));
                check(subject(name).run(&run, Detail::Outcome).unwrap());
                runs += 1;
            }
        }
    }
    runs
}

#[test]
fn om_1_with_four_generals_tolerates_every_behaviour_of_one_traitor() {
    // The lies are the opposite order and no message.
    let runs = try_all_lies("generals-oral", 4, 2, |outcome| assert_eq!(None, outcome.broken));
    assert_eq!(2 * (27 + 3 * 9), runs);
}

#[test]
fn om_1_with_three_generals_does_not_tolerate_one_traitor() {
    let mut broken = std::collections::BTreeMap::new();
    let runs = try_all_lies("generals-oral", 3, 2, |outcome| {
        if let Some(rule) = outcome.broken {
            *broken.entry(rule.rule).or_insert(0) += 1;
        }
    });
    // There are two loyal generals: the commander, and a lieutenant that does not obey the commander's order.
    assert_eq!(
        (30, vec![("obey-loyal-commander".to_owned(), 4)]),
        (runs, broken.into_iter().collect())
    );
    breaks(&example("generals-oral", "three-and-one"), "obey-loyal-commander");
}

#[test]
fn sm_1_with_three_generals_tolerates_every_behaviour_of_one_traitor() {
    // The lies are the opposite order, both orders, a new order, and no message.
    let runs = try_all_lies("generals-signed", 3, 4, |outcome| assert_eq!(None, outcome.broken));
    assert_eq!(2 * (25 + 2 * 5), runs);
    try_all_lies("generals-signed", 4, 4, |outcome| assert_eq!(None, outcome.broken));
}

#[test]
fn the_number_of_oral_messages_agrees_with_the_paper() {
    for (n, m, messages) in [(4, 1, 9), (7, 2, 156), (10, 3, 3_609), (4, 0, 3)] {
        let outcome = holds(&run("generals-oral", n, m, 1, None));
        assert_eq!(messages, outcome.tally.sent, "OM({m}) with {n}");
        assert_eq!(u64::try_from(n).unwrap() - 1, outcome.tally.decided);
    }
}

#[test]
fn the_number_of_signed_messages_is_the_square_of_the_lieutenants() {
    for n in 3..=10 {
        for m in 1..=3 {
            let outcome = holds(&run("generals-signed", n, m, 1, None));
            assert_eq!(
                u64::try_from((n - 1).pow(2)).unwrap(),
                outcome.tally.sent,
                "SM({m}) with {n}"
            );
        }
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn no_rule_breaks_in_a_thousand_seeds() {
    clean("generals-oral", &Setup::default(), 1_000);
    clean("generals-signed", &Setup::default(), 1_000);
    let two = |n, traitors| {
        let knobs = [("m".to_owned(), 2), ("traitors".to_owned(), traitors)];
        Setup { n, knobs: knobs.into(), ..Setup::default() }
    };
    clean("generals-oral", &two(7, 2), 300);
    clean("generals-signed", &two(4, 2), 1_000);
    clean("generals-signed", &two(6, 2), 1_000);
}

#[test]
fn every_variant_is_caught() {
    variants_are_caught("generals-oral", &["all-decide"]);
    variants_are_caught("generals-signed", &["all-decide"]);
}

#[test]
fn no_rule_breaks_in_the_examples() {
    holds(&example("generals-oral", "four-and-one-lieutenant"));
    holds(&example("generals-oral", "four-and-the-commander"));
    holds(&example("generals-signed", "three-and-the-commander"));
}
