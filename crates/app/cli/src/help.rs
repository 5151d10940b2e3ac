//! The layout of `-h` and `--help`.
//!
//! `-h` fits on two screens, so it has only the common options. `--help` has all of them.

use std::fmt::Write as _;

/// The commands by task, as `quorate --help` lists them.
pub(crate) const GROUPS: [(&str, &[&str]); 8] = [
    ("Run a node", &["start", "init", "demo", "cert"]),
    ("Read and write keys", &["put", "get", "del", "txn", "watch", "lease", "compact"]),
    ("Coordinate programs", &["lock", "elect", "guard", "service"]),
    ("Manage keyspaces and users", &["keyspace", "range", "backup", "auth", "user", "role"]),
    ("Manage the cluster", &["cluster", "node", "job", "upgrade"]),
    ("Observe", &["status", "events", "top", "client", "bench", "debug"]),
    (
        "Administer as with etcdctl",
        &["member", "endpoint", "alarm", "defrag", "move-leader", "snapshot"],
    ),
    ("This program", &["version", "completion", "manual"]),
];

/// The options of a node that `-h` shows.
const COMMON_NODE_OPTIONS: [&str; 22] = [
    "name",
    "data-dir",
    "config-file",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "join",
    "join-token",
    "locality",
    "memory-bytes",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "peer-cert-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "root-password-file",
    "backup-url",
    "log-level",
    "log-format",
];

/// The headings for the options of a node, in their order. An option belongs to the first heading that has one of its words.
const NODE_TOPICS: [(&str, &[&str]); 11] = [
    ("Finding peers by DNS or by another cluster", &["discovery"]),
    ("Backups", &["backup"]),
    ("Service discovery", &["consul", "dns"]),
    ("TLS", &["cert", "key", "ca", "crl", "tls", "cipher", "san"]),
    ("Users", &["auth", "bcrypt", "password", "audit"]),
    (
        "Logs and monitoring",
        &["log", "metrics", "console", "warning", "tracing", "pprof", "profiling"],
    ),
    ("Limits", &["max", "limit", "memory", "quota", "threads", "percent", "move"]),
    (
        "Joining a cluster",
        &[
            "peer", "peers", "initial", "cluster", "join", "expected", "locality", "dead",
            "reconfig",
        ],
    ),
    ("Clients", &["client", "keyspace", "grpc", "cors", "host", "watch", "version"]),
    (
        "Consensus and checks",
        &["heartbeat", "election", "vote", "linearizable", "clock", "check", "gates"],
    ),
    ("Node and storage", &[]),
];

/// The commands that use no cluster, so that their help leaves out the options for connections.
const LOCAL_COMMANDS: [&str; 9] = [
    "start",
    "init",
    "demo",
    "cert",
    "version",
    "completion",
    "manual",
    "debug inspect",
    "node relocate",
];

/// Arranges the help of all commands.
pub(crate) fn arrange(root: clap::Command) -> clap::Command {
    let global: Vec<clap::Arg> =
        root.get_arguments().filter(|arg| arg.is_global_set()).cloned().collect();
    let mut root = join_paragraphs(root);
    for path in LOCAL_COMMANDS {
        root = change_at(root, path, &|command| without_connections(command, &global));
    }
    for path in ["start", "init", "node repair"] {
        root = change_at(root, path, &by_topic);
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n{}\nGlobal options:\n{{options}}{{after-help}}",
        command_list(&root)
    );
    root.help_template(template)
}

/// Changes the subcommand with a path such as `node repair`.
fn change_at(
    command: clap::Command,
    path: &str,
    change: &dyn Fn(clap::Command) -> clap::Command,
) -> clap::Command {
    // `mut_subcommand` would move the subcommand to the end of the list.
    let (first, rest) = path.split_once(' ').unwrap_or((path, ""));
    command.mut_subcommands(|inner| match inner.get_name() {
        name if name != first => inner,
        _ if rest.is_empty() => change(inner),
        _ => change_at(inner, rest, change),
    })
}

fn command_list(root: &clap::Command) -> String {
    let mut list = String::new();
    for (title, names) in GROUPS {
        let _infallible = write!(list, "\n{title}:\n");
        for name in names {
            let about = root.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.expect("each group has only commands with a description");
            let _infallible = writeln!(list, "  {name:12}{about}");
        }
    }
    list
}

fn without_connections(command: clap::Command, global: &[clap::Arg]) -> clap::Command {
    let prints_results = !["start", "demo", "completion"].contains(&command.get_name());
    command.args(global.iter().cloned().map(|arg| match arg.get_id().as_str() {
        "write_out" if prints_results => {
            arg.help("Output format: simple is text, json is for programs")
        }
        _ => arg.hide(true),
    }))
}

/// The index in [`NODE_TOPICS`] of an option.
fn topic_of(option: &str) -> usize {
    let has_word = |words: &[&str]| option.split('-').any(|word| words.contains(&word));
    NODE_TOPICS.iter().position(|(_, words)| has_word(words)).unwrap_or(NODE_TOPICS.len() - 1)
}

/// Sorts the options of a node under headings, with the basic ones first.
fn by_topic(command: clap::Command) -> clap::Command {
    let own = command.get_arguments().filter(|arg| !arg.is_global_set());
    let mut options: Vec<(usize, clap::Id)> = own
        .map(|arg| (topic_of(arg.get_long().unwrap_or_default()), arg.get_id().clone()))
        .collect();
    options.sort_by_key(|(topic, _)| std::cmp::Reverse(*topic));
    // Clap prints headings in the order of their first options, and `mut_arg` moves an option to the end.
    options.into_iter().fold(command, |command, (topic, id)| {
        command.mut_arg(id, |arg| {
            let is_common = arg.get_long().is_some_and(|long| COMMON_NODE_OPTIONS.contains(&long));
            arg.help_heading(NODE_TOPICS[topic].0).hide_short_help(!is_common)
        })
    })
}

/// Joins the lines of each paragraph after the options, so that they wrap only at the width of the terminal. Indented lines
/// stay as they are.
fn join_paragraphs(command: clap::Command) -> clap::Command {
    let command = command.mut_subcommands(join_paragraphs);
    let Some(text) = command.get_after_help().map(ToString::to_string) else { return command };
    let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
    let mut joined = String::new();
    let mut continues = false;
    for line in text.lines() {
        if !joined.is_empty() {
            joined.push(if continues && is_prose(line) { ' ' } else { '\n' });
        }
        joined += line;
        continues = is_prose(line);
    }
    command.after_help(joined)
}
