//! `quorate-lab compare`: sends the same requests to several protocols.

use lab::compare::{Row, compare};
use lab::facade::Subject;
use lab::protocol::Setup;
use lab::script::{Act, Action, End, Network, Script};

use crate::exit::{Exit, Result};
use crate::{find, invalid, json_line, print_text, whole, wrap};

/// The arguments of `compare`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Only successful requests count. The latency of a request is the time from when a
process receives it until this process has the result. Rounds are the messages
that a request had to wait for one after the other, including the message with
the result if another process sends it.

Examples:
  quorate-lab compare raft paxos gossip
  quorate-lab compare raft gossip --faults seed --seed 3")]
pub(crate) struct CompareArgs {
    /// The protocols to compare, at least two
    #[arg(required = true, num_args = 2.., value_name = "PROTOCOL")]
    protocols: Vec<String>,
    /// Number of processes of each protocol [default: depends on the protocol]
    #[arg(long, value_name = "N", value_parser = whole::<usize>(1..), allow_negative_numbers = true)]
    n: Option<usize>,
    /// Seed for all random decisions
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = whole::<u64>(0..), allow_negative_numbers = true)]
    seed: u64,
    /// Faults: none, random faults for the first protocol (seed), or a JSON file with a script
    #[arg(long, value_name = "seed|none|FILE", default_value = "none")]
    faults: String,
}

impl CompareArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let subjects = self.protocols.iter().map(|name| find(name)).collect::<Result<Vec<_>>>()?;
        let mut setup = Setup { n: self.n.unwrap_or(0), seed: self.seed, ..Setup::default() };
        let script = self.script(subjects[0], &mut setup)?;
        let of = |subject: &&'static dyn Subject| {
            // If the user gives a number that a protocol does not support, the protocol reports an error.
            let n = self.n.unwrap_or(subject.about().nodes.nearest(setup.n));
            (*subject, Setup { n, ..setup.clone() })
        };
        let rows =
            compare(&subjects.iter().map(of).collect::<Vec<_>>(), &script).map_err(invalid)?;
        if json { json_line(&rows) } else { print_text(&table(&rows)) }
    }

    /// The requests and faults for all protocols. If they are generated for the first protocol, the others get the same
    /// number of processes.
    fn script(&self, first: &dyn Subject, setup: &mut Setup) -> Result<Script> {
        match self.faults.as_str() {
            "seed" => {
                let run = first.generate(setup).map_err(invalid)?;
                setup.n = run.setup.n;
                Ok(run.script)
            }
            "none" => Ok(ten_writes()),
            file => {
                let text = std::fs::read_to_string(file)
                    .map_err(|error| Exit::io(format!("{file}: {error}")))?;
                serde_json::from_str(&text).map_err(|error| {
                    Exit::invalid_input(format!("{file} does not contain a script: {error}"))
                })
            }
        }
    }
}

/// Ten writes that start after one second, so that the protocols can elect a leader first.
fn ten_writes() -> Script {
    let node = lab::process::NodeId(0);
    let write = |nth| Action::Client { node, op: "write".to_owned(), args: vec![nth] };
    let acts = (1..=10).map(|nth| Act::at_ms(1_000 + 100 * nth, write(nth))).collect();
    let end = End { events: 100_000, at_us: 3_000_000 };
    Script { network: Network::calm(), acts, end, calm_from_us: None }
}

fn table(rows: &[Row]) -> String {
    let ms = |us: u64| format!("{}.{:03}", us / 1000, us % 1000);
    let mut text = format!(
        "{:<16}{:>3}{:>9}{:>7}{:>9}{:>6}{:>5}{:>9}{:>9}{:>7}\n",
        "protocol",
        "n",
        "messages",
        "writes",
        "requests",
        "done",
        "lost",
        "median",
        "longest",
        "rounds"
    );
    for row in rows {
        let or_none = |figure: Option<String>| figure.unwrap_or_else(|| "-".to_owned());
        let median = or_none(row.latency_us.map(|(median, _)| ms(median)));
        let longest = or_none(row.latency_us.map(|(_, longest)| ms(longest)));
        let lost = or_none(row.lost.map(|lost| lost.to_string()));
        let rounds = or_none(row.rounds.map(|rounds| rounds.to_string()));
        text += &format!(
            "{:<16}{:>3}{:>9}{:>7}{:>9}{:>6}{lost:>5}{median:>9}{longest:>9}{rounds:>7}\n",
            row.protocol, row.n, row.messages, row.writes, row.asked, row.answered
        );
        if let Some(broken) = &row.broken {
            text += &wrap("  broken:", 2, &broken.to_string());
        }
    }
    if rows.iter().any(|row| row.n != rows[0].n) {
        text += "\nThe protocols have different numbers of processes. --n sets the same for all.\n";
    }
    text += "
Done is the number of successful requests. Median and longest are their latency
in ms: from when a process receives a request until this process has the result.
Rounds are the messages that a request had to wait for one after the other.
Writes are those to the disks of all processes. Lost is the number of successful
writes that are missing on the disks in the end, or contradicted there. It is -
if the protocol does not report results to clients.

In each protocol, clients send the request that is most similar to a write:
";
    for row in rows {
        let notes = row.notes.join(" ");
        text += &wrap(&format!("  {:<14}", row.protocol), 16, &format!("{}. {notes}", row.title));
    }
    text
}
