//! The ratios of all runs of the lasting load.
//!
//! The speed of a machine can change between the turns of two systems, so the ratio of a single run is not reliable. This file keeps the
//! ratios of each run of the measured commit, also of the bad ones, and the documentation publishes their median and their spread.

use std::fmt::Write as _;

use anyhow::{Context, Result, bail, ensure};
use xtask::run::root;

use super::lasting::SETUPS;
use super::results::{Results, Spread};

/// A table with tabs between its cells.
const FILE: &str = "testing/measure/results/comparison-lasting-runs.tsv";
const HEAD: &str = "setup\tratio\tcommit\tmachine";

/// One round of one setup.
#[derive(Debug, PartialEq)]
struct Run {
    setup: String,
    /// Quorate's throughput, divided by that of the faster etcd.
    ratio: f64,
    commit: String,
    machine: String,
}

/// The runs of all setups, beginning with the oldest.
#[derive(Debug, PartialEq)]
pub(super) struct Runs(Vec<Run>);

impl Runs {
    /// The rounds of one measurement.
    pub(super) fn of(results: &Results) -> Self {
        let mut runs = Vec::new();
        for (setup, _, baseline) in SETUPS {
            for ratio in results.lasting_ratios(setup, baseline) {
                runs.push(Run {
                    setup: setup.to_owned(),
                    ratio,
                    commit: results.commit().to_owned(),
                    machine: results.machine().to_owned(),
                });
            }
        }
        Self(runs)
    }

    pub(super) fn stored() -> Result<Self> {
        let text = std::fs::read_to_string(root().join(FILE)).context(FILE)?;
        Self::parse(&text).context(FILE)
    }

    pub(super) fn store(&self) -> Result<()> {
        std::fs::write(root().join(FILE), self.render()).context(FILE)
    }

    /// Adds the rounds of a measurement, and removes the runs of other commits.
    pub(super) fn updated(mut self, results: &Results) -> Self {
        self.0.retain(|run| run.commit == results.commit());
        self.0.extend(Self::of(results).0);
        self
    }

    /// The published ratio of a setup, such as `1.9x (1.5 to 2.2 in 3 runs)`. `None` if the setup has no run.
    pub(super) fn text(&self, setup: &str) -> Option<String> {
        Some(match self.spread(setup)? {
            (Spread { median, .. }, 1) => format!("{median:.1}x (one run)"),
            (Spread { median, low, high }, count) => {
                format!("{median:.1}x ({low:.1} to {high:.1} in {count} runs)")
            }
        })
    }

    /// The median of a setup, and a label that is short enough for the chart.
    pub(super) fn bar(&self, setup: &str) -> Option<(f64, String)> {
        let (Spread { median, low, high }, count) = self.spread(setup)?;
        if count == 1 {
            return Some((median, self.text(setup)?));
        }
        Some((median, format!("{median:.1}x ({low:.1} to {high:.1})")))
    }

    /// The spread of a setup's ratios, and their number.
    fn spread(&self, setup: &str) -> Option<(Spread, usize)> {
        let runs = self.0.iter().filter(|run| run.setup == setup);
        let ratios: Vec<f64> = runs.map(|run| run.ratio).collect();
        (!ratios.is_empty()).then(|| (Spread::of(&ratios), ratios.len()))
    }

    fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines();
        ensure!(lines.next() == Some(HEAD), "the first line is not {HEAD:?}");
        let mut runs = Vec::new();
        for line in lines {
            let cells: Vec<&str> = line.split('\t').collect();
            let [setup, ratio, commit, machine] = cells[..] else {
                bail!("a line does not have four cells: {line:?}");
            };
            runs.push(Run {
                setup: setup.to_owned(),
                ratio: ratio.parse().with_context(|| format!("bad number: {line:?}"))?,
                commit: commit.to_owned(),
                machine: machine.to_owned(),
            });
        }
        Ok(Self(runs))
    }

    fn render(&self) -> String {
        let mut text = format!("{HEAD}\n");
        for Run { setup, ratio, commit, machine } in &self.0 {
            let _infallible = writeln!(text, "{setup}\t{ratio:.2}\t{commit}\t{machine}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::results::THROUGHPUT;
    use crate::compare::systems::System;
    use crate::compare::{lasting, stored};

    /// A measurement in which the faster etcd serves 100 updates per second.
    fn measured(commit: &str, split: f64) -> Results {
        let mut results = Results::default();
        results.about(System::Quorate.name(), &format!("0.1.0+{commit}"));
        results.add("plain", THROUGHPUT, System::Etcd, 50.0);
        results.add("plain", THROUGHPUT, System::TunedEtcd, 100.0);
        results.add("split", THROUGHPUT, System::Quorate, split);
        results
    }

    #[test]
    fn a_better_run_does_not_hide_a_bad_one() {
        let runs = Runs::of(&measured("aaaa", 90.0));
        assert_eq!(runs.text("split").unwrap(), "0.9x (one run)");
        let runs = runs.updated(&measured("aaaa", 140.0)).updated(&measured("aaaa", 130.0));
        assert_eq!(runs.text("split").unwrap(), "1.3x (0.9 to 1.4 in 3 runs)");
        assert_eq!(runs.bar("split").unwrap().1, "1.3x (0.9 to 1.4)");
        assert_eq!(runs.text("backup"), None);
    }

    #[test]
    fn another_commit_begins_a_new_series() {
        let runs = Runs::of(&measured("aaaa", 90.0)).updated(&measured("bbbb", 200.0));
        assert_eq!(runs.text("split").unwrap(), "2.0x (one run)");
    }

    #[test]
    fn the_stored_runs_include_the_one_in_the_table() {
        let all = Runs::stored().unwrap();
        let shown = Runs::parse(&Runs::of(&stored(lasting::FILE).unwrap()).render()).unwrap();
        assert_eq!(shown.0.len() % SETUPS.len(), 0);
        assert!(!shown.0.is_empty());
        for run in &shown.0 {
            assert!(all.0.contains(run), "{FILE} lacks {run:?}");
        }
    }
}
