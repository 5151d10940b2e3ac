//! What a leader sends to its peers.
//!
//! The leader does not send messages when the application proposes entries, but when the driver calls [`Raft::ready`].
//! All proposals since the last call therefore go to a peer in one append.
//!
//! `progress.rs` explains the states of a peer. If the next entries for a peer are no longer in memory, the leader
//! first reads them from the stored log. If the log no longer contains them, the leader requests a snapshot.

use crate::config::Config;
use crate::log::Log;
use crate::progress::{Flow, Progress};
use crate::types::{
    Body, Entry, FetchId, FetchRequest, LogIndex, LogPosition, Message, Ready, ReplicaId,
    SendSnapshot, Term,
};

use super::{Raft, Role};

impl Raft {
    /// Does everything that a leader has postponed until the driver calls [`Raft::ready`].
    pub(super) fn flush_leader(&mut self) {
        if !self.is_leader() {
            return;
        }
        self.leave_joint_if_due();
        self.start_read_round();
        self.replicate();
        self.request_support();
        self.schedule_heartbeats();
        self.step_down_if_removed();
    }

    fn replicate(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let mut replicator = Replicator {
            config: &self.config,
            term: self.term,
            membership_at: self.membership_at,
            log: &self.log,
            next_fetch: &mut self.next_fetch,
            out: &mut self.out,
        };
        for (to, peer) in leader.peers.iter_mut() {
            replicator.replicate_to(to, peer);
        }
    }

    /// The driver has read entries from the stored log for a peer.
    pub(super) fn on_fetched_for_peer(&mut self, id: FetchId, entries: Vec<Entry>) {
        let Role::Leader(leader) = &mut self.role else { return };
        let mut peers = leader.peers.iter_mut().map(|(_, peer)| peer);
        let Some(peer) = peers.find(|peer| peer.fetch == Some(id)) else { return };
        peer.fetch = None;
        let is_usable = entries.first().is_some_and(|first| first.index == peer.next)
            && entries.windows(2).all(|pair| pair[1].index == pair[0].index.next())
            && entries.iter().all(|entry| self.log.holds(entry.position()));
        if is_usable {
            peer.fetched = entries;
        } else {
            // The log was probably truncated in the meantime. Try again after the next heartbeat response.
            peer.probe_from(peer.matched.next());
            peer.pause();
        }
    }
}

/// Creates the messages to the peers. It borrows parts of the leader's [`Raft`].
struct Replicator<'a> {
    config: &'a Config,
    term: Term,
    membership_at: LogIndex,
    log: &'a Log,
    next_fetch: &'a mut FetchId,
    out: &'a mut Ready,
}

impl Replicator<'_> {
    /// Sends a peer everything that it needs, as far as its state and its window allow.
    fn replicate_to(&mut self, to: ReplicaId, peer: &mut Progress) {
        match peer.flow {
            Flow::Snapshot => {}
            Flow::Probe { waiting: true } => self.check_if_due(to, peer),
            Flow::Probe { waiting: false } => {
                if self.append_next(to, peer) {
                    peer.pause();
                }
            }
            Flow::Replicate => {
                while peer.next <= self.log.last_index() && !self.is_window_full(peer) {
                    if !self.append_next(to, peer) {
                        return;
                    }
                }
                self.check_if_due(to, peer);
                self.send_commit(to, peer);
            }
        }
    }

    fn is_window_full(&self, peer: &Progress) -> bool {
        peer.window.is_full(self.config.inflight_messages_max, self.config.inflight_bytes_max)
    }

    /// Sends an empty append if messages may have been lost. The peer's response shows whether it has all entries
    /// before it.
    fn check_if_due(&mut self, to: ReplicaId, peer: &mut Progress) {
        if std::mem::take(&mut peer.needs_check) {
            self.append(to, peer, Vec::new());
        }
    }

    /// Sends an append that begins with the peer's next entry. Returns false if that is not possible yet, because the
    /// entries must be fetched first, or because the peer needs a snapshot.
    fn append_next(&mut self, to: ReplicaId, peer: &mut Progress) -> bool {
        let last = self.log.last_index();
        assert!(peer.next <= last.next(), "the next entry is at most one after the end of the log");
        if peer.prev() < self.log.truncated().index {
            self.request_snapshot(to, peer);
            return false;
        }
        let bytes_max = self.config.append_bytes_max;
        let entries = if peer.next > last {
            Vec::new()
        } else if let Some(entries) = self.log.recent(peer.next, last, bytes_max) {
            entries
        } else if peer.fetched.first().is_some_and(|first| first.index == peer.next) {
            std::mem::take(&mut peer.fetched)
        } else {
            self.fetch(to, peer);
            return false;
        };
        self.append(to, peer, entries);
        true
    }

    fn append(&mut self, to: ReplicaId, peer: &mut Progress, entries: Vec<Entry>) {
        assert_ne!(peer.flow, Flow::Snapshot, "a peer receives no entries during a snapshot");
        assert!(
            entries.first().is_none_or(|first| first.index == peer.next),
            "an append leaves no gap"
        );
        let prev_index = peer.prev();
        let Some(prev_term) = self.log.term(prev_index) else {
            return self.request_snapshot(to, peer);
        };
        let prev = LogPosition { index: prev_index, term: prev_term };
        if let Some(last) = entries.last()
            && peer.flow == Flow::Replicate
        {
            peer.next = last.index.next();
            peer.window.add(last.index, entries.iter().map(Entry::size_bytes).sum());
        }
        let (commit, session) = (self.log.committed(), peer.session);
        let last = entries.last().map_or(prev_index, |last| last.index);
        peer.commit_sent = peer.commit_sent.max(commit.min(last));
        self.send(to, Body::Append { session, prev, entries, commit });
    }

    /// The log no longer contains the entries that the peer needs.
    fn request_snapshot(&mut self, to: ReplicaId, peer: &mut Progress) {
        assert!(peer.prev() < self.log.truncated().index, "only truncated entries need a snapshot");
        peer.await_snapshot();
        // A snapshot from before the peer became a member would be of no use: its membership does not contain the peer.
        let at_least = self.log.truncated().index.max(self.membership_at);
        let (term, session) = (self.term, peer.session);
        self.out.snapshots.push(SendSnapshot { to, term, session, at_least });
    }

    /// Requests the peer's next entries from the driver, unless a request is in progress.
    fn fetch(&mut self, to: ReplicaId, peer: &mut Progress) {
        if peer.fetch.is_some() {
            return;
        }
        assert!(peer.next <= self.log.durable(), "only durable entries are read from the disk");
        let id = *self.next_fetch;
        *self.next_fetch = FetchId(id.0 + 1);
        peer.fetch = Some(id);
        peer.fetched.clear();
        self.out.fetch.push(FetchRequest {
            id,
            peer: Some(to),
            first: peer.next,
            last: self.log.last_before_recent(),
            bytes_max: self.config.append_bytes_max,
        });
    }

    /// Sends the commit index to a peer that was sent all committed entries, if no append has contained it yet.
    fn send_commit(&mut self, to: ReplicaId, peer: &mut Progress) {
        let commit = self.log.committed();
        if self.config.commit_notices && peer.commit_sent < commit && peer.prev() >= commit {
            peer.commit_sent = commit;
            self.send(to, Body::Commit { commit: self.log.committed_position() });
        }
    }

    fn send(&mut self, to: ReplicaId, body: Body) {
        let message = Message { from: self.config.id, to, term: self.term, body };
        self.out.messages.push(message);
    }
}
