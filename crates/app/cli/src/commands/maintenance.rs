//! `alarm`, `defrag` and `move-leader`.

use std::time::Instant;

use proto::etcdserverpb as pb;

use super::endpoint::{client_of_each, endpoints};
use super::{Cluster, member_id};
use crate::exit::{Exit, Result};
use crate::print::cluster::Moved;
use crate::print::text::duration;
use crate::print::{print, print_text};

/// List and clear alarms
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
NOSPACE: the database has reached its quota, and the cluster rejects writes. Run compact, then
defrag, then alarm disarm. Or the disk of this member is full; this alarm ends by itself.
CORRUPT: the data of this member differs from that of a majority, and it has stopped. Run
`quorate node repair` there. If the alarm names no member, no majority has the same data, and the cluster rejects all
writes. docs/guides/runbooks.md explains what to do.

Examples:
  quorate alarm list
  quorate alarm disarm")]
pub(crate) enum AlarmCommand {
    /// List the active alarms
    List,
    /// Clear all alarms
    Disarm,
}

impl AlarmCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let response = match self {
            Self::List => cluster.client.alarms().await?,
            Self::Disarm => {
                let raised = cluster.client.alarms().await?;
                let mut disarmed = pb::AlarmResponse::default();
                for alarm in raised.alarms {
                    let cleared = cluster.client.disarm(alarm.member_id, alarm.alarm()).await?;
                    disarmed.header = cleared.header;
                    disarmed.alarms.extend(cleared.alarms);
                }
                disarmed
            }
        };
        print(&response, cluster.style)
    }
}

/// Return unused space to the file system, on one endpoint after the other
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Example, after a compaction:
  quorate defrag --cluster")]
pub(crate) struct DefragArgs {
    /// Defragment all members of the cluster instead of the given endpoints
    #[arg(long)]
    cluster: bool,
}

impl DefragArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If an endpoint fails. The command still defragments the others.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let mut failures = 0;
        for (endpoint, one) in
            client_of_each(&cluster.client, &endpoints(&cluster.client, self.cluster).await?)
        {
            let started = Instant::now();
            let result = one.defragment().await;
            let took = duration(started.elapsed());
            match result {
                Ok(_) => print_text(&format!(
                    "Finished defragmenting etcd member[{endpoint}]. took {took}\n"
                ))?,
                Err(error) => {
                    eprintln!(
                        "Failed to defragment etcd member[{endpoint}]. took {took}. ({error})"
                    );
                    failures += 1;
                }
            }
        }
        if failures == 0 {
            Ok(())
        } else {
            Err(Exit::failed("some members were not defragmented; the errors are listed above"))
        }
    }
}

/// Transfer the leadership to another member
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Example:
  quorate endpoint status --cluster -w table     show the leader and the ids of all members
  quorate move-leader 8e9e05c52164694d")]
pub(crate) struct MoveLeaderArgs {
    /// Id of the new leader in hexadecimal
    target: String,
}

impl MoveLeaderArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails.
    pub(crate) async fn run(self, cluster: Cluster) -> Result<()> {
        let to = member_id(&self.target)?;
        let leader = cluster.client.find_leader().await?;
        let from = cluster.client.only(&leader).status().await?.leader;
        let response = cluster.client.move_leader(to).await?;
        print(&Moved { from, to, response }, cluster.style)
    }
}
