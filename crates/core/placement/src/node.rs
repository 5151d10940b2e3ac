//! What placement knows about a node.

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// The id of the node, which is also its id as a member.
    pub id: u64,
    /// Its name, for messages.
    pub name: String,
    /// Tiers of the form `key=value`, the widest first.
    pub locality: Vec<String>,
    /// Whether the node may have replicas and leaders.
    pub duty: Duty,
    /// Whether it can be reached.
    pub health: Health,
    /// How full its disk is.
    pub disk: Disk,
    /// The ids of the keyspaces for which its disk counts as full, because they have grown most while it ran low.
    pub refused_keyspaces: Vec<u64>,
    /// Whether its replica of the system range votes.
    pub is_voter: bool,
    /// Whether it has joined with a token, and not by a call of etcd's API.
    pub has_joined: bool,
    /// Whether it is a learner in etcd's sense, which serves few calls.
    pub is_learner: bool,
    /// The node through which the observer reaches it while their own link is broken, or 0.
    pub relay: u64,
    /// The nodes whose messages do not reach this node directly, according to its last report.
    pub unheard: Vec<u64>,
    /// Whether a leader has found that a voter on this node does not keep up. The node then counts for no margin.
    pub is_lagging: bool,
}

/// What a node may have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Duty {
    /// Replicas and leaders.
    #[default]
    Serving,
    /// Its current replicas, but no leaders, because the operator wants to stop it.
    Draining,
    /// Nothing yet: the node has never started, or it is a learner in etcd's sense.
    Waiting,
    /// Nothing any more, because its removal has begun.
    Leaving,
}

/// Whether a node can be reached, and for how long that has been so. The variants are ordered from good to bad.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It has been reachable for so long that it may receive work from others.
    #[default]
    Steady,
    /// It is reachable, but its disk is slow, or it has failed repeatedly of late. It receives only the work that no steady
    /// node can take.
    Suspect,
    /// It has just become reachable, or is still catching up.
    Returned,
    /// It has just become unreachable.
    Silent,
    /// It has been unreachable for so long that its ranges have elected other leaders.
    Down,
    /// A range replaces its replica if one more failure would cost the quorum.
    Overdue,
    /// All ranges replace their replicas.
    Dead,
}

/// How much of its disk space a node uses. The gap between the outer variants prevents moves back and forth.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disk {
    /// Less than 80 %.
    #[default]
    Ample,
    /// The node receives replicas only if a rule requires that.
    Scarce,
    /// At least 95 %. Replicas move to nodes with ample space.
    AlmostFull,
    /// The node refuses writes.
    Full,
}

impl Disk {
    /// Classifies the used share of the space, in percent.
    #[must_use]
    pub fn of_percent(used: u32) -> Self {
        match used {
            0..80 => Self::Ample,
            80..95 => Self::Scarce,
            _ => Self::AlmostFull,
        }
    }
}

impl Node {
    /// Whether the node can be reached.
    #[must_use]
    pub fn is_up(&self) -> bool {
        self.health <= Health::Returned
    }

    /// Whether another node may stop and rely on this one: it has caught up, and its operator is not about to stop it.
    #[must_use]
    pub fn will_run(&self) -> bool {
        self.health <= Health::Suspect && self.duty != Duty::Draining && !self.is_lagging
    }

    /// Whether it is a full member that may be running, but has not stored its name and locality in the catalog yet.
    pub(crate) fn is_starting(&self) -> bool {
        self.duty == Duty::Waiting && !self.is_learner && self.health < Health::Down
    }

    /// Its name, or its id if it has never started.
    #[must_use]
    pub fn label(&self) -> String {
        if self.name.is_empty() { format!("{:x}", self.id) } else { self.name.clone() }
    }

    /// The tier with this key, such as `zone=b` for `zone`, and all wider ones. Two regions may both have a zone `b`.
    #[must_use]
    pub fn tiers_to(&self, key: &str) -> Option<&[String]> {
        let has_key = |tier: &String| tier.split_once('=').is_some_and(|(own, _)| own == key);
        Some(&self.locality[..=self.locality.iter().position(has_key)?])
    }

    /// The keys of its tiers, the widest first.
    pub fn tier_keys(&self) -> impl Iterator<Item = &str> {
        self.locality.iter().filter_map(|tier| Some(tier.split_once('=')?.0))
    }

    /// The number of tiers that two nodes share, from the widest on.
    #[must_use]
    pub fn closeness(&self, other: &Self) -> usize {
        self.locality.iter().zip(&other.locality).take_while(|(own, other)| own == other).count()
    }
}
