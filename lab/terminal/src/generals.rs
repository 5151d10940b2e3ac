//! `quorate-lab byzantine`: the Byzantine generals.

use lab::check;
use lab::facade::{Detail, Run};
use lab::process::NodeId;
use lab::protocol::Setup;
use lab::script::{Act, Action, End, Network, Script};
use lab::story::Events;
use lab::{shrink, story};

use crate::exit::{Exit, Result};
use crate::{find, invalid, json_line, print_text, whole};

/// The number of runs that are tried in order to reduce a run without agreement.
const SHRINK_RUNS_MAX: u64 = 2_000;

/// The arguments of `byzantine`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
With oral messages, m traitors are tolerated among at least 3m + 1 generals.
With signed messages, m traitors are tolerated among at least m + 2 generals.

Exit status: 0 the loyal generals agreed in all runs, 1 they did not,
128 invalid arguments.

Examples:
  quorate-lab byzantine --n 4 --m 1 --traitors 1            they agree
  quorate-lab byzantine --n 3 --m 1 --traitors 1            three are too few
  quorate-lab byzantine --n 3 --m 1 --traitors 1 --signed   signatures help")]
pub(crate) struct GeneralsArgs {
    /// Number of generals, including the commander
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = whole::<usize>(1..), allow_negative_numbers = true)]
    n: usize,
    /// The m of OM(m) or SM(m): how often the generals relay the order
    #[arg(long, value_name = "M", default_value_t = 1, value_parser = whole::<u64>(0..), allow_negative_numbers = true)]
    m: u64,
    /// Maximum number of traitors
    #[arg(long, value_name = "K", default_value_t = 1, value_parser = whole::<u64>(0..), allow_negative_numbers = true)]
    traitors: u64,
    /// Sign the messages, so that traitors cannot change the words of others
    #[arg(long)]
    signed: bool,
    /// Number of runs; in each, the traitors send other lies
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = whole::<u64>(1..), allow_negative_numbers = true)]
    seeds: u64,
}

impl GeneralsArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let subject = find(if self.signed { "generals-signed" } else { "generals-oral" })?;
        let traitors = match self.traitors {
            1 => "1 traitor".to_owned(),
            many => format!("{many} traitors"),
        };
        if self.traitors > self.n as u64 {
            return Err(Exit::bad_args(format!(
                "there cannot be {traitors} among {} generals: reduce --traitors or increase --n",
                self.n
            )));
        }
        let name = if self.signed { "SM" } else { "OM" };
        let knobs = [("m".to_owned(), self.m), ("traitors".to_owned(), self.traitors)];
        let setup = Setup { n: self.n, knobs: knobs.into(), ..Setup::default() };
        let loyal = subject
            .run(&all_loyal(subject.about().name, &setup), Detail::Outcome)
            .map_err(invalid)?;
        let report = check::check(subject, &setup, self.seeds).map_err(invalid)?;
        let smallest = report
            .found
            .as_ref()
            .map(|found| shrink::shrink(subject, found, SHRINK_RUNS_MAX))
            .transpose()
            .map_err(invalid)?;
        if json {
            let messages = loyal.tally.sent;
            let seeds = report.seeds;
            json_line(
                &serde_json::json!({ "messages": messages, "seeds": seeds, "found": smallest }),
            )?;
            return if smallest.is_none() { Ok(()) } else { Err(Exit::negative_result()) };
        }
        print_text(&format!(
            "{name}({}) with {} generals: {} messages if all generals are loyal.\n",
            self.m, self.n, loyal.tally.sent
        ))?;
        let Some(smallest) = smallest else {
            return print_text(&format!(
                "With up to {traitors}, the loyal generals agreed in all {} runs.\n",
                report.seeds
            ));
        };
        print_text(&format!(
            "With up to {traitors}, the loyal generals did not agree in run {}. A smaller run:\n\n",
            report.seeds
        ))?;
        let outcome = subject.run(&smallest.run, Detail::Trace).map_err(invalid)?;
        if let Some(trace) = &outcome.trace {
            print_text(&story::format_trace(trace, &outcome.all_broken, Events::Changes))?;
        }
        Err(Exit::negative_result())
    }
}

fn all_loyal(name: &str, setup: &Setup) -> Run {
    let what = Action::Client { node: NodeId(0), op: "order".to_owned(), args: vec![1] };
    let end = End { events: 100_000, at_us: 1_000_000 };
    let script = Script {
        network: Network::lockstep(),
        acts: vec![Act::at_ms(0, what)],
        end,
        calm_from_us: Some(0),
    };
    Run { protocol: name.to_owned(), setup: setup.clone(), script }
}
