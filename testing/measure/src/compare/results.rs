//! The results of all rounds: the file that stores them, and the tables for the documentation.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, Result, ensure};

use super::chart::{self, Panel, Row};
use super::lasting::{FIGURES, SETUPS};
use super::runs::Runs;
use super::systems::System::{self, Etcd, Quorate, TunedEtcd};
use super::workloads::{Generator, Pace, Part, REQUESTS, Workload};

/// A ratio divides the value of the second system by that of the first.
type Pair = [System; 2];

const MAIN: Pair = [Etcd, Quorate];
const PAIRS: [Pair; 2] = [MAIN, [TunedEtcd, Quorate]];

const DISTURBED: &str = "Other programs disturbed the last measurement. It must be repeated.\n";

pub(super) const THROUGHPUT: &str = "requests/s";
pub(super) const MEDIAN_LATENCY: &str = "median latency, ms";
pub(super) const LATENCY: &str = "p99 latency, ms";
pub(super) const SERVER: &str = "CPU time of the servers, us/request";
const TLS_COST: &str = "CPU time of the servers, relative to get-linearizable";
pub(super) const LOAD: &str = "CPU use of the load generator, %";
pub(super) const MEMORY: &str = "memory of the servers, MiB";
pub(super) const OTHERS: &str = "CPU use of other programs, %";

/// Stands for a workload in figures that were measured once, after all workloads.
pub(super) const ALL: &str = "all";

/// If the load generator uses more of its core, it limits the throughput.
const LOAD_PERCENT_MAX: f64 = 90.0;

/// If other programs use more of a core than this in most rounds, the results are not reliable.
pub(super) const OTHERS_PERCENT_MAX: f64 = 30.0;

/// Ratios that differ from 1 by less than this are equal.
const EQUAL: f64 = 0.05;

/// A column of a published table.
#[derive(Clone, Copy)]
pub(super) struct Column {
    title: &'static str,
    figure: &'static str,
    /// The system by whose value Quorate's is divided, or `None` to show Quorate's value itself.
    baseline: Option<System>,
}

impl Column {
    pub(super) fn value(title: &'static str, figure: &'static str) -> Self {
        Self { title, figure, baseline: None }
    }

    pub(super) fn ratio(title: &'static str, figure: &'static str, baseline: System) -> Self {
        Self { title, figure, baseline: Some(baseline) }
    }
}

/// The results of a run.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Results {
    /// Names and texts that describe the run.
    about: Vec<(String, String)>,
    /// The value of each round, by workload, figure and system.
    values: BTreeMap<[String; 3], Vec<f64>>,
}

impl Results {
    /// Adds a line to the description of the run.
    pub(super) fn about(&mut self, name: &str, text: &str) {
        self.about.push((name.to_owned(), text.to_owned()));
    }

    /// Adds the value of the next round.
    pub(super) fn add(&mut self, workload: &str, figure: &str, system: System, value: f64) {
        let key = [workload, figure, system.name()].map(str::to_owned);
        self.values.entry(key).or_default().push(value);
    }

    /// Adds what TLS costs in the last round, if it was measured.
    pub(super) fn add_cost_of_tls(&mut self, system: System) {
        let last = |workload| Some(*self.rounds(workload, SERVER, system)?.last()?);
        if let (Some(tls), Some(plain)) = (last("get-tls"), last("get-linearizable")) {
            self.add("get-tls", TLS_COST, system, tls / plain);
        }
    }

    /// The contents of a file. Each line has fields separated by tabs: `about`, a name and a text, or a workload, a figure, a
    /// system and the values of all rounds.
    pub(super) fn text(&self) -> String {
        let mut out = String::new();
        for (name, text) in &self.about {
            let _infallible = writeln!(out, "about\t{name}\t{text}");
        }
        for (key, rounds) in &self.values {
            let rounds: Vec<String> = rounds.iter().map(|value| format!("{value:.3}")).collect();
            let _infallible = writeln!(out, "{}\t{}", key.join("\t"), rounds.join("\t"));
        }
        out
    }

    /// Parses the result of [`Results::text`].
    pub(super) fn parse(text: &str) -> Result<Self> {
        let mut results = Self::default();
        for line in text.lines() {
            let fields: Vec<&str> = line.split('\t').collect();
            if let ["about", name, text] = fields[..] {
                results.about(name, text);
                continue;
            }
            ensure!(fields.len() > 3, "a line has too few fields: {line:?}");
            let values = fields[3..].iter().map(|value| value.parse()).collect::<Result<_, _>>();
            let key = [fields[0], fields[1], fields[2]].map(str::to_owned);
            results.values.insert(key, values.with_context(|| format!("bad number: {line:?}"))?);
        }
        Ok(results)
    }

    /// The value of each round for a system; `None` if the workload was not measured.
    fn rounds(&self, workload: &str, figure: &str, system: System) -> Option<&[f64]> {
        self.values.get(&[workload, figure, system.name()].map(str::to_owned)).map(Vec::as_slice)
    }

    fn both(&self, pair: Pair, workload: &str, figure: &str) -> Option<[&[f64]; 2]> {
        Some([self.rounds(workload, figure, pair[0])?, self.rounds(workload, figure, pair[1])?])
    }

    fn median(&self, workload: &str, figure: &str, system: System) -> Option<f64> {
        Some(Spread::of(self.rounds(workload, figure, system)?).median)
    }

    /// Whether the load generator is the bottleneck, so that the system could do more.
    fn is_limited(&self, workload: &str, system: System) -> bool {
        self.median(workload, LOAD, system).is_some_and(|percent| percent > LOAD_PERCENT_MAX)
    }

    /// A ratio as text.
    fn ratio(&self, pair: Pair, workload: &str, figure: &str) -> Option<String> {
        let ratio = Spread::of_ratios(self.both(pair, workload, figure)?);
        let is_limited = figure == THROUGHPUT
            && ratio.is_higher()
            && self.is_limited(workload, pair[1])
            && !self.is_limited(workload, pair[0]);
        Some(if is_limited { format!("at least {}", ratio.text()) } else { ratio.text() })
    }

    /// Whether other programs used much CPU time during the measurement.
    pub(super) fn is_disturbed(&self) -> bool {
        let mut others =
            System::ALL.into_iter().filter_map(|system| self.median(ALL, OTHERS, system));
        others.any(|percent| percent > OTHERS_PERCENT_MAX)
    }

    fn has(&self, system: System) -> bool {
        self.values.keys().any(|[.., name]| name == system.name())
    }

    /// A line of the description.
    fn described(&self, name: &str) -> &str {
        let found = self.about.iter().find(|(other, _)| other == name);
        found.map_or("unknown", |(_, text)| text)
    }

    /// The commit of Quorate that was measured.
    pub(super) fn commit(&self) -> &str {
        self.described(Quorate.name()).split_once('+').map_or("unknown", |(_, commit)| commit)
    }

    pub(super) fn machine(&self) -> &str {
        self.described("machine")
    }

    /// A paragraph that names the commit and the machine.
    pub(super) fn origin(&self) -> String {
        format!("\nThis is commit {}, on {}.\n", self.commit(), self.machine())
    }

    /// A published table, with a row for each workload of a part.
    pub(super) fn overview(&self, part: &Part, columns: &[Column]) -> String {
        if self.is_disturbed() {
            return DISTURBED.to_owned();
        }
        let titles: Vec<_> = columns.iter().map(|column| column.title).collect();
        let mut out = format!(
            "| workload | {} |\n|{}\n",
            titles.join(" | "),
            "---|".repeat(1 + titles.len())
        );
        for workload in part.workloads {
            let cell = |column| self.cell(workload, column).unwrap_or_else(|| "-".to_owned());
            let cells: Vec<_> = columns.iter().map(cell).collect();
            let _infallible = writeln!(out, "| {} | {} |", workload.title, cells.join(" | "));
        }
        out
    }

    /// `None` if the figure was not measured, or if it follows from the pace of the workload.
    fn cell(&self, workload: &Workload, column: &Column) -> Option<String> {
        match (workload.pace, column.figure, column.baseline) {
            (Pace::Fixed, THROUGHPUT, _) | (Pace::Maximum, LATENCY, _) => None,
            (_, figure, Some(baseline)) => self.ratio([baseline, Quorate], workload.name, figure),
            (_, figure, None) => self.median(workload.name, figure, Quorate).map(number),
        }
    }

    /// A paragraph with the memory after all workloads, or nothing if there is no reliable figure.
    pub(super) fn final_memory(&self) -> String {
        match self.ratio(MAIN, ALL, MEMORY) {
            Some(ratio) if !self.is_disturbed() => {
                format!("\nMemory after these workloads, against etcd: {ratio}.\n")
            }
            _ => String::new(),
        }
    }

    /// The table of the lasting load. Its ratios are those of `runs`, and all other figures are those of this run.
    pub(super) fn lasting(&self, runs: &Runs) -> String {
        if self.is_disturbed() {
            return DISTURBED.to_owned();
        }
        let mut out = format!(
            "| | against the faster etcd | updates/s | {} |\n|{}\n",
            FIGURES.join(" | "),
            "---|".repeat(3 + FIGURES.len())
        );
        for (name, title, _) in SETUPS {
            let ratio = runs.text(name).unwrap_or_else(|| "-".to_owned());
            for system in System::ALL {
                let Some(speed) = self.median(name, THROUGHPUT, system) else { continue };
                let head = match system {
                    Quorate => format!("**Quorate,** {title} | {ratio}"),
                    _ if name == "plain" => format!("{} | -", system.name()),
                    _ => format!("{}, {title} | -", system.name()),
                };
                let cells = FIGURES
                    .map(|figure| self.median(name, figure, system).map_or("-".to_owned(), number));
                let _infallible = writeln!(out, "| {head} | {speed:.0} | {} |", cells.join(" | "));
            }
        }
        format!("{out}\n{}", self.description())
    }

    /// For each round, Quorate's throughput in a setup divided by that of the faster etcd in the setup `baseline`.
    pub(super) fn lasting_ratios(&self, setup: &str, baseline: &str) -> Vec<f64> {
        let theirs = [Etcd, TunedEtcd].map(|system| self.rounds(baseline, THROUGHPUT, system));
        let ratio = |(round, ours): (usize, &f64)| {
            let speeds = theirs.iter().flatten().filter_map(|rounds| rounds.get(round));
            Some(ours / speeds.copied().reduce(f64::max)?)
        };
        let ours = self.rounds(setup, THROUGHPUT, Quorate).unwrap_or_default();
        ours.iter().enumerate().filter_map(ratio).collect()
    }

    /// The lowest ratio of a burst in all rounds, against the default and the tuned etcd.
    fn lowest_throughput(&self, workload: &str) -> Option<f64> {
        let pairs = PAIRS.iter().filter_map(|&pair| self.both(pair, workload, THROUGHPUT));
        pairs.map(|both| Spread::of_ratios(both).low).reduce(f64::min)
    }

    /// The chart of README.md. Its bursts leave out TLS and JSON, for which etcd's defaults are especially slow.
    pub(super) fn chart(&self, lasting: &Runs, control_planes: &Self) -> String {
        let updates = |(setup, title, _)| {
            Some(Row { name: title, bars: [(1.0, "1x".to_owned()), lasting.bar(setup)?] })
        };
        let throughput = |workload: &Workload| {
            let ratio = self.lowest_throughput(workload.name)?;
            let bound = if self.is_limited(workload.name, Quorate) { "≥ " } else { "" };
            let bars = [(1.0, "1x".to_owned()), (ratio, format!("{bound}{}x", number(ratio)))];
            let is_plain = matches!(workload.generator, Generator::Bench(_));
            (is_plain && workload.pace != Pace::Fixed && !self.is_disturbed())
                .then_some(Row { name: workload.title, bars })
        };
        let memory = control_planes.both(MAIN, "control-planes", MEMORY).map(|both| Row {
            name: "10 clusters, or 10 keyspaces in one",
            bars: both.map(|all| Spread::of(all).median).map(|mib| (mib, format!("{mib:.0} MiB"))),
        });
        chart::draw(
            ["etcd", "Quorate"],
            &[
                Panel {
                    title: "Sustained updates of a control plane, in all runs (more is better)",
                    rows: SETUPS.into_iter().filter_map(updates).collect(),
                },
                Panel {
                    title: "Bursts of requests, in our worst round (more is better)",
                    rows: REQUESTS.workloads.iter().filter_map(throughput).collect(),
                },
                Panel {
                    title: "Memory for ten Kubernetes control planes (less is better)",
                    rows: Vec::from_iter(memory),
                },
            ],
        )
    }

    /// A description of the run, and a table with the values of all rounds.
    pub(super) fn all_rounds(&self) -> String {
        let mut out = self.description();
        out.push_str(
            "\n| workload | figure | etcd | Quorate | Quorate / etcd |\n|---|---|---|---|---|\n",
        );
        for [workload, figure, _] in
            self.values.keys().filter(|[.., system]| system == Quorate.name())
        {
            let Some(both) = self.both(MAIN, workload, figure) else { continue };
            let [theirs, ours] = both.map(|rounds| {
                let all: Vec<String> = rounds.iter().copied().map(number).collect();
                format!("{} ({})", number(Spread::of(rounds).median), all.join(", "))
            });
            let ratio =
                if figure == OTHERS { "-".to_owned() } else { Spread::of_ratios(both).text() };
            let _infallible =
                writeln!(out, "| {workload} | {figure} | {theirs} | {ours} | {ratio} |");
        }
        out
    }

    fn description(&self) -> String {
        self.about.iter().flat_map(|(name, text)| ["- ", name, ": ", text, "\n"]).collect()
    }

    /// A description of the run, and a table with the medians of all figures and systems, and their ratios.
    pub(super) fn all_figures(&self, part: &Part) -> String {
        let figures = [THROUGHPUT, MEDIAN_LATENCY, LATENCY, SERVER, TLS_COST, LOAD, MEMORY, OTHERS];
        let systems: Vec<_> = System::ALL.into_iter().filter(|system| self.has(*system)).collect();
        let pairs: Vec<_> =
            PAIRS.into_iter().filter(|pair| self.has(pair[0]) && self.has(pair[1])).collect();
        let mut head: Vec<_> = systems.iter().map(|system| system.name().to_owned()).collect();
        head.extend(pairs.iter().map(|pair| format!("{} / {}", pair[1].name(), pair[0].name())));
        let mut out = format!(
            "{}\n| workload | figure | {} |\n|{}\n",
            self.description(),
            head.join(" | "),
            "---|".repeat(2 + head.len())
        );
        for name in part.workloads.iter().map(|workload| workload.name).chain([ALL]) {
            for figure in figures {
                let mut cells: Vec<_> = systems
                    .iter()
                    .map(|system| self.median(name, figure, *system).map(number))
                    .collect();
                if cells.iter().all(Option::is_none) {
                    continue;
                }
                if figure != LOAD && figure != OTHERS {
                    cells.extend(pairs.iter().map(|pair| self.ratio(*pair, name, figure)));
                }
                cells.resize(head.len(), None);
                let cells: Vec<_> =
                    cells.iter().map(|cell| cell.as_deref().unwrap_or("-")).collect();
                let _infallible = writeln!(out, "| {name} | {figure} | {} |", cells.join(" | "));
            }
        }
        out
    }
}

/// The median, the lowest and the highest value of all rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) median: f64,
    pub(super) low: f64,
    pub(super) high: f64,
}

impl Spread {
    pub(super) fn of(values: &[f64]) -> Self {
        let mut values = values.to_vec();
        values.sort_by(f64::total_cmp);
        let (lower, upper) = (values[(values.len() - 1) / 2], values[values.len() / 2]);
        Self { median: f64::midpoint(lower, upper), low: values[0], high: values[values.len() - 1] }
    }

    /// The ratios of our values to theirs, each within one round.
    fn of_ratios([theirs, ours]: [&[f64]; 2]) -> Self {
        Self::of(&ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect::<Vec<_>>())
    }

    /// Whether all ratios are greater than 1, by more than the tables show.
    fn is_higher(self) -> bool {
        self.low >= 1.01
    }

    /// A ratio as text. It is a number only if all rounds agree which system has the higher value.
    fn text(self) -> String {
        if self.low > 1.0 - EQUAL && self.high < 1.0 + EQUAL {
            "equal".to_owned()
        } else if self.is_higher() || self.high <= 0.99 {
            let [median, low, high] = [self.median, self.low, self.high].map(number);
            if low == high { format!("{median}x") } else { format!("{median}x ({low}-{high})") }
        } else {
            "no clear difference".to_owned()
        }
    }
}

/// Formats a number with two or three digits.
fn number(value: f64) -> String {
    let digits = match value {
        value if value >= 100.0 => 0,
        value if value >= 2.0 => 1,
        _ => 2,
    };
    format!("{value:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Results in which etcd always has the value 10.
    fn results(workload: &str, figure: &str, ours: &[f64]) -> Results {
        let mut results = Results::default();
        results.about(Quorate.name(), "0.1.0+1234567");
        for value in ours {
            results.add(workload, figure, Etcd, 10.0);
            results.add(workload, figure, Quorate, *value);
        }
        results
    }

    #[test]
    fn a_ratio_is_a_number_only_if_all_rounds_agree() {
        for (ours, expected) in [
            (&[20.0, 31.0, 25.0][..], "2.5x (2.0-3.1)"),
            (&[4.0, 5.0, 6.0, 7.0], "0.55x (0.40-0.70)"),
            (&[9.0, 15.0, 20.0], "no clear difference"),
            // The lowest ratio would be shown as 1.00.
            (&[10.01, 15.0, 20.0], "no clear difference"),
            (&[10.1, 9.9, 10.0], "equal"),
        ] {
            let found = results("put-1", LATENCY, ours).ratio(MAIN, "put-1", LATENCY);
            assert_eq!(found.as_deref(), Some(expected));
        }
    }

    #[test]
    fn an_overview_shows_what_limited_or_disturbed_the_measurement() {
        let mut results = results("get-linearizable", THROUGHPUT, &[50.0]);
        results.add("get-linearizable", SERVER, Etcd, 4.0);
        results.add("get-linearizable", SERVER, Quorate, 1.0);
        results.add("get-linearizable", LOAD, Etcd, 60.0);
        results.add("get-linearizable", LOAD, Quorate, 95.0);
        results.add("get-linearizable", LATENCY, Etcd, 9.0);
        results.add("get-linearizable", LATENCY, Quorate, 3.0);
        let columns = [THROUGHPUT, SERVER, LATENCY].map(|figure| Column::ratio("", figure, Etcd));
        let table = results.overview(&REQUESTS, &columns);
        assert!(table.contains("256 clients | at least 5.0x | 0.25x | - |"), "{table}");
        for system in MAIN {
            results.add(ALL, OTHERS, system, 190.0);
        }
        assert!(results.overview(&REQUESTS, &columns).contains("must be repeated"));
    }

    #[test]
    fn a_system_with_fewer_rounds_is_compared_within_these_rounds() {
        let mut results = results("put-64", THROUGHPUT, &[40.0, 60.0, 80.0]);
        results.add("put-64", THROUGHPUT, TunedEtcd, 20.0);
        let table = results.all_figures(&REQUESTS);
        assert!(table.starts_with("- Quorate: 0.1.0+1234567\n"), "{table}");
        assert!(
            table.contains("| etcd | tuned | Quorate | Quorate / etcd | Quorate / tuned |\n"),
            "{table}"
        );
        assert!(table.ends_with("| 10.0 | 20.0 | 60.0 | 6.0x (4.0-8.0) | 2.0x |\n"), "{table}");
    }

    #[test]
    fn the_cost_of_tls_is_relative_to_the_same_round() {
        let mut results = Results::default();
        for (plain, tls) in [(10.0, 30.0), (20.0, 25.0)] {
            results.add("get-linearizable", SERVER, Quorate, plain);
            results.add("get-tls", SERVER, Quorate, tls);
            results.add_cost_of_tls(Quorate);
        }
        let values = results.rounds("get-tls", TLS_COST, Quorate).unwrap();
        assert_eq!(values, [3.0, 1.25]);
    }

    #[test]
    fn the_file_contains_everything_that_the_tables_show() {
        let results = results(ALL, MEMORY, &[1234.5, 20.0, 0.125]);
        let read = Results::parse(&results.text()).unwrap();
        assert_eq!(read, results);
        assert!(
            read.all_figures(&REQUESTS)
                .contains("| all | memory of the servers, MiB | 10.0 | 20.0 | no")
        );
        assert!(Results::parse("put-1\trequests/s\tetcd").is_err());
        assert!(Results::parse("put-1\trequests/s\tetcd\tfast").is_err());
    }
}
