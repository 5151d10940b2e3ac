//! The `quorate` binary as a library. `main.rs` only calls [`main`].
//!
//! - The crate `daemon` runs a node. It accepts the options of `quorate start`, and those of etcd if the binary has the name
//!   `etcd`.
//! - `commands` implements the commands of etcdctl with the same options, output formats and exit codes.
//! - `demo` runs a small cluster and shows its state in the terminal.
//!
//! Commands print their results to stdout and errors to stderr.

mod allocator;
mod commands;
mod demo;
mod exit;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod help;
mod manual;
mod print;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::{CommandFactory as _, FromArgMatches as _, Parser};
use daemon::{Defaults, Settings, Variables, select_variables};

use commands::Global;
use commands::auth::{AuthCommand, RoleCommand, UserCommand};
use commands::backup::BackupCommand;
use commands::bench::BenchArgs;
use commands::cert::CertArgs;
use commands::clients::ClientCommand;
use commands::cluster::ClusterCommand;
use commands::endpoint::EndpointArgs;
use commands::guard::GuardCommand;
use commands::init::InitArgs;
use commands::job::JobCommand;
use commands::keyspace::KeyspaceCommand;
use commands::kv::{CompactArgs, DelArgs, GetArgs, PutArgs};
use commands::lease::LeaseCommand;
use commands::lock::{ElectArgs, LockArgs};
use commands::maintenance::{AlarmCommand, DefragArgs, MoveLeaderArgs};
use commands::member::MemberCommand;
use commands::node::NodeCommand;
use commands::range::RangeCommand;
use commands::service::ServiceCommand;
use commands::snapshot::SnapshotCommand;
use commands::status::{DebugCommand, EventsArgs, StatusArgs};
use commands::top::TopArgs;
use commands::txn::TxnArgs;
use commands::upgrade::UpgradeCommand;
use commands::watch::WatchArgs;
use demo::DemoArgs;
use exit::{Exit, Result};
use print::json::Object;

/// A distributed, strictly serializable key-value store, compatible with etcd's v3 API
#[derive(Debug, Parser)]
#[command(
    name = "quorate",
    version = version(),
    max_term_width = 100,
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "\
First steps:
  quorate start                    run a store on localhost:2379, with its data in ./quorate.data
  quorate put colour red           write a key; all etcd clients work, too
  quorate get colour               read the key
  quorate status                   see whether anything is wrong
  quorate demo                     watch five members survive a failure and undo a deletion
  quorate COMMAND --help           explain a command, with examples and all options

Each variable of etcdctl also exists with the prefix QUORATE_, such as QUORATE_ENDPOINTS."
)]
struct Cli {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Run a node: a store on its own, or a member of a cluster
    #[command(
        args_override_self = true,
        after_help = "\
--help lists all options. Each also has an environment variable, such as QUORATE_DATA_DIR for --data-dir.
etcd's variables work, too. If the binary is run with the name etcd (through a link), it accepts the command line of etcd.

Examples:
  quorate start
  quorate start --data-dir /var/lib/quorate --listen-client-urls http://0.0.0.0:2379

Example for a cluster of three. Run this on each host, with the name and address of that host:
  quorate start --name a --listen-peer-urls http://10.0.0.1:2380 \\
    --initial-advertise-peer-urls http://10.0.0.1:2380 \\
    --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380,c=http://10.0.0.3:2380

Example for a further node, with a token from `quorate node token`:
  quorate start --name d --listen-peer-urls http://10.0.0.4:2380 \\
    --join 10.0.0.1:2380 --join-token TOKEN"
    )]
    Start(Box<Settings>),
    Init(InitArgs),
    Demo(DemoArgs),
    Put(PutArgs),
    Get(GetArgs),
    Del(DelArgs),
    Txn(TxnArgs),
    Watch(WatchArgs),
    #[command(subcommand)]
    Lease(LeaseCommand),
    #[command(visible_alias = "compaction")]
    Compact(CompactArgs),
    #[command(subcommand)]
    Keyspace(KeyspaceCommand),
    #[command(subcommand)]
    Service(ServiceCommand),
    #[command(subcommand)]
    Backup(BackupCommand),
    #[command(subcommand)]
    Node(NodeCommand),
    #[command(subcommand)]
    Range(RangeCommand),
    #[command(subcommand)]
    Job(JobCommand),
    #[command(subcommand)]
    Cluster(ClusterCommand),
    Status(StatusArgs),
    Events(EventsArgs),
    Top(TopArgs),
    #[command(subcommand)]
    Client(ClientCommand),
    #[command(subcommand)]
    Debug(DebugCommand),
    #[command(subcommand)]
    Member(MemberCommand),
    Endpoint(EndpointArgs),
    #[command(subcommand)]
    Alarm(AlarmCommand),
    Defrag(DefragArgs),
    MoveLeader(MoveLeaderArgs),
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    #[command(subcommand)]
    Auth(AuthCommand),
    #[command(subcommand)]
    User(UserCommand),
    #[command(subcommand)]
    Role(RoleCommand),
    Lock(LockArgs),
    Elect(ElectArgs),
    #[command(subcommand)]
    Guard(GuardCommand),
    Bench(BenchArgs),
    Cert(CertArgs),
    /// Print the version of Quorate, and the version of etcd's API that it supports
    Version,
    /// Print a script that completes commands and options in your shell
    #[command(after_help = "\
Examples:
  quorate completion bash > /etc/bash_completion.d/quorate
  quorate completion zsh > \"${fpath[1]}/_quorate\"
  quorate completion fish > ~/.config/fish/completions/quorate.fish")]
    Completion {
        /// The shell that will load the script
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command
    #[command(after_help = "\
The Debian package and the archive of a release already contain these pages.

Examples:
  quorate manual ~/.local/share/man/man1
  man quorate-backup-restore")]
    Manual {
        /// The directory for the pages; it is created if it does not exist
        directory: PathBuf,
    },
}

/// The version, as `quorate --version` prints it after the name.
fn version() -> &'static str {
    static TEXT: OnceLock<String> = OnceLock::new();
    TEXT.get_or_init(|| {
        let supported = cluster_version::supported();
        format!(
            "{}\netcd API: {}\ncluster versions: {supported}",
            server::version(),
            server::API_VERSION
        )
    })
}

/// Builds the command line, with its help.
fn command_line() -> clap::Command {
    help::arrange(Cli::command())
}

/// Runs the command line of this process and returns its exit code.
pub fn main() -> ExitCode {
    allocator::configure();
    if std::env::args_os().next().is_some_and(|program| daemon::as_etcd::is_etcd(&program)) {
        return match daemon::as_etcd::read(std::env::args_os()) {
            Ok(request) => exit_code(request.map_err(Exit::from).and_then(run_etcd)),
            Err(error) => print_usage(&error),
        };
    }
    let parsed =
        select_variables(commands::inherited::with_fallbacks(command_line())).try_get_matches();
    let mut matches = match parsed {
        Ok(matches) => matches,
        Err(error) => return print_usage(&error),
    };
    let path: Vec<String> =
        std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand())
            .map(|(name, _)| name.to_owned())
            .collect();
    match Cli::from_arg_matches_mut(&mut matches) {
        Ok(cli) => exit_code(check_variables(&path).and_then(|()| run(cli))),
        Err(error) => print_usage(&error),
    }
}

/// Refuses a variable that was meant for the command with this path, and that the command would drop.
fn check_variables(path: &[impl AsRef<str>]) -> Result<()> {
    // Most environments have none, and need not build the command line again.
    let may_be_ours = |name: &str| name.starts_with("QUORATE_") || name.starts_with("ETCDCTL_");
    if !std::env::vars_os().any(|(name, _)| may_be_ours(&name.to_string_lossy().to_uppercase())) {
        return Ok(());
    }
    let root = Cli::command();
    read_variables(&root, path).check(&Variables::of_all(&root)).map_err(Exit::bad_args)
}

/// The variables that the command with this path reads.
fn read_variables(root: &clap::Command, path: &[impl AsRef<str>]) -> Variables {
    let mut read = match path.first().map(AsRef::as_ref) {
        Some("start" | "demo" | "cert" | "version" | "completion" | "manual") => {
            Variables::default()
        }
        _ => Variables::of_options(root).with(["QUORATE_FENCING_TOKEN"]),
    };
    let mut command = root;
    for name in path {
        let Some(inner) = command.find_subcommand(name.as_ref()) else { break };
        read = read.and(Variables::of_options(inner));
        command = inner;
    }
    read
}

fn run_etcd(request: daemon::as_etcd::Request) -> Result<()> {
    match request {
        daemon::as_etcd::Request::Start(config) => {
            check_variables(&["start"])?;
            run_node(&config)
        }
        daemon::as_etcd::Request::Print(text) => print::print_text(&text),
    }
}

fn run_node(config: &daemon::StartConfig) -> Result<()> {
    allocator::start_purging()
        .map_err(|error| Exit::failed(format!("cannot start a thread: {error}")))?;
    Ok(daemon::run(config)?)
}

fn exit_code(result: Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(exit) => {
            if exit.has_message() {
                eprintln!("Error: {exit}");
            }
            ExitCode::from(exit.code())
        }
    }
}

/// Prints the help or version that the user requested, or an error in the arguments.
fn print_usage(error: &clap::Error) -> ExitCode {
    let _stdout_may_be_closed = error.print();
    if error.use_stderr() { ExitCode::from(Exit::bad_args("").code()) } else { ExitCode::SUCCESS }
}

fn run(cli: Cli) -> Result<()> {
    let Cli { global, command } = cli;
    match command {
        Command::Start(settings) => run_node(&settings.check(Defaults::Quorate)?),
        Command::Init(init) => init.run(global.style()),
        Command::Bench(bench) => bench.run(&global),
        Command::Debug(DebugCommand::Inspect(inspect)) => inspect.run(global.style()),
        Command::Node(NodeCommand::Repair(repair)) => repair.run(&global),
        Command::Node(NodeCommand::Relocate(relocate)) => relocate.run(global.style()),
        Command::Cert(cert) => cert.run(global.style()),
        Command::Version => {
            let object = Object::default()
                .with("version", server::VERSION)
                .with("build", server::version().to_string())
                .with("etcd_api_version", server::API_VERSION)
                .with(
                    "oldest_cluster_version",
                    u64::from(cluster_version::supported().oldest.get()),
                )
                .with(
                    "newest_cluster_version",
                    u64::from(cluster_version::supported().newest.get()),
                );
            print::print_outcome(format!("quorate {}\n", version()), object, global.style())
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut command_line(), "quorate", &mut script);
            print::print_text(&String::from_utf8_lossy(&script))
        }
        Command::Manual { directory } => write_manual(&directory, &global),
        command => {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(Exit::io)?;
            runtime.block_on(async {
                match command {
                    Command::Demo(demo) => tokio::task::LocalSet::new().run_until(demo.run()).await,
                    command => run_on_cluster(&global, command).await,
                }
            })
        }
    }
}

fn write_manual(directory: &Path, global: &Global) -> Result<()> {
    let shown = directory.display();
    let count = manual::write(command_line(), directory)
        .map_err(|error| Exit::io(format!("{shown}: {error}")))?;
    let text = format!("Wrote {count} manual pages to {shown}\n");
    print::print_outcome(text, Object::default().with("pages", count), global.style())
}

/// Runs a command that sends requests to a cluster.
async fn run_on_cluster(global: &Global, command: Command) -> Result<()> {
    let cluster = global.cluster()?;
    match command {
        Command::Put(put) => put.run(cluster).await,
        Command::Get(get) => get.run(cluster).await,
        Command::Del(del) => del.run(cluster).await,
        Command::Txn(txn) => txn.run(cluster).await,
        Command::Watch(watch) => watch.run(cluster).await,
        Command::Lease(lease) => lease.run(cluster).await,
        Command::Compact(compact) => compact.run(cluster).await,
        Command::Keyspace(keyspace) => keyspace.run(&cluster).await,
        Command::Service(service) => service.run(&cluster).await,
        Command::Backup(backup) => backup.run(&cluster).await,
        Command::Job(job) => job.run(&cluster).await,
        Command::Node(node) => node.run(&cluster).await,
        Command::Range(range) => range.run(&cluster).await,
        Command::Cluster(command) => command.run(&cluster).await,
        Command::Status(status) => status.run(&cluster).await,
        Command::Events(events) => events.run(&cluster).await,
        Command::Debug(debug) => debug.run(&cluster).await,
        Command::Top(top) => top.run(&cluster).await,
        Command::Client(clients) => clients.run(&cluster).await,
        Command::Upgrade(upgrade) => upgrade.run(&cluster).await,
        Command::Member(member) => member.run(cluster).await,
        Command::Endpoint(endpoint) => endpoint.run(cluster).await,
        Command::Alarm(alarm) => alarm.run(cluster).await,
        Command::Defrag(defrag) => defrag.run(cluster).await,
        Command::MoveLeader(target) => target.run(cluster).await,
        Command::Snapshot(snapshot) => snapshot.run(cluster).await,
        Command::Auth(auth) => auth.run(cluster).await,
        Command::User(user) => user.run(cluster).await,
        Command::Role(role) => role.run(cluster).await,
        Command::Lock(lock) => lock.run(cluster, global).await,
        Command::Elect(elect) => elect.run(cluster, global).await,
        Command::Guard(guard) => guard.run(&cluster, global).await,
        Command::Start(_)
        | Command::Init(_)
        | Command::Demo(_)
        | Command::Bench(_)
        | Command::Cert(_)
        | Command::Version
        | Command::Completion { .. }
        | Command::Manual { .. } => unreachable!("`run` handles the commands without a client"),
    }
}
