//! Checks the frames of other replicas, passes their packets to the parts of the core, and sends packets.

use std::io;
use std::num::NonZeroU64;

use bytes::Bytes;
use prost::Message as _;
use raft::{Body, Input, LogIndex, Message, ReplicaId};

use super::wire::{FORMAT, Frame, LogStatus, Packet, Proposal, Refusal};
use super::{Core, HAS_LOST_LOG};
use crate::config::NAME_BYTES_MAX;

const OTHER_GROUP: &str = "it belongs to another group, or to this one before a recovery: a new member needs an empty log and a new id";

impl<O> Core<O> {
    /// Takes a frame of another replica. One that is invalid or misdirected is ignored.
    ///
    /// # Errors
    /// If it proves that safety is broken.
    pub fn receive(&mut self, frame: Bytes) -> io::Result<()> {
        let Ok(Frame { group, from, to, address, applied, format, packet }) = Frame::decode(frame)
        else {
            return Ok(());
        };
        let Some(sender) = ReplicaId::new(from) else { return Ok(()) };
        if address.len() > NAME_BYTES_MAX || self.is_bootstrapping() {
            return Ok(());
        }
        if format > FORMAT {
            let problem = format!(
                "it sends format {format}, but this release reads only formats up to {FORMAT}"
            );
            self.report(address, problem);
            return Ok(());
        }
        let Some(packet) = packet else { return Ok(()) };
        let group = NonZeroU64::new(group);
        if let Some(problem) = self.problem_of_sender(group, sender, to) {
            if problem == OTHER_GROUP && to == self.config.id {
                self.on_other_group(sender, &address, &packet);
            }
            self.report(address, problem.to_owned());
            return Ok(());
        }
        // The sender has no group identity and is not a member, so it may be unrelated to this group.
        if group.is_none() && !self.raft.membership().contains(sender) {
            return Ok(());
        }
        self.roster.on_frame(sender, address);
        if group.is_none() {
            // This learner may have lost what it has acknowledged, so it must not be promoted.
            self.admission.heard.remove(&sender);
        } else if self.raft.membership().contains(sender) {
            self.admission.heard.insert(sender, self.now);
            self.lag.on_frame(sender, LogIndex(applied));
        }
        self.handle(sender, packet)
    }

    fn problem_of_sender(
        &self,
        group: Option<NonZeroU64>,
        from: ReplicaId,
        to: u64,
    ) -> Option<&'static str> {
        if group.zip(self.roster.group).is_some_and(|(theirs, ours)| theirs != ours) {
            return Some(OTHER_GROUP);
        }
        // Only a learner may have an empty log. The vote of this sender, and its answer to a heartbeat, must not count.
        if group.is_none() && self.raft.membership().is_voter(from) {
            return Some(HAS_LOST_LOG);
        }
        if to != self.config.id || from == self.raft.id() {
            return Some("it expects another id at this address");
        }
        None
    }

    /// Replicas of two groups exchange only the question before a recovery, and its answer.
    fn on_other_group(&mut self, sender: ReplicaId, address: &str, packet: &Packet) {
        if matches!(packet, Packet::StatusRequest(())) {
            self.send_at(address.to_owned(), sender, Packet::Status(LogStatus::default()));
        } else if let Some(recovery) = &mut self.recovery
            && self.roster.address_of(sender).as_deref() == Some(address)
        {
            recovery.on_other_group(sender);
        }
    }

    /// See [`Inbox::report`](crate::Inbox::report).
    pub fn report(&mut self, address: String, problem: String) {
        self.problems.report(self.now, address, problem);
    }

    pub(super) fn report_own(&mut self, problem: String) {
        self.report(self.config.address.clone(), problem);
    }

    pub(super) fn report_member(&mut self, id: ReplicaId, problem: String) {
        self.report(self.roster.address_of(id).unwrap_or_default(), problem);
    }

    pub(super) fn send(&mut self, to: ReplicaId, packet: Packet) {
        if let Some(address) = self.roster.address_of(to) {
            self.send_at(address, to, packet);
        }
    }

    fn send_at(&mut self, address: String, to: ReplicaId, packet: Packet) {
        let frame = Frame {
            group: self.roster.group.map_or(0, NonZeroU64::get),
            from: self.config.id,
            to: to.get(),
            address: self.config.address.clone(),
            applied: self.backlog.applied().index.0,
            format: FORMAT,
            packet: Some(packet),
        };
        self.work.frames.push((address, frame.encode_to_vec().into()));
    }

    /// Sends a packet, or handles it directly if it is for this replica. So the leader's own requests use the same code as those of
    /// followers.
    pub(super) fn deliver(&mut self, to: ReplicaId, packet: Packet) -> io::Result<()> {
        if to == self.raft.id() {
            return self.handle(to, packet);
        }
        self.send(to, packet);
        Ok(())
    }

    fn handle(&mut self, from: ReplicaId, packet: Packet) -> io::Result<()> {
        match packet {
            Packet::Raft(message) => {
                if let Ok(message) = Message::try_from(message)
                    && message.from == from
                {
                    self.on_message(message)?;
                }
            }
            Packet::Propose(proposal) => self.on_proposal(from, &proposal)?,
            Packet::Refusal(refusal) => self.requests.on_refusal(refusal),
            Packet::Read(ticket) => {
                let number = self.requests.next_ticket().number;
                self.reads.insert(number, (from, ticket));
                self.step(Input::ReadIndex(number))?;
            }
            Packet::ReadIndex(index) => self.requests.on_read_index(index),
            Packet::Chunk(chunk) => {
                // A new snapshot would replace the file that the state machine is restoring.
                let can_begin = !self.backlog.is_restoring();
                let name = can_begin.then(|| self.requests.next_ticket());
                self.incoming.on_chunk(self.now, &self.config, chunk, name);
            }
            Packet::Received(received) => self.outgoing.on_received(from, received),
            Packet::StatusRequest(()) => {
                if let Some(recovery) = &mut self.recovery {
                    recovery.on_request(from);
                }
                self.deliver(from, Packet::Status(self.log_status()))?;
            }
            Packet::Status(status) => {
                if let Some(recovery) = &mut self.recovery {
                    recovery.on_status(&self.raft, from, status);
                }
            }
        }
        Ok(())
    }

    fn log_status(&self) -> LogStatus {
        // A learner remembers its last leader forever, so report the leader only if it was heard recently.
        let is_alive =
            self.raft.is_leader() || self.now < self.leader_heard + self.config.election_timeout;
        let leader = if is_alive { self.raft.leader().map(ReplicaId::get) } else { None };
        let last = self.raft.last();
        LogStatus { last_index: last.index.0, last_term: last.term.0, leader }
    }

    fn on_message(&mut self, message: Message) -> io::Result<()> {
        if matches!(message.body, Body::Heartbeat { .. } | Body::Append { .. }) {
            self.leader_heard = self.now;
        }
        let is_behind = self.raft.delivered() < self.raft.committed();
        match message.body {
            // `InstallSnapshot` is valid only inside a chunk.
            Body::InstallSnapshot { .. } => Ok(()),
            // Drop the entries to limit memory. The leader resends them.
            Body::Append { .. } if is_behind && self.is_memory_full() => Ok(()),
            _ => self.step(Input::Receive(message)),
        }
    }

    fn on_proposal(&mut self, from: ReplicaId, proposal: &Proposal) -> io::Result<()> {
        if !self.raft.membership().contains(from) || !self.admission.is_new(&self.raft, proposal) {
            return Ok(());
        }
        match self.admission.append(self.now, &mut self.raft, &self.roster.addresses, proposal) {
            Ok(()) => Ok(()),
            Err(refusal) => {
                self.deliver(from, Packet::Refusal(Refusal { ticket: proposal.ticket, ..refusal }))
            }
        }
    }
}
