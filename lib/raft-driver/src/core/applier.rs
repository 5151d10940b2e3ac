//! Owns the state machine and the sessions, and executes the core's tasks for them. It may block.

use std::io;

use raft::{LogIndex, LogPosition};
use vfs::Disk;

use super::sessions::{Sessions, Verdict};
use super::wire::{Action, CheckpointData, Command, FileInfo, Header, Proposal, Ticket};
use super::{Files, Reply};
use crate::{Config, Encoding as _, Error, Snapshot, StateMachine};

/// Work for the state machine.
pub struct Task(pub(super) TaskKind);

pub(super) enum TaskKind {
    /// Each entry has its own task, so that its answer does not wait for a slow command behind it.
    Apply {
        position: LogPosition,
        proposal: Option<Proposal>,
    },
    Capture(Capture),
    Restore {
        position: LogPosition,
        file: FileInfo,
    },
}

/// Describes the state after one entry, while it becomes a checkpoint or a snapshot for other replicas.
pub(super) struct Capture {
    pub(super) purpose: Purpose,
    pub(super) position: LogPosition,
    /// The core fills in the members, and the applier fills in the sessions.
    pub(super) header: Header,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The initial member restores a snapshot of its own first state, as all other members will. So a state machine on disk gets an index,
    /// by which a later start can distinguish it from an empty one.
    Bootstrap,
    Checkpoint,
    Transfer,
}

/// The result of a [`Task`], for [`Core::on_task`](super::Core::on_task).
pub struct TaskResult<O>(pub(super) TaskOutcome<O>);

pub(super) enum TaskOutcome<O> {
    Applied {
        position: LogPosition,
        reply: Option<(Ticket, Result<Reply<O>, Error>)>,
    },
    /// The state machine has the state on its own disk, with this index.
    Synced(Capture, u64),
    Captured(Capture, Snapshot),
    Restored(LogPosition),
}

/// The state machine of a replica, with its sessions.
pub struct Applier<M, D> {
    machine: M,
    files: Files<D>,
    sessions: Sessions,
    /// The index of the last `apply` or `restore` in the state of the machine.
    index: u64,
    is_on_disk: bool,
}

impl<M: StateMachine, D: Disk> Applier<M, D> {
    /// Brings the state machine at least to the checkpoint at `position`. The log ends with the entry `last`.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn open(
        config: &Config,
        machine: M,
        files: Files<D>,
        position: LogPosition,
        checkpoint: &CheckpointData,
        last: LogIndex,
    ) -> io::Result<Self> {
        let sessions = Sessions::new(config.session_bytes_max);
        let mut applier = Self { machine, files, sessions, index: 0, is_on_disk: false };
        if let Some(file) = checkpoint.file {
            // For a state machine on disk, the checkpoint names a file only until that file is restored and synced. So a crash may have
            // interrupted the restore.
            applier.files.verify(file)?;
            applier.restore(position, file)?;
            applier.is_on_disk = applier.sync()?;
            return Ok(applier);
        }
        let stored = applier.machine.sync()?;
        let index = stored.unwrap_or(0);
        if !(checkpoint.synced..=last.0).contains(&index) {
            return Err(io::Error::other(format!(
                "the state machine reports the index {index}, but this log needs one from {} to {last}. Either has lost data, or \
                 they do not belong together: check both paths, or replace this replica by one with a new id and no data",
                checkpoint.synced
            )));
        }
        // broken ReappliesStoredCommands: let index = checkpoint.synced;
        applier.index = index;
        applier.is_on_disk = stored.is_some();
        applier.sessions.restore(checkpoint.header.sessions.clone());
        Ok(applier)
    }

    /// The state machine, for reads.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// The index of a state machine on disk.
    pub(super) fn index_on_disk(&self) -> Option<LogIndex> {
        self.is_on_disk.then_some(LogIndex(self.index))
    }

    /// Executes the next task.
    ///
    /// # Errors
    /// If the state machine fails. The replica must stop.
    pub fn execute(&mut self, Task(task): Task) -> io::Result<TaskResult<M::Output>> {
        let outcome = match task {
            TaskKind::Apply { position, proposal: None } => {
                TaskOutcome::Applied { position, reply: None }
            }
            TaskKind::Apply { position, proposal: Some(proposal) } => {
                let reply = Some((proposal.ticket, self.apply(position.index.0, proposal)?));
                TaskOutcome::Applied { position, reply }
            }
            TaskKind::Capture(capture) => self.capture(capture)?,
            TaskKind::Restore { position, file } => {
                self.restore(position, file)?;
                TaskOutcome::Restored(position)
            }
        };
        Ok(TaskResult(outcome))
    }

    /// The inner result is the answer for the client.
    fn apply(
        &mut self,
        index: u64,
        proposal: Proposal,
    ) -> io::Result<Result<Reply<M::Output>, Error>> {
        match proposal.action {
            Some(Action::Command(command)) => self.apply_command(index, command),
            Some(Action::OpenSession(count_max)) => {
                // The index alone is not unique: it can occur again after a recovery, or in another group.
                let id = proposal.ticket.process.wrapping_add(index);
                self.sessions.open(index, id, count_max);
                Ok(Ok(Reply::Session(id)))
            }
            _ => Ok(Ok(Reply::Done)),
        }
    }

    fn apply_command(
        &mut self,
        index: u64,
        command: Command,
    ) -> io::Result<Result<Reply<M::Output>, Error>> {
        let id = command.id();
        let output = match id.map_or(Verdict::Apply, |id| self.sessions.judge(id)) {
            Verdict::Refuse(reason) => return Ok(Err(Error::Unknown(reason))),
            Verdict::Repeat(output) => output.and_then(|bytes| M::Encoding::decode(bytes).ok()),
            Verdict::Apply => {
                let output = self.apply_unless_stored(index, command)?;
                if let Some(id) = id {
                    let encoded = output.as_ref().and_then(|one| M::Encoding::encode(one).ok());
                    self.sessions.on_applied(index, id, encoded);
                }
                output
            }
        };
        Ok(output.map(Reply::Output).ok_or(Error::OutputLost))
    }

    /// After a restart, the sessions continue from the checkpoint, but a state machine on disk can be further.
    fn apply_unless_stored(
        &mut self,
        index: u64,
        command: Command,
    ) -> io::Result<Option<M::Output>> {
        if index <= self.index {
            return Ok(None);
        }
        let command = M::Encoding::decode(command.data).map_err(|error| {
            cannot(
                &format!("decode command {index}, which may need another version of the program"),
                &error,
            )
        })?;
        let output = self.machine.apply(index, command);
        self.index = index;
        output.map(Some).map_err(|error| cannot(&format!("apply command {index}"), &error))
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn capture(&mut self, mut capture: Capture) -> io::Result<TaskOutcome<M::Output>> {
        capture.header.sessions = self.sessions.records();
        // broken ForgetsSerialNumbers: for one in &mut capture.header.sessions { one.serial = None; }
        if capture.purpose == Purpose::Checkpoint && self.sync()? {
            return Ok(TaskOutcome::Synced(capture, self.index));
        }
        assert!(self.index <= capture.position.index.0, "a snapshot has no later commands");
        let snapshot =
            self.machine.snapshot().map_err(|error| cannot("take a snapshot", &error))?;
        Ok(TaskOutcome::Captured(capture, snapshot))
    }

    /// Syncs the state machine and checks its index. Returns whether the state machine is on disk.
    fn sync(&mut self) -> io::Result<bool> {
        match self.machine.sync().map_err(|error| cannot("sync", &error))? {
            Some(stored) if stored != self.index => Err(io::Error::other(format!(
                "StateMachine::sync returns {stored} instead of {}: each apply and each restore must store its index",
                self.index
            ))),
            stored => Ok(stored.is_some()),
        }
    }

    fn restore(&mut self, position: LogPosition, file: FileInfo) -> io::Result<()> {
        let (header, mut state) = self.files.read(file)?;
        self.sessions.restore(header.sessions);
        self.index = position.index.0;
        self.machine
            .restore(self.index, &mut state)
            .map_err(|error| cannot("restore a snapshot", &error))
    }
}

fn cannot(what: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("the state machine cannot {what}: {error}"))
}
