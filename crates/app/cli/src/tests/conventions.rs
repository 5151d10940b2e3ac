//! The conventions of docs/design/frontends.md#the-command-line.

use std::collections::{BTreeMap, BTreeSet};

use super::{all_commands, built, own_arguments, value_name};
use crate::command_line;
use crate::help::GROUPS;

/// Two screens of a terminal.
const SHORT_HELP_LINES_MAX: usize = 90;
const HELP_WIDTH: usize = 100;

/// Names that a reader might expect, with the one that we use instead.
const AVOIDED_OPTIONS: [(&str, &str); 8] = [
    ("only", "keyspace"),
    ("time", "at"),
    ("revision", "rev"),
    ("token", "join-token"),
    ("days", "a duration with a unit"),
    ("seconds", "a duration with a unit"),
    ("confirm", "yes"),
    ("output", "write-out"),
];

/// The commands that can do something that cannot be undone. Those of etcdctl are missing, because scripts must run unchanged.
const IRREVERSIBLE: [&str; 16] = [
    "backup delete",
    "backup enable",
    "backup restore",
    "cluster recover",
    "cluster update",
    "keyspace compact",
    "keyspace delete",
    "keyspace disarm",
    "keyspace promote",
    "keyspace reset-root",
    "keyspace rule set",
    "keyspace unfollow",
    "keyspace update",
    "range discard-lost",
    "range split",
    "upgrade finalize",
];

/// Fails with all `violations`, so that one run shows them.
fn expect_none(violations: &[String]) {
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn the_command_line_has_no_conflicts() {
    command_line().debug_assert();
}

#[test]
fn the_version_names_quorate_and_the_api() {
    let text = command_line().render_version();
    assert!(text.starts_with(&format!("quorate {}", server::VERSION)), "{text}");
    assert!(text.contains(&format!("\netcd API: {}", server::API_VERSION)), "{text}");
}

#[test]
fn each_command_is_in_one_group() {
    let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    let root = command_line();
    let mut names: Vec<&str> = root.get_subcommands().map(clap::Command::get_name).collect();
    grouped.sort_unstable();
    names.sort_unstable();
    assert_eq!(grouped, names);
}

#[test]
fn the_short_help_fits_on_two_screens() {
    let mut violations = Vec::new();
    for (path, command) in all_commands().into_iter().chain([(String::new(), built())]) {
        let help = command.term_width(HELP_WIDTH).render_help().to_string();
        if help.lines().count() > SHORT_HELP_LINES_MAX {
            violations.push(format!("{path} -h has {} lines", help.lines().count()));
        }
        let is_wide = |line: &&str| line.chars().count() > HELP_WIDTH && !line.starts_with("Usage");
        violations.extend(help.lines().filter(is_wide).map(|line| format!("{path}: {line}")));
    }
    expect_none(&violations);
}

/// A wrapped example could not be pasted.
#[test]
fn each_command_has_an_example_that_is_not_wrapped() {
    let mut violations = Vec::new();
    let mut with_examples = BTreeSet::new();
    for (path, command) in all_commands() {
        let texts = command.get_after_help().into_iter().chain(command.get_after_long_help());
        let text = texts.map(|text| format!("{text}\n")).collect::<String>();
        for line in text.lines().filter(|line| line.starts_with(' ')) {
            if line.chars().count() > HELP_WIDTH {
                violations.push(format!("{path}: this example is too long: {line}"));
            }
            if line.contains("quorate ") {
                with_examples.insert(path.split(' ').next().unwrap().to_owned());
            }
        }
    }
    for name in GROUPS.iter().flat_map(|(_, names)| *names) {
        if *name != "version" && !with_examples.contains(*name) {
            violations.push(format!("{name} has no example"));
        }
    }
    expect_none(&violations);
}

#[test]
fn everything_is_described_and_has_one_name() {
    let mut violations = Vec::new();
    for (path, command) in all_commands() {
        if command.get_about().is_none() {
            violations.push(format!("{path} has no description"));
        }
        // This is the name in etcdctl.
        for alias in command.get_all_aliases().filter(|alias| *alias != "compaction") {
            violations.push(format!("{path} has the alias {alias}"));
        }
        for arg in own_arguments(&command) {
            if arg.get_help().is_none() {
                violations.push(format!("{path}: {} has no description", arg.get_id()));
            }
            let avoided = AVOIDED_OPTIONS.iter().find(|(name, _)| arg.get_long() == Some(name));
            if let Some((name, better)) = avoided {
                violations.push(format!("{path}: instead of --{name}, use {better}"));
            }
            if value_name(arg) == "KEYSPACE" {
                violations.push(format!("{path}: instead of {}, use --keyspace", arg.get_id()));
            }
        }
    }
    expect_none(&violations);
}

#[test]
fn an_option_has_the_same_kind_of_value_in_all_commands() {
    // etcd and etcdctl have fixed one meaning of these.
    const AMBIGUOUS: [&str; 4] = ["limit", "prefix", "from", "range"];
    let mut kinds = BTreeMap::<String, BTreeMap<String, String>>::new();
    for (path, command) in all_commands() {
        for arg in own_arguments(&command) {
            if let Some(long) = arg.get_long().filter(|long| !AMBIGUOUS.contains(long)) {
                let uses = kinds.entry(long.to_owned()).or_default();
                uses.insert(value_name(arg).to_owned(), path.clone());
            }
        }
    }
    kinds.retain(|_, uses| uses.len() > 1);
    expect_none(&Vec::from_iter(kinds.iter().map(|(long, uses)| format!("--{long}: {uses:?}"))));
}

#[test]
fn sizes_and_times_have_units() {
    let mut violations = Vec::new();
    for (path, command) in all_commands() {
        for arg in own_arguments(&command) {
            let Some(long) = arg.get_long() else { continue };
            let has_word = |words: &[&str]| long.split('-').any(|word| words.contains(&word));
            let is_amount =
                has_word(&["bytes", "size", "quota", "ttl", "interval", "timeout", "after"]);
            let example = match value_name(arg) {
                "SIZE" => "16KiB",
                "TIME" => "2m",
                other if is_amount => {
                    violations.push(format!("{path} --{long} has {other}, not SIZE or TIME"));
                    continue;
                }
                _ => continue,
            };
            let parser = arg.get_value_parser().clone();
            let alone =
                clap::Command::new("alone").arg(clap::Arg::new("value").value_parser(parser));
            if alone.try_get_matches_from(["alone", example]).is_err() {
                violations.push(format!("{path} --{long} refuses {example}"));
            }
        }
    }
    expect_none(&violations);
}

#[test]
fn exactly_the_irreversible_commands_have_yes() {
    let has_yes = |command: &clap::Command| {
        own_arguments(command).iter().any(|arg| arg.get_long() == Some("yes"))
    };
    let found = all_commands().into_iter().filter(|(_, command)| has_yes(command));
    let found: BTreeSet<String> = found.map(|(path, _)| path).collect();
    assert_eq!(Vec::from_iter(found), IRREVERSIBLE);
}

#[test]
fn no_two_options_of_a_command_share_a_variable() {
    let mut violations = Vec::new();
    for (path, command) in all_commands() {
        let mut seen = BTreeSet::new();
        for name in command.get_arguments().filter_map(|arg| arg.get_env()?.to_str()) {
            let own = daemon::own_variable(name).unwrap_or_else(|| name.to_owned());
            if !own.starts_with("QUORATE_") || !seen.insert(own) {
                violations.push(format!("{path}: {name}"));
            }
        }
    }
    expect_none(&violations);
}
