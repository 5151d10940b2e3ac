//! Runs the rows of the table with one engine after the other, each in its own process.
//!
//! The metric `outcome` shows how a run has ended: 1 finished, 0 failed, -1 timeout, -2 not enough disk space. All
//! figures that were measured before remain. Every figure is a line with tabs between row, engine, cache in MiB, round,
//! metric and value.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::candidates::Kind;
use crate::gauges;
use crate::workload::Shape;

/// How often the program checks whether a run has ended.
const LOOK: Duration = Duration::from_millis(200);
/// The disk space that a run may need, relative to the bytes that it puts: some pages are half empty or copied.
const ROOM_FACTOR: u64 = 2;
/// An estimate of the puts in the phases `hot`, `serve` and `kill`.
const OTHER_PUTS: u64 = 500_000;

/// A row of the table: `KEYS:VALUE_BYTES:BATCH:CHECKPOINTS`. Numbers may end with `k` or `M`.
#[derive(Clone, Debug)]
pub(crate) struct Row {
    name: String,
    keys: u64,
    value_bytes: u64,
    batch: u64,
    checkpoints: u64,
}

impl FromStr for Row {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let numbers = text.split(':').map(number).collect::<Result<Vec<_>>>()?;
        let &[keys, value_bytes, batch, checkpoints] = &numbers[..] else {
            bail!("not KEYS:VALUE_BYTES:BATCH:CHECKPOINTS");
        };
        // The phase `hot` needs 2,000 keys after the middle one.
        ensure!(keys >= 10_000, "too few keys");
        Ok(Self { name: text.to_owned(), keys, value_bytes, batch, checkpoints })
    }
}

fn number(text: &str) -> Result<u64> {
    let (digits, factor) = match text.strip_suffix('M') {
        Some(digits) => (digits, 1_000_000),
        None => text.strip_suffix('k').map_or((text, 1), |digits| (digits, 1_000)),
    };
    Ok(digits.parse::<u64>().with_context(|| text.to_owned())? * factor)
}

impl Row {
    fn room_bytes(&self) -> u64 {
        let value_bytes = usize::try_from(self.value_bytes).unwrap_or(usize::MAX);
        let shape = Shape { keys: self.keys, value_bytes, seed: 1 };
        let puts = self.keys + self.batch * self.checkpoints + OTHER_PUTS;
        ROOM_FACTOR * shape.put_bytes() * puts
    }
}

/// The rows to run, and the settings.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Rows {
    /// KEYS:VALUE_BYTES:BATCH:CHECKPOINTS, such as 1M:256:200k:5
    #[arg(required = true)]
    rows: Vec<Row>,
    /// Engines to run in this order, for each row and round
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "lmdb,redb,fjall,lsm-tree,ours"
    )]
    engines: Vec<Kind>,
    /// Size of the engine's cache
    #[arg(long, default_value_t = 128)]
    cache_mib: usize,
    /// Number of rounds for each row
    #[arg(long, default_value_t = 1)]
    rounds: u32,
    /// Number of the first round, to add rounds to existing figures
    #[arg(long, default_value_t = 1)]
    first_round: u32,
    /// Time limit of a run
    #[arg(long, default_value_t = 900)]
    timeout_seconds: u64,
    /// Directory for the data of all runs
    #[arg(long)]
    dir: PathBuf,
    /// File to which the figures are appended
    #[arg(long)]
    out: PathBuf,
}

/// Runs the rows.
pub(crate) fn run(rows: &Rows) -> Result<()> {
    std::fs::create_dir_all(&rows.dir)?;
    for row in &rows.rows {
        for round in rows.first_round..rows.first_round + rows.rounds {
            for &engine in &rows.engines {
                let began = Instant::now();
                let outcome = rows.run_one(row, engine, round)?;
                let line = rows.line(row, engine, round, &format!("outcome\t{outcome}"));
                append(&rows.out, &line)?;
                eprintln!("{line}\t{:.0} s", began.elapsed().as_secs_f64());
            }
        }
    }
    Ok(())
}

fn append(out: &Path, line: &str) -> Result<()> {
    let mut file = OpenOptions::new().create(true).append(true).open(out)?;
    Ok(writeln!(file, "{line}")?)
}

impl Rows {
    fn line(&self, row: &Row, engine: Kind, round: u32, figure: &str) -> String {
        format!("{}\t{}\t{}\t{round}\t{figure}", row.name, engine.name(), self.cache_mib)
    }

    fn run_one(&self, row: &Row, engine: Kind, round: u32) -> Result<i32> {
        if gauges::free_bytes(&self.dir)? < row.room_bytes() {
            return Ok(-2);
        }
        let dir = self.dir.join(engine.name());
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["run", "--engine", engine.name()]).arg("--dir").arg(&dir);
        for (name, number) in [
            ("--keys", row.keys),
            ("--value-bytes", row.value_bytes),
            ("--batch", row.batch),
            ("--checkpoints", row.checkpoints),
            ("--cache-mib", self.cache_mib as u64),
        ] {
            command.arg(name).arg(number.to_string());
        }
        let mut process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().context("the process has no pipe")?;
        let limit = Instant::now() + Duration::from_secs(self.timeout_seconds);
        let outcome = std::thread::scope(|scope| {
            let figures = scope.spawn(|| {
                BufReader::new(output).lines().map_while(Result::ok).try_for_each(|figure| {
                    append(&self.out, &self.line(row, engine, round, &figure))
                })
            });
            let outcome = loop {
                if let Some(status) = process.try_wait()? {
                    break i32::from(status.success());
                }
                if Instant::now() > limit {
                    process.kill()?;
                    process.wait()?;
                    break -1;
                }
                std::thread::sleep(LOOK);
            };
            figures.join().expect("the reader does not panic")?;
            anyhow::Ok(outcome)
        })?;
        if dir.exists() {
            std::fs::remove_dir_all(&dir)?;
        }
        Ok(outcome)
    }
}

/// The input of a table.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Table {
    /// File that `rows` has written
    figures: PathBuf,
    /// Metrics to show, such as over.cpu_us [default: all]
    #[arg(long, value_delimiter = ',')]
    metrics: Vec<String>,
}

type Column = (String, String);

/// Prints a Markdown table for each metric. It has a line for each row, and a column for each engine and cache size. A
/// cell contains the mean of all rounds, and the largest deviation from it in percent.
pub(crate) fn table(table: &Table) -> Result<()> {
    let text = std::fs::read_to_string(&table.figures)?;
    let mut metrics: BTreeMap<&str, BTreeMap<&str, BTreeMap<Column, Vec<f64>>>> = BTreeMap::new();
    let mut columns: Vec<Column> = Vec::new();
    for line in text.lines() {
        let &[row, engine, cache, _round, metric, value] =
            &line.split('\t').collect::<Vec<_>>()[..]
        else {
            bail!("not a figure: {line}");
        };
        let column = (engine.to_owned(), cache.to_owned());
        if !columns.contains(&column) {
            columns.push(column.clone());
        }
        let value: f64 = value.parse().with_context(|| line.to_owned())?;
        let cells = metrics.entry(metric).or_default().entry(row).or_default();
        cells.entry(column).or_default().push(value);
    }
    let wanted = |metric: &str| {
        table.metrics.is_empty() || table.metrics.iter().any(|wanted| wanted == metric)
    };
    for (metric, rows) in metrics.iter().filter(|(metric, _)| wanted(metric)) {
        let mut page = format!("### {metric}\n\n| |");
        for (engine, cache) in &columns {
            let _infallible = write!(page, " {engine}, {cache} MiB |");
        }
        let _infallible = write!(page, "\n|{}\n", "---|".repeat(columns.len() + 1));
        for (row, cells) in rows {
            let _infallible = write!(page, "| {row} |");
            for column in &columns {
                let cell = cells.get(column).map_or_else(String::new, |values| cell(values));
                let _infallible = write!(page, " {cell} |");
            }
            page.push('\n');
        }
        println!("{page}");
    }
    Ok(())
}

#[expect(clippy::cast_precision_loss, reason = "there are only a few rounds")]
fn cell(values: &[f64]) -> String {
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    let spread = values.iter().map(|value| (value - mean).abs()).fold(0.0, f64::max);
    if values.len() == 1 || mean == 0.0 {
        return format!("{mean:.3}");
    }
    format!("{mean:.3} ±{:.0} %", 100.0 * spread / mean.abs())
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn rows_are_parsed() {
        let row: Row = "20M:256:200k:5".parse().unwrap();
        let numbers = (row.keys, row.value_bytes, row.batch, row.checkpoints);
        assert_eq!(numbers, (20_000_000, 256, 200_000, 5));
        for bad in ["", "1M:256", "1M:256:x:5", "5:1:1:1", "1M:256:1:1:1"] {
            assert!(bad.parse::<Row>().is_err(), "{bad}");
        }
    }

    #[test]
    fn names_are_those_of_the_command_line() {
        for kind in Kind::value_variants() {
            assert_eq!(kind.to_possible_value().unwrap().get_name(), kind.name());
        }
    }

    #[test]
    fn a_cell_shows_the_largest_deviation() {
        assert_eq!(cell(&[2.0]), "2.000");
        assert_eq!(cell(&[1.0, 3.0]), "2.000 ±50 %");
    }
}
