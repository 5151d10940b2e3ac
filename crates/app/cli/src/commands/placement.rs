//! `quorate placement`: pauses the placement controller, and changes its settings.

use std::time::Duration;

use proto::quoratepb as pb;

use super::Cluster;
use crate::exit::{Exit, Result};
use crate::print::{print, text};

/// Pause the moves of replicas, or change how long the cluster waits for a node
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
The settings apply to the whole cluster at once, and no node needs a restart.

Examples:
  quorate placement show
  quorate placement set --dead-after 30m       before long maintenance
  quorate placement set --dead-after 0s        back to the default
  quorate placement pause")]
pub(crate) enum PlacementCommand {
    /// Show the settings
    Show,
    /// Begin no further moves of replicas, not even for dead nodes. Running moves finish, and leaders still move
    Pause,
    /// Move replicas again
    Resume,
    /// Change times. 0s restores a default
    Set {
        /// Replace the replicas of a node that has been down for this time [default: --dead-after of `quorate start`]
        #[arg(long, value_name = "TIME", value_parser = text::parse_duration)]
        dead_after: Option<Duration>,
        /// Do so earlier for a range that would lose its quorum with the next failure [default and maximum: dead-after]
        #[arg(long, value_name = "TIME", value_parser = text::parse_duration)]
        endangered_after: Option<Duration>,
        /// Cancel a move that has made no progress for this time [default: dead-after]
        #[arg(long, value_name = "TIME", value_parser = text::parse_duration)]
        stalled_after: Option<Duration>,
    },
}

impl PlacementCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let ms =
            |time: Duration| u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let mut change = pb::PlacementSettings::default();
        match self {
            Self::Show => {}
            Self::Pause => change.is_paused = Some(true),
            Self::Resume => change.is_paused = Some(false),
            Self::Set { dead_after: None, endangered_after: None, stalled_after: None } => {
                return Err(Exit::bad_args(
                    "nothing to change: see `quorate placement set --help`",
                ));
            }
            Self::Set { dead_after, endangered_after, stalled_after } => {
                change.dead_after_ms = dead_after.map(ms);
                change.endangered_after_ms = endangered_after.map(ms);
                change.stalled_after_ms = stalled_after.map(ms);
            }
        }
        print(&client.placement(&change).await?, *style)
    }
}
