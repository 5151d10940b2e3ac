//! Decides which process counts as a member. Raft is safe only if each member is one process with one disk.
//!
//! | | rule | reason |
//! |---|---|---|
//! | N1 | A member is the process that answers at its listed address. | A copy of its data directory has all its ids, but not its address. |
//! | N2 | A member that has lost what it has synced does not count. | It could vote twice, or elect a leader that lacks acknowledged writes. |
//!
//! ```text
//!     b --- "I am member b, process 7" ---> a
//!                                           a --- "who are you?" ---> the listed address of b
//!     b <-- accepted if that is process 7 - a
//! ```
//!
//! Each frame says how far its sender has synced its log. So a node knows a position that covers all votes and acknowledgements of a peer,
//! in any range. If the next process of that peer begins below it, the disk was rolled back.
//!
//! A relay has verified both ends, so relayed messages need no check of their own.
//!
//! # Caveats
//!
//! - Positions are only in memory. If all peers have restarted, too, no peer notices a rollback.
//! - If one name leads to different processes from different nodes, each of these nodes accepts another one, and reports the second.

use std::collections::BTreeMap;
use std::time::Duration;

use catalog::PeerAddress;
use multiraft::NodeId;

/// The minimum time between two requests for the address list of a peer. Unauthenticated clients can trigger such requests.
const ASK_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum number of addresses that a node knows only from its peers.
const LEARNED_MAX: usize = 1024;

/// What a node does when a caller expects a member of an older cluster at its address.
///
/// A node that founds a cluster cannot know whether its directory is empty because its disk is lost. Its clients then see an empty store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// It has founded its cluster on an empty directory, so it ends, and acknowledges no further writes.
    End,
    /// An operator has chosen its data, by a restore or by force. So the older cluster was probably given up.
    Report,
}

/// What a process says about itself in each handshake.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Process {
    /// The member that it claims to be.
    #[prost(fixed64, tag = "1")]
    pub member: u64,
    /// A random number that it has drawn at its start.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The position up to which its log was synced when it started.
    #[prost(uint64, tag = "3")]
    pub synced_at_start: u64,
    /// The random number of its data directory.
    #[prost(fixed64, tag = "4")]
    pub incarnation: u64,
}

/// Why a node refuses a process that claims to be a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub enum Objection {
    /// No process of the member answers at its listed address.
    Unreached = 0,
    /// Another process answers there.
    SecondProcess = 1,
    /// The member had another data directory before.
    NewDirectory = 2,
    /// Its disk lacks what the member has synced before.
    RolledBack = 3,
}

impl Objection {
    /// What is wrong with a node.
    #[must_use]
    pub fn describe(self, node: &str) -> String {
        match self {
            Self::Unreached => {
                format!("a process claims to be node {node}, but does not answer at its peer URL")
            }
            Self::SecondProcess => format!("a second process claims to be node {node}"),
            Self::NewDirectory => format!("node {node} has lost its data, and has started again"),
            Self::RolledBack => format!("node {node} has returned with an older state of its disk"),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Peer {
    /// The process that has last answered at its address.
    reached: Option<Process>,
    /// The highest synced position that the peer's frames have reported, and the id of the process that reported it.
    synced: u64,
    synced_by: u64,
    /// A process that lacks entries, according to a leader on this node.
    lacks_entries: Option<Process>,
}

/// The listed addresses of all members, and the processes that this node has found there.
#[derive(Debug, Default)]
pub struct Identities {
    /// According to the catalog of this node.
    stored: BTreeMap<NodeId, PeerAddress>,
    /// According to an operator (N3).
    relocated: BTreeMap<NodeId, PeerAddress>,
    /// According to peers with a newer catalog.
    learned: BTreeMap<NodeId, PeerAddress>,
    peers: BTreeMap<NodeId, Peer>,
    /// When this node has last asked for a list, and which peer.
    asked: Option<(Duration, NodeId)>,
    /// Whether this node has founded its cluster on an empty directory.
    is_founder: bool,
}

fn by_node(list: Vec<PeerAddress>) -> BTreeMap<NodeId, PeerAddress> {
    list.into_iter().map(|address| (NodeId(address.node), address)).collect()
}

/// Addresses.
impl Identities {
    /// Sets the addresses that an operator has given to this node while it was stopped. They remain until there are later versions.
    pub fn relocate(&mut self, list: Vec<PeerAddress>) {
        self.relocated = by_node(list);
    }

    /// Sets the list of the catalog. `was_removed` knows the former members.
    pub fn store(&mut self, list: Vec<PeerAddress>, was_removed: impl Fn(NodeId) -> bool) {
        let list = by_node(list);
        // A member was removed, possibly by a recovery, which invalidates the addresses learned from peers. Otherwise the peers send them
        // again.
        if self.stored.keys().any(|node| !list.contains_key(node)) {
            self.learned.clear();
        }
        self.learned.retain(|&node, _| !was_removed(node));
        self.relocated.retain(|&node, _| !was_removed(node));
        self.stored = list;
    }

    /// Takes the newer parts of a list that a process at a listed address has sent. The caller has left out the removed members.
    pub fn learn(&mut self, list: Vec<PeerAddress>) {
        for (node, address) in by_node(list) {
            let is_newer = self.address(node).is_none_or(|known| known.version < address.version);
            if is_newer && self.learned.len() < LEARNED_MAX {
                self.learned.insert(node, address);
            }
        }
    }

    fn sources(&self) -> [&BTreeMap<NodeId, PeerAddress>; 3] {
        // Among equal versions, the last one counts.
        [&self.learned, &self.relocated, &self.stored]
    }

    /// The listed address of a member.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&PeerAddress> {
        self.sources().into_iter().filter_map(|all| all.get(&node)).max_by_key(|one| one.version)
    }

    /// The listed addresses of all members.
    #[must_use]
    pub fn list(&self) -> BTreeMap<NodeId, PeerAddress> {
        let nodes = self.sources().into_iter().flat_map(BTreeMap::keys);
        nodes.filter_map(|&node| Some((node, self.address(node)?.clone()))).collect()
    }

    /// This node has refused a process, perhaps because its list is old. Returns the member to ask for a newer one, if that is due.
    pub fn next_to_ask(&mut self, now: Duration, own: NodeId) -> Option<NodeId> {
        let last = match self.asked {
            Some((at, _)) if now < at + ASK_INTERVAL => return None,
            Some((_, last)) => last,
            None => own,
        };
        let others = self.list().into_keys().filter(|&node| node != own);
        let next = others.min_by_key(|&node| (node <= last, node))?;
        self.asked = Some((now, next));
        Some(next)
    }
}

/// Processes.
impl Identities {
    /// Records that this process has answered at the listed address of its member. Returns whether it replaces another process, which is
    /// then no longer accepted.
    pub fn reached(&mut self, process: &Process) -> bool {
        let before =
            self.peers.entry(NodeId(process.member)).or_default().reached.replace(*process);
        before.is_some_and(|before| before != *process)
    }

    /// Whether this process is the last one that answered at its member's address (N1). It stays verified during a partition, and after a
    /// change of the address.
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn is_verified(&self, process: &Process) -> bool {
        let Some(peer) = self.peers.get(&NodeId(process.member)) else { return false };
        // broken TrustsAnyProcessOfMember: return true;
        peer.reached == Some(*process)
    }

    /// Records the synced position in a frame of an accepted process. Call this before the frame is processed.
    pub fn heard(&mut self, process: &Process, synced: u64) {
        if let Some(peer) = self.peers.get_mut(&NodeId(process.member))
            && synced > peer.synced
        {
            peer.synced = synced;
            peer.synced_by = process.id;
        }
    }

    /// Marks the current process of a member as rolled back, because a leader has found that it lacks acknowledged entries. Its synced
    /// position may not show the rollback, if the member has run alone since then.
    pub fn lacks_entries(&mut self, member: NodeId) {
        self.peers.entry(member).and_modify(|peer| peer.lacks_entries = peer.reached);
    }

    /// Whether a process lacks what its member has synced (N2).
    #[must_use]
    #[cfg_attr(feature = "broken", broken::variants)]
    pub fn is_rolled_back(&self, process: &Process) -> bool {
        let peer = self.peers.get(&NodeId(process.member)).copied().unwrap_or_default();
        let began_behind = peer.synced_by != process.id && process.synced_at_start < peer.synced;
        // broken AcceptsOlderDisk: let began_behind = false;
        began_behind || peer.lacks_entries == Some(*process)
    }

    /// Records that this node has founded its cluster on an empty directory.
    pub fn set_founder(&mut self) {
        self.is_founder = true;
    }

    /// Decides on a caller that expects another member, or another data directory, at this address.
    ///
    /// A node with peers gives way only to a *former peer*: a caller that knows this member with another directory, while this node knows
    /// no other directory of the caller. Any other caller may itself be the stale one, and is only refused.
    #[must_use]
    pub fn conflict(&self, own: NodeId, is_former_peer: bool) -> Option<Conflict> {
        let is_alone = self.list().into_keys().eq([own]);
        if self.is_founder && (is_alone || is_former_peer) {
            Some(Conflict::End)
        } else {
            is_alone.then_some(Conflict::Report)
        }
    }

    /// The last process that has answered at the address of a member.
    #[must_use]
    pub fn process(&self, member: NodeId) -> Option<Process> {
        self.peers.get(&member)?.reached
    }

    /// Revokes the process of a removed member.
    pub fn forget(&mut self, member: NodeId) {
        self.peers.remove(&member);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(id: u64, synced_at_start: u64) -> Process {
        Process { member: 2, id, synced_at_start, ..Process::default() }
    }

    fn list(versions: &[(u64, u64)]) -> Vec<PeerAddress> {
        versions
            .iter()
            .map(|&(node, version)| PeerAddress { node, version, urls: Vec::new() })
            .collect()
    }

    fn versions(all: &Identities) -> Vec<(u64, u64)> {
        all.list().values().map(|one| (one.node, one.version)).collect()
    }

    #[test]
    fn only_the_last_process_at_the_address_counts() {
        let [first, second] = [process(7, 0), process(8, 0)];
        let mut all = Identities::default();
        assert!(!all.is_verified(&first) && !all.reached(&first));
        all.store(list(&[(2, 1)]), |_| false);
        assert!(all.is_verified(&first) && !all.is_verified(&second));
        assert!(all.reached(&second));
        assert!(!all.is_verified(&first) && all.is_verified(&second));
    }

    #[test]
    fn a_process_must_begin_where_the_last_one_has_ended() {
        let mut all = Identities::default();
        let first = process(7, 10);
        all.reached(&first);
        all.heard(&first, 50);
        all.heard(&first, 40);
        let verdicts = [first, process(8, 49), process(9, 50)].map(|one| all.is_rolled_back(&one));
        assert_eq!(verdicts, [false, true, false]);
        all.lacks_entries(NodeId(2));
        assert!(all.is_rolled_back(&first));
    }

    #[test]
    fn the_latest_version_of_each_address_counts() {
        let mut all = Identities::default();
        all.relocate(list(&[(1, 5), (3, 5)]));
        all.store(list(&[(1, 0), (2, 1), (3, 0)]), |_| false);
        all.learn(list(&[(1, 4), (2, 2), (4, 0)]));
        assert_eq!(versions(&all), [(1, 5), (2, 2), (3, 5), (4, 0)]);
        all.store(list(&[(1, 6), (2, 1)]), |node| node.0 == 3);
        assert_eq!(versions(&all), [(1, 6), (2, 1)]);
    }

    #[test]
    fn only_a_founder_ends_for_an_older_cluster() {
        let conflicts =
            |all: &Identities| [false, true].map(|is_former| all.conflict(NodeId(1), is_former));
        let mut all = Identities::default();
        all.store(list(&[(1, 0)]), |_| false);
        assert_eq!(conflicts(&all), [Some(Conflict::Report); 2]);
        all.set_founder();
        assert_eq!(conflicts(&all), [Some(Conflict::End); 2]);
        all.store(list(&[(1, 0), (2, 0)]), |_| false);
        assert_eq!(conflicts(&all), [None, Some(Conflict::End)]);
    }

    #[test]
    fn a_node_asks_its_peers_in_turn_and_rarely() {
        let mut all = Identities::default();
        all.store(list(&[(1, 0), (2, 0), (3, 0)]), |_| false);
        let asked = [0, 0, 1, 2].map(|count| all.next_to_ask(count * ASK_INTERVAL, NodeId(2)));
        assert_eq!(asked, [Some(NodeId(3)), None, Some(NodeId(1)), Some(NodeId(3))]);
    }

    #[test]
    fn every_variant_is_caught() {
        let variants: [(_, fn()); 2] = [
            ("TrustsAnyProcessOfMember", only_the_last_process_at_the_address_counts),
            ("AcceptsOlderDisk", a_process_must_begin_where_the_last_one_has_ended),
        ];
        let mut search = broken::Search::new("identities");
        for (name, scenario) in variants {
            search.variant(name, None, [0], |_| {
                scenario();
                Ok(())
            });
        }
        search.end();
    }
}
