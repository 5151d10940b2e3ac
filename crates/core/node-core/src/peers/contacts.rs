//! Which peers a shard can reach, and from which process of each peer it has last received a frame.

use std::collections::BTreeMap;
use std::time::Duration;

use multiraft::NodeId;

/// The arrival of a frame, in this shard or in the first one.
#[derive(Clone, Copy)]
pub(crate) struct Heard {
    pub(crate) peer: NodeId,
    pub(crate) process: u32,
    pub(crate) at: Duration,
}

#[derive(Default)]
struct Contact {
    /// The time of the last frame or failure.
    known_at: Duration,
    process: Option<u32>,
    connected_since: Option<Duration>,
    is_unreachable: bool,
    /// A process that has announced its end. Frames of its other shards may still arrive.
    closed: Option<u32>,
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Contacts(BTreeMap<NodeId, Contact>);

impl Contacts {
    /// Returns whether the peer can be reached again. A frame from before the last failure proves nothing.
    pub(super) fn heard(&mut self, Heard { peer, process, at }: Heard) -> bool {
        let contact = self.0.entry(peer).or_default();
        if at < contact.known_at || contact.closed == Some(process) {
            return false;
        }
        contact.known_at = at;
        contact.process = Some(process);
        contact.connected_since.get_or_insert(at);
        std::mem::take(&mut contact.is_unreachable)
    }

    fn fail(&mut self, now: Duration, peer: NodeId) -> &mut Contact {
        let contact = self.0.entry(peer).or_default();
        contact.known_at = now;
        contact.is_unreachable = true;
        contact
    }

    /// The transport has returned a frame.
    pub(super) fn cannot_send(&mut self, now: Duration, peer: NodeId) {
        self.fail(now, peer);
    }

    /// The connection was lost. Returns whether the peer has sent anything since the last loss.
    pub(super) fn lost(&mut self, now: Duration, peer: NodeId) -> bool {
        self.fail(now, peer).connected_since.take().is_some()
    }

    pub(super) fn closes(&mut self, now: Duration, peer: NodeId, process: u32) {
        self.fail(now, peer).closed = Some(process);
    }

    /// Whether the requests for a peer must wait until it sends a frame.
    pub(crate) fn is_unreachable(&self, peer: NodeId) -> bool {
        self.0.get(&peer).is_some_and(|contact| contact.is_unreachable)
    }

    pub(crate) fn process(&self, peer: NodeId) -> Option<u32> {
        self.0.get(&peer)?.process
    }

    /// The time of the first frame since the last loss of the connection.
    pub(crate) fn connected_since(&self, peer: NodeId) -> Option<Duration> {
        self.0.get(&peer)?.connected_since
    }

    /// The connected peers, each with the time of its first frame since the last loss of the connection.
    pub(crate) fn connected(&self) -> impl Iterator<Item = (NodeId, Duration)> {
        self.0.iter().filter_map(|(&peer, contact)| Some((peer, contact.connected_since?)))
    }

    /// The last frame of each peer that can be reached.
    pub(crate) fn last_heard(&self) -> impl Iterator<Item = Heard> {
        let reachable = self.0.iter().filter(|(_, contact)| !contact.is_unreachable);
        reachable.filter_map(|(&peer, contact)| {
            Some(Heard { peer, process: contact.process?, at: contact.known_at })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_frame_of_a_running_process_ends_a_failure() {
        let peer = NodeId(2);
        let heard = |process, at_s| Heard { peer, process, at: Duration::from_secs(at_s) };
        let mut contacts = Contacts::default();
        contacts.lost(Duration::from_secs(5), peer);
        assert_eq!([4, 6].map(|at_s| contacts.heard(heard(1, at_s))), [false, true]);
        contacts.closes(Duration::from_secs(7), peer, 1);
        assert_eq!([1, 2].map(|process| contacts.heard(heard(process, 8))), [false, true]);
    }
}
