//! The rules that the simulation checks after every event.

use super::*;
use raft::multi::Hosted as _;

impl Cluster {
    pub(super) fn check(&mut self) -> Result<(), Violation> {
        self.check_rafts()?;
        for range in (1..=self.profile.ranges).map(RangeId) {
            self.check_leases(range)?;
        }
        Ok(())
    }

    /// The lease of a store at the current true time, according to the store's own clock.
    pub(super) fn lease(&mut self, id: NodeId, range: RangeId) -> Option<Duration> {
        let mut now = self.local(id);
        if self.nodes[&id].paused.is_some() && broken::is_active("ReadsClockBeforePause") {
            // The process has read the clock and was then paused. Afterwards it serves a read with the old time.
            now = self.nodes[&id].paused_at;
        }
        self.node(id).store.as_mut()?.lease(range, now)
    }

    fn check_leases(&mut self, range: RangeId) -> Result<(), Violation> {
        let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
        let holders: Vec<NodeId> =
            ids.into_iter().filter(|&id| self.lease(id, range).is_some()).collect();
        for id in self.nodes.keys().copied() {
            let holds = holders.contains(&id);
            if holds {
                self.held.insert((id, range));
            } else if self.held.remove(&(id, range)) {
                self.tally.add("lease lost");
            }
        }
        if holders.len() > 1 {
            return Err(format!("{holders:?} all hold the lease:\n{}", self.describe(range)));
        }
        let Some(&holder) = holders.first() else { return Ok(()) };
        self.tally.add("lease");
        let store = self.nodes[&holder].store.as_ref().expect("it holds a lease");
        let term = store.replica(range).expect("it holds the lease").raft().term();
        self.check_support(holder, range)?;
        let later = self.leaders.range((range, term.next())..).next();
        match later {
            Some((&(other, later), leader)) if other == range => Err(format!(
                "{holder:?} holds the lease in {term}, but {leader} was elected in {later}:\n{}",
                self.describe(range)
            )),
            _ => Ok(()),
        }
    }

    /// Checks that a quorum of voters supports the holder of a lease, and that their stores support its store.
    fn check_support(&self, holder: NodeId, range: RangeId) -> Result<(), Violation> {
        let store = self.nodes[&holder].store.as_ref().expect("it holds a lease");
        let raft = store.replica(range).expect("it holds the lease").raft();
        let supports = |id: ReplicaId| {
            let node = &self.nodes[&node_of(id)];
            let Some(stored) = node.disk.get(&range).filter(|stored| stored.id == id) else {
                return false;
            };
            let record = || {
                let supported = node.record.as_ref()?.supported.get(&holder)?;
                supported.promise.map(|_| supported.epoch)
            };
            let (support, term, leader_support) = match &node.store {
                Some(store) => {
                    let Some(replica) = store.replica(range) else { return false };
                    (
                        store.support_for(holder),
                        replica.raft().term(),
                        replica.raft().leader_support(),
                    )
                }
                None => (record(), stored.hard_state.term, stored.hard_state.leader_support),
            };
            let epoch = leader_support
                .filter(|leader_support| leader_support.leader == raft.id())
                .map(|b| b.epoch);
            id == raft.id() || (term == raft.term() && epoch.is_some() && epoch == support)
        };
        for half in [&raft.membership().voters, &raft.membership().voters_outgoing] {
            let supporters: Vec<_> = half.iter().copied().filter(|&id| supports(id)).collect();
            if !half.is_empty() && supporters.len() * 2 <= half.len() {
                return Err(format!(
                    "{holder:?} holds the lease, but only {supporters:?} support it:\n{}",
                    self.describe(range)
                ));
            }
        }
        Ok(())
    }

    fn check_rafts(&mut self) -> Result<(), Violation> {
        for (&id, node) in &self.nodes {
            let Some(store) = &node.store else { continue };
            for (range, replica) in store.replicas() {
                let raft = replica.raft();
                let checked = self.commit_checked.entry((id, range)).or_default();
                let from = checked.0.max(raft.truncated().index.0);
                for index in (from..=raft.committed().0).map(LogIndex) {
                    let term = raft.term_at(index).ok_or("a committed entry is not in the log")?;
                    let first = *self.committed.entry((range, index)).or_insert(term);
                    if first != term {
                        return Err(format!("{range:?} {index}: committed in {first} and {term}"));
                    }
                }
                *checked = raft.committed();
                if !raft.is_leader() {
                    continue;
                }
                let known = self.leaders.insert((range, raft.term()), raft.id());
                if known.is_some_and(|known| known != raft.id()) {
                    return Err(format!("{known:?} and {} lead {}", raft.id(), raft.term()));
                }
                if known.is_none() {
                    let committed = self.committed.range((range, raft.truncated().index)..);
                    for (&(_, index), &term) in committed.take_while(|((r, _), _)| *r == range) {
                        if raft.term_at(index) != Some(term) {
                            return Err(format!("the leader of {range:?} lacks {index}@{term}"));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Checks that a message claims only what is on the disk of its sender.
    pub(super) fn check_sent(&self, from: NodeId, envelope: &Envelope) -> Result<(), Violation> {
        let Some(stored) = self.nodes[&from].disk.get(&envelope.range) else { return Ok(()) };
        let Message { from: id, to, term, body } = &envelope.message;
        let HardState { term: stored_term, vote, leader_support, .. } = stored.hard_state;
        if stored.id != *id || stored_term > *term {
            return Ok(());
        }
        let sound = match body {
            Body::VoteResponse { granted: true, .. } => {
                (stored_term, vote) == (*term, Some(*to))
                    && leader_support.is_none_or(|leader_support| leader_support.leader == *to)
            }
            Body::Vote { .. } => (stored_term, vote) == (*term, Some(*id)),
            Body::Fortified { epoch } => leader_support.is_some_and(|leader_support| {
                leader_support.leader == *to && leader_support.epoch >= *epoch
            }),
            Body::AppendAccepted { matched, .. } => {
                stored_term == *term && stored.last() >= *matched
            }
            _ => true,
        };
        if sound {
            return Ok(());
        }
        Err(format!("{from:?} sent {envelope:?}, but has stored {:?}", stored.hard_state))
    }
}
