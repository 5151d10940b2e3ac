//! The options that say where the replicas of a keyspace should be.

use clap::Parser as _;
use client::Client;
use proto::quoratepb as pb;

use crate::exit::{Exit, Result};

/// Where the replicas of a keyspace or of a prefix should be.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
struct Rules {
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

impl Rules {
    /// Changes the `old` rules. Returns `None` if there are no changes.
    fn apply(&self, old: pb::Rules) -> Option<pb::Rules> {
        let filters =
            |list: &Vec<String>| list.iter().filter(|one| !one.is_empty()).cloned().collect();
        (*self != Self::default()).then(|| pb::Rules {
            replicas: self.replicas.unwrap_or(old.replicas),
            constraints: self.constraint.as_ref().map_or(old.constraints, filters),
            leader_preferences: self.prefer_leader.as_ref().map_or(old.leader_preferences, filters),
            survive: self.survive.clone().unwrap_or(old.survive),
            replicated_on_all_members: false,
        })
    }
}

/// The value of `--place`.
#[derive(Debug, Clone, PartialEq, clap::Parser)]
#[command(name = "--place", no_binary_name = true, disable_help_flag = true)]
struct Place {
    prefix: String,
    #[command(flatten)]
    rules: Rules,
}

fn parse_place(text: &str) -> std::result::Result<Place, String> {
    let (prefix, options) = text.split_at(text.find(" --").unwrap_or(text.len()));
    Place::try_parse_from(options.split_whitespace().chain(["--", prefix])).map_err(|error| {
        format!("{}; expected a text like '/eu/ --constraint region=eu'", error.kind())
    })
}

/// The rules of a keyspace and of its prefixes.
#[derive(Debug, Clone, Default, PartialEq, clap::Args)]
pub(crate) struct RuleArgs {
    #[command(flatten)]
    rules: Rules,
    /// Other rules for the keys with a prefix, such as '/eu/ --constraint region=eu'. The keyspace is split around the
    /// prefix. A prefix without options loses its rules. Can be repeated
    #[arg(long, value_name = "'PREFIX OPTIONS'", value_parser = parse_place)]
    place: Vec<Place>,
}

impl RuleArgs {
    /// Changes the rules of the keyspace `base`, or the default ones. Returns only the rules that change. A prefix begins
    /// with the rules that its keys have had so far.
    pub(super) async fn apply(
        &self,
        client: &Client,
        base: Option<&str>,
    ) -> Result<(Option<pb::Rules>, Vec<pb::PrefixRules>)> {
        let old = match base.filter(|_| *self != Self::default()) {
            Some(name) => client.keyspace(name).await?,
            None => pb::Keyspace::default(),
        };
        let changed = self.rules.apply(old.rules.clone().unwrap_or_default());
        let general = changed.clone().or(old.rules).unwrap_or_default();
        let (known, mut all, mut places) =
            (old.prefix_rules.len(), old.prefix_rules, self.place.clone());
        places.sort_by_key(|place| place.prefix.len());
        for Place { prefix, rules } in places {
            let around = all.iter().filter(|one| prefix.as_bytes().starts_with(&one.prefix));
            let before =
                around.max_by_key(|one| one.prefix.len()).and_then(|one| one.rules.clone());
            let rules = rules.apply(before.unwrap_or_else(|| general.clone()));
            if rules.is_none() && all.iter().all(|one| one.prefix != prefix) {
                return Err(Exit::bad_args(format!(
                    "the prefix {prefix} has no rules. To set some, use quotes: --place '{prefix} --constraint region=eu'"
                )));
            }
            all.push(pb::PrefixRules { prefix: prefix.into(), rules });
        }
        Ok((changed, all.split_off(known)))
    }
}
