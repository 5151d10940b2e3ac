//! Reads the examples of a page.
//!
//! - A block of the language `console` has commands after `$ `, each followed by its output. A backslash continues a command.
//! - `...` in the output stands for any text, also for several lines or none. Spaces and line breaks only separate words.
//! - The lines in which cargo reports its progress are left out.
//! - A command whose comment says `until ctrl-c` must keep running. Its output need only begin like that on the page.
//! - A command whose comment begins with `fails` must fail. All others must succeed.
//!
//! The languages `rust` and `text` have no commands. Any other code block is an error, so that no command escapes the test.

use anyhow::{Context, Result, bail, ensure};

/// Cargo aligns these words at the right end of twelve columns.
const CARGO_PROGRESS: [&str; 7] =
    ["Updating", "Downloading", "Downloaded", "Blocking", "Compiling", "Finished", "Running"];

/// A command, and the output that the page shows.
#[derive(Debug)]
pub(super) struct Example {
    pub(super) command: String,
    pub(super) expected: String,
}

impl Example {
    pub(super) fn keeps_running(&self) -> bool {
        self.command.split_once(" # ").is_some_and(|(_, comment)| comment.contains("until ctrl-c"))
    }

    pub(super) fn fails(&self) -> bool {
        self.command.split_once(" # ").is_some_and(|(_, comment)| comment.starts_with("fails"))
    }

    pub(super) fn accepts(&self, output: &str) -> bool {
        let is_progress = |line: &str| {
            CARGO_PROGRESS.iter().any(|word| line.starts_with(&format!("{word:>12} ")))
        };
        let lines: Vec<&str> = output.lines().filter(|line| !is_progress(line)).collect();
        let rest = if self.keeps_running() { "..." } else { "" };
        matches(&words(&format!("{}{rest}", self.expected)), &words(&lines.join("\n")))
    }
}

fn words(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn matches(pattern: &str, text: &str) -> bool {
    let parts: Vec<&str> = pattern.split("...").map(str::trim).collect();
    let [first, middle @ .., last] = &parts[..] else { return pattern == text };
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    for part in middle {
        let Some((_, after)) = rest.split_once(part) else { return false };
        rest = after;
    }
    rest.ends_with(last)
}

pub(super) fn parse(page: &str) -> Result<Vec<Example>> {
    let mut examples = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        ensure!(!line.starts_with("    "), "use a ```console block instead of indenting: {line}");
        let Some(language) = line.trim_start().strip_prefix("```") else { continue };
        let block: Vec<&str> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
        match language {
            "console" => examples.extend(parse_block(&block)?),
            "rust" | "text" => {}
            other => bail!("no test runs a block of the language {other:?}: use console"),
        }
    }
    ensure!(!examples.is_empty(), "the page has no commands");
    Ok(examples)
}

fn parse_block(lines: &[&str]) -> Result<Vec<Example>> {
    let mut examples = Vec::new();
    for line in lines {
        if let Some(command) = line.strip_prefix("$ ") {
            examples.push(Example { command: command.to_owned(), expected: String::new() });
            continue;
        }
        let last = examples.last_mut().with_context(|| format!("no command precedes {line:?}"))?;
        if last.command.ends_with('\\') {
            last.command.extend(["\n", line]);
        } else {
            last.expected.extend([line, "\n"]);
        }
    }
    Ok(examples)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_dots_accept_other_output() {
        let examples = parse("```console\n$ a \\\n  b\nid ... is  up\n$ c\n```").unwrap();
        assert_eq!(examples[0].command, "a \\\n  b");
        assert!(examples[0].accepts("   Compiling x\nid 7f is up\n"));
        for wrong in ["", "id 7f is down", "warning\nid 7f is up", "id 7f is up\nerror"] {
            assert!(!examples[0].accepts(wrong), "{wrong}");
        }
        assert!(examples[1].accepts("") && !examples[1].accepts("OK"));
    }

    #[test]
    fn no_command_escapes() {
        for block in ["    a", "```sh\na\n```", "```\na\n```", "```console\na\n```"] {
            assert!(parse(&format!("```console\n$ b\n```\n{block}")).is_err(), "{block}");
        }
    }

    #[test]
    fn the_code_in_the_readme_is_from_the_example_that_it_runs() {
        let read = |file| std::fs::read_to_string(crate::run::root().join(file)).unwrap();
        let readme = read("README.md");
        let code = readme.split_once("```rust").unwrap().1.split_once("```").unwrap().0;
        let pattern = format!("... {} ...", code.replace("// ...", "..."));
        assert!(matches(&words(&pattern), &words(&read("lib/raft-driver/examples/kv.rs"))));
    }
}
