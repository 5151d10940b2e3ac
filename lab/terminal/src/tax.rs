//! `quorate-lab tax`: how distance determines the latency of writes.

use std::path::PathBuf;

use lab::distance::{self, Latency};

use crate::exit::{Exit, Result};
use crate::{invalid, json_line, print_text, wrap};

/// The arguments of `tax`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The leader acknowledges a write when a majority has stored it. So a write takes
the round trip from the leader to the nearest majority. This command predicts
the latency from the locations, and simulates it with the Raft implementation of
Quorate. The round trips are rounded values of public clouds.")]
pub(crate) struct TaxArgs {
    /// Write a chart to this file, too
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

impl TaxArgs {
    pub(crate) fn run(self, json: bool) -> Result<()> {
        let latencies = distance::all().map_err(invalid)?;
        if let Some(path) = self.svg {
            std::fs::write(&path, distance::plot(&latencies))
                .map_err(|error| Exit::io(format!("{}: {error}", path.display())))?;
        }
        if json {
            return json_line(&latencies);
        }
        print_text(&table(&latencies))
    }
}

fn table(latencies: &[Latency]) -> String {
    let mut text = "\
A write takes the round trip from the leader to the nearest majority. So the
location of the leader determines its latency:

"
    .to_owned();
    text += &format!(
        "{:<11}{:>3}{:>12}{:>12}  {}\n",
        "map", "n", "predicted", "simulated", "leader in"
    );
    let columns = |latency: &Latency| {
        let [predicted, simulated] =
            [latency.predicted_us, latency.simulated_us].map(distance::milliseconds);
        format!("{:<11}{:>3}{predicted:>12}{simulated:>12} ", latency.map, latency.n)
    };
    // Locations with the same latency share a line.
    let mut lines: Vec<(String, Vec<&str>)> = Vec::new();
    for latency in latencies {
        let line = columns(latency);
        match lines.iter_mut().find(|(known, _)| *known == line) {
            Some((_, places)) => places.push(&latency.place),
            None => lines.push((line, vec![&latency.place])),
        }
    }
    for (line, places) in lines {
        text += &wrap(&line, line.len(), &places.join(", "));
    }
    text
}
