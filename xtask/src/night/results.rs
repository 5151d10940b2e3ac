//! The file with the latest result of each job of the night or of the qualification, and the ages of these results.
//!
//! The file is a table with tabs between its cells. It begins with [`HEAD`], and has one line for each job. A job without a line has
//! no recorded run.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{Context, Result, bail, ensure};

use crate::run::{program, read, root, write};

const HEAD: &str = "job\tresult\tcommit\tseconds\tcovered";
const PASSED: &str = "passed";
const FAILED: &str = "failed";

/// The latest run of a job.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Row {
    /// What the job has covered, or `None` if it has failed.
    pub(super) covered: Option<String>,
    pub(super) commit: String,
    /// For a job that consists of tests, the sum of their durations.
    pub(super) seconds: u64,
}

/// The rows by job.
pub(super) type Table = BTreeMap<String, Row>;

/// The place of a table.
#[derive(Clone, Copy)]
pub(super) struct Results {
    /// The path in the repository.
    pub(super) file: &'static str,
    /// The name of the task that writes it.
    pub(super) task: &'static str,
}

impl Results {
    /// # Errors
    /// If the file is missing, or if one of its lines is no result, as after a merge with conflicts.
    pub(super) fn read(self) -> Result<Table> {
        parse(&read(self.file)?).with_context(|| {
            format!("{} is damaged: correct it, or restore it with git", self.file)
        })
    }

    /// Replaces the row of a job, and removes the rows of jobs that no longer exist.
    pub(super) fn record(self, job: &str, row: Row, exists: impl Fn(&str) -> bool) -> Result<()> {
        let mut table = self.read()?;
        table.retain(|name, _| exists(name));
        table.insert(job.to_owned(), row);
        write(&root().join(self.file), render(&table))
    }

    /// Whether the table says that the latest run of a job has passed, and that it has tested this commit.
    pub(super) fn has_passed(self, job: &str, commit: &str) -> bool {
        let table = self.read().unwrap_or_default();
        table.get(job).is_some_and(|row| row.covered.is_some() && commit.starts_with(&row.commit))
    }

    /// Lists the jobs by the number of commits since their latest run.
    pub(super) fn ages(self, jobs: &[String]) -> Result<String> {
        let history = program("git", &["rev-list", "HEAD"]).output()?;
        Ok(describe_ages(jobs, &self.read()?, &history))
    }
}

/// `history` has one commit in each line, beginning with the newest.
fn describe_ages(jobs: &[String], table: &Table, history: &str) -> String {
    let mut groups = BTreeMap::<(usize, String), Vec<&str>>::new();
    for job in jobs {
        let group = match table.get(job) {
            None => (usize::MAX, "never run".to_owned()),
            Some(row) => {
                let age = history.lines().position(|commit| commit.starts_with(&row.commit));
                let verdict = if row.covered.is_some() { "passed" } else { "FAILED" };
                let when = match age {
                    Some(1) => "1 commit ago".to_owned(),
                    Some(commits) => format!("{commits} commits ago"),
                    None => format!("in {}, which is not in this history", row.commit),
                };
                (age.unwrap_or(usize::MAX), format!("{verdict} {when}"))
            }
        };
        groups.entry(group).or_default().push(job);
    }
    let mut text = String::from("The jobs of `cargo xtask night`:\n");
    for ((_, age), jobs) in groups {
        let _infallible = writeln!(text, "- {age}: {}", jobs.join(", "));
    }
    text
}

fn parse(text: &str) -> Result<Table> {
    let mut lines = text.lines();
    ensure!(lines.next() == Some(HEAD), "the first line is not {HEAD:?}");
    let mut table = Table::new();
    for line in lines {
        let (job, row) = parse_row(line).with_context(|| format!("the line {line:?}"))?;
        ensure!(table.insert(job.to_owned(), row).is_none(), "the job {job:?} has two lines");
    }
    Ok(table)
}

fn parse_row(line: &str) -> Result<(&str, Row)> {
    let cells: Vec<&str> = line.split('\t').collect();
    let [job, result, commit, seconds, covered] = cells[..] else {
        bail!("it has {} cells instead of 5", cells.len());
    };
    let covered = match result {
        PASSED => Some(covered.to_owned()),
        FAILED => None,
        _ => bail!("its result is neither {PASSED:?} nor {FAILED:?}"),
    };
    // Each commit begins with the empty text, so the row would count for all of them.
    ensure!(!commit.is_empty(), "it names no commit");
    let seconds = seconds.parse().context("its seconds are no number")?;
    Ok((job, Row { covered, commit: commit.to_owned(), seconds }))
}

fn render(table: &Table) -> String {
    let mut text = format!("{HEAD}\n");
    for (job, Row { covered, commit, seconds }) in table {
        let result = if covered.is_some() { PASSED } else { FAILED };
        let covered = covered.as_deref().unwrap_or("-");
        let _infallible = writeln!(text, "{job}\t{result}\t{commit}\t{seconds}\t{covered}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::night::{NIGHT, qualification};
    use crate::passed::RESULTS;

    const TABLE: &str = "\
job\tresult\tcommit\tseconds\tcovered
a\tpassed\taaaa\t60\t3 tests
b\tfailed\tcccc\t1\t-
c\tpassed\taaaa\t2\t1 test
d\tpassed\tffff\t3\t9 seeds
";

    #[test]
    fn a_table_survives_reading_and_writing() {
        assert_eq!(render(&parse(TABLE).unwrap()), TABLE);
    }

    #[test]
    fn a_damaged_line_is_an_error() {
        assert!(parse("").is_err());
        for wrong in [
            "<<<<<<< HEAD",
            "a\tfailed\tbbbb\t1\t-",
            "e\tskipped\taaaa\t1\t-",
            "e\tpassed\t\t1\t1 test",
            "e\tpassed\taaaa\tlong\t1 test",
        ] {
            assert!(parse(&format!("{TABLE}{wrong}\n")).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_committed_files_have_results_and_are_no_code() {
        for results in [NIGHT.results, qualification::SERIES.results] {
            assert!(results.file.starts_with(RESULTS), "{}", results.file);
            let table = results.read().unwrap();
            assert!(!table.is_empty());
            for (job, row) in table {
                assert_eq!(results.has_passed(&job, &row.commit), row.covered.is_some(), "{job}");
                assert!(!results.has_passed(&job, "another commit"), "{job}");
            }
        }
    }

    #[test]
    fn ages_show_failures_and_jobs_without_a_result() {
        let jobs = ["a", "b", "c", "d", "e"].map(str::to_owned);
        let expected = "\
The jobs of `cargo xtask night`:
- FAILED 0 commits ago: b
- passed 2 commits ago: a, c
- never run: e
- passed in ffff, which is not in this history: d
";
        let table = parse(TABLE).unwrap();
        assert_eq!(describe_ages(&jobs, &table, "cccc1\nbbbb2\naaaa3\n"), expected);
    }
}
