//! The table with the latest result of each job of the night or of the qualification, and the ages of these results.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::Result;

use crate::page;
use crate::run::program;

const FAILED: &str = "**failed**";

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
type Table = BTreeMap<String, Row>;

/// The place of a table.
#[derive(Clone, Copy)]
pub(super) struct Results {
    pub(super) page: &'static str,
    /// The name of the task, and of its part of the page.
    pub(super) task: &'static str,
}

impl Results {
    fn read(self) -> Result<Table> {
        Ok(parse(&page::part(self.page, self.task)?))
    }

    /// Replaces the row of a job, and removes the rows of jobs that no longer exist.
    pub(super) fn record(self, job: &str, row: Row, exists: impl Fn(&str) -> bool) -> Result<()> {
        let mut table = self.read()?;
        table.retain(|name, _| exists(name));
        table.insert(job.to_owned(), row);
        page::replace(self.page, self.task, &render(&table))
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

fn parse(text: &str) -> Table {
    let row = |line: &str| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let ["", job, covered, commit, seconds, ""] = cells[..] else { return None };
        let covered = (covered != FAILED).then(|| covered.to_owned());
        let row = Row { covered, commit: commit.to_owned(), seconds: seconds.parse().ok()? };
        Some((job.to_owned(), row))
    };
    text.lines().filter_map(row).collect()
}

fn render(table: &Table) -> String {
    let mut text = String::from("| job | covered | commit | seconds |\n|---|---|---|---|\n");
    for (job, Row { covered, commit, seconds }) in table {
        let covered = covered.as_deref().unwrap_or(FAILED);
        let _infallible = writeln!(text, "| {job} | {covered} | {commit} | {seconds} |");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
| job | covered | commit | seconds |
|---|---|---|---|
| a | 3 tests | aaaa | 60 |
| b | **failed** | cccc | 1 |
| c | 1 test | aaaa | 2 |
| d | 9 seeds | ffff | 3 |
";

    #[test]
    fn a_table_survives_reading_and_writing() {
        assert_eq!(render(&parse(TABLE)), TABLE);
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
        assert_eq!(describe_ages(&jobs, &parse(TABLE), "cccc1\nbbbb2\naaaa3\n"), expected);
    }
}
