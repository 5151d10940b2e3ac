//! The options that say where the replicas of a keyspace should be, and `quorate keyspace rule`, which sets them for a prefix.

use std::time::{Duration, Instant};

use bytes::Bytes;
use client::Client;
use proto::quorate::v1 as pb;

use super::confirm::Confirmation;
use super::keyspace::parse_boundary;
use super::waiting;
use crate::exit::{Exit, Result};

/// How often `rule set` checks the ranges of its prefix, and how long it waits while none of their replicas moves.
const POLL: Duration = Duration::from_millis(200);
const STALL_MAX: Duration = Duration::from_secs(30);

/// Where the replicas of a keyspace or of a prefix should be.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct RuleArgs {
    /// The number of replicas [default: 3, or fewer while the cluster has fewer nodes]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replicas: Option<u32>,
    /// What the --locality of each node with a replica must have, such as region=eu, or must lack, such as zone!=a
    #[arg(long, value_name = "FILTER,...", value_delimiter = ',')]
    constraint: Option<Vec<String>>,
    /// The same for the leader. The first filter that an available node passes decides
    #[arg(long, value_name = "FILTER,...", value_delimiter = ',')]
    prefer_leader: Option<Vec<String>>,
    /// Keep the quorum if any one zone, region or other tier of --locality fails
    #[arg(long, value_name = "TIER")]
    survive: Option<String>,
}

impl RuleArgs {
    /// Changes the rules of the keyspace `base`, or the default ones. Returns `None` if no option is given.
    pub(super) async fn apply(
        &self,
        client: &Client,
        base: Option<&str>,
    ) -> Result<Option<pb::Rules>> {
        if *self == Self::default() {
            return Ok(None);
        }
        let old = match base {
            Some(name) => client.keyspace(name).await?.rules,
            None => None,
        };
        Ok(Some(self.changed(old.unwrap_or_default())))
    }

    fn changed(&self, old: pb::Rules) -> pb::Rules {
        let filters =
            |list: &Vec<String>| list.iter().filter(|one| !one.is_empty()).cloned().collect();
        pb::Rules {
            replicas: self.replicas.unwrap_or(old.replicas),
            constraints: self.constraint.as_ref().map_or(old.constraints, filters),
            leader_preferences: self.prefer_leader.as_ref().map_or(old.leader_preferences, filters),
            survive: self.survive.clone().unwrap_or(old.survive),
            replicated_on_all_members: false,
        }
    }
}

/// Give the keys with a prefix other replicas than the rest of their keyspace
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
`quorate keyspace show` lists the rules. Of several prefixes, the longest one counts.

Examples:
  quorate keyspace rule set shop /eu/ --constraint region=eu
  quorate keyspace rule set shop /eu/ --replicas 5             keeps the constraint
  quorate keyspace rule remove shop /eu/")]
pub(crate) enum RuleCommand {
    /// Set or change the rules of a prefix. They begin as those that its keys have had so far
    ///
    /// The keyspace is split around the prefix, and the command waits until the replicas of its ranges obey the rules.
    Set {
        #[command(flatten)]
        target: Target,
        #[command(flatten)]
        rules: RuleArgs,
        /// Return after the split, while the replicas still move
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Remove the rules of a prefix. Its keys then follow those around it
    Remove(Target),
}

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Target {
    /// The name of the keyspace
    name: String,
    /// The prefix. Write a backslash as \x5c, and any other byte in the same way
    #[arg(value_parser = parse_boundary)]
    prefix: Bytes,
}

impl RuleCommand {
    /// Runs the command, and returns the changed keyspace.
    ///
    /// # Errors
    /// If there is nothing to change, the user does not confirm the first split, or the replicas cannot move.
    pub(super) async fn run(self, client: &Client) -> Result<pb::Keyspace> {
        match self {
            Self::Set { rules, .. } if rules == RuleArgs::default() => Err(Exit::bad_args(
                "name a rule, such as --constraint region=eu: see `quorate keyspace rule set --help`",
            )),
            Self::Set { target, rules, no_wait, confirmation } => {
                let keyspace = client.keyspace(&target.name).await?;
                super::range::confirm_first_split(&keyspace, confirmation)?;
                let rules = rules.changed(rules_at(&keyspace, &target.prefix));
                let updated = target.update(client, Some(rules)).await?;
                // A keyspace that follows a source splits only after its promotion.
                if no_wait || !updated.follows.is_empty() {
                    return Ok(updated);
                }
                waiting("moving replicas", target.wait_for_replicas(client)).await?;
                Ok(client.keyspace(&target.name).await?)
            }
            Self::Remove(target) => {
                let Target { name, prefix } = &target;
                if client.keyspace(name).await?.prefix_rules.iter().all(|one| one.prefix != prefix)
                {
                    return Err(Exit::failed(format!(
                        "the prefix {} has no rules: see `quorate keyspace show {name}`",
                        mvcc::shown_key(prefix)
                    )));
                }
                target.update(client, None).await
            }
        }
    }
}

impl Target {
    async fn update(&self, client: &Client, rules: Option<pb::Rules>) -> Result<pb::Keyspace> {
        let request = pb::KeyspaceUpdateRequest {
            name: self.name.clone(),
            prefix_rules: vec![pb::PrefixRules { prefix: self.prefix.clone(), rules }],
            ..Default::default()
        };
        super::keyspace::update(client, &request).await
    }

    /// Waits until the ranges of the prefix obey their rules. A script can then write keys that must not be stored elsewhere.
    async fn wait_for_replicas(&self, client: &Client) -> Result<()> {
        let mut moved_at = Instant::now();
        loop {
            let mut ranges = client.ranges(&self.name, None).await?;
            ranges.retain(|range| {
                range.span.as_ref().is_some_and(|span| span.start.starts_with(&self.prefix))
            });
            let is_moving = ranges.iter().any(|range| !range.move_reason.is_empty());
            match ranges.iter().flat_map(|range| &range.problems).next() {
                _ if is_moving => moved_at = Instant::now(),
                None => return Ok(()),
                Some(problem) if moved_at.elapsed() >= STALL_MAX => {
                    return Err(Exit::failed(format!(
                        "the rules are set, but no replica moves: {problem}. See `quorate status`"
                    )));
                }
                Some(_) => {}
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// The rules that the keys with a prefix have now.
fn rules_at(keyspace: &pb::Keyspace, prefix: &[u8]) -> pb::Rules {
    let around = keyspace.prefix_rules.iter().filter(|one| prefix.starts_with(&one.prefix));
    let longest = around.max_by_key(|one| one.prefix.len()).and_then(|one| one.rules.clone());
    longest.or_else(|| keyspace.rules.clone()).unwrap_or_default()
}
