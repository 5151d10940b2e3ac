//! Traitors in all protocols. Some protocols tolerate them. The others are never checked with traitors, but the lab
//! can show the effect of a lie on them.

use lab::facade::{ASSERTION, Detail, Run, Subject};
use lab::process::NodeId;
use lab::protocol::{RuleKind, Setup, Traitors};
use lab::registry::{self, PROTOCOLS};
use lab::script::{Act, Action, Conduct, End, Network, Script};
use lab::story::{self, Events};

fn tolerates_traitors(subject: &dyn Subject) -> bool {
    subject.about().fault_model.traitors != Traitors::None
}

/// A generated run in which one process becomes a traitor at the beginning.
fn with_traitor(subject: &dyn Subject, seed: u64, conduct: Conduct) -> Run {
    let mut run = subject.generate(&Setup { seed, ..Setup::default() }).unwrap();
    let node = NodeId(usize::try_from(seed).unwrap() % run.setup.n);
    run.script.acts.insert(0, Act::at_ms(0, Action::Traitor { node, conduct }));
    run
}

fn without_traitors() -> impl Iterator<Item = &'static dyn Subject> {
    PROTOCOLS.iter().copied().filter(|&subject| !tolerates_traitors(subject))
}

#[test]
fn generated_runs_have_traitors_only_if_the_protocol_tolerates_them() {
    for subject in without_traitors() {
        for seed in 0..300 {
            let run = subject.generate(&Setup { seed, ..Setup::default() }).unwrap();
            let traitor = |act: &Act| matches!(act.what, Action::Traitor { .. });
            assert!(!run.script.acts.iter().any(traitor), "{} {seed}", run.protocol);
        }
    }
}

/// Processes validate messages and never assert anything about them.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_lie_never_fails_an_assertion() {
    for subject in without_traitors() {
        for seed in 0..200 {
            let run = with_traitor(subject, seed, Conduct::Lies { per_mille: 600 });
            let mut everything = run.clone();
            // This run continues past all other broken rules.
            let last = subject.about().rules.last().unwrap();
            everything.setup.watched.insert(last.name.to_owned());
            for run in [run, everything] {
                let broken = subject.run(&run, Detail::Outcome).unwrap().broken;
                let asserted = broken.filter(|broken| broken.rule == ASSERTION);
                assert_eq!(None, asserted, "{} {seed}", run.protocol);
            }
        }
    }
}

/// A silent traitor looks like a crashed process to the others, and the rules ignore it.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_silent_traitor_breaks_no_rule() {
    for subject in without_traitors() {
        for seed in 0..200 {
            let outcome =
                subject.run(&with_traitor(subject, seed, Conduct::Silent), Detail::Outcome);
            assert_eq!(None, outcome.unwrap().broken, "{} {seed}", subject.about().name);
        }
    }
}

/// In protocols that do not tolerate traitors, a lie breaks a promise to loyal processes.
#[test]
fn a_lie_can_break_a_promise() {
    for name in ["raft", "paxos", "multi-paxos", "zab", "kraft"] {
        let subject = registry::find(name).unwrap();
        let about = subject.about();
        let breaks = |seed: &u64| {
            let mut run = with_traitor(subject, *seed, Conduct::Lies { per_mille: 600 });
            run.setup.watched = about.promises().map(str::to_owned).collect();
            let broken = subject.run(&run, Detail::Outcome).unwrap().broken;
            let kind = |rule: &str| about.kind_of(rule) == Some(RuleKind::Promise);
            broken.is_some_and(|broken| kind(&broken.rule))
        };
        let found = (0..500).find(breaks);
        println!("{name}: {found:?}");
        assert!(found.is_some(), "{name}");
    }
}

/// Some lies work in every protocol: no message, a message sent twice, and an earlier message sent again.
#[test]
fn a_traitor_can_lie_in_protocols_without_lies_of_their_own() {
    let client = Action::Client { node: NodeId(0), op: "write".to_owned(), args: vec![1] };
    let conduct = Conduct::Script(vec![6, 7, 8]);
    let acts = vec![
        Act::at_ms(0, Action::Traitor { node: NodeId(0), conduct }),
        Act::at_ms(1, client),
        Act::at_ms(2, Action::Traitor { node: NodeId(0), conduct: Conduct::Loyal }),
    ];
    let end = End { events: 1_000, at_us: 10_000 };
    let script = Script { network: Network::lockstep(), acts, end, calm_from_us: None };
    let run = Run::by_hand("wait-for-all", 4, script);
    let outcome = registry::find("wait-for-all").unwrap().run(&run, Detail::Trace).unwrap();
    let trace = outcome.trace.unwrap();
    let to = |node| trace.messages.iter().filter(|it| it.to == NodeId(node)).count();
    assert_eq!([0, 2, 1], [1, 2, 3].map(to), "{:?}", trace.messages);
    // A message that differs from the true one is marked as a lie. A message that the traitor did not send is
    // recorded as well.
    let lies = |node| -> Vec<bool> {
        trace.messages.iter().filter(|it| it.to == NodeId(node)).map(|it| it.lie).collect()
    };
    assert_eq!([vec![], vec![false, true], vec![false]], [1, 2, 3].map(lies));
    let kept_back: Vec<NodeId> =
        trace.events.iter().flat_map(|event| &event.kept_back).map(|(to, _)| *to).collect();
    assert_eq!(vec![NodeId(1)], kept_back);
    // The process was a traitor, but is loyal again.
    let of_it = trace.events.iter().filter(|event| event.node == Some(NodeId(0)));
    let frames = of_it.filter_map(|event| event.now.as_ref());
    let lied: Vec<(bool, bool)> = frames.map(|frame| (frame.traitor, frame.lies)).collect();
    assert!(lied.contains(&(true, true)) && lied.last() == Some(&(true, false)), "{lied:?}");
}

/// The story, the page and the JSON data mark every lie.
#[test]
#[ignore = "ci: slow without optimization"]
fn every_lie_is_marked() {
    for &subject in PROTOCOLS {
        let name = subject.about().name;
        let mut lies = 0;
        for seed in 0..20 {
            let run = with_traitor(subject, seed, Conduct::Lies { per_mille: 600 });
            let generated = run.script.acts.iter().filter_map(|act| match act.what {
                Action::Traitor { node, .. } => Some(node),
                _ => None,
            });
            let traitors: Vec<NodeId> = generated.collect();
            let outcome = subject.run(&run, Detail::Trace).unwrap();
            let story = story::format_outcome(&outcome, Events::Everything);
            let trace = outcome.trace.unwrap();
            let marked: Vec<_> = trace.messages.iter().filter(|message| message.lie).collect();
            let loyal = marked.iter().find(|message| !traitors.contains(&message.from));
            assert_eq!(None, loyal, "{name} {seed}");
            let kept_back = trace.events.iter().any(|event| !event.kept_back.is_empty());
            let is_marked = story.contains("[a lie]") || story.contains("[repeated]");
            assert_eq!(!marked.is_empty() || kept_back, is_marked, "{name} {seed}");
            let json = serde_json::to_string(&trace).unwrap();
            assert_eq!(marked.len(), json.matches("\"lie\":true").count());
            assert_eq!(trace, serde_json::from_str(&json).unwrap());
            lies += marked.len();
        }
        assert!(lies > 0, "{name}");
        // Without traitors, there are no lies.
        let run = subject.generate(&Setup { seed: 1, ..Setup::default() }).unwrap();
        if !run.script.acts.iter().any(|act| matches!(act.what, Action::Traitor { .. })) {
            let trace = subject.run(&run, Detail::Trace).unwrap().trace.unwrap();
            assert!(trace.messages.iter().all(|message| !message.lie), "{name}");
        }
    }
}

/// Replaying a run repeats exactly the same lies.
#[test]
fn a_traitor_can_be_replayed() {
    for subject in without_traitors() {
        let run = with_traitor(subject, 3, Conduct::Lies { per_mille: 600 });
        let digest = || subject.run(&run, Detail::Outcome).unwrap().digest;
        assert_eq!(digest(), digest());
    }
}
