//! `quorate-lab run` and `quorate-lab flp`.

use std::path::{Path, PathBuf};

use lab::check::Found;
use lab::facade::{Detail, Outcome, Run, RunError, Subject};
use lab::flp::{self, Bounds, Ending};
use lab::protocol::{Broken, Setup};
use lab::script::{End, Network, Script};
use lab::story::{self, Events};

use crate::exit::{Exit, Result};
use crate::{SetupArgs, how_to_show, invalid, json_line, print_text, whole, wrap};

/// The maximum number of configurations that the scheduler examines per stage.
const CONFIGURATIONS_MAX: usize = 20_000;

/// The arguments of `run`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Examples:
  quorate-lab run raft --seed 7
  quorate-lab run raft --example figure-8 --broken commit-old-term
  quorate-lab run paxos --faults none --set leader=1
  quorate-lab shrink paxos --broken forget-promise -w json > smallest.json
  quorate-lab run paxos --faults smallest.json    repeat exactly this run

Exit status: 0 all rules hold, 1 a rule is broken, 3 the file is invalid, 6 the
file cannot be read, 128 invalid arguments.")]
pub(crate) struct RunArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Seed for all random decisions [default: 1]
    #[arg(long, value_name = "N", value_parser = whole::<u64>(0..), allow_negative_numbers = true)]
    seed: Option<u64>,
    /// Requests and faults: generated from the seed, none, or a JSON file with a run or a script
    ///
    /// A run contains its own number of processes, seed and settings. --n, --seed and --set are therefore only valid
    /// with a script. --broken adds a mistake to the run, and --rule replaces the rules that end it.
    #[arg(long, value_name = "seed|none|FILE", default_value = "seed")]
    faults: String,
    /// Show an example: a prepared run that demonstrates a property of the protocol
    #[arg(long, value_name = "NAME", conflicts_with_all = ["faults", "n", "seed", "set"])]
    example: Option<String>,
    /// Print all events, including those without effect, such as heartbeats
    #[arg(long)]
    idle: bool,
}

impl RunArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let subject = self.setup.subject()?;
        let run = self.build_run(subject)?;
        let outcome = subject.run(&run, Detail::Trace).map_err(invalid)?;
        // With --rule, only the selected rules count.
        let named = !self.setup.rule.is_empty();
        let broken = if named { outcome.broken.as_ref() } else { outcome.harm() };
        if json {
            json_line(&outcome)?;
        } else {
            let events = if self.idle { Events::Everything } else { Events::Changes };
            print_text(&describe(&run, &outcome, broken, events))?;
        }
        match broken {
            None => Ok(()),
            Some(_) => Err(Exit::negative_result()),
        }
    }

    fn build_run(&self, subject: &dyn Subject) -> Result<Run> {
        let setup = self.setup.setup(self.seed.unwrap_or(1))?;
        if let Some(name) = &self.example {
            return example(subject, name, setup);
        }
        let setup = setup.until_promise_breaks(subject.about());
        match self.faults.as_str() {
            "seed" => subject.generate(&setup).map_err(invalid),
            "none" => {
                let setup = subject.setup(&setup).map_err(invalid)?;
                let recovery_us = u64::try_from(subject.recovery(&setup).as_micros());
                let at_us = recovery_us.unwrap_or(u64::MAX).max(1_000_000);
                let end = End { events: 100_000, at_us };
                let script = Script {
                    network: Network::calm(),
                    acts: Vec::new(),
                    end,
                    calm_from_us: Some(0),
                };
                Ok(Run { protocol: self.setup.protocol.clone(), setup, script })
            }
            file => self.read_file(&PathBuf::from(file), setup),
        }
    }

    /// Reads a run, a script, or the output of `shrink -w json`.
    fn read_file(&self, path: &Path, setup: Setup) -> Result<Run> {
        let file = path.display();
        let text =
            std::fs::read_to_string(path).map_err(|error| Exit::io(format!("{file}: {error}")))?;
        let found = serde_json::from_str::<Found>(&text).map(|found| found.run);
        let Ok(mut run) = found.or_else(|_| serde_json::from_str::<Run>(&text)) else {
            let script = serde_json::from_str::<Script>(&text).map_err(|error| {
                Exit::invalid_input(format!("{file} contains neither a run nor a script: {error}"))
            })?;
            return Ok(Run { protocol: self.setup.protocol.clone(), setup, script });
        };
        if run.protocol != self.setup.protocol {
            return Err(Exit::bad_args(format!(
                "{file} contains a run of the protocol {}: use this name",
                run.protocol
            )));
        }
        let given = [
            ("--n", self.setup.n.is_some()),
            ("--seed", self.seed.is_some()),
            ("--set", !self.setup.set.is_empty()),
        ];
        if let Some((option, _)) = given.into_iter().find(|&(_, given)| given) {
            return Err(Exit::bad_args(format!(
                "{option} cannot be used with {file}, because a run contains this setting; it \
                 can only be used with a script"
            )));
        }
        run.setup.variants.extend(self.setup.broken.iter().cloned());
        if !self.setup.rule.is_empty() {
            run.setup.watched = setup.watched;
        }
        Ok(run)
    }
}

fn example(subject: &dyn Subject, name: &str, setup: Setup) -> Result<Run> {
    let examples = subject.about().examples;
    let known = examples.iter().find(|known| known.name == name).ok_or_else(|| {
        invalid(RunError::unknown("example", name, examples.iter().map(|known| known.name)))
    })?;
    let mut run = (known.run)();
    run.setup.variants.extend(setup.variants);
    run.setup.watched.extend(setup.watched);
    run.setup = run.setup.until_promise_breaks(subject.about());
    Ok(run)
}

/// Describes the events of a run and the broken rule. The events include how the rule was broken.
pub(crate) fn describe(
    run: &Run,
    outcome: &Outcome,
    broken: Option<&Broken>,
    events: Events,
) -> String {
    let trace = outcome.trace.as_ref();
    let mut text = trace
        .map_or_else(String::new, |trace| story::format_trace(trace, &outcome.all_broken, events));
    text += &format!(
        "{} events, {} messages, {} ms, checksum {}\n",
        outcome.events,
        outcome.tally.sent,
        outcome.at_us / 1000,
        outcome.digest
    );
    let watched = || run.setup.watched.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    text += &match broken {
        Some(broken) => format!("BROKEN: {}\n", broken.rule),
        None if outcome.all_broken.is_empty() => "all rules hold\n".to_owned(),
        None => {
            wrap("", 0, &format!("the selected rules ({}) hold, but others are broken", watched()))
        }
    };
    if outcome.all_broken.is_empty() {
        text += &how_to_show(&run.protocol, &run.setup.variants, "This run does");
    }
    text
}

/// The arguments of `flp`.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct FlpArgs {
    /// The protocol to attack
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(flp::TARGETS))]
    protocol: String,
    /// Number of stages; in each stage one more process takes a step, and the protocol stays undecided
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = whole::<u64>(1..=100_000), allow_negative_numbers = true)]
    stages: u64,
    /// Print the whole schedule
    #[arg(long)]
    story: bool,
}

impl FlpArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let stages = usize::try_from(self.stages).unwrap_or(usize::MAX);
        let bounds = Bounds { stages, configurations: CONFIGURATIONS_MAX };
        let attack = flp::attack(&self.protocol, bounds).map_err(invalid)?;
        if json {
            return json_line(&attack);
        }
        if self.story {
            print_text(&story::format_trace(&attack.trace, &[], Events::Everything))?;
        }
        let text = match (&attack.ending, &attack.verified) {
            (Ending::Undecided, Some(verified)) => format!(
                "{} stages, {} steps ({} for each process, including the first), {} messages \
                 sent, {} of them not delivered yet. All messages sent before stage {} were \
                 delivered, and no process crashed. Still, the processes have not decided, and both \
                 decisions are possible. An independent check has replayed the schedule: checksum {}. \
                 This is the finite start of a run that never decides. It is not a proof.",
                verified.stages,
                verified.steps,
                steps_of_each(&verified.steps_of_each),
                verified.sent,
                verified.undelivered,
                verified.delivered_up_to_stage,
                verified.digest
            ),
            (Ending::BlocksAfterCrash(node), _) => format!(
                "{node} crashes, and the others never decide. The theorem is about protocols that \
                 tolerate one crash, so it does not apply to this protocol."
            ),
            (Ending::NotBivalent, _) => {
                "The search found no initial configuration from which both decisions are possible."
                    .to_owned()
            }
            (Ending::Exhausted { stage, looked_at }, _) => format!(
                "The search gave up in stage {stage}, after {looked_at} configurations. This result \
                 proves nothing about the protocol."
            ),
            (Ending::Undecided, None) => {
                return Err(Exit::failed(
                    "the independent check rejected the schedule: this is a bug in the lab",
                ));
            }
        };
        print_text(&wrap("", 0, &text))
    }
}

fn steps_of_each(steps: &[u64]) -> String {
    steps.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
