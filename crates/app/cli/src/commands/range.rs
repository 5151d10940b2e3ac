//! `quorate range`: lists, finds, splits, merges and moves ranges.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::builder::TypedValueParser as _;
use client::Client;
use client::keyspaces::Freshness::MayBeOutdated;
use proto::quorate::v1 as pb;

use super::argument::escaped_key;
use super::confirm::Confirmation;
use super::lost_ranges::LostRanges;
use super::node::{self, find_in};
use super::{Cluster, waiting};
use crate::exit::{Exit, Result};
use crate::print::node::RangeList;
use crate::print::print;
use crate::print::status::warn_if_outdated;

/// How often a command checks its range.
const POLL: Duration = Duration::from_millis(100);
/// After this time, a command prints what it waits for.
const QUIET_MAX: Duration = Duration::from_secs(1);

/// A command gives up if the range has neither moved nor arrived for this time. A move itself takes as long as its data needs.
const STALL_MAX: Duration = Duration::from_secs(30);
/// A range also refuses a merge while an entry without keys is in flight. So `range merge` asks again after one and two seconds.
const MERGE_ATTEMPTS: u64 = 3;

/// Show, split, merge and move ranges: the Raft groups of the keyspaces
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Examples:
  quorate range list --keyspace big
  quorate range locate /eu/orders/7 --keyspace big
  quorate range split /eu/ --keyspace big
  quorate range merge /eu/ --keyspace big
  quorate range move 9 --from a --to d
  quorate range move 9 --leader d
  quorate range move 9 --auto
  quorate range discard-lost --keyspace big")]
pub(crate) enum RangeCommand {
    /// List all ranges, or those of --keyspace, with their leaders, replicas, load, keys and running moves
    List {
        /// Only those with a replica on the node with this name or id
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Only those that are moving, are not ready, have no leader, or have a problem
        #[arg(long)]
        unconverged: bool,
    },
    /// Show the range of --keyspace that has a key, or would have it
    Locate {
        /// The key. Write a backslash as \x5c, and any other byte in the same way
        #[arg(value_parser = escaped_key().try_map(|key| if key.is_empty() { Err("the key is empty") } else { Ok(key) }))]
        key: Bytes,
    },
    /// Let a new range of --keyspace begin at a key, while clients run
    ///
    /// No automatic merge removes this boundary. After the first split, each write of the keyspace takes two commits; only
    /// `quorate keyspace copy` can undo that. If the keyspace default still has a replica on each member, that ends: its ranges
    /// get as many replicas as they need to survive the same number of failures.
    Split {
        /// The key. Write a backslash as \x5c, and any other byte in the same way
        #[arg(value_parser = escaped_key())]
        key: Bytes,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Merge the range of --keyspace that begins at a key into the one before it
    ///
    /// The keyspace must be compacted at a later revision than that of the range's last write. The keys are copied in steps while
    /// clients run, and the command shows the progress. A write to the range meanwhile cancels the merge.
    Merge {
        /// The first key of the range, as in `quorate range list`
        #[arg(value_parser = escaped_key())]
        key: Bytes,
    },
    /// Move a replica or the leader of a range, and wait for the result. The range then no longer moves for balance
    #[command(group = clap::ArgGroup::new("goal").required(true).args(["to", "leader", "auto"]))]
    Move {
        /// The id of the range
        range: u64,
        /// The node that loses its replica
        #[arg(long, value_name = "NODE", requires = "to", conflicts_with_all = ["leader", "auto"])]
        from: Option<String>,
        /// The node that receives this replica; needs --from
        #[arg(long, value_name = "NODE", requires = "from")]
        to: Option<String>,
        /// The node that should lead. It must have a voter
        #[arg(long, value_name = "NODE")]
        leader: Option<String>,
        /// Let the range move for balance again
        #[arg(long)]
        auto: bool,
    },
    /// Let --keyspace continue without the keys of its ranges that have lost all replicas
    ///
    /// The keys of its other ranges stay. With a backup, use `quorate backup restore NAME --lost-ranges` instead.
    DiscardLost(Confirmation),
}

impl RangeCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails, or the cluster cancels a move.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let (cluster, selected) = cluster.as_administrator();
        let Cluster { client, style } = &cluster;
        let selected = selected.as_deref();
        let nodes = node::list(client).await?.nodes;
        let id_of = |name: Option<String>| {
            name.map_or(Ok(0), |name| find_in(&nodes, &name).map(|node| node.id))
        };
        let name = selected.unwrap_or(catalog::DEFAULT_KEYSPACE);
        let ranges = match self {
            Self::List { node, unconverged } => {
                let (id, mut ranges) = (id_of(node)?, list(client, selected).await?);
                warn_if_outdated(&ranges, *style);
                ranges.retain(|one| {
                    id == 0
                        || [&one.voters, &one.learners, &one.joining]
                            .iter()
                            .any(|ids| ids.contains(&id))
                });
                ranges.retain(|one| {
                    !unconverged
                        || one.leader == 0
                        || !one.move_reason.is_empty()
                        || !one.problems.is_empty()
                        || one.state() != pb::KeyspaceState::Ready
                });
                ranges
            }
            Self::Locate { key } => client.ranges(name, Some(key)).await?,
            Self::Split { key, confirmation } => {
                if !confirmation.is_given() {
                    confirm_first_split(&client.keyspace(name).await?, confirmation)?;
                }
                waiting("splitting", split(client, name, key)).await?
            }
            Self::DiscardLost(confirmation) => {
                return LostRanges::find(&cluster, name).await?.discard(confirmation).await;
            }
            Self::Merge { key } => waiting("merging", merge(client, name, key)).await?,
            Self::Move { range, from, to, leader, .. } => {
                if selected.is_some()
                    && list(client, selected).await?.iter().all(|one| one.range != range)
                {
                    return Err(Exit::bad_args(format!("keyspace {name} has no range {range}")));
                }
                let request =
                    pb::RangeMoveRequest { range, from: id_of(from)?, to: id_of(to.or(leader))? };
                vec![waiting("moving", move_range(client, request)).await?]
            }
        };
        print(&RangeList { keyspaces: ranges, nodes }, *style)
    }
}

async fn list(client: &Client, selected: Option<&str>) -> client::Result<Vec<pb::Keyspace>> {
    let mut all = client
        .ranges_with(selected.unwrap_or(catalog::SYSTEM_KEYSPACE), None, MayBeOutdated)
        .await?;
    if selected.is_none() {
        for keyspace in client.keyspaces_with(MayBeOutdated).await? {
            match keyspace.data_ranges {
                0 => all.push(keyspace),
                _ => all.extend(client.ranges_with(&keyspace.name, None, MayBeOutdated).await?),
            }
        }
    }
    Ok(all)
}

/// Asks before a change that splits a keyspace, if that has only one range.
///
/// # Errors
/// If the user does not confirm it.
pub(super) fn confirm_first_split(
    keyspace: &pb::Keyspace,
    confirmation: Confirmation,
) -> Result<()> {
    if keyspace.data_ranges > 0 {
        return Ok(());
    }
    let is_everywhere =
        keyspace.rules.as_ref().is_some_and(|rules| rules.replicated_on_all_members);
    let replicas =
        if is_everywhere { ", and it no longer has a replica on each member" } else { "" };
    confirmation.ask(&format!(
        "After its first split, each write of keyspace {} takes two commits instead of one{replicas}",
        keyspace.name
    ))
}

/// Returns the ranges before and after the boundary.
async fn split(client: &Client, name: &str, key: Bytes) -> Result<Vec<pb::Keyspace>> {
    add_boundaries(
        client,
        client.range_split(name, key.clone()).await?,
        std::slice::from_ref(&key),
    )
    .await?;
    let mut ranges = client.ranges(name, None).await?;
    ranges.retain(|one| one.span.as_ref().is_some_and(|span| span.start == key || span.end == key));
    Ok(ranges)
}

async fn merge(client: &Client, name: &str, key: Bytes) -> Result<Vec<pb::Keyspace>> {
    let mut refused = None;
    for attempt in 0..MERGE_ATTEMPTS {
        tokio::time::sleep(Duration::from_secs(attempt)).await;
        let queued = client.range_merge(name, key.clone()).await?;
        let keyspace = follow_queue(client, queued, std::slice::from_ref(&key)).await?;
        if !keyspace.split_at.contains(&key) {
            return Ok(client.ranges(name, Some(key)).await?);
        }
        refused = keyspace.refused_merge.filter(|refused| refused.key == key);
    }
    Err(Exit::failed(match refused {
        Some(refused) => refused.cause,
        None => format!("the merge at {} was dropped: see `quorate events`", mvcc::shown_key(&key)),
    }))
}

/// Waits until a keyspace has the boundaries for which splits were queued.
pub(super) async fn add_boundaries(
    client: &Client,
    queued: pb::Keyspace,
    keys: &[Bytes],
) -> Result<pb::Keyspace> {
    let keyspace = follow_queue(client, queued, keys).await?;
    match keys.iter().find(|key| !keyspace.split_at.contains(key)) {
        Some(key) => Err(Exit::failed(format!(
            "the split at {} was withdrawn by a merge, or dropped for a reason in `quorate events`",
            mvcc::shown_key(key)
        ))),
        None => Ok(keyspace),
    }
}

/// Waits until none of these boundaries is queued, as long as the queue advances. A long wait shows each new reason, which
/// includes the progress of a merge.
async fn follow_queue(
    client: &Client,
    mut keyspace: pb::Keyspace,
    keys: &[Bytes],
) -> Result<pb::Keyspace> {
    let began_at = Instant::now();
    let mut advanced_at = began_at;
    let mut shown = BTreeSet::new();
    while let Some(key) = keys.iter().find(|key| keyspace.queued_boundaries.contains(key)) {
        if advanced_at.elapsed() >= STALL_MAX && !keyspace.queue_waits_for.is_empty() {
            return Err(Exit::failed(format!(
                "the change at {} waits for {}. It remains queued: see `quorate keyspace show {}`",
                mvcc::shown_key(key),
                keyspace.queue_waits_for,
                keyspace.name
            )));
        }
        tokio::time::sleep(POLL).await;
        let next = client.keyspace(&keyspace.name).await?;
        let reason = &next.queue_waits_for;
        let is_new_reason =
            began_at.elapsed() >= QUIET_MAX && !reason.is_empty() && shown.insert(reason.clone());
        if is_new_reason {
            eprintln!("waiting for {reason}");
        }
        if is_new_reason || next.split_at != keyspace.split_at {
            advanced_at = Instant::now();
        }
        keyspace = next;
    }
    Ok(keyspace)
}

async fn move_range(client: &Client, request: pb::RangeMoveRequest) -> Result<pb::Keyspace> {
    let pb::RangeMoveRequest { range: id, from, to } = request;
    let (mut range, mut moved_at) = (client.range_move(&request).await?, Instant::now());
    // No key is empty, so the first data range begins with the byte 0.
    let key = range.span.clone().map(|span| span.start.max("\0".into()));
    loop {
        let is_moving = range.joining.contains(&to) || range.leaving.contains(&from);
        let has_arrived = match from {
            0 => to == 0 || range.leader == to,
            _ => !is_moving && range.voters.contains(&to) && !range.voters.contains(&from),
        };
        if has_arrived {
            return Ok(range);
        }
        if is_moving && range.leader != 0 {
            moved_at = Instant::now();
        }
        if moved_at.elapsed() >= STALL_MAX {
            return Err(Exit::failed(format!(
                "the move of range {id} was cancelled, or cannot continue: see `quorate events` and `quorate status`"
            )));
        }
        tokio::time::sleep(POLL).await;
        let found =
            client.ranges(&range.name, key.clone()).await?.into_iter().find(|one| one.range == id);
        range = found.ok_or_else(|| Exit::failed(format!("range {id} was deleted")))?;
    }
}
