//! Traces: recording one does not change the simulation, and it contains everything that the lab needs.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use sim::trace::{Breach, FORMAT, File, ProcessStatus, TraceEvent, TraceEventKind};
use sim::{Detail, Outcome, Plan};

fn traced(seed: u64) -> Outcome {
    let plan = Plan::draw(seed);
    let quiet = sim::run(&plan, Detail::Nothing);
    let traced = sim::run(&plan, Detail::Data);
    assert_eq!((quiet.hash, &quiet.violation), (traced.hash, &traced.violation), "seed {seed}");
    assert!(quiet.events.is_empty() && traced.events.len() > 20);
    traced
}

/// Checks that times increase, that only running members send messages, and that only sent frames arrive.
fn check_events(events: &[TraceEvent]) {
    let (mut members, mut frames, mut last_us) = (BTreeMap::new(), BTreeMap::new(), 0);
    for TraceEvent { at_us, kind } in events {
        assert!(*at_us >= last_us);
        last_us = *at_us;
        match kind {
            TraceEventKind::StoryLine { words } => assert!(!words.is_empty()),
            TraceEventKind::Consensus { raft, .. } => {
                assert!(raft.durable <= raft.last && raft.commit <= raft.last, "{raft:?}");
            }
            TraceEventKind::Status { member, status } => {
                assert_ne!(members.insert(member.clone(), *status), Some(*status), "{member}");
            }
            TraceEventKind::Links { cut } => {
                assert!(cut.iter().all(|(from, to)| from != to && members.contains_key(from)));
            }
            TraceEventKind::Message { frame, from, lost_us, .. } => {
                assert_eq!(members.get(from), Some(&ProcessStatus::Up), "{from} is not running");
                assert!(lost_us.is_none_or(|lost_us| lost_us >= *at_us));
                frames.insert(*frame, lost_us.is_some());
            }
            TraceEventKind::Arrives { frame, .. } => {
                assert_eq!(
                    frames.get(frame),
                    Some(&false),
                    "frame {frame} was not sent, or was lost"
                );
            }
        }
    }
}

#[test]
#[ignore = "night: slow without optimization"]
fn recording_a_trace_does_not_change_the_simulation() {
    let (mut statuses, mut cut, mut lost, mut missed) = (BTreeSet::new(), 0, 0, 0);
    for seed in 1..=20 {
        let outcome = traced(seed);
        check_events(&outcome.events);
        for TraceEvent { kind, .. } in &outcome.events {
            match kind {
                TraceEventKind::Status { status, .. } => {
                    statuses.insert(format!("{status:?}"));
                }
                TraceEventKind::Links { .. } => cut += 1,
                TraceEventKind::Message { lost_us, .. } => lost += u64::from(lost_us.is_some()),
                TraceEventKind::Arrives { accepted, .. } => missed += u64::from(!accepted),
                _ => {}
            }
        }
    }
    for status in ["Up", "Down", "Paused"] {
        assert!(statuses.contains(status), "{status}: {statuses:?}");
    }
    assert!(cut > 10 && lost > 100 && missed > 10, "{cut} {lost} {missed}");
}

/// When the story reports a new leader, the trace must contain its status at the same time.
#[test]
#[ignore = "night: slow without optimization"]
fn traces_contain_new_leaders() {
    let mut leaders = 0;
    for seed in 1..=10 {
        let events = traced(seed).events;
        for (place, TraceEvent { at_us, kind }) in events.iter().enumerate() {
            let TraceEventKind::StoryLine { words } = kind else { continue };
            // Only the catalog's range is traced.
            let Some(words) = words.strip_suffix(" of range 1") else { continue };
            let Some((leader, term)) = words.split_once(" leads term ") else { continue };
            let status = events[..place].iter().rev().find_map(|event| match &event.kind {
                TraceEventKind::Consensus { member, raft } if member == leader => {
                    Some((event.at_us, raft))
                }
                _ => None,
            });
            let (since_us, raft) = status.unwrap();
            assert_eq!((raft.role.as_str(), raft.term.to_string()), ("leader", term.to_owned()));
            assert_eq!(since_us, *at_us, "seed {seed}");
            leaders += 1;
        }
    }
    assert!(leaders > 10, "{leaders}");
}

/// A violation must be in the file in the documented format.
#[test]
#[ignore = "ci: slow without optimization"]
fn a_violation_is_in_the_file() {
    let _active = broken::activate(Some("KeepsLeadingInHigherTerm"));
    let (seed, outcome) = (1..=20)
        .map(|seed| (seed, traced(seed)))
        .find(|(_, outcome)| outcome.violation.is_some())
        .unwrap();
    check_events(&outcome.events);
    let violation = outcome.violation.as_ref().unwrap();
    let plan = Plan::draw(seed);
    let file = File {
        format: FORMAT,
        plan: &plan,
        variant: Some("KeepsLeadingInHigherTerm"),
        hash: format!("{:016x}", outcome.hash),
        broken: Some(Breach::from(violation)),
        events: &outcome.events,
    };
    let file = serde_json::to_value(&file).unwrap();
    assert_eq!(file["format"], 3);
    assert_eq!(file["broken"]["rule"], violation.rule);
    let events = file["events"].as_array().unwrap();
    let last = events.last().unwrap();
    assert!(last["words"].as_str().unwrap().starts_with("BROKEN: "), "{last}");
    assert_eq!(last["at_us"], file["broken"]["at_us"]);
    let fields = |kind: &str| {
        let of_kind = events.iter().find(|event| event["kind"] == kind);
        let keys = of_kind.and_then(Value::as_object).unwrap().keys();
        keys.cloned().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(fields("story_line"), "at_us kind words");
    assert_eq!(fields("status"), "at_us kind member status");
    assert_eq!(fields("consensus"), "at_us commit durable kind last member role term vote");
    assert_eq!(fields("message"), "at_us frame from kind term text to");
    assert_eq!(fields("arrives"), "accepted at_us frame kind");
}

/// The store still does what the lessons of the lab show. Times and nodes may differ. `QUORATE_UPDATE=1` renews the recording.
#[test]
#[ignore = "ci: slow without optimization"]
fn the_recording_of_the_lab_can_be_repeated() {
    let steps = sim::cluster::showcase::record().unwrap();
    if std::env::var_os("QUORATE_UPDATE").is_some() {
        let lines: String =
            steps.iter().map(|step| serde_json::to_string(step).unwrap() + "\n").collect();
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../lab/page/lessons/store.jsonl"),
            lines,
        )
        .unwrap();
    }
    let mut rest = steps.iter();
    for text in [
        "commits key 5",
        "numbers key 5: revision 4",
        "is leader of C",
        "starts",
        "erases",
        "confirms key 25: revision 5",
    ] {
        assert!(rest.any(|step| step.text.starts_with(text)), "{text}: {steps:#?}");
    }
}
