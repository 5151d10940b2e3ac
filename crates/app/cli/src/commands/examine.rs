//! `quorate debug log-level` and `quorate debug profile`: how to examine a running node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Cluster, node};
use crate::exit::{Exit, Result};
use crate::print::{examine, print, text};

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
A new level lasts until the node restarts. The command fails if a node does not respond.

Examples:
  quorate debug log-level
  quorate debug log-level debug --node m1")]
pub(crate) struct LogLevelArgs {
    /// The new level [default: no change]
    #[arg(value_parser = ["debug", "info", "warn", "error"])]
    level: Option<String>,
    /// The name or id of the only node [default: all nodes]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl LogLevelArgs {
    pub(super) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let only = match &self.node {
            Some(name) => Some(node::find_in(&node::list(client).await?.nodes, name)?.id),
            None => None,
        };
        let nodes = client.log_level(only, self.level.as_deref()).await?.nodes;
        print(&examine::log_levels(&nodes), *style)?;
        let missing = nodes.iter().filter(|node| !node.error.is_empty());
        let missing: Vec<_> = missing.map(|node| node.name.as_str()).collect();
        if missing.is_empty() {
            Ok(())
        } else {
            Err(Exit::failed(format!("no response from {}", missing.join(", "))))
        }
    }
}

#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
The node keeps serving. The file has the names of functions and threads, but no data. Only nodes on Linux can do this.

Examples:
  quorate debug profile --node m1 --duration 10s
  go tool pprof -top quorate-cpu.pprof")]
pub(crate) struct ProfileArgs {
    /// The file to write. An existing one is replaced
    #[arg(default_value = "quorate-cpu.pprof")]
    file: PathBuf,
    /// The name or id of the node; not needed if the cluster has only one
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// For how long to measure, at most 5m
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = text::parse_duration)]
    duration: Duration,
}

impl ProfileArgs {
    pub(super) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        if self.duration.is_zero() || self.duration > Duration::from_secs(300) {
            return Err(Exit::bad_args("--duration must be above 0, and at most 5m"));
        }
        let nodes = node::list(client).await?.nodes;
        let node = match (&self.node, &nodes[..]) {
            (Some(name), _) => node::find_in(&nodes, name)?,
            (None, [only]) => only,
            (None, _) => return Err(Exit::bad_args("select a node with --node")),
        };
        let failed = |error| Exit::failed(format!("{}: {error}", self.file.display()));
        // Find out before the measurement whether the directory can be written. This file has no name, so an interruption leaves nothing.
        let directory = self.file.parent().filter(|parent| !parent.as_os_str().is_empty());
        tempfile::tempfile_in(directory.unwrap_or(Path::new("."))).map_err(failed)?;
        let response = client.profile(node.id, self.duration).await?;
        std::fs::write(&self.file, &response.profile).map_err(failed)?;
        print(&examine::SavedProfile { file: &self.file, node, samples: response.samples }, *style)
    }
}
