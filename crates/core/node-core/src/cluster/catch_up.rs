//! Decides when the replicas of a node have caught up after its start.
//!
//! The leaders contact a node that returns, and their first messages contain their commit indexes. The node has caught up when
//! it has applied all of these. It does not wait for a range without a leader, because no node can serve that.

use std::collections::BTreeMap;

use multiraft::{Envelope, RangeId};
use raft::{Body, LogIndex};

/// The entries that a node still has to apply after its start.
#[derive(Default)]
pub(crate) struct CatchUp {
    owed: BTreeMap<RangeId, LogIndex>,
    /// Whether the leaders have had enough time to contact this node.
    is_complete: bool,
}

impl CatchUp {
    pub(crate) fn is_over(&self) -> bool {
        self.is_complete && self.owed.is_empty()
    }

    /// Records the commit index of a message. The range must have a replica here.
    pub(crate) fn observe(&mut self, envelope: &Envelope) {
        let commit = match envelope.message.body {
            _ if self.is_complete => return,
            Body::Append { commit, .. } => commit,
            Body::Heartbeat { commit, .. } | Body::Commit { commit } => commit.index,
            _ => return,
        };
        let owed = self.owed.entry(envelope.range).or_insert(commit);
        *owed = commit.max(*owed);
    }

    /// Forgets the replicas that have caught up. `applied` returns the applied index of a replica, or `None` if it cannot catch up.
    pub(crate) fn check(
        &mut self,
        have_leaders_called: bool,
        applied: impl Fn(RangeId) -> Option<LogIndex>,
    ) {
        self.is_complete |= have_leaders_called;
        while let Some(first) = self.owed.first_entry()
            && applied(*first.key()).is_none_or(|index| index >= *first.get())
        {
            first.remove();
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::{LogPosition, Message, ReplicaId, Term};

    use super::*;

    #[test]
    fn only_the_first_messages_count() {
        let heartbeat = |index| {
            let [from, to] = [1, 2].map(|id| ReplicaId::new(id).unwrap());
            let body = Body::Heartbeat { commit: LogPosition::new(index, 1), round: 0 };
            Envelope { range: RangeId(7), message: Message { from, to, term: Term(1), body } }
        };
        let mut catch_up = CatchUp::default();
        catch_up.observe(&heartbeat(10));
        catch_up.check(true, |_| Some(LogIndex(9)));
        assert!(!catch_up.is_over());
        catch_up.observe(&heartbeat(20));
        catch_up.check(true, |_| Some(LogIndex(10)));
        assert!(catch_up.is_over());
    }
}
