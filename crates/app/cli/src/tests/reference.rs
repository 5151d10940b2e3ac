//! Generates the pages of the reference from the code, and compares them with the committed ones.
//!
//! This writes them first: `QUORATE_UPDATE=1 cargo test -p quorate --lib reference`.

use std::fmt::Write as _;

use super::{all_commands, built, own_arguments, repository, value_name};
use crate::exit::Exit;
use crate::help::GROUPS;

const UPDATE: &str = "QUORATE_UPDATE=1 cargo test -p quorate --lib reference";

fn compare(name: &str, content: &str) {
    let path = repository().join("docs/reference").join(name);
    let page = format!("<!-- Generated from the code by: {UPDATE} -->\n\n{content}");
    if std::env::var_os("QUORATE_UPDATE").is_some() {
        std::fs::write(&path, &page).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(committed == page, "docs/reference/{name} is out of date. Run: {UPDATE}");
}

/// Makes a text of the help safe for Markdown, on one line.
fn escaped(text: &str) -> String {
    let mut out = String::new();
    for (index, part) in text.split('`').enumerate() {
        let is_code = index % 2 == 1;
        if index > 0 {
            out.push('`');
        }
        for c in part.chars() {
            if c == '|' || !is_code && "\\<*[".contains(c) {
                out.push('\\');
            }
            out.push(c);
        }
    }
    out.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// A row of a table of options. With `has_variables`, it has a column for them.
fn row(arg: &clap::Arg, has_variables: bool) -> String {
    let name = match (arg.get_long(), value_name(arg)) {
        (None, value) => value.to_owned(),
        (Some(long), "") => format!("--{long}"),
        (Some(long), value) if arg.is_require_equals_set() => format!("--{long}[={value}]"),
        (Some(long), value) => format!("--{long} {value}"),
    };
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let mut meaning =
        arg.get_long_help().or(arg.get_help()).unwrap().to_string().replacen("\n\n", ". ", 1);
    if arg.get_action().takes_values() {
        for value in arg.get_possible_values() {
            let help = value.get_help().map(|help| format!(": {help}")).unwrap_or_default();
            write!(meaning, " [`{}`{help}]", value.get_name()).unwrap();
        }
        if let [default] = arg.get_default_values() {
            write!(meaning, " [default: {}]", default.display()).unwrap();
        }
    }
    let variable = arg.get_env().and_then(|name| name.to_str());
    let variables =
        variable.and_then(daemon::own_variable).into_iter().chain(variable.map(String::from));
    let variables = variables.map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ");
    let mut row = format!("| {short}`{}` | {} |", name.replace('|', "\\|"), escaped(&meaning));
    if has_variables {
        write!(row, " {variables} |").unwrap();
    }
    row + "\n"
}

fn table(args: &[&clap::Arg]) -> String {
    if args.is_empty() {
        return String::new();
    }
    let has_variables = args.iter().any(|arg| arg.get_env().is_some());
    let head = if has_variables {
        "\n| option | meaning | variable |\n|---|---|---|\n"
    } else {
        "\n| argument or option | meaning |\n|---|---|\n"
    };
    args.iter().fold(head.to_owned(), |table, arg| table + &row(arg, has_variables))
}

/// The paragraphs of a help. Its indented lines become blocks of code.
fn paragraphs(text: &str) -> String {
    let mut out = String::new();
    for paragraph in text.split("\n\n") {
        let lines: Vec<&str> = paragraph.lines().collect();
        for run in lines.chunk_by(|one, next| one.starts_with(' ') == next.starts_with(' ')) {
            if run[0].starts_with(' ') {
                let code: Vec<&str> = run.iter().map(|line| &line[2..]).collect();
                writeln!(out, "\n```text\n{}\n```", code.join("\n")).unwrap();
            } else {
                writeln!(out, "\n{}", escaped(&run.join(" "))).unwrap();
            }
        }
    }
    out
}

#[test]
fn the_reference_of_commands_is_current() {
    let mut page = String::from(
        "# Commands\n\n`quorate COMMAND --help` prints the same. See also the [options of a node](node-options.md) and the \
         [exit codes](exit-codes.md).\n\n| task | commands |\n|---|---|\n",
    );
    for (title, names) in GROUPS {
        let links: Vec<String> = names.iter().map(|name| format!("[{name}](#{name})")).collect();
        writeln!(page, "| {title} | {} |", links.join(", ")).unwrap();
    }
    page += "\n## Global options\n\nThey may stand before or after the command. An option has priority over our variable, and that over \
             the one of etcdctl.\n";
    let root = built();
    page += &table(&Vec::from_iter(root.get_arguments().filter(|arg| arg.is_global_set())));
    for (path, command) in all_commands() {
        let level = if path.contains(' ') { "###" } else { "##" };
        writeln!(page, "\n{level} {path}").unwrap();
        page += &paragraphs(&command.get_long_about().or(command.get_about()).unwrap().to_string());
        if !command.has_subcommands() {
            let usage = command.clone().render_usage().to_string().replace("Usage: ", "");
            let lines: Vec<&str> = usage.lines().map(str::trim).collect();
            writeln!(page, "\n```text\n{}\n```", lines.join("\n")).unwrap();
        }
        if ["start", "init", "node repair"].contains(&path.as_str()) {
            page += "\nIt has the [options of a node](node-options.md).\n";
        } else {
            page += &table(&own_arguments(&command));
        }
        let after = command.get_after_long_help().or(command.get_after_help());
        page += &paragraphs(&after.map(ToString::to_string).unwrap_or_default());
    }
    compare("commands.md", &page);
}

#[test]
fn the_reference_of_node_options_is_current() {
    let mut page = String::from(
        "# Options of a node\n\nThese are the options of `quorate start`, and the keys of its `--config-file`. An option has priority over our \
         variable, and that over the one of etcd. A node refuses a variable or a key that resembles an option.\nBeside a file, options and our \
         variables add to it. One that contradicts the file is refused, and so is a variable of etcd that the file does not repeat. The options \
         for the log replace those of the file.\nA `SIZE` is a number of bytes with an optional unit, such as `500MB` or `1.5GiB`. A `TIME` \
         looks like `250ms`, `1m30s` or `7d`.\n",
    );
    let root = built();
    let args = own_arguments(root.find_subcommand("start").unwrap());
    for topic in args.chunk_by(|one, next| one.get_help_heading() == next.get_help_heading()) {
        write!(page, "\n## {}\n{}", topic[0].get_help_heading().unwrap(), table(topic)).unwrap();
    }
    page += "\n## Internal limits\n\n`--limit NAME=VALUE` sets these. Unlike options, they may change in any release.\n\n\
             | name | default | what it limits |\n|---|---|---|\n";
    for limit in daemon::limit_names() {
        writeln!(page, "| `{}` | {} | {} |", limit.name, limit.default, escaped(limit.meaning))
            .unwrap();
    }
    compare("node-options.md", &page);
}

#[test]
fn the_reference_of_exit_codes_is_current() {
    let mut page = String::from(
        "# Exit codes\n\nAll commands share these. Where etcdctl has an exit code for a case, ours is the same.\n`quorate lock` and \
         `quorate elect` end with the exit code of the command that they have run.\n\n| code | meaning |\n|---|---|\n| 0 | Success. |\n",
    );
    for (code, meaning) in Exit::CODES {
        writeln!(page, "| {code} | {} |", escaped(meaning)).unwrap();
    }
    compare("exit-codes.md", &page);
}
