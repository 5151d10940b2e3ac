//! `quorate status`, `quorate events` and `quorate debug`: what is wrong, and what has happened.

use std::path::PathBuf;
use std::time::Duration;

use proto::quorate::v1 as pb;

use super::Cluster;
use super::examine::{LogLevelArgs, ProfileArgs};
use super::inspect::InspectArgs;
use crate::exit::{Exit, Result};
use crate::print::json::{self, Json, Object, list};
use crate::print::settings::placement_object;
use crate::print::status::{EventList, FullStatus, Status, event_object, outdated, problem_object};
use crate::print::{Show as _, clients, examine, job::JobList, keyspace, print, print_outcome};

/// How often `events --follow` asks for new events.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The number of events that the cluster keeps, and sends at once.
const EVENTS_MAX: u32 = 1000;

/// Show what is wrong with the cluster, what to do, and which failures it survives
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The command also works without a quorum. It exits with 7 if some keyspace refuses reads or writes.
It shows the errors of the clocks if a keyspace has commit-wait, and the load of the core threads if one is busy.

Examples:
  quorate status
  quorate status --all
  quorate status -w json")]
pub(crate) struct StatusArgs {
    /// Always show the errors of the clocks, and the load of the core threads in the last second
    #[arg(long)]
    all: bool,
}

impl StatusArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails, or a problem is critical.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let status = Status(super::waiting("asking all nodes", super::node::list(client)).await?);
        let is_critical =
            status.0.problems.iter().any(|problem| problem.is_critical) || status.precedes_outage();
        if self.all {
            print(&FullStatus(status), *style)?;
        } else {
            print(&status, *style)?;
        }
        if is_critical { Err(Exit::negative_result()) } else { Ok(()) }
    }
}

/// Show what has happened: changes, failures, moves, splits, lost quorums and jobs
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The cluster keeps the last 1000 events. The command also works without a quorum.

Examples:
  quorate events
  quorate events --last 200 | grep 'keyspace shop'
  quorate events --follow")]
pub(crate) struct EventsArgs {
    /// The number of events
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=i64::from(EVENTS_MAX)))]
    last: u32,
    /// Continue with new events until you press Ctrl-C
    #[arg(long, short)]
    follow: bool,
}

impl EventsArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the first request fails.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let first = client.events(None, self.last).await?;
        if let Some(sentence) = first.observer.as_ref().and_then(outdated) {
            eprintln!("{sentence} Later events appear when the quorum is back.");
        }
        let (mut events, mut after) = (EventList(first.events), 0);
        loop {
            after = events.0.last().map_or(after, |last| last.id);
            if !events.0.is_empty() || !self.follow {
                print(&events, *style)?;
            }
            if !self.follow {
                return Ok(());
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            let next = client.events(Some(after), EVENTS_MAX).await;
            events.0 = next.inspect_err(|error| eprintln!("{error}")).unwrap_or_default().events;
        }
    }
}

/// Examine running or stopped nodes, and collect information for a bug report
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Examples:
  quorate debug bundle
  quorate debug inspect verify --data-dir /var/lib/quorate/data")]
pub(crate) enum DebugCommand {
    /// Save the status, events, jobs, ranges, slow calls, metrics, charts, logs and settings of all reachable nodes in one JSON file
    ///
    /// The file contains names of nodes and keyspaces, addresses of nodes and clients, paths of files, and the version and the machine of
    /// each node. It contains no keys, values, passwords or tokens. A node that does not respond has an error instead.
    Bundle {
        /// The file to create
        #[arg(default_value = "quorate-bundle.json")]
        file: PathBuf,
    },
    /// Show or change the log level of running nodes
    LogLevel(LogLevelArgs),
    /// Measure where a node spends its processor time, and save the profile for pprof
    Profile(ProfileArgs),
    Inspect(InspectArgs),
}

fn dump_object((node, dump): (&pb::Node, &pb::NodeDumpResponse)) -> Object {
    let content = if dump.error.is_empty() {
        Object::default()
            .with("problems", list(dump.problems.iter().map(problem_object)))
            .with("settings", list(dump.settings.iter().map(String::as_str)))
            .with("system", list(dump.system.iter().map(String::as_str)))
            .with("log", examine::log(&dump.log))
            .with("metrics", list(dump.metrics.lines().filter(|line| !line.starts_with('#'))))
    } else {
        eprintln!("Missing: node {}: {}", node.name, dump.error);
        Object::default().with("error", dump.error.as_str())
    };
    Object::default()
        .with("name", node.name.as_str())
        .with("id", json::id(node.id))
        .with("dump", content)
}

impl DebugCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If no node responds, or the file cannot be written.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let Cluster { client, style } = cluster;
        let file = match self {
            Self::Bundle { file } => file,
            Self::LogLevel(args) => return args.run(cluster).await,
            Self::Profile(args) => return args.run(cluster).await,
            Self::Inspect(_) => unreachable!("`inspect` runs without a client"),
        };
        let pb::BundleResponse {
            status,
            events,
            placement,
            jobs,
            ranges,
            dumps,
            slow_calls,
            charts,
        } = client.bundle().await?;
        let status = Status(status.unwrap_or_default());
        let coverage = pb::Coverage { nodes: status.0.nodes.clone(), ..Default::default() };
        let slow_calls = pb::SlowCallListResponse { calls: slow_calls, coverage: Some(coverage) };
        let nodes = status.0.nodes.iter().zip(&dumps).map(dump_object).zip(&charts);
        let nodes = nodes.map(|(node, chart)| node.with("chart", examine::chart(chart)));
        let bundle = Object::default()
            .with("status", status.object())
            .with("events", list(events.iter().map(event_object)))
            .with("placement", placement_object(&placement.unwrap_or_default()))
            .with("jobs", JobList(jobs, status.0.nodes.clone()).json(*style))
            .with("ranges", list(ranges.iter().map(keyspace::object)))
            .with("slow_calls", clients::slow_calls(&slow_calls).json(*style))
            .with("nodes", list(nodes));
        let failed = |error| Exit::failed(format!("{}: {error}", file.display()));
        std::fs::write(&file, Json::from(bundle).to_line().map_err(Exit::failed)?)
            .map_err(failed)?;
        let file = file.display().to_string();
        print_outcome(
            format!("Bundle saved at {file}\n"),
            Object::default().with("file", file),
            *style,
        )
    }
}
