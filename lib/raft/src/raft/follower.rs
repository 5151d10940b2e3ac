//! A follower's part of replication: it appends the leader's entries, and acknowledges them (Raft §5.3).
//!
//! An append contains the position before its first entry, `prev`. The follower accepts the append only if its log
//! contains this position. By induction, its log is then identical to the leader's up to the last entry of the append.
//!
//! The follower does not respond to each append. It stores the latest acknowledgement, and the next
//! [`Ready`](crate::Ready) contains one for all appends since the last. It is part of the write that makes the entries
//! durable.

use std::time::Duration;

use crate::error::Stopped;
use crate::types::{Body, Entry, LogIndex, LogPosition, Payload, ReplicaId, Session};

use super::election::Ballots;
use super::{Raft, Role};

#[derive(Debug)]
pub(super) struct Follower {
    /// The leader of the current term, if it is known.
    pub(super) leader: Option<ReplicaId>,
    /// When the last message from this leader arrived. `None` after a restart.
    pub(super) leader_contact: Option<Duration>,
    /// The acknowledgement for the next [`Ready`](crate::Ready).
    acknowledgement: Option<Acknowledgement>,
    /// The pre-votes for this replica, if it follows a leader but still collects them. See [`Raft::follow_leader`].
    pub(super) pre_votes: Option<Box<Ballots>>,
}

impl Follower {
    pub(super) fn of(leader: Option<ReplicaId>) -> Self {
        Self { leader, leader_contact: None, acknowledgement: None, pre_votes: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Acknowledgement {
    to: ReplicaId,
    session: Session,
    matched: LogIndex,
}

impl Raft {
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn on_append(
        &mut self,
        from: ReplicaId,
        session: Session,
        prev: LogPosition,
        entries: Vec<Entry>,
        commit: LogIndex,
    ) -> Result<(), Stopped> {
        let last = entries.last().map_or(prev.index, |entry| entry.index);
        let committed = self.log.committed();
        self.check_committed(prev)?;
        if prev.index > committed && !self.log.holds(prev) {
            let hint = self.log.latest_not_after(prev).unwrap_or(self.log.truncated());
            self.send(from, Body::AppendRejected { session, rejected: prev.index, hint });
            return Ok(());
        }
        for entry in entries.iter().take_while(|entry| entry.index <= committed) {
            self.check_committed(entry.position())?;
        }
        self.append_missing(entries);
        assert!(last <= self.log.last_index(), "the log contains all accepted entries");
        // The log matches the leader's up to `last`. Later entries may still differ, so they cannot be committed yet.
        let known = commit.min(last);
        if known > committed {
            self.log.commit_to(known);
        }
        // broken AcknowledgesEmptyAppendBeforeSync: if last == prev.index {
        //     self.send(from, Body::AppendAccepted { session, matched: last });
        //     return Ok(());
        // }
        self.acknowledge(from, session, last.max(committed));
        Ok(())
    }

    /// Appends the entries that the log does not contain yet, and removes the entries that conflict with them.
    fn append_missing(&mut self, mut entries: Vec<Entry>) {
        let committed = self.log.committed();
        let present = |entry: &&Entry| entry.index <= committed || self.log.holds(entry.position());
        let present = entries.iter().take_while(present).count();
        entries.drain(..present);
        if let Some(first) = entries.first()
            && first.index <= self.log.last_index()
        {
            self.cut_from(first.index);
        }
        self.append(entries);
    }

    /// Checks that a position in a leader's log does not contradict a committed entry. Every leader's log contains all
    /// committed entries (Leader Completeness, Raft §5.4).
    ///
    /// # Errors
    /// If it contradicts one.
    pub(super) fn check_committed(&self, other: LogPosition) -> Result<(), Stopped> {
        if other.index > self.log.committed() {
            return Ok(());
        }
        match self.log.term(other.index) {
            Some(term) if term != other.term => {
                let committed = LogPosition { index: other.index, term };
                Err(Stopped::CommittedConflict { committed, other })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn append(&mut self, entries: impl IntoIterator<Item = Entry>) {
        self.log.append(entries, |entry| {
            assert!(entry.term <= self.term, "no entry has a future term");
            if let Payload::Membership(_) = entry.payload {
                self.last_change_max = self.last_change_max.max(entry.index);
            }
        });
    }

    fn cut_from(&mut self, first: LogIndex) {
        assert!(!self.is_leader(), "a leader only appends (Raft §5.3)");
        self.log.cut_from(first);
        self.writes.cut_from(first);
        self.last_change_max = self.last_change_max.min(self.log.last_index());
    }

    /// A peer reports that `commit` is committed. If this log contains the position, it is identical to the committed
    /// log up to there, whichever replica sent the report, and in whichever term. If it does not, the report arrived
    /// before the entries. A later message will resend it.
    ///
    /// # Errors
    /// If the position contradicts a committed entry.
    pub(super) fn learn_commit(&mut self, commit: LogPosition) -> Result<(), Stopped> {
        self.check_committed(commit)?;
        if commit.index > self.log.committed() && self.log.holds(commit) {
            self.log.commit_to(commit.index);
        }
        Ok(())
    }

    /// See [`Hosted::learn_commit_in_term`](crate::multi::Hosted::learn_commit_in_term).
    pub(crate) fn learn_commit_in_term(&mut self, now: Duration, entry: LogPosition) {
        let follows = matches!(self.role, Role::Follower(_)) && entry.term == self.term;
        if follows && entry.index > self.log.committed() && self.log.holds(entry) {
            self.advance_to(now);
            self.log.commit_to(entry.index);
        }
    }

    /// Acknowledges all entries up to `matched` with the next [`Ready`](crate::Ready).
    pub(super) fn acknowledge(&mut self, to: ReplicaId, session: Session, matched: LogIndex) {
        let Role::Follower(follower) = &mut self.role else {
            unreachable!("only a follower accepts entries");
        };
        assert_eq!(follower.leader, Some(to), "a follower accepts entries only from its leader");
        let earlier = follower.acknowledgement.filter(|earlier| earlier.session == session);
        let matched = earlier.map_or(matched, |earlier| earlier.matched.max(matched));
        follower.acknowledgement = Some(Acknowledgement { to, session, matched });
    }

    /// Sends the acknowledgement, immediately if the entries are already durable.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn flush_acknowledgement(&mut self) {
        let Role::Follower(follower) = &mut self.role else { return };
        let Some(acknowledgement) = follower.acknowledgement.take() else { return };
        let Acknowledgement { to, session, matched } = acknowledgement;
        assert!(matched <= self.log.last_index(), "the log contains all acknowledged entries");
        let body = Body::AppendAccepted { session, matched };
        let durable = matched <= self.log.durable() && self.writes.is_durable(self.term, self.vote);
        // broken AcknowledgesBeforeSync: let durable = true;
        if durable {
            self.send(to, body);
        } else {
            self.send_when_durable(to, body);
        }
    }
}
