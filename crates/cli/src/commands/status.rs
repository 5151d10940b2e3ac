//! `quorate status`, `quorate events` and `quorate debug`: what is wrong, and what has happened.

use std::path::PathBuf;
use std::time::Duration;

use client::Client;
use proto::quoratepb as pb;

use super::Cluster;
use crate::exit::{Exit, Result};
use crate::print::json::{Json, Object, list};
use crate::print::status::{
    EventList, Status, event_object, outdated, placement_object, problem_object,
};
use crate::print::{Show as _, job::JobList, keyspace, print, print_text};

/// How often `events --follow` asks for new events.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);

/// The number of events that the cluster keeps, and sends at once.
const EVENTS_MAX: u32 = 1000;

/// Show what is wrong with the cluster, since when, and what to do
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The command also works without a quorum. It exits with 1 if some keyspace cannot serve its clients.

Examples:
  quorate status
  quorate status -w json")]
pub(crate) struct StatusArgs {}

impl StatusArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails, or a problem is critical.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let status = Status(super::waiting("asking all nodes", super::node::list(client)).await?);
        print(&status, *style)?;
        let is_critical = status.0.problems.iter().any(|problem| problem.is_critical);
        if is_critical { Err(Exit::negative_result()) } else { Ok(()) }
    }
}

/// Show what has happened: joins, failures, drains, moves, splits, merges, lost quorums and jobs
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

/// Collect information for a bug report
#[derive(Debug, Clone, clap::Subcommand)]
pub(crate) enum DebugCommand {
    /// Save the status, events, jobs, ranges, metrics and settings of all reachable nodes in one JSON file
    ///
    /// The file contains names and addresses of nodes, names of keyspaces and paths of files. It contains no keys, values,
    /// passwords or tokens. A part that the cluster cannot provide now has an error instead.
    Bundle {
        /// The file to create
        #[arg(default_value = "quorate-bundle.json")]
        file: PathBuf,
    },
}

/// A part of the bundle, or why it is missing.
fn part<T>(what: &str, result: client::Result<T>, convert: impl FnOnce(T) -> Json) -> Json {
    result.map(convert).unwrap_or_else(|error| {
        let error =
            error.status().map_or_else(|| error.to_string(), |status| status.message.clone());
        eprintln!("Missing: {what}: {error}");
        Object::default().with("error", error.as_str()).into()
    })
}

/// Removes all text between double quotes, which is how messages show keys. An automatic boundary is a key of a client.
fn hide_keys(text: &mut String) {
    let (mut is_quoted, mut is_escaped) = (false, false);
    text.retain(|one| {
        let is_quote = one == '"' && !is_escaped;
        (is_quoted, is_escaped) = (is_quoted != is_quote, one == '\\' && !is_escaped);
        is_quote || !is_quoted
    });
}

async fn dump(client: &Client, node: &pb::Node) -> Object {
    let convert = |mut dump: pb::NodeDumpResponse| {
        dump.problems.iter_mut().for_each(|one| hide_keys(&mut one.text));
        Object::default()
            .with("problems", list(dump.problems.iter().map(problem_object)))
            .with("settings", list(dump.settings.iter().map(String::as_str)))
            .with("metrics", list(dump.metrics.lines().filter(|line| !line.starts_with('#'))))
            .into()
    };
    let dump = part(&format!("node {}", node.name), client.node_dump(node.id).await, convert);
    Object::default().with("name", node.name.as_str()).with("id", node.id).with("dump", dump)
}

impl DebugCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If no node responds, or the file cannot be written.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let Self::Bundle { file } = self;
        let mut status = Status(super::node::list(client).await?);
        status.0.problems.iter_mut().for_each(|one| hide_keys(&mut one.text));
        let mut nodes = Vec::new();
        for node in &status.0.nodes {
            nodes.push(dump(client, node).await);
        }
        let unchanged = pb::PlacementSettings::default();
        let (mut events, placement, jobs, mut ranges) = tokio::join!(
            client.events(None, EVENTS_MAX),
            client.placement(&unchanged),
            client.jobs(pb::JobListRequest { ended: true, id: 0 }),
            client.keyspaces(),
        );
        events.iter_mut().flat_map(|all| &mut all.events).for_each(|one| hide_keys(&mut one.text));
        ranges.iter_mut().flatten().flat_map(|one| &mut one.problems).for_each(hide_keys);
        let bundle = Object::default()
            .with("status", status.object())
            .with("events", part("events", events, |all| list(all.events.iter().map(event_object))))
            .with("placement", part("placement", placement, |one| placement_object(&one).into()))
            .with(
                "jobs",
                part("jobs", jobs, |all| JobList(all, status.0.nodes.clone()).json(*style)),
            )
            .with("ranges", part("ranges", ranges, |all| list(all.iter().map(keyspace::object))))
            .with("nodes", list(nodes));
        let failed = |error| Exit::failed(format!("{}: {error}", file.display()));
        std::fs::write(&file, Json::from(bundle).to_line().map_err(Exit::failed)?)
            .map_err(failed)?;
        print_text(&format!("Bundle saved at {}\n", file.display()))
    }
}
