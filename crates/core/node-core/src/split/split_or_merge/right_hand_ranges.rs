//! Keeps the messages for uninitialized replicas that are about to inherit their keys.
//!
//! The nodes of a range apply its split at different times. If a slower node answered the leader of the right-hand range, that leader would
//! send it a snapshot with all keys. So the node stays silent for a while. It asks for the snapshot only if its old replica is far behind.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use multiraft::{Envelope, NodeId, RangeId};

/// A replica keeps this many of its latest messages.
const MESSAGES_MAX: usize = 4;
/// It stays silent for this many election timeouts after the first one.
const SILENT_TIMEOUTS: u32 = 3;

#[derive(Default)]
struct Waiting {
    since: Option<Duration>,
    messages: VecDeque<(NodeId, Envelope)>,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct RightHandRanges(BTreeMap<RangeId, Waiting>);

impl RightHandRanges {
    pub(crate) fn add(&mut self, range: RangeId) {
        self.0.insert(range, Waiting::default());
    }

    /// Keeps a message, or returns it. A replica waits without a limit while its node `is_splitting` the old range.
    pub(crate) fn intercept(
        &mut self,
        now: Duration,
        (from, envelope): (NodeId, Envelope),
        is_splitting: bool,
        election_timeout: Duration,
    ) -> Option<Envelope> {
        let Some(Waiting { since, messages }) = self.0.get_mut(&envelope.range) else {
            return Some(envelope);
        };
        if now >= *since.get_or_insert(now) + SILENT_TIMEOUTS * election_timeout && !is_splitting {
            self.0.remove(&envelope.range);
            return Some(envelope);
        }
        if messages.len() == MESSAGES_MAX {
            messages.pop_front();
        }
        messages.push_back((from, envelope));
        None
    }

    /// A replica has received a state, or has ended. Returns its messages.
    pub(crate) fn release(&mut self, range: RangeId) -> VecDeque<(NodeId, Envelope)> {
        self.0.remove(&range).unwrap_or_default().messages
    }
}
