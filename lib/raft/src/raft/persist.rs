//! Writes to disk, and the messages that wait for them.
//!
//! Some messages promise that something is on the sender's disk: a vote, an acknowledgement, support for a leader. If a
//! replica sent such a message earlier, it could crash and break the promise after the restart. These messages are
//! therefore part of the write that they depend on ([`Persist::then`]). All other messages are sent immediately.

use crate::types::{
    AfterSync, Body, Entry, HardState, Message, Persist, ReplicaId, RoleKind, WriteToken,
};

use super::Raft;

impl Raft {
    /// Sends a message without waiting for a write.
    ///
    /// With leader support there is an exception: the message waits if the current term is not on disk yet. Otherwise a
    /// replica could return to an earlier term after it has sent the message, and this could happen:
    ///
    /// 1. A leads term 4, and B supports it. A learns of term 5, steps down, and sends B a release of term 5. A crashes
    ///    before term 5 is on its disk.
    /// 2. A restarts in term 4, and is elected in term 5. B promises to support it in term 5.
    /// 3. The release from step 1 arrives. B ends its support, but A still relies on it.
    pub(super) fn send(&mut self, to: ReplicaId, body: Body) {
        if self.config.fortify && !self.writes.is_term_durable(self.term) {
            return self.send_when_durable(to, body);
        }
        let message = Message { from: self.config.id, to, term: self.term, body };
        self.out.messages.push(message);
    }

    /// Sends a message when the current term, vote and log are on disk.
    pub(super) fn send_when_durable(&mut self, to: ReplicaId, body: Body) {
        let message = Message { from: self.config.id, to, term: self.term, body };
        self.messages_after_write.push(message);
    }

    /// Creates the next write, if something has changed or a message waits for a write.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn flush_write(&mut self) {
        let snapshot = self.accepted_snapshot.take().map(|snapshot| *snapshot);
        let entries = self.next_entries_to_write();
        let log_changed = snapshot.is_some() || !entries.is_empty();
        let hard_state = self.hard_state_to_write(log_changed);
        if !log_changed && hard_state.is_none() && self.messages_after_write.is_empty() {
            return;
        }
        let entries_to = log_changed.then(|| self.log.handed_out());
        let bytes = entries.iter().map(Entry::size_bytes).sum();
        let token = self.writes.begin(self.now, hard_state, entries_to, bytes);
        // broken StoresTermWithoutVote: let hard_state = hard_state.map(|state| HardState { vote: None, ..state });
        let then = AfterSync::new(std::mem::take(&mut self.messages_after_write));
        assert!(self.out.persist.is_none(), "a `Ready` contains one write");
        self.out.persist = Some(Persist { token, hard_state, snapshot, entries, then });
    }

    /// A follower writes all new entries at once, because it acknowledges them with the write.
    ///
    /// A leader limits the entries that it is writing, as it does for a peer. The messages between the stores, which
    /// prolong the support for this leader, go through the same log. If they had to wait behind a large write, the
    /// leader would lose its support.
    fn next_entries_to_write(&mut self) -> Vec<Entry> {
        if !self.is_leader() {
            return self.log.hand_out(usize::MAX);
        }
        let bytes = self.writes.bytes();
        let free_bytes = self.config.inflight_bytes_max.saturating_sub(bytes);
        if bytes > 0 && free_bytes == 0 { Vec::new() } else { self.log.hand_out(free_bytes) }
    }

    /// The current hard state, if the next write must contain it.
    fn hard_state_to_write(&self, log_changed: bool) -> Option<HardState> {
        let written = self.writes.hard_state();
        // After a restart, the log ends with the last written entry. The commit index must not be greater.
        let commit = self.log.committed().min(self.log.handed_out());
        let leader_support = self.support.leader_support();
        let current = HardState { term: self.term, vote: self.vote, commit, leader_support };
        let is_follower = self.role.kind() == RoleKind::Follower;
        assert!(leader_support.is_none() || is_follower, "only a follower supports a leader");
        // The end of a promise is not written: after a restart, the follower checks with the leader whether the promise
        // is still valid.
        let has_promised = leader_support.is_some() && leader_support != written.leader_support;
        let ballot_changed = (current.term, current.vote) != (written.term, written.vote);
        // A log that contains a membership change must also contain the information that the previous change is
        // committed. So the commit index is written together with the entries. A leader also writes it before it informs
        // a replica of its removal. See `membership.rs`.
        let has_new_membership = self.is_leader() && written.commit < self.membership_at;
        let is_wanted = log_changed || has_new_membership || written.commit < self.commit_to_write;
        let commit_changed = is_wanted && commit != written.commit;
        (ballot_changed || has_promised || commit_changed).then_some(current)
    }

    pub(super) fn on_log_written(&mut self, token: WriteToken) {
        if let Some(index) = self.writes.complete(token) {
            assert!(index <= self.log.last_index(), "removed entries do not count as durable");
            self.log.durable_to(index);
            self.maybe_commit();
        }
        self.count_own_vote();
    }
}
