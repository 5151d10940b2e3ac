//! Checks that each command in a message, an example or a guide exists, with its options.

use std::path::{Path, PathBuf};

use super::{built, repository};

/// The files and directories that users read, or whose texts they see.
const PLACES: [&str; 12] = [
    "README.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "crates",
    "docs/concepts.md",
    "docs/design",
    "docs/getting-started.md",
    "docs/guides",
    "docs/internals",
    "docs/reference",
    "docs/tutorial.md",
    "packaging",
];

fn add_files(path: &Path, files: &mut Vec<PathBuf>) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            add_files(&entry.unwrap().path(), files);
        }
    } else if !path.ends_with(file!()) {
        files.push(path.to_owned());
    }
}

/// The command lines in a text, without the program: those in backquotes, and those that begin a line.
fn command_lines(text: &str) -> Vec<String> {
    // A backslash continues a line, in Rust as in a shell.
    let mut joined = String::new();
    for part in text.replace("\\\\\n", "\\\n").split("\\\n") {
        joined += part.trim_start_matches(' ');
    }
    let mut found = Vec::new();
    for line in joined.lines() {
        let own_line = line.trim_start().trim_start_matches("$ ").strip_prefix("quorate ");
        let quoted = line.split("`quorate ").skip(1);
        for rest in own_line.into_iter().chain(quoted) {
            // A wide gap begins the explanation of an example.
            let rest = rest.split("  ").next().unwrap();
            found.push(rest.split(['`', '|', ';', '#', '&', ')']).next().unwrap().to_owned());
        }
    }
    found
}

/// The first word of a command line that does not exist. Values and placeholders are not checked.
fn unknown_word<'a>(root: &clap::Command, line: &'a str) -> Option<&'a str> {
    let mut command = root;
    let mut words = line.split(' ').map(|word| word.trim_end_matches(['"', '\'', ',', '.', ']']));
    while let Some(word) = words.next() {
        if word == "--" || word == "help" {
            break;
        }
        let option = match word.split('=').next().unwrap().strip_prefix('-') {
            Some("w") => Some("write-out"),
            Some(rest) => rest.strip_prefix('-'),
            None => None,
        };
        if let Some(name) = option.filter(|name| is_name(name)) {
            let has_name = |arg: &&clap::Arg| {
                arg.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name))
            };
            let Some(arg) = command.get_arguments().find(has_name) else { return Some(word) };
            if arg.get_num_args().is_some_and(|count| count.min_values() > 0) && !word.contains('=')
            {
                words.next();
            }
        } else if command.has_subcommands() {
            match command.find_subcommand(word) {
                Some(inner) => command = inner,
                None => return Some(word).filter(|word| is_name(word)),
            }
        }
    }
    None
}

fn is_name(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-')
}

#[test]
fn each_mentioned_command_exists() {
    let root = built();
    let mut files = Vec::new();
    for place in PLACES {
        add_files(&repository().join(place), &mut files);
    }
    let mut wrong = Vec::new();
    let mut count = 0;
    for file in files {
        // Pictures are no text.
        let Ok(text) = std::fs::read_to_string(&file) else { continue };
        for line in command_lines(&text) {
            count += 1;
            if let Some(word) = unknown_word(&root, &line) {
                let file = file.strip_prefix(repository()).unwrap().display();
                wrong.push(format!("{file}: {word} in `quorate {line}`"));
            }
        }
    }
    assert!(count > 500, "the search has found only {count} commands");
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

#[test]
fn wrong_commands_are_found() {
    let text = "run `quorate recover --lost a`, or `quorate backup \\\n     restore x --time 1h`.\n\
                $ quorate --keyspace a -w json get k --prefix   lists keys\n\
                quorate node mend";
    let root = built();
    let lines = command_lines(text);
    let unknown: Vec<_> = lines.iter().map(|line| unknown_word(&root, line)).collect();
    assert_eq!(unknown, [Some("recover"), Some("--time"), None, Some("mend")]);
}
