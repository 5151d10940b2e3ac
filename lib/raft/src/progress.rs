//! A leader's view of one peer: which entries the peer has, and which ones to send next.
//!
//! The leader replicates to each peer in one of three states, as etcd does:
//!
//! - *Probe*: it is not known where the two logs match. The leader sends one append, and waits for the response.
//! - *Replicate*: the logs are known to match. The leader sends appends without waiting for responses, as far as the
//!   window allows. The window limits the messages and bytes that the peer has not acknowledged.
//! - *Snapshot*: the peer needs entries that the leader's log no longer contains. The leader sends no entries until the
//!   snapshot has arrived or failed.
//!
//! # Lost messages
//!
//! If the network loses the last append, no later append reveals the gap. The leader therefore checks for losses when
//! the peer responds to a heartbeat. It sends an empty append if it is waiting in *probe*, or if the peer has
//! acknowledged nothing since its previous heartbeat response. The peer accepts the empty append if it has received
//! everything, and rejects it otherwise.
//!
//! A heartbeat response alone is no reason to send entries again. Heartbeats do not queue behind entries, and on a slow
//! link a large append can take longer than many heartbeats.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::types::{Entry, Epoch, FetchId, LogIndex, ReplicaId, Session};

/// The state of replication to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flow {
    /// One append at a time. `waiting` if the leader waits for the response to it.
    Probe { waiting: bool },
    /// Appends without waiting, limited by the window.
    Replicate,
    /// No appends until a snapshot has arrived.
    Snapshot,
}

#[derive(Debug)]
pub(crate) struct Progress {
    pub(crate) session: Session,
    /// The peer's log is identical to the leader's up to this entry, and durable.
    pub(crate) matched: LogIndex,
    /// The next entry to send.
    pub(crate) next: LogIndex,
    pub(crate) flow: Flow,
    pub(crate) window: Window,
    /// When the peer last responded to this leader.
    pub(crate) last_response: Duration,
    /// When the leader has sent its first message or its last regular heartbeat, if the peer has not responded since then.
    pub(crate) unanswered_since: Option<Duration>,
    /// When the last message of any kind and term arrived from the peer.
    last_message: Duration,
    /// The latest round of read confirmation that the peer responded to.
    pub(crate) round: u64,
    /// The highest commit index that the leader has sent to the peer.
    pub(crate) commit_sent: LogIndex,
    /// The highest commit index that the peer has reported.
    pub(crate) commit_reported: LogIndex,
    /// The epoch in which the peer has promised to support this leader.
    pub(crate) support: Option<Epoch>,
    /// Whether the leader must request the peer's support.
    pub(crate) needs_support_request: bool,
    /// Since when the peer's store does not support the leader's store. `None` while it does.
    absent_since: Option<Duration>,
    /// Since when the peer has lacked entries and acknowledged no new ones. The leader updates this with its
    /// heartbeats.
    pub(crate) behind_since: Option<Duration>,
    /// Whether the peer has acknowledged an append since its last heartbeat response.
    acknowledged_lately: bool,
    /// Whether the leader must send an empty append to check for lost messages.
    pub(crate) needs_check: bool,
    /// Since when the peer denies an entry that it has acknowledged, or when the leader has last reported that.
    pub(crate) denies_since: Option<Duration>,
    /// A read of the stored log for this peer that is in progress.
    pub(crate) fetch: Option<FetchId>,
    /// The entries that such a read returned.
    pub(crate) fetched: Vec<Entry>,
}

/// The other members of a group, ordered by id.
///
/// A sorted vector needs little memory. A node can have many thousands of groups, each with a few members.
#[derive(Debug, Default)]
pub(crate) struct Peers(Vec<(ReplicaId, Progress)>);

impl Peers {
    fn position(&self, id: ReplicaId) -> Option<usize> {
        self.0.binary_search_by_key(&id, |&(peer, _)| peer).ok()
    }

    pub(crate) fn get(&self, id: ReplicaId) -> Option<&Progress> {
        self.position(id).map(|at| &self.0[at].1)
    }

    pub(crate) fn get_mut(&mut self, id: ReplicaId) -> Option<&mut Progress> {
        self.position(id).map(|at| &mut self.0[at].1)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ReplicaId> {
        self.0.iter().map(|&(id, _)| id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ReplicaId, &Progress)> {
        self.0.iter().map(|(id, progress)| (*id, progress))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (ReplicaId, &mut Progress)> {
        self.0.iter_mut().map(|(id, progress)| (*id, progress))
    }

    /// Replaces the set of peers. `ids` must ascend. Peers that remain keep their progress, new ones start with `new`.
    pub(crate) fn set(&mut self, ids: impl Iterator<Item = ReplicaId>, new: impl Fn() -> Progress) {
        let mut before: BTreeMap<ReplicaId, Progress> =
            std::mem::take(&mut self.0).into_iter().collect();
        self.0 = ids.map(|id| (id, before.remove(&id).unwrap_or_else(&new))).collect();
        self.0.shrink_to_fit();
        assert!(self.0.is_sorted_by_key(|&(id, _)| id), "the ids ascend");
    }
}

/// What a rejected append means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The rejection is old. The leader has received later information.
    Stale,
    /// The next append must begin earlier.
    Retreat,
    /// The peer no longer has an entry that it had acknowledged.
    Lost,
}

impl Progress {
    /// `last` is the end of the leader's log.
    pub(crate) fn assert_invariants(&self, last: LogIndex) {
        assert!(self.matched < self.next, "acknowledged entries are not sent again");
        assert!(self.next <= last.next(), "only existing entries are sent");
        assert!(
            self.flow == Flow::Replicate || self.window.is_empty(),
            "only replication has a window"
        );
        assert!(
            self.window.bytes == 0 || !self.window.is_empty(),
            "only appends in flight are counted"
        );
    }

    pub(crate) fn new(session: Session, next: LogIndex, now: Duration) -> Self {
        assert!(next > LogIndex::ZERO, "the first entry has index 1");
        Self {
            session,
            matched: LogIndex::ZERO,
            next,
            flow: Flow::Probe { waiting: false },
            window: Window::default(),
            last_response: now,
            unanswered_since: Some(now),
            last_message: now,
            round: 0,
            commit_sent: LogIndex::ZERO,
            commit_reported: LogIndex::ZERO,
            support: None,
            needs_support_request: true,
            absent_since: None,
            behind_since: None,
            acknowledged_lately: true,
            needs_check: false,
            denies_since: None,
            fetch: None,
            fetched: Vec::new(),
        }
    }

    /// Any message arrived from the peer.
    pub(crate) fn on_message(&mut self, now: Duration) {
        self.last_message = now;
    }

    /// The peer has responded to this leader.
    pub(crate) fn on_response(&mut self, now: Duration) {
        self.last_response = now;
        self.unanswered_since = None;
    }

    /// The peer's store no longer supports the leader's store.
    pub(crate) fn on_store_absent(&mut self, now: Duration) {
        if self.absent_since.is_none() {
            // Until now the support counted as a response.
            if self.support.is_some() {
                self.last_response = now;
            }
            self.absent_since = Some(now);
        }
    }

    /// The peer's store has sent support in this epoch, which has expired on its way.
    pub(crate) fn on_store_late(&mut self, now: Duration, epoch: Epoch) {
        self.on_message(now);
        // The promise was valid when the support left. A response to a heartbeat proves no more, and the first one
        // would take another round trip, for which check-quorum may not wait.
        if self.support == Some(epoch) {
            self.last_response = now;
        }
    }

    /// The peer's store supports the leader's store in this epoch.
    pub(crate) fn on_store_present(&mut self, epoch: Epoch) {
        self.absent_since = None;
        if self.support != Some(epoch) {
            self.support = None;
            self.needs_support_request = true;
        }
    }

    /// Whether the peer is probably down: its store does not support the leader's store, and no message has arrived
    /// from the peer since then, or for `timeout`. A later message shows that the peer is running, and that only the
    /// stores disagree.
    pub(crate) fn is_absent(&self, now: Duration, timeout: Duration) -> bool {
        self.absent_since
            .is_some_and(|since| self.last_message <= since || now >= self.last_message + timeout)
    }

    /// Whether the peer has sent nothing for `timeout` although its store supports the leader's store. Its disk may
    /// hang. It has not promised its support, so it has an election timeout and will send messages when it can.
    pub(crate) fn is_unresponsive(&self, now: Duration, timeout: Duration) -> bool {
        self.support.is_none() && self.absent_since.is_none() && now >= self.last_message + timeout
    }

    /// Whether the peer has promised to support this leader, and its store supports the leader's store.
    pub(crate) fn supports_leader(&self) -> bool {
        self.support.is_some() && self.absent_since.is_none()
    }

    /// Whether the peer has the whole log up to `last`.
    pub(crate) fn has_all(&self, last: LogIndex) -> bool {
        self.flow == Flow::Replicate && self.matched == last
    }

    /// The entry before the next one to send.
    pub(crate) fn prev(&self) -> LogIndex {
        self.next.prev().unwrap_or_default()
    }

    /// The peer acknowledged all entries up to `matched`. Returns whether some of them were not acknowledged before.
    pub(crate) fn accepted(&mut self, matched: LogIndex) -> bool {
        self.acknowledged_lately = true;
        self.needs_check = false;
        self.denies_since = None;
        let is_new = matched > self.matched;
        if is_new {
            self.behind_since = None;
        }
        self.matched = self.matched.max(matched);
        self.window.free_to(matched);
        match self.flow {
            // The logs match here, so the leader can stop probing. An older acknowledgement would not show that.
            Flow::Probe { .. } if matched >= self.matched => {
                self.next = self.matched.next();
                self.flow = Flow::Replicate;
            }
            _ => self.next = self.next.max(self.matched.next()),
        }
        is_new
    }

    /// The peer's log does not match at `rejected`. The two logs can match up to `agree` at most.
    pub(crate) fn rejected(&mut self, rejected: LogIndex, agree: LogIndex) -> Rejection {
        let stale = match self.flow {
            Flow::Replicate => rejected <= self.matched,
            Flow::Probe { .. } => rejected != self.prev(),
            Flow::Snapshot => true,
        };
        if stale {
            return Rejection::Stale;
        }
        if rejected == self.matched {
            // The next append would be rejected in the same way, so wait for a heartbeat response before it.
            self.pause();
            return Rejection::Lost;
        }
        // Go back by at least one entry, even if the peer's hint does not help.
        let next = agree.next().min(rejected.max(LogIndex(1)));
        self.probe_from(next.max(self.matched.next()));
        Rejection::Retreat
    }

    /// Sends one append at a time again, beginning with the entry `next`.
    pub(crate) fn probe_from(&mut self, next: LogIndex) {
        assert!(next > self.matched, "acknowledged entries are not sent again");
        self.next = next;
        self.flow = Flow::Probe { waiting: false };
        self.window.clear();
        self.needs_check = false;
        self.fetch = None;
        self.fetched.clear();
    }

    /// Sends no entries until a snapshot has arrived.
    pub(crate) fn await_snapshot(&mut self) {
        self.probe_from(self.next);
        self.flow = Flow::Snapshot;
    }

    /// In *probe*, sends nothing until the peer responds to the last append or to a heartbeat.
    pub(crate) fn pause(&mut self) {
        if let Flow::Probe { waiting } = &mut self.flow {
            *waiting = true;
        }
    }

    /// The peer responded to a heartbeat. Decides whether to check for lost messages.
    pub(crate) fn on_heartbeat_response(&mut self) {
        self.needs_check = match self.flow {
            Flow::Probe { waiting } => waiting,
            Flow::Replicate => !self.acknowledged_lately && !self.window.is_empty(),
            Flow::Snapshot => false,
        };
        self.acknowledged_lately = false;
    }
}

/// The appends that were sent to a peer and are not acknowledged: the last entry and the size of each, in bytes.
#[derive(Debug, Default)]
pub(crate) struct Window {
    appends: VecDeque<(LogIndex, usize)>,
    bytes: usize,
}

impl Window {
    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty()
    }

    /// Whether no further append may be sent. One append is always allowed, whatever its size.
    pub(crate) fn is_full(&self, messages_max: usize, bytes_max: usize) -> bool {
        self.appends.len() >= messages_max || (!self.is_empty() && self.bytes >= bytes_max)
    }

    pub(crate) fn add(&mut self, last: LogIndex, bytes: usize) {
        assert!(
            self.appends.back().is_none_or(|&(before, _)| before < last),
            "appends are sent in order"
        );
        self.appends.push_back((last, bytes));
        self.bytes += bytes;
    }

    /// Frees unused memory.
    pub(crate) fn shrink(&mut self) {
        self.appends.shrink_to_fit();
    }

    /// Removes the appends whose entries are all acknowledged.
    fn free_to(&mut self, matched: LogIndex) {
        while self.appends.front().is_some_and(|&(last, _)| last <= matched) {
            self.bytes -= self.appends.pop_front().map_or(0, |(_, bytes)| bytes);
        }
    }

    fn clear(&mut self) {
        self.appends.clear();
        self.bytes = 0;
    }

    /// The number of appends, and their size in bytes.
    pub(crate) fn usage(&self) -> (usize, usize) {
        (self.appends.len(), self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(next: u64) -> Progress {
        Progress::new(Session(LogIndex(1)), LogIndex(next), Duration::ZERO)
    }

    #[test]
    fn an_acknowledgement_ends_the_probe() {
        let mut peer = peer(10);
        peer.pause();
        assert_eq!(Flow::Probe { waiting: true }, peer.flow);
        assert!(peer.accepted(LogIndex(9)));
        assert_eq!((Flow::Replicate, LogIndex(10)), (peer.flow, peer.next));
        assert!(!peer.accepted(LogIndex(5)), "acknowledged before");
        assert_eq!(LogIndex(9), peer.matched);
    }

    #[test]
    fn a_probe_goes_back_once_for_each_rejection() {
        let mut peer = peer(10);
        let stale = peer.rejected(LogIndex(7), LogIndex(3));
        assert_eq!(Rejection::Stale, stale, "the last append was after entry 9");
        assert_eq!(Rejection::Retreat, peer.rejected(LogIndex(9), LogIndex(5)));
        assert_eq!(LogIndex(6), peer.next);
        let duplicate = peer.rejected(LogIndex(9), LogIndex(5));
        assert_eq!(Rejection::Stale, duplicate, "the same rejection again");
        assert_eq!(Rejection::Retreat, peer.rejected(LogIndex(5), LogIndex(8)));
        assert_eq!(LogIndex(5), peer.next, "the hint was useless, but the probe goes back by one");
    }

    #[test]
    fn a_rejection_never_goes_back_before_matched_entries() {
        let mut peer = peer(10);
        peer.accepted(LogIndex(6));
        peer.next = LogIndex(20);
        assert_eq!(Rejection::Stale, peer.rejected(LogIndex(6), LogIndex(1)), "acknowledged later");
        assert_eq!(Rejection::Retreat, peer.rejected(LogIndex(19), LogIndex(1)));
        assert_eq!((LogIndex(7), Flow::Probe { waiting: false }), (peer.next, peer.flow));
        assert_eq!(Rejection::Lost, peer.rejected(LogIndex(6), LogIndex(1)));
        assert_eq!((LogIndex(7), Flow::Probe { waiting: true }), (peer.next, peer.flow));
    }

    #[test]
    fn the_window_limits_messages_and_bytes() {
        let mut window = Window::default();
        assert!(!window.is_full(1, 0), "one message is always allowed");
        window.add(LogIndex(3), 100);
        assert!(window.is_full(1, 1_000) && window.is_full(9, 100) && !window.is_full(2, 101));
        window.add(LogIndex(5), 50);
        window.free_to(LogIndex(4));
        assert_eq!((1, 50), window.usage());
        window.free_to(LogIndex(5));
        assert_eq!((0, 0), window.usage());
    }

    #[test]
    fn a_heartbeat_response_without_an_acknowledgement_triggers_a_check() {
        let mut peer = peer(10);
        peer.accepted(LogIndex(9));
        peer.window.add(LogIndex(12), 10);
        peer.on_heartbeat_response();
        assert!(!peer.needs_check, "it acknowledged something since the last response");
        peer.on_heartbeat_response();
        assert!(peer.needs_check);
    }
}
