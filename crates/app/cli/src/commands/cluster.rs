//! `quorate cluster`: the settings of the whole cluster, and its recovery.

use std::time::Duration;

use client::Client;
use proto::quorate::v1::{self as pb, keyspace_defaults_request::Quota};

use super::Cluster;
use super::confirm::Confirmation;
use super::keyspace::{confirm_compaction, parse_auto_compaction, parse_quota};
use super::recover::RecoverArgs;
use crate::exit::{Exit, Result};
use crate::print::{print, settings, text};

/// Show and change the settings of the cluster, or recover it from a lost majority
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
The settings apply to the whole cluster at once, and no node needs a restart.

Examples:
  quorate cluster show
  quorate cluster update --default-quota 2GiB
  quorate cluster update --default-auto-compaction 24h
  quorate cluster update --dead-after 30m        before long maintenance
  quorate cluster update --dead-after 0s         back to the default
  quorate cluster update --expected-nodes 3      lost nodes will not be replaced
  quorate cluster update --placement paused
  quorate cluster recover                        which keyspaces have no quorum?")]
pub(crate) enum ClusterCommand {
    /// Show the settings
    Show,
    /// Change settings. The others remain
    Update {
        #[command(flatten)]
        change: UpdateArgs,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    Recover(RecoverArgs),
}

#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct UpdateArgs {
    /// The quota that new keyspaces get: a size such as 2GiB; none; or auto, which is half of the smallest disk. Existing keyspaces keep theirs
    #[arg(long, value_name = "SIZE", value_parser = parse_default_quota)]
    default_quota: Option<Quota>,
    /// The history that all keyspaces without a setting of their own keep: a time such as 1h; a number of revisions such as 1000rev;
    /// off, which keeps all; or default, which leaves it to --auto-compaction-retention of the nodes
    #[arg(long, value_name = "KEEP", value_parser = parse_auto_compaction)]
    default_auto_compaction: Option<String>,
    /// Whether the cluster moves replicas
    #[arg(long, value_name = "STATE")]
    placement: Option<Placement>,
    /// Replace the replicas of a node that has been down for this time; 0s for the default [default: --dead-after of `quorate start`]
    #[arg(long, value_name = "TIME", value_parser = text::parse_duration)]
    dead_after: Option<Duration>,
    /// Do so earlier for a range that would lose its quorum with the next failure; 0s for the default [default and maximum: dead-after]
    #[arg(long, value_name = "TIME", value_parser = text::parse_duration)]
    endangered_after: Option<Duration>,
    /// Cancel a move that has made no progress for this time; 0s for the default [default: dead-after]
    #[arg(long, value_name = "TIME", value_parser = text::parse_duration)]
    stalled_after: Option<Duration>,
    /// Warn while the cluster survives fewer failures than this many nodes would; 0 for the present number. It grows when nodes join, and
    /// shrinks when a running node is removed
    #[arg(long, value_name = "N")]
    expected_nodes: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Placement {
    /// Move replicas for balance, for rules and away from dead nodes
    Running,
    /// Begin no further moves of replicas, not even for dead nodes. Running moves finish, and leaders still move
    Paused,
}

fn parse_default_quota(text: &str) -> std::result::Result<Quota, String> {
    if text == "auto" {
        Ok(Quota::DeriveQuota(true))
    } else {
        parse_quota(text).map(Quota::QuotaBytes)
    }
}

impl ClusterCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let change = match self {
            Self::Recover(args) => return args.run(cluster).await,
            Self::Show => UpdateArgs::default(),
            Self::Update { change, .. } if change == UpdateArgs::default() => {
                return Err(Exit::bad_args(
                    "nothing to change: see `quorate cluster update --help`",
                ));
            }
            Self::Update { change, confirmation } => {
                if let Some(new) = &change.default_auto_compaction {
                    let present = cluster.client.keyspace_defaults(&Default::default()).await?;
                    let whose = "each keyspace without a setting of its own";
                    confirm_compaction(confirmation, whose, &present.auto_compaction, new)?;
                }
                change
            }
        };
        print(&change.apply(&cluster.client).await?, cluster.style)
    }
}

impl UpdateArgs {
    /// Returns all settings after the change.
    async fn apply(self, client: &Client) -> Result<settings::ClusterSettings> {
        let ms =
            |time: Duration| u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let placement = pb::PlacementSettings {
            is_paused: self.placement.map(|state| state == Placement::Paused),
            dead_after_ms: self.dead_after.map(ms),
            endangered_after_ms: self.endangered_after.map(ms),
            stalled_after_ms: self.stalled_after.map(ms),
            expected_nodes: self.expected_nodes,
        };
        // The cluster may refuse a time, but accepts each default. In this order, a refused command changes nothing.
        let placement = client.placement(&placement).await?;
        let defaults = pb::KeyspaceDefaultsRequest {
            quota: self.default_quota,
            auto_compaction: self.default_auto_compaction,
        };
        let defaults = client.keyspace_defaults(&defaults).await?;
        let nodes = super::node::list(client).await?.nodes;
        let reported = nodes.iter().filter(|node| !node.version.is_empty());
        let free_bytes_min = reported.map(|node| node.disk_free_bytes).min();
        Ok(settings::ClusterSettings { placement, defaults, free_bytes_min })
    }
}
