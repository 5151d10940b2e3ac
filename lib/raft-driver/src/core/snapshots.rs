//! Connects checkpoints and the transfers of snapshots to Raft, the log and the state machine.
//!
//! A snapshot from the leader is installed in an order that survives a crash at each step:
//!
//! 1. Its file becomes durable. After a crash the start removes it.
//! 2. A checkpoint that names the file replaces the log. From now on each start restores the file.
//! 3. The state machine restores the file.
//! 4. A later checkpoint becomes durable, and the file is removed. A state machine on disk takes that checkpoint at once.

use std::io;

use raft::{Body, HardState, Input, LogIndex, LogPosition, Message, Restored, SnapshotMeta};

use super::applier::{Capture, Purpose, TaskKind};

use super::files::{JobKind, JobOutcome};
use super::incoming::ReceiveStep;
use super::outgoing::SendStep;
use super::wire::{CheckpointData, FileInfo, Header, Packet, Ticket};
use super::{Core, HAS_LOST_LOG, Job, JobResult, Write, start_raft};

impl<O> Core<O> {
    /// Takes the result of [`Files::execute`](super::Files::execute).
    ///
    /// # Errors
    /// If the snapshot of a checkpoint could not be written.
    pub fn on_job(&mut self, JobResult(outcome): JobResult) -> io::Result<()> {
        match outcome {
            JobOutcome::Saved { name, capture, file } => self.on_saved(name, capture, file)?,
            JobOutcome::Read { to, name, offset, data } => {
                self.outgoing.on_read(to, name, offset, data);
            }
            JobOutcome::Appended { name, result } => self.incoming.on_appended(name, result),
            JobOutcome::Removed(Ok(())) => {}
            JobOutcome::Removed(Err(error)) => {
                self.report_own(format!("it cannot remove an old snapshot: {error}"));
            }
        }
        Ok(())
    }

    pub(super) fn run(&mut self, job: JobKind) {
        match job {
            JobKind::Save { .. } => self.work.long_jobs.push(Job(job)),
            _ => self.work.short_jobs.push(Job(job)),
        }
    }

    /// Begins a checkpoint if one is due, and frees the entries that no peer is expected to need.
    pub(super) fn compact(&mut self) -> io::Result<()> {
        if self.checkpoints.is_due(&self.config) {
            self.checkpoints.begin_capture();
            self.capture(Purpose::Checkpoint);
        }
        let last = self.checkpoints.previous();
        let pinned = self.outgoing.pinned(&self.raft, self.checkpoints.latest().index);
        let is_possible = last.index <= self.raft.durable().min(self.raft.applied());
        if !is_possible || last.index <= self.raft.truncated().index {
            return Ok(());
        }
        if pinned.is_some_and(|pinned| pinned < last.index) {
            if !self.is_memory_full() {
                return Ok(());
            }
            self.outgoing.unpin();
        }
        self.step(Input::Truncate(last))
    }

    /// Raft's membership and the roster are those after the last delivered entry. The state machine gets there before this task.
    fn capture(&mut self, purpose: Purpose) {
        let position = self.backlog.delivered();
        assert_eq!(position.index, self.raft.delivered(), "each delivered entry has its task");
        let header = self.roster.header(self.raft.membership());
        self.backlog.push(TaskKind::Capture(Capture { purpose, position, header }));
    }

    fn on_saved(
        &mut self,
        name: Ticket,
        capture: Capture,
        file: io::Result<FileInfo>,
    ) -> io::Result<()> {
        let Capture { purpose, position, header } = capture;
        if purpose != Purpose::Transfer {
            let file = file.map_err(|error| {
                io::Error::new(error.kind(), format!("cannot write a snapshot: {error}"))
            })?;
            return self.write_checkpoint(
                position,
                &CheckpointData { header, file: Some(file), synced: 0 },
            );
        }
        if file.is_err() {
            self.run(JobKind::Remove(name));
        }
        let meta = SnapshotMeta { position, membership: header.members()? };
        self.outgoing.on_saved(self.now, &self.config, meta, file);
        Ok(())
    }

    pub(super) fn is_bootstrapping(&self) -> bool {
        self.roster.group.is_some() && self.checkpoints.latest().index == LogIndex::ZERO
    }

    /// Writes a checkpoint whose state has become durable.
    pub(super) fn write_checkpoint(
        &mut self,
        position: LogPosition,
        data: &CheckpointData,
    ) -> io::Result<()> {
        self.checkpoints.end_capture();
        if position.index < self.checkpoints.latest().index {
            // A snapshot from the leader has overtaken it.
            if let Some(file) = data.file {
                self.run(JobKind::Remove(file.name));
            }
            return Ok(());
        }
        if self.is_bootstrapping() {
            // The log is written in order, so this checkpoint is durable before the first vote.
            let hard_state = HardState { term: position.term, ..HardState::default() };
            let restored =
                Restored::from_entries(hard_state, data.header.members()?, position, Vec::new());
            self.raft = start_raft(self.now, &self.config, self.raft.config().seed, restored)?;
            let file = data.file.expect("an initial member takes a snapshot");
            self.backlog.push(TaskKind::Restore { position, file });
        }
        let checkpoint = self.checkpoints.add(position, data);
        self.work.writes.push(Write::checkpoint(checkpoint));
        Ok(())
    }

    pub(super) fn advance_outgoing(&mut self) -> io::Result<()> {
        let can_capture = self.raft.delivered() >= self.committed_at_start;
        for step in self.outgoing.poll(self.now, &self.config, &self.raft, can_capture) {
            match step {
                SendStep::Capture => self.capture(Purpose::Transfer),
                SendStep::Run(job) => self.run(job),
                SendStep::Send(to, chunk) => self.send(to, Packet::Chunk(*chunk)),
                SendStep::End(to, outcome) => self.step(Input::SnapshotSent { to, outcome })?,
                SendStep::Report(to, problem) => self.report_member(to, problem),
            }
        }
        Ok(())
    }

    pub(super) fn advance_incoming(&mut self) -> io::Result<()> {
        for step in self.incoming.poll(self.now) {
            match step {
                ReceiveStep::Run(job) => self.run(job),
                ReceiveStep::Answer(to, received) => {
                    if let Some(refusal) = &received.refusal {
                        self.report_own(refusal.clone());
                    }
                    self.send(to, Packet::Received(received));
                }
                ReceiveStep::Install(message, header, file) => {
                    let is_installed = self.is_acceptable(&message, &header)
                        && self.install(message, header, file)?;
                    if !is_installed {
                        self.run(JobKind::Remove(file.name));
                    }
                }
            }
        }
        Ok(())
    }

    fn is_acceptable(&mut self, message: &Message, header: &Header) -> bool {
        let Body::InstallSnapshot { snapshot, .. } = &message.body else { return false };
        if header.group == 0 || header.members().ok().as_ref() != Some(&snapshot.membership) {
            return false;
        }
        match self.roster.group {
            // The replica may have bootstrapped or recovered a group since the last chunk arrived.
            Some(group) => group.get() == header.group,
            // A learner becomes a voter only after it has stored a snapshot. So a voter with an empty log has lost one, and with
            // it its promises.
            None if snapshot.membership.is_voter(self.raft.id()) => {
                self.report_own(HAS_LOST_LOG.to_owned());
                false
            }
            None => true,
        }
    }

    /// Offers a snapshot to Raft, and returns whether Raft needs it.
    fn install(&mut self, message: Message, header: Header, file: FileInfo) -> io::Result<bool> {
        assert!(!self.backlog.is_restoring(), "no transfer begins during a restore");
        // The log on disk must be the one against which Raft judges the snapshot.
        self.process_all()?;
        self.step(Input::Receive(message))?;
        let Some(mut ready) = self.raft.ready() else { return Ok(false) };
        let accepted = ready.persist.as_mut().and_then(|persist| persist.snapshot.take());
        if let Some(SnapshotMeta { position, .. }) = accepted {
            tracing::info!(id = self.config.id, %position, bytes = file.bytes, "received a snapshot");
            self.roster.restore(&header);
            self.requests.on_snapshot(position.term.0);
            let data = CheckpointData { header, file: Some(file), synced: 0 };
            let checkpoint = self.checkpoints.add(position, &data);
            self.work.writes.push(Write::checkpoint(checkpoint));
            self.backlog.push(TaskKind::Restore { position, file });
        }
        self.process(ready)?;
        Ok(accepted.is_some())
    }
}
