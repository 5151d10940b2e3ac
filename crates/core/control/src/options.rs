//! The options of which the value of a leader decides. If the nodes differ in one, results change with each election.
//!
//! So each node stores its values in its record, and reports a problem if the records differ. Of the quotas, the smallest one
//! [applies everywhere](catalog::Keyspace::quota_in). Other values cannot be combined: no time to keep history is safe for both the
//! disks and the watches, and a lower limit for requests would fail the clients of all nodes because of one.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{Catalog as _, NodeAction, NodeChange, NodeRecord, Settings};
use cluster_version::ClusterVersion;
use keyspace::Error;
use mvcc::Revision;

use crate::{Command, Context, Problem, ProblemKind, Reconciliation};

/// The number of values that a problem names, and of nodes for each.
const NAMED_MAX: usize = 3;

/// The values of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderOptions {
    /// See [`NodeRecord::quota_bytes`].
    pub quota_bytes: Option<u64>,
    /// See [`NodeRecord::options`].
    pub values: BTreeMap<String, String>,
}

impl LeaderOptions {
    /// The name of the option for the quota.
    pub const QUOTA: &str = "quota-backend-bytes";
    /// The name of an option that a setting of the cluster replaces.
    pub const AUTO_COMPACTION: &str = "auto-compaction-retention";
    /// The name of an option that a setting of the cluster replaces.
    pub const DEAD_AFTER: &str = "dead-after";
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Options {
    /// `None` until the node publishes itself.
    pub(crate) own: Option<LeaderOptions>,
    sent: Reconciliation<LeaderOptions>,
    /// The revision of the catalog at the last comparison.
    compared: Option<Revision>,
}

impl Options {
    /// Returns the request that stores the values of this node, if the catalog lacks them.
    pub(crate) fn reconcile(
        &mut self,
        Context { now, config, catalog, .. }: Context<'_>,
    ) -> Result<Option<Command>, Error> {
        let Some(own) = &self.own else { return Ok(None) };
        let catalog = catalog.view();
        if catalog.version_record()?.require(ClusterVersion::SECOND).is_err() {
            return Ok(None);
        }
        let is_outdated = catalog.node_record(config.node.0)?.is_some_and(|stored| {
            !stored.is_removed
                && (stored.quota_bytes != own.quota_bytes || stored.options != own.values)
        });
        if !is_outdated || !self.sent.is_due(now, own, config.election_timeout) {
            return Ok(None);
        }
        let change = NodeChange {
            quota_bytes: own.quota_bytes,
            options: own.values.clone(),
            ..NodeChange::new(NodeAction::SetOptions, config.node.0)
        };
        Ok(Some(Command::Ask(change.into())))
    }

    /// Returns a problem for each option in which the nodes differ, or `None` if the catalog has not changed.
    pub(crate) fn compare(&mut self, context: Context<'_>) -> Result<Option<Vec<Problem>>, Error> {
        let catalog = context.catalog.view();
        if self.compared.replace(catalog.revision()) == Some(catalog.revision()) {
            return Ok(None);
        }
        Ok(Some(differences(&catalog.node_records()?, &catalog.settings()?)))
    }
}

fn differences(nodes: &[NodeRecord], settings: &Settings) -> Vec<Problem> {
    let mut by_option: BTreeMap<&str, BTreeMap<&str, BTreeSet<&str>>> = BTreeMap::new();
    for node in nodes {
        for (option, value) in &node.options {
            by_option.entry(option).or_default().entry(value).or_default().insert(&node.name);
        }
    }
    if settings.default_compaction.mode().is_some() {
        by_option.remove(LeaderOptions::AUTO_COMPACTION);
    }
    if settings.dead_after_ms > 0 {
        by_option.remove(LeaderOptions::DEAD_AFTER);
    }
    let different = by_option.iter().filter(|(_, by_value)| by_value.len() > 1);
    different.map(|(option, by_value)| problem(option, by_value)).collect()
}

fn problem(option: &str, by_value: &BTreeMap<&str, BTreeSet<&str>>) -> Problem {
    let values = by_value.iter().map(|(value, nodes)| {
        format!("{value} on {}", first_few(nodes.iter().map(ToString::to_string), ", "))
    });
    let effect = match option {
        LeaderOptions::QUOTA => "The smallest quota applies",
        _ => "The result depends on which node leads",
    };
    let text = format!("the nodes differ in --{option}: {}. {effect}", first_few(values, "; "));
    let instead = match option {
        LeaderOptions::QUOTA => ". `quorate keyspace update default --quota SIZE` overrides it",
        LeaderOptions::AUTO_COMPACTION => {
            ", or run `quorate cluster update --default-auto-compaction KEEP`"
        }
        LeaderOptions::DEAD_AFTER => ", or run `quorate cluster update --dead-after TIME`",
        _ => "",
    };
    let remedy = format!("restart the nodes one by one, with the same value{instead}");
    Problem::new(ProblemKind::DifferentOptions, option, text, remedy)
}

fn first_few(items: impl ExactSizeIterator<Item = String>, separator: &str) -> String {
    let others = items.len().saturating_sub(NAMED_MAX);
    let named = items.take(NAMED_MAX).collect::<Vec<_>>().join(separator);
    if others == 0 { named } else { format!("{named} and {others} more") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(option: &str, values: &[&str]) -> Vec<NodeRecord> {
        let node = |(value, name): (&&str, char)| NodeRecord {
            name: name.to_string(),
            options: [(option.to_owned(), (*value).to_owned())].into(),
            ..NodeRecord::default()
        };
        values.iter().zip('a'..).map(node).collect()
    }

    #[test]
    fn a_problem_names_the_values_with_their_nodes() {
        let different = nodes("max-txn-ops", &["128", "128", "500", "128", "128"]);
        assert_eq!(
            differences(&different, &Settings::default())[0].text,
            "the nodes differ in --max-txn-ops: 128 on a, b, d and 1 more; 500 on c. The result depends on which node leads"
        );
    }

    #[test]
    fn a_node_that_has_not_stored_its_values_differs_from_none() {
        let mut same = nodes("max-txn-ops", &["500", "500"]);
        same.push(NodeRecord::default());
        assert_eq!(differences(&same, &Settings::default()), []);
    }

    #[test]
    fn a_setting_of_the_cluster_replaces_its_option() {
        let different = nodes(LeaderOptions::DEAD_AFTER, &["1s", "2s"]);
        assert_eq!(differences(&different, &Settings::default()).len(), 1);
        assert_eq!(
            differences(&different, &Settings { dead_after_ms: 1, ..Settings::default() }),
            []
        );
    }
}
