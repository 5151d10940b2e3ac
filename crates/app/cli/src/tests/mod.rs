//! Tests that walk through the whole command line.

mod conventions;
mod mentions;
mod reference;

use std::path::PathBuf;

/// The command line as users get it. Each subcommand has the global options.
fn built() -> clap::Command {
    let mut root = crate::command_line();
    root.build();
    root
}

/// Each command with its path, such as `backup enable`, in the order of the help. The root is left out.
fn all_commands() -> Vec<(String, clap::Command)> {
    fn add(path: &str, command: &clap::Command, all: &mut Vec<(String, clap::Command)>) {
        all.push((path.to_owned(), command.clone()));
        for inner in command.get_subcommands().filter(|inner| inner.get_name() != "help") {
            add(&format!("{path} {}", inner.get_name()), inner, all);
        }
    }
    let root = built();
    let mut all = Vec::new();
    for name in crate::help::GROUPS.iter().flat_map(|(_, names)| *names) {
        add(name, root.find_subcommand(name).unwrap(), &mut all);
    }
    all
}

/// The arguments and options of a command, without those that all commands have.
fn own_arguments(command: &clap::Command) -> Vec<&clap::Arg> {
    let is_own = |arg: &&clap::Arg| {
        !arg.is_hide_set()
            && arg.get_help_heading() != Some("Global options")
            && arg.get_long() != Some("help")
    };
    command.get_arguments().filter(is_own).collect()
}

/// How the help names the value of an option, such as `SIZE`. Empty for a switch.
fn value_name(arg: &clap::Arg) -> &str {
    let name = arg.get_value_names().and_then(<[_]>::first);
    name.filter(|_| arg.get_action().takes_values()).map_or("", |name| name.as_str())
}

fn repository() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../..")
}
