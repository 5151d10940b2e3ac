//! `quorate top`: where the data and the load are.

use std::io::IsTerminal as _;
use std::time::Duration;

use proto::quorate::v1 as pb;

use super::Cluster;
use crate::exit::Result;
use crate::print::node::Overview;
use crate::print::output::{Data, harmless};
use crate::print::{Format, print, render};

/// How often `top` updates the screen. The nodes measure their rates in the same interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Moves the cursor to the top, and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Show nodes, running moves, and the largest and busiest keyspaces and keys
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
In a terminal, the command updates its output until you press Ctrl-C. It also works without a quorum.

Examples:
  quorate top
  quorate top --largest-keys
  quorate top -w json")]
pub(crate) struct TopArgs {
    /// The length of each list
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    limit: u32,
    /// Print once, and exit
    #[arg(long)]
    once: bool,
    /// Also search for the largest keys, which reads the largest keyspaces completely. Implies --once
    #[arg(long)]
    largest_keys: bool,
}

impl TopArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If it prints once, and the request fails.
    pub(crate) async fn run(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let request = pb::NodeListRequest { top: self.limit, largest_keys: self.largest_keys };
        let is_live = style.format == Format::Simple && std::io::stdout().is_terminal();
        if self.once || self.largest_keys || !is_live {
            return print(
                &Overview(super::waiting("asking all nodes", client.nodes(request)).await?),
                *style,
            );
        }
        loop {
            let mut screen = Data::default();
            screen.push(CLEAR);
            match client.nodes(request).await {
                Ok(cluster) => screen.push(render(&Overview(cluster), *style)?),
                Err(error) => screen.line(harmless(&error.to_string())),
            }
            screen.print()?;
            tokio::time::sleep(REFRESH_INTERVAL).await;
        }
    }
}
