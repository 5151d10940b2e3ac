//! Executes the runs of a lesson.

use std::collections::BTreeMap;
use std::time::Duration;

use lab::engine::{Ended, Tally};
use lab::facade::{Detail, Outcome, Run, RunError, Subject};
use lab::process::NodeId;
use lab::protocol::{About, BrokenAt};
use lab::registry;
use lab::script::{Act, Action, Conduct, End, Map, Network, Script, When};
use lab::trace::{Event, Keyframe, NodeFrame, Status, Trace};
use lab::view::{ReplicaView, View};
use serde::{Deserialize, Serialize};

use super::control::Control;
use super::facts::{ms, span};
use super::file::{Picture, Region, RunFile, at_most};

pub(super) const EVENTS_MAX: u64 = 5_000;
pub(super) const ACTS_MAX: usize = 100;
/// A run reports the mean latency after this many answers, and after each multiple.
const ANSWERS_PER_MEAN: u64 = 10;
const TIME_MAX: Duration = Duration::from_secs(3_600);
/// Stands for a protocol, but is a recording of the whole store. A test of the simulator writes it.
const STORE: &str = "store";

/// A run with its events.
#[derive(Debug, Default, Serialize)]
pub(super) struct Recorded {
    title: String,
    pictures: Vec<Picture>,
    regions: Vec<Region>,
    pub(super) control: Option<Control>,
    /// What affects the run and is not visible in its pictures, in sentences.
    pub(super) conditions: Vec<String>,
    /// The description, with which the lab can fork it.
    pub(super) run: Option<Run>,
    pub(super) end_us: u64,
    pub(super) trace: Trace,
    pub(super) all_broken: Vec<BrokenAt>,
    pub(super) tally: Tally,
    lost: Option<u64>,
}

impl Recorded {
    pub(super) fn of(file: RunFile) -> Result<Self, String> {
        let recorded =
            if file.protocol == STORE { Self::of_store(&file)? } else { Self::execute(&file)? };
        let has_log = recorded
            .trace
            .events
            .iter()
            .flat_map(|event| &event.now)
            .any(|frame| !frame.view.log.is_empty());
        if let Some(picture) = file.pictures.iter().find(|&&picture| !fits(picture, &file, has_log))
        {
            return Err(
                format!("the picture {picture:?} has nothing to show in this run").to_lowercase()
            );
        }
        let pictures = if file.pictures.is_empty() { vec![Picture::Board] } else { file.pictures };
        Ok(Self {
            title: file.title,
            regions: file.regions,
            pictures,
            control: file.control,
            ..recorded
        })
    }

    /// The words that the pictures use after `k` events.
    pub(super) fn labels(&self, k: usize) -> Vec<&str> {
        let frames: BTreeMap<_, _> = self.trace.events[..k]
            .iter()
            .filter_map(|event| event.node.zip(event.now.as_ref()))
            .collect();
        let (has, mut words) = (|picture| self.pictures.contains(&picture), vec![&*self.title]);
        for NodeFrame { view, .. } in frames.into_values() {
            words.extend((has(Picture::Board) || has(Picture::Regions)).then_some(&*view.role));
            words.extend(
                (has(Picture::Logs) || self.pictures == [Picture::Board]).then_some(&*view.term),
            );
            words.extend(view.replicas.iter().flat_map(|one| [&*one.role, &*one.range]));
        }
        words
    }

    fn execute(file: &RunFile) -> Result<Self, String> {
        let subject = registry::find(&file.protocol).map_err(|error| error.to_string())?;
        let run = describe(subject, file)?;
        let outcome = subject.run(&run, Detail::Trace).map_err(|error| match error {
            RunError::NoNode(at) | RunError::NoOperation(at) if at < file.acts.len() => {
                error.to_string().replacen(&at.to_string(), &format!("{:?}", file.acts[at]), 1)
                    + ". docs/lessons.md lists the acts"
            }
            _ => error.to_string(),
        })?;
        if outcome.events == EVENTS_MAX {
            return Err(format!(
                "it reaches the limit of {EVENTS_MAX} events at {}: reduce end_ms",
                ms(outcome.at_us)
            ));
        }
        let end_us =
            if outcome.ended == Ended::Broken { outcome.at_us } else { run.script.end.at_us };
        Ok(Self {
            conditions: conditions(subject.about(), &run),
            run: Some(run),
            end_us,
            ..Self::of_outcome(outcome)
        })
    }

    /// The events of a run, without its description.
    pub(super) fn of_outcome(outcome: Outcome) -> Self {
        let mut trace = outcome.trace.unwrap_or_default();
        add_latencies(&mut trace, &outcome.tally);
        Self {
            end_us: outcome.at_us,
            trace,
            all_broken: outcome.all_broken,
            tally: outcome.tally,
            lost: outcome.lost,
            ..Self::default()
        }
    }

    fn of_store(file: &RunFile) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct RecordedStep {
            at_us: u64,
            node: NodeId,
            text: String,
            replicas: Vec<ReplicaView>,
        }
        if *file
            != (RunFile {
                title: file.title.clone(),
                protocol: STORE.to_owned(),
                pictures: file.pictures.clone(),
                ..RunFile::default()
            })
        {
            return Err(format!("{STORE} is a recording, and takes only a title and pictures"));
        }
        let frame = |status, replicas| NodeFrame {
            status,
            traitor: false,
            lies: false,
            view: View { replicas, ..View::default() },
        };
        let (mut trace, mut end_us) = (Trace::default(), 0);
        for line in include_str!("../../lessons/store.jsonl").lines() {
            let RecordedStep { at_us, node, text, replicas } =
                serde_json::from_str(line).map_err(|error| error.to_string())?;
            (trace.nodes, end_us) = (trace.nodes.max(node.0 + 1), at_us);
            trace.events.push(Event {
                at_us,
                node: Some(node),
                text,
                now: Some(frame(Status::Up, replicas)),
                ..Event::default()
            });
        }
        trace.keyframes.push(Keyframe {
            nodes: vec![frame(Status::Down, Vec::new()); trace.nodes],
            cut: Vec::new(),
            in_flight: Vec::new(),
        });
        Ok(Self { end_us, trace, ..Self::default() })
    }
}

/// Adds its latency to each answer, and sometimes the mean so far, so that captions can claim them.
fn add_latencies(trace: &mut Trace, tally: &Tally) {
    let mut total_us = 0;
    for (count, (id, replied)) in (1..).zip(&tally.replied) {
        total_us += replied.after_us;
        let answer = format!("answers {id}:");
        let mut texts = trace.events.iter_mut().flat_map(|event| &mut event.texts);
        let Some(text) = texts.find(|text| text.starts_with(&answer)) else { continue };
        *text = format!("{text}, after {}", ms(replied.after_us));
        if count % ANSWERS_PER_MEAN == 0 {
            let tenths = (total_us / count + 50) / 100;
            *text = format!("{text}; the mean of {count} is {}.{} ms", tenths / 10, tenths % 10);
        }
    }
}

/// The delays, the settings that are not the defaults, the mistakes, and the timers that the script ends.
fn conditions(about: &About, Run { setup, script, .. }: &Run) -> Vec<String> {
    let delay = |network: &Network| span(network.delay_us_min, network.delay_us_max);
    let distance = if script.network.map == Map::Room { "" } else { ", plus the distance" };
    let mut lines = vec![format!("A message takes {}{distance}.", delay(&script.network))];
    for knob in about.knobs.iter().filter(|knob| setup.knob(knob.name) != knob.default) {
        lines.push(format!("{} = {} ({})", knob.name, setup.knob(knob.name), knob.description));
    }
    for variant in about.variants.iter().filter(|variant| setup.has_variant(variant.name)) {
        lines.push(format!("The mistake {}. {}", variant.name, variant.description));
    }
    for Act { when, what } in &script.acts {
        let When::Us(us) = *when else { continue };
        match what {
            Action::Network(network) => {
                lines.push(format!("From {} on, a message takes {}.", ms(us), delay(network)));
            }
            Action::Expire(_) | Action::Clock { .. } => {
                lines.push(format!("At {}, {}.", ms(us), lab::trace::act(what)));
            }
            _ => {}
        }
    }
    lines
}

fn fits(picture: Picture, file: &RunFile, has_log: bool) -> bool {
    match (picture, &*file.protocol) {
        (Picture::Logs | Picture::Writes, _) => has_log,
        (Picture::Regions, _) => !file.regions.is_empty(),
        (Picture::Latencies, protocol) => protocol != STORE,
        (Picture::Board | Picture::Heard | Picture::Clients, _)
        | (Picture::Keys, "multi-raft")
        | (Picture::Members | Picture::History, "raft")
        | (Picture::File, "lock")
        | (Picture::Promises, "paxos")
        | (Picture::Clocks, "commit-wait")
        | (Picture::Account, "bank")
        | (Picture::Ranges, "multi-raft" | STORE)
        | (Picture::Revisions, STORE) => true,
        _ => false,
    }
}

fn describe(subject: &dyn Subject, file: &RunFile) -> Result<Run, String> {
    let about = subject.about();
    let end = End { events: EVENTS_MAX, at_us: 1_000_000 };
    let mut run = Run::by_hand(
        about.name,
        0,
        Script { network: Network::lockstep(), acts: Vec::new(), end, calm_from_us: None },
    );
    if let Some(name) = &file.example {
        let unknown = || {
            RunError::unknown("example", name, about.examples.iter().map(|one| one.name))
                .to_string()
        };
        run = (about.examples.iter().find(|one| one.name == name).ok_or_else(unknown)?.run)();
    }
    if file.seed >> f64::MANTISSA_DIGITS != 0 {
        return Err("the seed must be below 2^53, because the page would round it".to_owned());
    }
    let Run { setup, script, .. } = &mut run;
    (setup.n, setup.seed) = (file.n.unwrap_or(setup.n), file.seed);
    setup.variants.extend(file.mistakes.clone());
    setup.knobs.extend(file.settings.clone());
    setup.watched.extend(file.watch.clone());
    *setup = subject.setup(setup).map_err(|error| error.to_string())?.until_promise_breaks(about);
    script.end = End { at_us: file.end_ms.map_or(Ok(script.end.at_us), micros)?, ..end };
    script.calm_from_us = None;
    if let Some([min, max]) = file.delay_ms {
        (script.network.delay_us_min, script.network.delay_us_max) = (micros(min)?, micros(max)?);
    }
    if !file.regions.is_empty() {
        if file.regions.len() != subject.processes(setup) {
            return Err(format!(
                "`regions` needs one region for each of the {} servers",
                subject.processes(setup)
            ));
        }
        let places = || file.regions.iter().map(|&region| NodeId(region as usize));
        let row = |from| places().map(|to| Map::Globe.one_way_us(from, to) / 500).collect();
        script.network.map = Map::RoundTripsMs(places().map(row).collect());
    }
    at_most("acts", file.acts.len(), ACTS_MAX)?;
    let invalid = |text| {
        format!(
            "the act {text:?} is invalid or after end_ms; examples are \"10 write n0 7\", \"20 crash n0\" and \"30 cut n1 n2\""
        )
    };
    let acts = file.acts.iter().map(|text| {
        act(text, &script.network)
            .filter(|act| matches!(act.when, When::Us(us) if us <= script.end.at_us))
            .ok_or_else(|| invalid(text))
    });
    script.acts.splice(..0, acts.collect::<Result<Vec<_>, _>>()?);
    Ok(run)
}

pub(super) fn micros(ms: f64) -> Result<u64, String> {
    let time = Duration::try_from_secs_f64(ms / 1000.0).ok().filter(|time| *time <= TIME_MAX);
    time.and_then(|time| u64::try_from(time.as_micros()).ok())
        .ok_or_else(|| "a time must be between 0 and one hour".to_owned())
}

/// Parses a time in milliseconds, a verb, servers and numbers.
pub(super) fn act(text: &str, network: &Network) -> Option<Act> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let [time, verb, rest @ ..] = &words[..] else { return None };
    let nodes: Vec<NodeId> =
        rest.iter().map_while(|word| word.strip_prefix('n')?.parse().ok().map(NodeId)).collect();
    let rest = &rest[nodes.len()..];
    let numbers = || rest.iter().map(|word| word.parse().ok()).collect::<Option<Vec<u64>>>();
    let what = match (*verb, &nodes[..], rest) {
        ("heal", [], []) => Action::Heal,
        ("delay", [], [ms]) => {
            let us = micros(ms.parse().ok()?).ok()?;
            Action::Network(Network { delay_us_min: us, delay_us_max: us, ..network.clone() })
        }
        ("split", [_, ..], []) => Action::Split(nodes),
        ("cut", &[from, to], []) => Action::Cut { from, to },
        ("crash", &[node], []) => Action::Crash(node),
        ("restart", &[node], []) => Action::Restart(node),
        ("pause", &[node], []) => Action::Pause(node),
        ("resume", &[node], []) => Action::Resume(node),
        ("timeout", &[node], []) => Action::Expire(node),
        ("clock", &[node], [ms]) => Action::Clock {
            node,
            offset_us: 1000 * i64::from(ms.parse::<i16>().ok()?),
            drift_ppm: 0,
        },
        ("lie", &[node], _) => Action::Traitor { node, conduct: Conduct::Script(numbers()?) },
        (op, &[node], _) => Action::Client { node, op: op.to_owned(), args: numbers()? },
        _ => return None,
    };
    Some(Act { when: When::Us(micros(time.parse().ok()?).ok()?), what })
}
