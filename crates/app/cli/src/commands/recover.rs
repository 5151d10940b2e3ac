//! `quorate cluster recover`: continues after the loss of a quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use proto::quorate::v1 as pb;

use super::confirm::Confirmation;
use super::forks::{self, LOST_PROTECTION};
use super::{Cluster, node, waiting};
use crate::exit::{Exit, Result};
use crate::print::node::RecoveryList;
use crate::print::{Style, print};

/// How long and how often `recover` asks whether the nodes still report a lost quorum.
const REPORT_PATIENCE: Duration = Duration::from_secs(30);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Continue after so many nodes are lost for ever that keyspaces have no quorum
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = "\
Without --lost, the command only shows the keyspaces that have no quorum, and the most recent replica
of each. With --lost, it removes these nodes, and each of those keyspaces continues from that replica.

Writes that only the lost nodes had are lost, even if they were acknowledged. So each of those
keyspaces begins a new timeline at a much higher revision: its watches end, and clients list
again. If the nodes can come back, start them instead. Never start them after a recovery.

If a split keyspace has lost all replicas of some data ranges, `quorate backup restore NAME --lost-ranges`
replaces only these afterwards.

Examples:
  quorate cluster recover
  quorate cluster recover --lost c,d,e")]
pub(crate) struct RecoverArgs {
    /// The names or ids of all unreachable nodes. To continue an interrupted recovery, pass no value
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', num_args = 0..)]
    lost: Option<Vec<String>>,
    #[command(flatten)]
    confirmation: Confirmation,
}

impl RecoverArgs {
    /// Runs the command.
    ///
    /// # Errors
    /// If the lost nodes are not exactly the unreachable ones, or a request fails.
    pub(super) async fn run(self, cluster: &Cluster) -> Result<()> {
        if let Some(lost) = &self.lost
            && !self.confirmation.is_given()
        {
            let preview = Cluster { client: cluster.client.clone(), style: Style::default() };
            Self { lost: None, ..self.clone() }.execute(&preview).await?;
            let nodes = if lost.is_empty() { "the lost nodes".to_owned() } else { lost.join(",") };
            self.confirmation
                .ask(&format!("This removes {nodes}, with all writes that no other node has"))?;
        }
        self.execute(cluster).await
    }

    /// Recovers the cluster. Without lost nodes, it only shows what a recovery would do.
    async fn execute(self, Cluster { client, style }: &Cluster) -> Result<()> {
        let pb::NodeListResponse { nodes, problems, .. } = node::list(client).await?;
        if let Some(quarantined) =
            problems.iter().find(|problem| problem.kind == "quarantined_replicas")
        {
            let text = format!(
                "{}. A recovery does not help these replicas, and they still have their data",
                quarantined.text
            );
            if nodes.iter().all(|node| node.health == "up") && self.lost.is_none() {
                return Err(Exit::failed(format!("{text}: see `quorate status`")));
            }
            eprintln!("Warning: {text}, even if they are listed as missing below.");
        }
        let named = self.lost.iter().flatten().map(|name| Ok(node::find_in(&nodes, name)?.id));
        let request = pb::RecoverRequest {
            lost: named.collect::<Result<_>>()?,
            dry_run: self.lost.is_none(),
        };
        let began_ms = super::time::parse_time("0s").map_err(Exit::failed)?;
        let ranges = waiting("asking all nodes", client.recover(&request)).await?;
        let down = nodes.iter().filter(|node| node.health != "up");
        let name = |node: &pb::Node| {
            if node.name.is_empty() { format!("{:x}", node.id) } else { node.name.clone() }
        };
        let down = down.map(name).collect::<Vec<_>>().join(",");
        let keyspaces = |counts: fn(&&pb::Recovery) -> bool| {
            let names: BTreeSet<_> =
                ranges.iter().filter(counts).map(|one| &*one.keyspace).collect();
            Concerned::of(&names)
        };
        let stopped = keyspaces(|_| true);
        let forced = keyspaces(|range| range.node != 0);
        let has_lost_ranges = ranges.iter().any(|range| range.node == 0);
        if request.dry_run && !ranges.is_empty() {
            waiting("reading the backups", forks::compare_with_backups(client, &ranges, None))
                .await;
        } else if !ranges.is_empty() {
            wait_until_no_outage_is_reported(client).await;
            waiting(
                "reading the backups",
                forks::compare_with_backups(client, &ranges, Some(began_ms)),
            )
            .await;
            // All keyspaces share the clocks, and there may be thousands.
            if let Some(last) = ranges.last() {
                forks::warn_of_random_bump(client, &last.keyspace).await;
            }
        }
        let count = ranges.len();
        print(&RecoveryList { ranges, nodes }, *style)?;
        match (request.dry_run, count) {
            (true, 0) => eprintln!("All keyspaces have a quorum, so there is nothing to recover."),
            (true, _) if down.is_empty() => eprintln!(
                "Keyspaces without a quorum: {stopped}, although all nodes respond. `quorate cluster recover --lost` continues an \
                 interrupted recovery. For ranges without any replica, `quorate status` has the next step."
            ),
            (true, _) => eprintln!(
                "Keyspaces without a quorum: {stopped}. If the unreachable nodes are lost for ever, run `quorate cluster recover \
                 --lost {down}`. Writes that only they had will be lost, including new guards and changes of users."
            ),
            (false, _) if forced == Concerned::default() => {
                eprintln!("No keyspace had to continue from a single replica.")
            }
            (false, _) => eprintln!(
                "Recovered keyspaces: {forced}. They receive new replicas now: see `quorate top`. Their watches have ended, so \
                 clients list again.\n{LOST_PROTECTION}"
            ),
        }
        if has_lost_ranges && !request.dry_run { Err(lost_ranges(client).await?) } else { Ok(()) }
    }
}

/// A number of keyspaces, apart from the catalog.
#[derive(Default, PartialEq, Eq)]
struct Concerned {
    keyspaces: usize,
    has_catalog: bool,
}

impl Concerned {
    fn of(names: &BTreeSet<&str>) -> Self {
        let has_catalog = names.contains(catalog::SYSTEM_KEYSPACE);
        Self { keyspaces: names.len() - usize::from(has_catalog), has_catalog }
    }
}

impl std::fmt::Display for Concerned {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}{}", self.keyspaces, if self.has_catalog { ", and the catalog" } else { "" })
    }
}

/// What remains to do for the keyspaces that have ranges without any replica.
async fn lost_ranges(client: &client::Client) -> Result<Exit> {
    let mut lost = client.keyspaces().await?;
    lost.retain(|keyspace| keyspace.state() == pb::KeyspaceState::Lost);
    let (whole, in_part): (Vec<_>, Vec<_>) =
        lost.iter().partition(|keyspace| keyspace.failing_ranges.is_empty());
    let mut steps = Vec::new();
    if !whole.is_empty() {
        steps.push(format!(
            "keyspaces without any replica: {}. Delete them, except for default, and restore them with `quorate backup restore NAME --reuse-name`",
            whole.len()
        ));
    }
    for pb::Keyspace { name, .. } in in_part {
        steps.push(format!(
            "keyspace {name} has lost whole ranges. To keep its other ranges, run `quorate backup restore {name} --lost-ranges`, or without a backup `quorate range discard-lost --keyspace {name}`"
        ));
    }
    if steps.is_empty() {
        steps.push("some ranges had no replica left: see `quorate status`".to_owned());
    }
    Ok(Exit::failed(steps.join("\n")))
}

/// Each node updates its list of problems at intervals. Until then, `quorate status` would advise another recovery.
async fn wait_until_no_outage_is_reported(client: &client::Client) {
    let ends = async {
        let has_ended =
            |problems: Vec<pb::Problem>| problems.iter().all(|problem| problem.kind != "no_quorum");
        while !node::list(client).await.is_ok_and(|list| has_ended(list.problems)) {
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    };
    if waiting("waiting for all nodes", tokio::time::timeout(REPORT_PATIENCE, ends)).await.is_err()
    {
        eprintln!(
            "The nodes have not confirmed yet that all keyspaces have a quorum: see `quorate status`."
        );
    }
}
