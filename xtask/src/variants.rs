//! `cargo xtask variants`: whether our checkers catch known mistakes.
//!
//! The crate `broken` explains how a comment describes a mistake. Each crate with such comments has a test or a
//! module named [`TEST`], which searches for a seed that reveals each of its variants. This task runs all of them and prints one table.
//! It fails if a checker misses a variant, if no test searches for a described variant, and if a known mistake of
//! docs/internals/verification.md has no variant.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use anyhow::{Context, Result, bail, ensure};

use crate::run::{self, program, root};
use crate::runner::{self, Runner};
use crate::suite::{Suite, Test};

const TEST: &str = "every_variant_is_caught";
const COMMENT: &str = "// broken ";
const PAGE: &str = "docs/internals/verification.md";
/// The latest results, as a table with tabs between its cells.
const FILE: &str = "xtask/results/variants.tsv";

/// The length at which the table cuts off a finding, in characters.
const FINDING_CHARS_MAX: usize = 90;

/// The known mistakes of docs/internals/verification.md that a variant must stand for.
const MISTAKES: std::ops::RangeInclusive<u8> = 1..=19;

/// A broken variant, and what became of it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Row {
    harness: String,
    name: String,
    mistake: Option<u8>,
    caught: bool,
    seeds: u64,
    ms: u64,
    finding: String,
}

impl Row {
    /// Parses a line that `broken::Search` printed; other lines are `None`.
    fn parse(line: &str) -> Result<Option<Self>> {
        let fields: Vec<&str> = line.split('\t').collect();
        if fields[0] != "variant" {
            return Ok(None);
        }
        let [_, harness, name, mistake, verdict, seeds, ms, finding] = fields[..] else {
            bail!("{} fields in {line:?}", fields.len());
        };
        let mistake = (mistake != "-").then(|| mistake.parse()).transpose();
        Ok(Some(Self {
            harness: harness.to_owned(),
            name: name.to_owned(),
            mistake: mistake.with_context(|| format!("mistake in {line:?}"))?,
            caught: verdict == "caught",
            seeds: seeds.parse().with_context(|| format!("seeds in {line:?}"))?,
            ms: ms.parse().with_context(|| format!("milliseconds in {line:?}"))?,
            finding: finding.to_owned(),
        }))
    }
}

/// Whether a test searches for broken variants. The lab's own tests search for the mistakes of its protocols.
pub(crate) fn is_search(test: &Test) -> bool {
    test.name().contains(TEST) && !test.package().starts_with("lab")
}

/// Runs all searches. With `write`, the table replaces [`FILE`]. Returns the number of variants.
pub(crate) fn run(suite: &Suite, write: bool) -> Result<usize> {
    let finished = Runner::default().run(suite.select(is_search), |_| Ok(()))?;
    let lines = finished.iter().flat_map(|result| result.output.lines());
    let mut rows: Vec<Row> =
        lines.map(Row::parse).filter_map(Result::transpose).collect::<Result<_>>()?;
    rows.sort_by_key(|row| (row.mistake.unwrap_or(u8::MAX), row.harness.clone(), row.name.clone()));
    println!("{}", table(&rows));
    check(&rows, &described()?)?;
    runner::all_passed(&finished)?;
    if write {
        run::write(&root().join(FILE), table(&rows))?;
    }
    let count = rows.iter().map(|row| &row.name).collect::<BTreeSet<_>>().len();
    println!("{count} broken variants, all caught");
    Ok(count)
}

/// The names of all variants that comments in the sources describe.
fn described() -> Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let listing = ["ls-files", "crates/*.rs", "lib/*.rs", "testing/sim/*.rs", ":!lib/broken*"];
    for file in program("git", &listing).output()?.lines() {
        let Ok(text) = std::fs::read_to_string(root().join(file)) else { continue };
        let comments = text.lines().filter_map(|line| line.trim_start().strip_prefix(COMMENT));
        names.extend(comments.filter_map(|comment| Some(comment.split_once(": ")?.0.to_owned())));
    }
    Ok(names)
}

fn check(rows: &[Row], described: &BTreeSet<String>) -> Result<()> {
    let missed: Vec<&str> =
        rows.iter().filter(|row| !row.caught).map(|row| row.name.as_str()).collect();
    ensure!(missed.is_empty(), "no checker caught {}", missed.join(", "));
    let forgotten: Vec<&String> =
        described.iter().filter(|name| !rows.iter().any(|row| row.name == **name)).collect();
    ensure!(forgotten.is_empty(), "no test searches for {forgotten:?}");
    let open: Vec<u8> =
        MISTAKES.filter(|number| !rows.iter().any(|row| row.mistake == Some(*number))).collect();
    ensure!(open.is_empty(), "the known mistakes {open:?} of {PAGE} have no variant");
    Ok(())
}

/// `seeds` is the number of seeds until a checker found the variant.
fn table(rows: &[Row]) -> String {
    let mut table = String::from("mistake\tharness\tvariant\tseeds\tms\tfinding\n");
    for row in rows {
        let mut finding: String = row.finding.chars().take(FINDING_CHARS_MAX).collect();
        if finding.len() < row.finding.len() {
            finding.push_str("...");
        }
        let mistake = row.mistake.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let Row { harness, name, seeds, ms, .. } = row;
        let _infallible = writeln!(table, "{mistake}\t{harness}\t{name}\t{seeds}\t{ms}\t{finding}");
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINE: &str = "variant\traft\tWrong\t7\tcaught\t3\t20\tseed 3: a|b `c`";

    fn row(name: &str, mistake: u8) -> Row {
        Row { name: name.to_owned(), mistake: Some(mistake), ..Row::parse(LINE).unwrap().unwrap() }
    }

    #[test]
    fn lines_of_a_search_become_rows() {
        assert_eq!(Row::parse("test variants ... ok").unwrap(), None);
        assert!(table(&[row("Wrong", 7)]).ends_with("\n7\traft\tWrong\t3\t20\tseed 3: a|b `c`\n"));
        for wrong in [
            "variant\traft\tWrong\t7\tcaught\t3\t20",
            "variant\traft\tWrong\tx\tcaught\t3\t20\t-",
            "variant\traft\tWrong\t7\tcaught\t-\t20\t-",
        ] {
            assert!(Row::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn every_gap_is_an_error() {
        let all: Vec<Row> = MISTAKES.map(|number| row(&format!("V{number}"), number)).collect();
        let names: BTreeSet<String> = all.iter().map(|row| row.name.clone()).collect();
        assert!(check(&all, &names).is_ok());
        let none = BTreeSet::new();
        let message = |rows: &[Row], names| check(rows, names).unwrap_err().to_string();
        assert!(message(&all[1..], &none).contains("known mistakes [1]"));
        assert!(message(&all[1..], &names).contains("no test searches for [\"V1\"]"));
        let missed = [&all[..], &[Row { caught: false, ..row("Missed", 1) }]].concat();
        assert!(message(&missed, &names).contains("no checker caught Missed"));
    }
}
