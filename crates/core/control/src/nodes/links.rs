//! Finds broken links, and the nodes that can relay frames around them.
//!
//! ```text
//!     a ---x--- b        a hears nothing from b, and c reports that its link to b works.
//!      \       /         So a sends its frames for b to c, which passes them on.
//!       `- c -'          Consensus, leases and forwarded requests continue as if the link worked.
//! ```
//!
//! Each node tells its peers whom it does not hear. A link is *broken* if one of its ends does not hear the other. A frame
//! passes at most one relay. Meanwhile both ends probe their own link, and return to it when it works.
//!
//! A probe carries this report, too. Otherwise two nodes could each choose a relay that does not work, and the reports that would tell them
//! so would be lost on those same relays.
//!
//! A peer is *distant* while no range needs its support, and no node has trouble with its links. It then sends a frame only every second or
//! two, so a failure is detected much later. But its partners soon report the failure. The peer then stops being distant, and each node
//! checks it directly (as in Das et al., *SWIM*, DSN 2002, §4.2).
//!
//! A relay may lose frames or change their order, like any connection. It never duplicates one.
//!
//! Source: Alfatafta et al., *Toward a Generic Fault Tolerance Technique for Partial Network Partitioning*, OSDI 2020, §6.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use multiraft::NodeId;

use crate::LinkReport;

/// The way around a broken link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Relay {
    /// The node that passes the frames on.
    pub node: NodeId,
    /// Since when the frames take any relay.
    pub since: Duration,
}

/// A distant peer may be silent this many times as long as a partner before its link counts as broken. It must have missed two frames.
const DISTANT_SILENCE_FACTOR: u32 = 9;

#[derive(Clone)]
struct Link {
    /// When the last frame has arrived directly.
    heard_at: Duration,
    report: LinkReport,
    /// When the peer has last been a partner, or has had a broken link.
    needed_at: Duration,
    /// Since when this node asks the peer in each heartbeat interval. `None` while it is distant.
    close_since: Option<Duration>,
}

impl Link {
    fn new(now: Duration) -> Self {
        Self {
            heard_at: now,
            report: LinkReport::default(),
            needed_at: now,
            close_since: Some(now),
        }
    }

    fn is_silent(&self, now: Duration, silence: Duration) -> bool {
        let is_late = |since: Duration| now >= self.heard_at.max(since) + silence;
        now >= self.heard_at + DISTANT_SILENCE_FACTOR * silence
            || self.close_since.is_some_and(is_late)
    }
}

/// The links of this node to its peers.
#[derive(Clone, Default)]
pub struct Links {
    peers: BTreeMap<NodeId, Link>,
    own: LinkReport,
    relays: BTreeMap<NodeId, Relay>,
    next_check: Duration,
}

impl Links {
    /// A new peer counts as heard now.
    pub(crate) fn set_peers(&mut self, now: Duration, peers: &[NodeId]) {
        self.peers.retain(|peer, _| peers.contains(peer));
        self.relays.retain(|peer, relay| peers.contains(peer) && peers.contains(&relay.node));
        for &peer in peers {
            self.peers.entry(peer).or_insert_with(|| Link::new(now));
        }
    }

    /// A shard needs the support of these nodes. Returns the peers that no shard has needed for the time `linger`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn choose_distant(
        &mut self,
        now: Duration,
        mut needed: BTreeSet<NodeId>,
        linger: Duration,
    ) -> BTreeSet<NodeId> {
        // Ignore the reports of peers that this node does not hear. The last report of a failed node would otherwise count for ever.
        let heard = self.peers.iter().filter(|(peer, _)| !self.own.unheard.contains(&peer.0));
        let reports = heard.map(|(_, link)| &link.report).chain([&self.own]);
        for report in reports {
            // broken IgnoresReportsOnDistantPeers: if !std::ptr::eq(report, &self.own) { continue; }
            needed.extend(report.unheard.iter().chain(&report.unreached).map(|&id| NodeId(id)));
        }
        let mut distant = BTreeSet::new();
        for (&peer, link) in &mut self.peers {
            if needed.contains(&peer) {
                link.needed_at = now;
                link.close_since.get_or_insert(now);
            } else if now >= link.needed_at + linger {
                link.close_since = None;
                distant.insert(peer);
            }
        }
        distant
    }

    /// Whether a node is another member of the cluster.
    pub fn has_peer(&self, peer: NodeId) -> bool {
        self.peers.contains_key(&peer)
    }

    /// A frame has arrived on the link itself.
    pub(crate) fn heard(&mut self, now: Duration, peer: NodeId) {
        match self.peers.get_mut(&peer) {
            Some(link) => link.heard_at = now,
            None => drop(self.relays.remove(&peer)),
        }
    }

    /// Records that a frame has arrived through a relay. A node that knows no peers, because it has no catalog yet, answers through the
    /// same relay.
    pub(crate) fn relayed(&mut self, now: Duration, origin: NodeId, relay: NodeId) {
        if self.peers.is_empty() {
            self.relays.entry(origin).or_insert(Relay { node: relay, since: now }).node = relay;
        }
    }

    /// Stores the link report of a peer, which may have arrived directly or through a relay.
    pub(crate) fn reported(&mut self, peer: NodeId, report: LinkReport) {
        self.peers.entry(peer).and_modify(|link| link.report = report);
    }

    /// What this node tells its peers.
    pub fn report(&self) -> &LinkReport {
        &self.own
    }

    /// Returns the ids of the nodes that `node` does not hear. If `node` is not a peer, returns those that this node does not hear.
    pub(crate) fn unheard_by(&self, node: NodeId) -> &[u64] {
        &self.peers.get(&node).map_or(&self.own, |link| &link.report).unheard
    }

    /// The relay for each peer whose frames take one.
    pub fn relays(&self) -> &BTreeMap<NodeId, Relay> {
        &self.relays
    }

    /// Whether this node hears a peer, but cannot send to it, either directly or through a relay.
    pub(crate) fn is_deaf(&self, peer: NodeId) -> bool {
        self.own.unreached.contains(&peer.0) && !self.relays.contains_key(&peer)
    }

    /// Whether the link to a peer is broken, and no node can relay. The transport may not have noticed that yet.
    pub fn is_cut_off(&self, peer: NodeId) -> bool {
        !self.own.is_whole(peer.0) && !self.relays.contains_key(&peer)
    }

    /// Chooses the relays, at most once in each `interval`. A link is broken after `silence` without a frame. Returns the peers
    /// whose link the caller must probe now, and whether their way has changed.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn check(
        &mut self,
        now: Duration,
        own: NodeId,
        (interval, silence): (Duration, Duration),
    ) -> Vec<(NodeId, bool)> {
        if now < self.next_check {
            return Vec::new();
        }
        // broken NeverRelays: return Vec::new();
        self.next_check = now + interval;
        self.own = LinkReport::default();
        for (peer, link) in &self.peers {
            if link.is_silent(now, silence) {
                self.own.unheard.push(peer.0);
            } else if link.report.unheard.contains(&own.0) {
                self.own.unreached.push(peer.0);
            }
        }
        let before = std::mem::take(&mut self.relays);
        let mut probes = Vec::new();
        for &peer in self.own.unheard.iter().chain(&self.own.unreached) {
            let can_relay = |(node, link): &(&NodeId, &Link)| {
                self.own.is_whole(node.0) && link.report.is_whole(peer)
            };
            let before = before.get(&NodeId(peer));
            // Prefer the current relay. Otherwise rank by a hash of the ids, which spreads the broken links over the relays.
            let rank = |node: &NodeId| {
                (before.is_none_or(|relay| relay.node != *node), node.0 ^ peer ^ own.0)
            };
            let possible = self.peers.iter().filter(can_relay).map(|(&node, _)| node);
            let Some(node) = possible.min_by_key(rank) else { continue };
            let since = before.map_or(now, |relay| relay.since);
            self.relays.insert(NodeId(peer), Relay { node, since });
            probes.push((NodeId(peer), before.is_none_or(|relay| relay.node != node)));
        }
        probes
    }
}

impl LinkReport {
    fn is_whole(&self, peer: u64) -> bool {
        !self.unheard.contains(&peer) && !self.unreached.contains(&peer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3));

    /// The links of node 1 after 5 s, in which it has heard only these peers. They report the peers that they do not hear.
    fn after(heard: &[(u64, &[u64])]) -> Links {
        let (mut links, now) = (Links::default(), Duration::from_secs(5));
        links.set_peers(Duration::ZERO, &[2, 3, 4].map(NodeId));
        for &(peer, unheard) in heard {
            links.heard(now, NodeId(peer));
            let report = LinkReport { unheard: unheard.to_vec(), unreached: Vec::new() };
            links.reported(NodeId(peer), report);
        }
        links.check(now, NodeId(1), TIMES);
        links
    }

    fn relays(links: &Links) -> Vec<(u64, u64)> {
        links.relays().iter().map(|(peer, relay)| (peer.0, relay.node.0)).collect()
    }

    #[test]
    fn a_relay_reaches_both_ends() {
        assert_eq!(relays(&after(&[(2, &[]), (3, &[]), (4, &[])])), []);
        assert_eq!(relays(&after(&[(3, &[2]), (4, &[])])), [(2, 4)]);
        assert_eq!(relays(&after(&[(3, &[2]), (4, &[2])])), [], "node 2 is down");
    }

    #[test]
    fn a_link_is_also_broken_if_only_the_peer_hears_nothing() {
        let links = after(&[(2, &[1]), (3, &[]), (4, &[2])]);
        assert_eq!((relays(&links), links.is_deaf(NodeId(2))), (vec![(2, 3)], false));
        assert!(after(&[(2, &[1]), (3, &[2]), (4, &[2])]).is_deaf(NodeId(2)));
    }

    #[test]
    fn a_distant_peer_may_be_silent_until_another_node_misses_it() {
        let at = Duration::from_secs;
        let mut links = after(&[(2, &[]), (3, &[]), (4, &[])]);
        let mut step = |now, unheard: &[u64]| {
            for peer in [2, 3].map(NodeId) {
                links.heard(now, peer);
                links.reported(peer, LinkReport { unheard: unheard.to_vec(), unreached: vec![] });
            }
            let distant = links.choose_distant(now, [NodeId(2), NodeId(3)].into(), at(6));
            links.check(now, NodeId(1), TIMES);
            (distant.len(), links.report().unheard.clone())
        };
        assert_eq!(step(at(6), &[]), (1, vec![]));
        assert_eq!(step(at(20), &[]), (1, vec![]));
        assert_eq!(step(at(21), &[4]), (0, vec![]), "it gets the time to answer");
        assert_eq!(step(at(24), &[4]), (0, vec![4]));
    }

    #[test]
    fn a_link_is_probed_until_it_works() {
        let (mut links, at) = (after(&[(3, &[2]), (4, &[])]), Duration::from_secs);
        assert_eq!(links.check(at(6), NodeId(1), TIMES), [(NodeId(2), false)]);
        links.heard(at(7), NodeId(2));
        assert_eq!(links.check(at(7), NodeId(1), TIMES), []);
        assert_eq!(relays(&links), []);
    }
}
