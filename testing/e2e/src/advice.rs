//! Follows the remedy of a problem, as an operator would.
//!
//! A test takes its command from what `quorate status` prints, and then waits for the end of the problem. So wrong advice fails the
//! test. `docs/internals/advice.md` lists the test of each command.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::follow::eventually;
use crate::shell::{command, run};

/// Where a test asks, and with which global options.
struct Operator {
    endpoint: String,
    options: String,
}

impl Operator {
    fn line(&self, line: &str) -> String {
        format!("{line} {}", self.options).trim_end().to_owned()
    }

    /// The problems of a kind whose text contains `text`.
    fn problems(&self, kind: &str, text: &str) -> Result<Vec<Value>> {
        // A critical problem changes the exit code.
        let output = command(&self.endpoint, &self.line("status -w json"))?.output()?;
        let status: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
        let all = status["problems"].as_array().context("no list of problems")?;
        let has_text = |one: &Value| one["text"].as_str().is_some_and(|own| own.contains(text));
        Ok(all.iter().filter(|one| one["kind"] == kind && has_text(one)).cloned().collect())
    }
}

/// A problem that a cluster has shown, with its remedy.
pub struct Advice {
    operator: Operator,
    kind: String,
    text: String,
    remedy: String,
}

impl Advice {
    /// Waits for a problem of this kind whose text contains `text`.
    pub fn wait(endpoint: &str, kind: &str, text: &str) -> Result<Self> {
        Self::wait_with(endpoint, "", kind, text)
    }

    /// Like [`Advice::wait`], but each command gets these options, for example for TLS and a user.
    pub fn wait_with(endpoint: &str, options: &str, kind: &str, text: &str) -> Result<Self> {
        let operator = Operator { endpoint: endpoint.to_owned(), options: options.to_owned() };
        let remedy = eventually(&format!("the problem {kind}: {text}"), || {
            let problem = operator.problems(kind, text)?.pop().context("it is not shown")?;
            Ok(problem["remedy"].as_str().context("no remedy")?.to_owned())
        })?;
        Ok(Self { operator, kind: kind.to_owned(), text: text.to_owned(), remedy })
    }

    /// The first command of the remedy that contains `words`, without the name of the program.
    pub fn command(&self, words: &str) -> Result<&str> {
        let quoted = self.remedy.split('`').skip(1).step_by(2);
        let mut commands = quoted.filter_map(|text| text.strip_prefix("quorate "));
        commands
            .find(|line| line.contains(words))
            .with_context(|| format!("the remedy has no command with `{words}`: {}", self.remedy))
    }

    /// Runs the command that contains `words`, and returns what it prints. Each of the `values` is either `PLACEHOLDER=VALUE` for a
    /// word of the command, or an argument to append.
    pub fn run(&self, words: &str, values: &[&str]) -> Result<String> {
        let mut line: Vec<&str> = self.command(words)?.split(' ').collect();
        for &value in values {
            match value.split_once('=') {
                Some((name, value)) if line.contains(&name) => {
                    line =
                        line.iter().map(|&word| if word == name { value } else { word }).collect();
                }
                _ => line.push(value),
            }
        }
        run(&self.operator.endpoint, &self.operator.line(&line.join(" ")))
    }

    /// Like [`Advice::run`], but then waits for the end of the problem.
    pub fn follow(&self, words: &str, values: &[&str]) -> Result<()> {
        self.run(words, values)?;
        self.wait_for_end()
    }

    /// Waits until the cluster no longer shows the problem.
    pub fn wait_for_end(&self) -> Result<()> {
        eventually("the end of the problem", || {
            let problems = self.operator.problems(&self.kind, &self.text)?;
            ensure!(problems.is_empty(), "{problems:?}");
            Ok(())
        })
    }
}
