//! What a write in a data range assumes about the sequencer of its keyspace (W3, W6).
//!
//! The leader of a data range does not know the revision of a write when it evaluates it. It uses a *provisional* revision,
//! which is above all real ones. Sorting needs nothing more, and neither does a comparison with a revision that the sequencer has
//! reached. For any other revision the leader assumes that the sequencer will still not have reached it, and the sequencer checks that.
//!
//! For example, the sequencer is at 40, and a put of `a` is in flight. A client compares the revision of `a` with 45. The leader
//! finds it lower, under the condition that the comparison takes effect at revision 43 or earlier. If the sequencer is at 50 by
//! then, the write is aborted, and the leader evaluates it again with the real revision of `a`.

use std::cell::RefCell;
use std::collections::BTreeMap;

use mvcc::{Revision, View};
use prost::Message;

/// All provisional revisions are above this one, and no real one is.
pub(crate) const REAL_MAX: Revision = Revision(7 << 60);

/// What must be true in the sequencer when it accepts a write.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Assumptions {
    /// Whether each of these leases exists.
    #[prost(btree_map = "int64, bool", tag = "1")]
    pub(crate) leases: BTreeMap<i64, bool>,
    /// The revision before the write is at most this one.
    #[prost(int64, optional, tag = "2")]
    pub(crate) revision_max: Option<i64>,
    /// The compacted revision is at most this one. It is -1 before the first compaction.
    #[prost(int64, optional, tag = "3")]
    pub(crate) compacted_max: Option<i64>,
}

/// The state of the sequencer in which a data range evaluates one request.
pub(crate) struct Basis {
    pub(crate) sequencer: View,
    /// The range has applied all its writes up to this revision.
    pub(crate) reached: Revision,
    /// The revision of the request's own changes.
    pub(crate) provisional: Revision,
    pub(crate) assumed: RefCell<Assumptions>,
}

fn lower(bound: &mut Option<i64>, to: i64) {
    *bound = Some(bound.map_or(to, |old| old.min(to)));
}

impl Basis {
    /// Whether a revision that a request wants to read does not exist yet.
    pub(crate) fn is_future(&self, revision: i64) -> bool {
        let is_future = revision > self.reached.0;
        if is_future {
            lower(&mut self.assumed.borrow_mut().revision_max, revision - 1);
        }
        is_future
    }

    /// The request reads at this revision.
    pub(crate) fn reads_at(&self, revision: i64) {
        lower(&mut self.assumed.borrow_mut().compacted_max, revision);
    }

    /// Converts a revision of the request, so that it can be compared with provisional ones.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(crate) fn operand(&self, revision: i64) -> i64 {
        // broken ComparesProvisionalRevision: return revision;
        if revision <= self.reached.0 {
            return revision;
        }
        lower(&mut self.assumed.borrow_mut().revision_max, self.reached.0.max(revision - 2));
        if revision == self.reached.next().0 { self.provisional.0 } else { i64::MAX }
    }
}
