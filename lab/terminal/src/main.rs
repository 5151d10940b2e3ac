//! The `quorate-lab` binary: runs consensus protocols under faults, and checks their rules after every event.

mod check;
mod compare;
mod exit;
mod generals;
mod lessons;
mod page;
mod run;
mod tax;

use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser as _};
use lab::check::setup_of;
use lab::facade::{RunError, Subject};
use lab::protocol::{RuleKind, Setup};
use lab::registry;

use crate::exit::{Exit, Result};

/// Explore, break and check consensus protocols, in the browser or in this terminal
#[derive(Debug, Clone, clap::Parser)]
#[command(name = "quorate-lab", version, max_term_width = 100)]
#[command(after_help = "\
Without a command, this serves the lab's page, only on this machine and without
a network. With a command, it runs in this terminal; -w json prints JSON.

Examples:
  quorate-lab                            open the printed address in a browser
  quorate-lab list                       list the protocols
  quorate-lab list raft                  explain one, its rules and mistakes
  quorate-lab run raft --example election
  quorate-lab check raft                 search 10,000 runs for a broken rule
  quorate-lab shrink raft --broken commit-old-term
                                         find a small run that shows a mistake
  quorate-lab compare raft paxos gossip  send the same requests to each protocol
  quorate-lab tax                        latency of writes by distance
  quorate-lab flp paxos                  find a schedule that never decides
  quorate-lab byzantine --n 3            three generals, one of them a traitor
  quorate-lab lesson mine.toml           check a lesson that you have written
  quorate-lab export site                write the lessons for a web server
  quorate-lab --trace FILE               show a recording of the simulator")]
struct LabArgs {
    /// Output format: simple is text, json is for programs
    #[arg(short = 'w', long, global = true, value_name = "FORMAT", default_value = "simple")]
    write_out: Format,
    #[command(subcommand)]
    command: Option<LabCommand>,
    #[command(flatten)]
    page: page::PageArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    Simple,
    Json,
}

#[derive(Debug, Clone, clap::Subcommand)]
enum LabCommand {
    /// List the protocols, or explain one: its rules, known mistakes, settings and examples
    List {
        /// Explain this protocol
        protocol: Option<String>,
    },
    /// Run a protocol once and print its events
    Run(run::RunArgs),
    /// Run a protocol many times, each with another seed, until a rule is broken
    Check(check::CheckArgs),
    /// Like check, then search for the smallest run that breaks the rule, and print its events
    Shrink(check::CheckArgs),
    /// Send the same requests to several protocols, and compare messages, latency and lost writes
    Compare(compare::CompareArgs),
    /// Show how the locations of the members and the leader determine the latency of a write
    Tax(tax::TaxArgs),
    /// Attack a protocol with the scheduler of Fischer, Lynch and Paterson
    Flp(run::FlpArgs),
    /// Run the Byzantine generals of Lamport, Shostak and Pease
    Byzantine(generals::GeneralsArgs),
    /// Check the file of a lesson, and print its captions
    Lesson(lessons::LessonArgs),
    /// Write the lessons as recordings, for any static web server
    Export(lessons::ExportArgs),
    /// Print a script that completes commands and options in your shell
    Completion {
        /// The shell that will load the script
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command
    Manual {
        /// The directory for the pages; it is created if it does not exist
        directory: PathBuf,
    },
}

fn main() -> ExitCode {
    match LabArgs::try_parse() {
        Ok(args) => args.run().map_or_else(Exit::report, |()| ExitCode::SUCCESS),
        // This includes the help and the version.
        Err(usage) => {
            let _stdout_may_be_closed = usage.print();
            if usage.use_stderr() { exit::BAD_ARGS.into() } else { ExitCode::SUCCESS }
        }
    }
}

impl LabArgs {
    /// Runs the command. Without a command, serves the page until the process receives a signal.
    fn run(self) -> Result<()> {
        let json = self.write_out == Format::Json;
        let Some(command) = self.command else { return self.page.run() };
        self.page.reject_with_command()?;
        match command {
            LabCommand::List { protocol } => list(protocol.as_deref(), json),
            LabCommand::Run(args) => args.run(json),
            LabCommand::Check(args) => args.check(json),
            LabCommand::Shrink(args) => args.shrink(json),
            LabCommand::Compare(args) => args.run(json),
            LabCommand::Tax(args) => args.run(json),
            LabCommand::Flp(args) => args.run(json),
            LabCommand::Byzantine(args) => args.run(json),
            LabCommand::Lesson(args) => args.run(json),
            LabCommand::Export(args) => args.run(json),
            LabCommand::Completion { shell } => {
                let mut script = Vec::new();
                clap_complete::generate(shell, &mut Self::command(), "quorate-lab", &mut script);
                print_text(&String::from_utf8_lossy(&script))
            }
            LabCommand::Manual { directory } => std::fs::create_dir_all(&directory)
                .and_then(|()| clap_mangen::generate_to(Self::command(), &directory))
                .map_err(|error| Exit::io(format!("{}: {error}", directory.display()))),
        }
    }
}

/// The protocol and its settings.
#[derive(Debug, Clone, clap::Args)]
struct SetupArgs {
    /// Name of the protocol; `quorate-lab list` shows all
    protocol: String,
    /// Number of processes [default: depends on the protocol]
    #[arg(long, value_name = "N", value_parser = whole::<usize>(1..), allow_negative_numbers = true)]
    n: Option<usize>,
    /// Build in a known mistake; `quorate-lab list PROTOCOL` shows all
    #[arg(long, value_name = "MISTAKE")]
    broken: Vec<String>,
    /// Change a setting of the protocol; can be repeated
    #[arg(long, value_name = "NAME=VALUE", value_parser = setting)]
    set: Vec<(String, u64)>,
    /// End a run only when this rule is broken; can be repeated
    #[arg(long, value_name = "RULE")]
    rule: Vec<String>,
}

fn setting(text: &str) -> std::result::Result<(String, u64), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.to_owned(), whole(0..)(value)?))
}

/// Parses a whole number in this range. The option must also have `allow_negative_numbers`. Otherwise clap takes `-5`
/// for an option, and does not print which numbers are valid.
fn whole<T: TryFrom<u64>>(
    allowed: impl RangeBounds<u64> + Clone,
) -> impl Fn(&str) -> std::result::Result<T, String> + Clone {
    move |text| {
        let number = text.parse().ok().filter(|number| allowed.contains(number));
        let number = number.and_then(|number| T::try_from(number).ok());
        number.ok_or_else(|| match (allowed.start_bound(), allowed.end_bound()) {
            (Bound::Included(least), Bound::Included(most)) => {
                format!("expected a whole number from {least} to {most}")
            }
            (Bound::Included(1), _) => "expected a whole number, 1 or more".to_owned(),
            _ => "expected a whole number, 0 or more".to_owned(),
        })
    }
}

impl SetupArgs {
    fn subject(&self) -> Result<&'static dyn Subject> {
        find(&self.protocol)
    }

    /// The setup of the protocol. Some mistakes have an effect only with certain settings. If the user builds in such a
    /// mistake, these settings are the defaults.
    fn setup(&self, seed: u64) -> Result<Setup> {
        let subject = self.subject()?;
        let mut setup = match &self.broken[..] {
            [mistake] => setup_of(subject, mistake).map_err(invalid)?,
            _ => Setup::default(),
        };
        setup.seed = seed;
        setup.variants.extend(self.broken.iter().cloned());
        setup.knobs.extend(self.set.iter().cloned());
        setup.watched.extend(self.rule.iter().cloned());
        if let Some(n) = self.n {
            setup.n = n;
        }
        subject.setup(&setup).map_err(invalid)
    }

    /// The arguments that repeat this setup, until this rule is broken.
    fn arguments(&self, rule: &str) -> Result<String> {
        let mut text = self.protocol.clone();
        let mut option = |name: &str, value: &str| text += &format!(" --{name} {value}");
        if let Some(n) = self.n {
            option("n", &n.to_string());
        }
        self.broken.iter().for_each(|mistake| option("broken", mistake));
        self.set.iter().for_each(|(knob, value)| option("set", &format!("{knob}={value}")));
        // Failed assertions always end a run, so they need no --rule.
        if self.subject()?.about().kind_of(rule).is_some() {
            option("rule", rule);
        }
        Ok(text)
    }
}

/// Suggests commands that find runs in which these mistakes have an effect. `what` is the beginning of the sentence.
fn how_to_show(protocol: &str, mistakes: &BTreeSet<String>, what: &str) -> String {
    let search = |mistake: &String| format!("  quorate-lab shrink {protocol} --broken {mistake}\n");
    let searches: String = mistakes.iter().map(search).collect();
    let names: Vec<&str> = mistakes.iter().map(String::as_str).collect();
    match names[..] {
        [] => String::new(),
        [mistake] => {
            wrap("", 0, &format!("{what} not show the mistake {mistake}. To find a run that does:"))
                + &searches
        }
        _ => {
            let names = names.join(", ");
            wrap("", 0, &format!("{what} not show the mistakes {names}. To find runs that do:"))
                + &searches
        }
    }
}

fn find(name: &str) -> Result<&'static dyn Subject> {
    registry::find(name).map_err(invalid)
}

fn invalid(error: RunError) -> Exit {
    Exit::bad_args(error)
}

fn json_line(value: &impl serde::Serialize) -> Result<()> {
    let text = serde_json::to_string(value).map_err(Exit::failed)?;
    print_text(&format!("{text}\n"))
}

/// Writes to stdout. A closed pipe is no error, because programs like `head` close it early.
fn print_text(text: &str) -> Result<()> {
    use std::io::{ErrorKind, Write as _};
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(Exit::io(error)),
        _ => Ok(()),
    }
}

/// The width of the output.
const COLUMNS: usize = 80;
/// The width of the names in a list, including the spaces around them.
const NAME_WIDTH: usize = 26;

/// Formats a name and its description.
fn list_item(name: &str, description: &str) -> String {
    wrap(&format!("  {name:<width$}", width = NAME_WIDTH - 2), NAME_WIDTH, description)
}

/// Wraps `words` after the text `first`. The following lines start with `indent` spaces.
fn wrap(first: &str, indent: usize, words: &str) -> String {
    let mut text = first.to_owned();
    let mut column = first.chars().count();
    for word in words.split_whitespace() {
        let length = word.chars().count() + 1;
        if column + length > COLUMNS {
            text += &format!("\n{:indent$}", "");
            column = indent;
        }
        if column > 0 {
            text.push(' ');
        }
        text += word;
        column += length;
    }
    text.truncate(text.trim_end().len());
    text + "\n"
}

/// Wraps the paragraphs and list items of an explanation.
fn wrap_essay(text: &str) -> String {
    let mut blocks: Vec<String> = Vec::new();
    let mut open = false;
    for line in text.trim_end().lines() {
        let begins = ["- ", "1. ", "2. ", "3. ", "4. ", "5. ", "# "];
        let begins = begins.iter().any(|mark| line.starts_with(mark));
        match blocks.last_mut().filter(|_| open && !begins && !line.is_empty()) {
            Some(block) => *block += &format!(" {}", line.trim_start()),
            None => blocks.push(line.to_owned()),
        }
        open = !line.is_empty() && !line.starts_with('#');
    }
    let shown = |block: &String| {
        let indent =
            block.find(['-', '.']).filter(|&at| at < 2 && block[at + 1..].starts_with(' '));
        wrap("", indent.map_or(0, |at| at + 1), block)
    };
    blocks.iter().map(shown).collect()
}

fn list(protocol: Option<&str>, json: bool) -> Result<()> {
    let wanted = match protocol {
        Some(name) => vec![find(name)?],
        None => registry::PROTOCOLS.to_vec(),
    };
    if json {
        return json_line(&wanted.iter().map(|one| one.about()).collect::<Vec<_>>());
    }
    let mut text = String::new();
    for subject in &wanted {
        let about = subject.about();
        text += &format!("{:<16} {}\n", about.name, about.title);
        text += &wrap(&format!("{:16}", ""), 16, about.paper);
        if protocol.is_none() {
            continue;
        }
        text += &format!("\n{}", wrap_essay(about.essay));
        let mut part = |title: &str, lines: Vec<(String, &str)>| {
            text += &format!("\n{title}\n");
            for (name, description) in lines {
                text += &list_item(&name, description);
            }
        };
        let own = |name: &str| name.to_owned();
        let rules = |kind: RuleKind| {
            let rules = about.rules.iter().filter(move |rule| rule.kind == kind);
            rules.map(|rule| (own(rule.name), rule.description)).collect()
        };
        part("Promises to the users of the protocol", rules(RuleKind::Promise));
        part("Internal rules, which users do not notice", rules(RuleKind::Mechanism));
        part(
            "Known mistakes, for --broken",
            about.variants.iter().map(|one| (own(one.name), one.description)).collect(),
        );
        let knob = |knob: &lab::protocol::Knob| {
            (format!("{}={}", knob.name, knob.default), knob.description)
        };
        part("Settings, for --set", about.knobs.iter().map(knob).collect());
        let operation = |op: &lab::protocol::Operation| {
            (format!("{}({})", op.name, op.args.join(", ")), op.description)
        };
        part("Operations", about.operations.iter().map(operation).collect());
        part(
            "Examples, for run --example",
            about.examples.iter().map(|one| (own(one.name), one.description)).collect(),
        );
    }
    if protocol.is_none() {
        text += "\nTo explain a protocol, its rules and known mistakes: quorate-lab list NAME\n";
    }
    print_text(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A wrapped example could not be pasted.
    #[test]
    fn examples_fit_into_the_width_of_the_output() {
        let lab = LabArgs::command();
        for help in lab.get_subcommands().chain([&lab]).filter_map(clap::Command::get_after_help) {
            for example in help.to_string().lines().filter(|line| line.starts_with("  ")) {
                assert!(example.chars().count() <= COLUMNS, "{example}");
            }
        }
    }
}
