//! Stories contain only readable sentences: in all examples of all protocols, and in a few seeds.

use lab::check::setup_of;
use lab::facade::{Detail, Run, Subject};
use lab::protocol::Setup;
use lab::story::Events;
use lab::{registry, story};

/// Fragments of Rust's debug output, which must not appear in a story.
const DEBUG: &[&str] = &[
    "Timer(",
    "Some(",
    "NodeId(",
    "RequestId(",
    "Term(",
    "LogIndex(",
    "ReplicaId(",
    "Write(",
    "Set(",
    "Update(",
    "Order(",
    "Bit(",
    "Duration",
    " { ",
    ": None",
];

fn is_prose(subject: &dyn Subject, run: &Run) {
    let outcome = subject.run(run, Detail::Trace).unwrap();
    let story = story::format_outcome(&outcome, Events::Everything);
    let trace = outcome.trace.unwrap();
    for line in story.lines() {
        let shown = DEBUG.iter().find(|debug| line.contains(**debug));
        assert_eq!(None, shown, "{}, seed {}: {line}", run.protocol, run.setup.seed);
        let fits = line.chars().count() <= story::COLUMNS || !line.trim().contains(' ');
        assert!(fits, "{}, seed {}: {line}", run.protocol, run.setup.seed);
    }
    for event in trace.events.iter().filter(|event| event.sort == "expired") {
        let name = event.text.strip_prefix("timer: ").unwrap();
        assert!(name.starts_with(|first: char| first.is_ascii_lowercase()), "{name}");
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_story_contains_no_debug_output() {
    for &subject in registry::PROTOCOLS {
        let about = subject.about();
        for example in about.examples {
            is_prose(subject, &(example.run)());
        }
        for seed in 0..4 {
            is_prose(subject, &subject.generate(&Setup { seed, ..Setup::default() }).unwrap());
        }
        // Also check the sentences of broken rules.
        for variant in about.variants {
            for seed in 0..3 {
                let setup = Setup { seed, ..setup_of(subject, variant.name).unwrap() };
                is_prose(subject, &subject.generate(&setup).unwrap());
            }
        }
    }
}
