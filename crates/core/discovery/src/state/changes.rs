//! When each result has last changed. This is the `X-Consul-Index` of a query.
//!
//! The stored keys cannot tell, because a deletion leaves no key. So a node remembers the changes that its watch has shown. For
//! all that it has not seen or has forgotten, it uses the *horizon*: the revision from which its knowledge is complete.
//!
//! INVARIANT: A result has not changed since its index. The index may be later than the last change, which only wakes a query early.

use std::collections::BTreeMap;

/// The memory of a remembered change, without its name.
const CHANGE_BYTES: usize = 96;

/// A part of the data that queries can wait for. Names of services and nodes are in lower case.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Topic {
    /// One entry.
    Key(String),
    /// The entries with a prefix. Changes are only reported for their keys.
    Prefix(String),
    /// All entries. Unlike for a prefix, the state also knows the last write.
    Entries,
    /// All instances and their nodes, without checks.
    Services,
    /// The instances of one service and their nodes, without checks.
    Service(String),
    /// The instances of one service and their nodes, with checks.
    Health(String),
    /// All checks.
    Checks,
    /// All nodes, without checks.
    Nodes,
    /// One node and its instances, without checks.
    Node(String),
    /// The checks of one node and of its instances.
    NodeChecks(String),
    /// All sessions.
    Sessions,
    /// One session.
    Session(String),
}

impl Topic {
    fn bytes(&self) -> usize {
        match self {
            Self::Entries | Self::Services | Self::Checks | Self::Nodes | Self::Sessions => {
                CHANGE_BYTES
            }
            Self::Key(name)
            | Self::Prefix(name)
            | Self::Service(name)
            | Self::Health(name)
            | Self::Node(name)
            | Self::NodeChecks(name)
            | Self::Session(name) => CHANGE_BYTES + name.len(),
        }
    }
}

/// The last change of each topic. Of entries it has only the deletions, because the others have their own revisions.
#[derive(Debug)]
pub(super) struct Changes {
    horizon: i64,
    last: BTreeMap<Topic, i64>,
    bytes: usize,
}

impl Changes {
    pub(super) fn new(horizon: i64) -> Self {
        Self { horizon, last: BTreeMap::new(), bytes: 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn record(&mut self, topic: &Topic, revision: i64) {
        if revision > self.horizon && self.last.insert(topic.clone(), revision).is_none() {
            self.bytes += topic.bytes();
        }
    }

    /// Forgets the older half of the changes if they have more than `bytes_max`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn shrink_to(&mut self, bytes_max: usize) {
        if self.bytes <= bytes_max {
            return;
        }
        let mut revisions: Vec<i64> = self.last.values().copied().collect();
        let median = *revisions.select_nth_unstable(self.last.len() / 2).1;
        assert!(median > self.horizon, "forgetting a change never lowers an index");
        self.last.retain(|_, revision| *revision > median);
        self.bytes = self.last.keys().map(Topic::bytes).sum();
        // broken ForgetsDeletions: return;
        self.horizon = median;
    }

    pub(super) fn index(&self, topic: &Topic) -> i64 {
        let Topic::Prefix(prefix) = topic else {
            return self.last.get(topic).copied().unwrap_or(self.horizon);
        };
        let is_inside = |topic: &Topic| matches!(topic, Topic::Key(key) if key.starts_with(prefix));
        let following = self.last.range(Topic::Key(prefix.clone())..);
        let deletions = following.take_while(|(topic, _)| is_inside(topic));
        deletions.map(|(_, revision)| *revision).max().unwrap_or(self.horizon)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_moves_only_the_indexes_of_its_prefixes() {
        let mut changes = Changes::new(5);
        changes.record(&Topic::Key("a/b".into()), 7);
        changes.record(&Topic::Key("b".into()), 9);
        let index = |prefix: &str| changes.index(&Topic::Prefix(prefix.into()));
        assert_eq!(["", "a", "a/b", "a/bc", "c"].map(index), [9, 7, 7, 5, 5]);
    }

    #[test]
    fn forgetting_never_lowers_an_index() {
        let mut changes = Changes::new(1);
        let topic = |revision: i64| Topic::Key(revision.to_string());
        for revision in 2..100 {
            changes.record(&topic(revision), revision);
            changes.shrink_to(1000);
            assert!(changes.bytes() <= 1000);
        }
        assert!((2..100).all(|revision| changes.index(&topic(revision)) >= revision));
    }
}
