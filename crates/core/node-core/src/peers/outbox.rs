//! Decides when entries, commit notices and forwarded requests leave, so that many share a frame.
//!
//! A frame costs a system call and a wake-up on both sides, and often a sync. So a message for which nothing waits is *held*. It leaves
//! with the next frame for its peer, or when its time has come:
//!
//! | [`Urgency`] | example | leaves at the latest |
//! |---|---|---|
//! | `Now` | a forwarded write, or its entry for a voter | in this turn |
//! | `Paced` | both, while [many](crate::CoreSettings::paced_from) others are under way | when the peer has confirmed earlier ones ([`Window`]), or after the delay |
//! | `Soon` | instead of `Paced`, a forwarded write with commit-wait. Its answer is late even if the peer is idle | after a fortieth of the delay |
//! | `Notice` | a new commit index | one delay after the last such notice. So it does not wait if writes are rare |
//! | `Later` | new entries for a learner of a sequencer | after five delays; usually its notice takes it along |
//!
//! If a client, a read or a watch waits at the peer, the shard [hurries](Outbox::hurry) all messages for it (`subscriptions.rs`).
//!
//! Held messages of one range are combined: an append replaces a notice, or takes over its commit index. Consensus cannot tell
//! any of this from a slow network, so safety does not depend on it.
//!
//! INVARIANT: The messages of a range, and the forwarded requests, keep their order.
//!
//! Source: Nagle, *Congestion Control in IP/TCP Internetworks*, RFC 896.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use multiraft::{Envelope, NodeId, RangeId};
use prost::Message as _;
use raft::{Body, Entry, LogIndex, Message};

use super::frames::FramesOut;
use crate::Address;
use crate::wire::pb;

/// Messages of this size gain nothing from a larger frame. This also bounds what is held for a peer after a turn.
const HELD_BYTES_MAX: usize = 64 << 10;
/// What a message counts in addition to its entries.
const MESSAGE_BYTES: usize = 32;
/// The delays for which [`Urgency::Later`] waits.
const LATER_DELAYS: u32 = 5;
/// [`Urgency::Soon`] waits for one in this many parts of the delay.
const SOON_PER_DELAY: u32 = 40;
/// The unconfirmed frames of one kind on a fast network. With one, the peer would be idle while its answer is on the way.
const WINDOW_MIN: usize = 2;
/// The window has one more frame for each such part of the round trip. So a distant peer or a slow disk adds no waiting.
const ROUND_TRIP_PER_FRAME: Duration = Duration::from_millis(2);
/// A frame without a confirmation counts for this many delays. It may have been lost.
const UNCONFIRMED_DELAYS_MAX: u32 = 50;

/// How long a message may be held. See the [module](self).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    Now,
    Paced,
    Soon,
    Notice,
    Later,
}

/// The frames with one kind of paced messages that a peer has not confirmed. `T` identifies a message of the frame.
struct Window<T> {
    sent: VecDeque<(Duration, T)>,
    /// Identifies the frame that is held, if it has such messages.
    held: Option<T>,
}

impl<T> Default for Window<T> {
    fn default() -> Self {
        Self { sent: VecDeque::new(), held: None }
    }
}

impl<T> Window<T> {
    /// Whether a held message may leave. Frames from before `expired` do not count.
    fn admits(&mut self, size: usize, expired: Duration) -> bool {
        while self.sent.front().is_some_and(|&(at, _)| at < expired) {
            self.sent.pop_front();
        }
        self.held.is_some() && self.sent.len() < size
    }

    /// The held frame leaves. Only the latest `size` frames can keep the window full.
    fn send(&mut self, now: Duration, size: usize) {
        if let Some(ticket) = self.held.take() {
            self.sent.push_back((now, ticket));
        }
        while self.sent.len() > size {
            self.sent.pop_front();
        }
    }

    /// Frames arrive in order. So an answer confirms the earlier ones, too, even if their ranges have no quorum.
    fn confirm(&mut self, is_answered: impl Fn(&T) -> bool) {
        if let Some(last) = self.sent.iter().rposition(|(_, ticket)| is_answered(ticket)) {
            self.sent.drain(..=last);
        }
    }
}

/// What is held for one peer.
#[derive(Default)]
struct Held {
    messages: Vec<(Address, Envelope)>,
    /// The position of each range's last message.
    last_of: BTreeMap<RangeId, usize>,
    forwards: Vec<(Address, pb::Forward)>,
    bytes: usize,
    due: Option<Duration>,
    has_notice: bool,
}

#[derive(Default)]
struct Peer {
    held: Held,
    /// The earliest time for the next frame that only a notice causes.
    next_notice: Duration,
    /// The frames with forwarded requests, each identified by its first request id.
    requests: Window<u64>,
    /// The frames with entries, each identified by one of its ranges and the first entry of that range in the frame.
    entries: Window<(RangeId, LogIndex)>,
}

/// See the [module](self).
pub(crate) struct Outbox {
    delay: Duration,
    peers: BTreeMap<NodeId, Peer>,
    /// The peers for which something is held.
    waiting: BTreeSet<NodeId>,
    /// The number of consensus messages that have left.
    pub(crate) messages_sent: u64,
}

impl Outbox {
    pub(crate) fn new(delay: Duration) -> Self {
        Self { delay, peers: BTreeMap::new(), waiting: BTreeSet::new(), messages_sent: 0 }
    }

    fn peer(&mut self, now: Duration, node: NodeId, urgency: Urgency) -> &mut Peer {
        self.waiting.insert(node);
        let peer = self.peers.entry(node).or_default();
        let due = match urgency {
            Urgency::Now => Duration::ZERO,
            Urgency::Paced => now + self.delay,
            Urgency::Soon => now + self.delay / SOON_PER_DELAY,
            Urgency::Notice => peer.next_notice,
            Urgency::Later => now + LATER_DELAYS * self.delay,
        };
        peer.held.due = Some(peer.held.due.map_or(due, |earlier| earlier.min(due)));
        peer.held.has_notice |= urgency == Urgency::Notice;
        peer
    }

    /// Adds an append or a commit notice.
    pub(crate) fn message(
        &mut self,
        now: Duration,
        node: NodeId,
        address: Address,
        envelope: Envelope,
        urgency: Urgency,
    ) {
        let Peer { held, entries: window, .. } = self.peer(now, node, urgency);
        let Envelope { range, message } = envelope;
        held.bytes += MESSAGE_BYTES;
        if let Body::Append { entries, .. } = &message.body {
            held.bytes += entries.iter().map(Entry::size_bytes).sum::<usize>();
            if let (Urgency::Paced, Some(first)) = (urgency, entries.first()) {
                window.held.get_or_insert((range, first.index));
            }
        }
        let rest = match held.last_of.get(&range) {
            // Large appends keep the size that consensus has given them.
            Some(&at) if held.bytes < HELD_BYTES_MAX => {
                combine(&mut held.messages[at].1.message, message)
            }
            _ => Some(message),
        };
        if let Some(message) = rest {
            held.last_of.insert(range, held.messages.len());
            held.messages.push((address, Envelope { range, message }));
        }
    }

    /// Adds a request. Its id is higher than those of all earlier ones.
    pub(crate) fn forward(
        &mut self,
        now: Duration,
        node: NodeId,
        address: Address,
        forward: pb::Forward,
        urgency: Urgency,
    ) {
        let peer = self.peer(now, node, urgency);
        if urgency == Urgency::Paced {
            peer.requests.held.get_or_insert(forward.id);
        }
        peer.held.bytes += MESSAGE_BYTES + forward.request.len();
        peer.held.forwards.push((address, forward));
    }

    /// Lets all messages for a peer leave in this turn, because something waits there.
    pub(crate) fn hurry(&mut self, node: NodeId) {
        self.peer(Duration::ZERO, node, Urgency::Now);
    }

    /// The process ends.
    pub(crate) fn hurry_all(&mut self) {
        for node in self.waiting.clone() {
            self.hurry(node);
        }
    }

    /// A peer has answered the request with this id.
    pub(crate) fn answered(&mut self, node: NodeId, id: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.requests.confirm(|&first| first <= id);
        }
    }

    /// A peer has acknowledged the entries of a range up to this one.
    pub(crate) fn acknowledged(&mut self, node: NodeId, range: RangeId, last: LogIndex) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.entries.confirm(|&(of, first)| of == range && first <= last);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.waiting.iter().filter_map(|node| self.peers[node].held.due).min()
    }

    /// Ends a turn: adds the messages that leave now to its frames. `round_trip` is the shortest recent time for an append.
    pub(crate) fn release(
        &mut self,
        now: Duration,
        round_trip: impl Fn() -> Duration,
        frames: &mut FramesOut,
    ) {
        if self.waiting.is_empty() {
            return;
        }
        let more = round_trip().as_micros() / ROUND_TRIP_PER_FRAME.as_micros();
        let size = usize::try_from(more).unwrap_or(usize::MAX).max(WINDOW_MIN);
        let expired = now.saturating_sub(UNCONFIRMED_DELAYS_MAX * self.delay);
        self.waiting.retain(|&node| {
            let peer = self.peers.get_mut(&node).expect("something is held for this peer");
            let leaves = peer.held.due.is_some_and(|due| due <= now)
                || peer.held.bytes >= HELD_BYTES_MAX
                || frames.has_bulk(node)
                || peer.requests.admits(size, expired)
                || peer.entries.admits(size, expired);
            if !leaves {
                return true;
            }
            let held = std::mem::take(&mut peer.held);
            if held.has_notice {
                peer.next_notice = now + self.delay;
            }
            peer.requests.send(now, size);
            peer.entries.send(now, size);
            self.messages_sent += held.messages.len() as u64;
            for (address, envelope) in held.messages {
                frames.message(node, address, envelope);
            }
            for (address, forward) in held.forwards {
                frames.bulk(node, address, forward.encoded_len()).forwards.push(forward);
            }
            false
        });
    }
}

/// Merges the next message of a range into its held message. Returns the next message if that is not possible.
fn combine(held: &mut Message, mut next: Message) -> Option<Message> {
    if (held.from, held.to, held.term) != (next.from, next.to, next.term) {
        return Some(next);
    }
    match (&mut held.body, &mut next.body) {
        (Body::Commit { .. }, Body::Commit { .. } | Body::Append { .. }) => *held = next,
        (Body::Append { prev, entries, commit, .. }, Body::Commit { commit: new })
            if new.index <= entries.last().map_or(prev.index, |last| last.index) =>
        {
            *commit = new.index;
        }
        (
            Body::Append { session, entries, commit, .. },
            Body::Append { session: of_next, prev, entries: more, commit: new },
        ) if session == of_next && entries.last().is_some_and(|last| last.position() == *prev) => {
            entries.append(more);
            *commit = *new;
        }
        _ => return Some(next),
    }
    None
}

#[cfg(test)]
mod tests {
    use raft::{LogPosition, Payload, ReplicaId, Session, Term};

    use super::*;

    const PEER: NodeId = NodeId(2);
    const RANGE: RangeId = RangeId(5);

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn append(first: u64, last: u64, commit: u64) -> Body {
        let entry =
            |index| Entry { index: LogIndex(index), term: Term(1), payload: Payload::Empty };
        Body::Append {
            session: Session(LogIndex(1)),
            prev: LogPosition::new(first - 1, 1),
            entries: (first..=last).map(entry).collect(),
            commit: LogIndex(commit),
        }
    }

    fn notice(index: u64) -> Body {
        Body::Commit { commit: LogPosition::new(index, 1) }
    }

    struct Test {
        outbox: Outbox,
        round_trip: Duration,
    }

    impl Test {
        fn new() -> Self {
            Self { outbox: Outbox::new(ms(20)), round_trip: ms(1) }
        }

        fn add(&mut self, now_ms: u64, body: Body, urgency: Urgency) {
            let [from, to] = [1, 2].map(|id| ReplicaId::new(id).unwrap());
            let envelope =
                Envelope { range: RANGE, message: Message { from, to, term: Term(1), body } };
            self.outbox.message(ms(now_ms), PEER, Address(0), envelope, urgency);
        }

        fn turn(&mut self, now_ms: u64, mut frames: FramesOut) -> Vec<pb::Section> {
            self.outbox.release(ms(now_ms), || self.round_trip, &mut frames);
            frames.take_sections(PEER).collect()
        }

        /// The consensus messages that leave in a turn.
        fn sent(&mut self, now_ms: u64) -> Vec<Body> {
            let messages =
                self.turn(now_ms, FramesOut::default()).into_iter().flat_map(|one| one.messages);
            messages.map(|one| crate::wire::message::decode(one).unwrap().message.body).collect()
        }

        /// Adds a paced request. Returns the ids of those that leave.
        fn forward(&mut self, now_ms: u64, id: u64) -> Vec<u64> {
            let forward = pb::Forward { id, ..pb::Forward::default() };
            self.outbox.forward(ms(now_ms), PEER, Address(0), forward, Urgency::Paced);
            let sections = self.turn(now_ms, FramesOut::default()).into_iter();
            sections.flat_map(|one| one.forwards).map(|one| one.id).collect()
        }
    }

    #[test]
    fn the_first_notice_leaves_at_once_and_the_next_ones_together() {
        let mut test = Test::new();
        test.add(100, notice(1), Urgency::Notice);
        assert_eq!(test.sent(100), [notice(1)]);
        for index in [2, 3] {
            test.add(100 + index, notice(index), Urgency::Notice);
            assert_eq!(test.sent(100 + index), []);
        }
        assert_eq!(test.outbox.next_deadline(), Some(ms(120)));
        assert_eq!(test.sent(120), [notice(3)]);
        assert_eq!(test.outbox.next_deadline(), None);
    }

    #[test]
    fn a_learner_gets_entries_and_their_notice_in_one_message() {
        let mut test = Test::new();
        test.add(0, notice(3), Urgency::Later);
        test.add(0, append(4, 5, 3), Urgency::Later);
        test.add(1, append(6, 6, 4), Urgency::Later);
        test.add(2, notice(6), Urgency::Later);
        assert_eq!(test.sent(2), []);
        test.outbox.hurry(PEER);
        assert_eq!(test.sent(2), [append(4, 6, 6)]);
    }

    #[test]
    fn appends_that_do_not_continue_each_other_stay_apart() {
        let mut test = Test::new();
        test.add(0, append(4, 5, 3), Urgency::Later);
        test.add(0, append(2, 5, 3), Urgency::Now);
        assert_eq!(test.sent(0), [append(4, 5, 3), append(2, 5, 3)]);
    }

    #[test]
    fn held_messages_leave_with_any_bulk_frame_or_when_they_are_large() {
        let mut test = Test::new();
        test.add(0, notice(3), Urgency::Later);
        let mut frames = FramesOut::default();
        frames.bulk(PEER, Address(0), 0);
        assert_eq!(test.turn(0, frames)[0].messages.len(), 1);
        test.add(0, append(4, HELD_BYTES_MAX as u64, 3), Urgency::Later);
        assert_eq!(test.sent(0).len(), 1);
    }

    #[test]
    fn a_full_window_holds_requests_until_an_answer_or_the_delay() {
        let mut test = Test::new();
        assert_eq!([1, 2, 3].map(|id| test.forward(0, id)), [vec![1], vec![2], vec![]]);
        // The range of the first request may have no quorum.
        test.outbox.answered(PEER, 2);
        assert_eq!([4, 5, 6].map(|id| test.forward(1, id)), [vec![3, 4], vec![5], vec![]]);
        assert_eq!(test.forward(21, 7), [6, 7]);
        assert_eq!(test.forward(2000, 8), [8], "lost frames count no longer");
    }

    #[test]
    fn the_window_grows_with_the_round_trip() {
        let mut test = Test { round_trip: ms(80), ..Test::new() };
        let mut leaves = |index| {
            test.add(0, append(index, index, 1), Urgency::Paced);
            !test.sent(0).is_empty()
        };
        assert_eq!((2..100).take_while(|&index| leaves(index)).count(), 40);
        test.outbox.acknowledged(PEER, RANGE, LogIndex(2));
        assert_eq!(test.sent(0), [append(42, 42, 1)]);
    }
}
