//! The receiver's side of snapshots. It collects one at a time in a file, and acknowledges each chunk when it is on the disk.

use std::io;
use std::time::Duration;

use raft::{Body, Message, ReplicaId};

use super::files::{Appended, JobKind};
use super::outgoing::KEPT_TIMEOUTS;
use super::wire::{Chunk, FileInfo, Header, Received, Ticket};
use crate::Config;

/// What the core must do for the transfer.
pub(super) enum ReceiveStep {
    Run(JobKind),
    Answer(ReplicaId, Received),
    /// Offer a complete snapshot to Raft. The file now belongs to the core.
    Install(Message, Header, FileInfo),
}

struct Transfer {
    /// The message that installs the snapshot, and the number of the latest chunk.
    message: Message,
    number: u64,
    /// The sender's complete file (`whole`), and the part that this replica has stored (`part`).
    whole: FileInfo,
    part: FileInfo,
    kept_until: Duration,
}

#[derive(Default)]
pub(super) struct Incoming {
    /// A complete transfer is kept, because its last acknowledgement can be lost.
    transfer: Option<Transfer>,
    is_appending: bool,
    steps: Vec<ReceiveStep>,
}

impl Incoming {
    /// Abandons the transfer if it has expired. Returns the steps that the core must execute.
    pub(super) fn poll(&mut self, now: Duration) -> Vec<ReceiveStep> {
        if self.transfer.as_ref().is_some_and(|transfer| now >= transfer.kept_until) {
            self.abandon();
        }
        std::mem::take(&mut self.steps)
    }

    /// Handles a chunk. `new_name` is the file name for a new transfer, or `None` if no transfer may begin now. A chunk may be ignored,
    /// because the sender retries if it gets no answer.
    pub(super) fn on_chunk(
        &mut self,
        now: Duration,
        config: &Config,
        chunk: Chunk,
        new_name: Option<Ticket>,
    ) {
        let Chunk { file: whole, message, offset, data, number } = chunk;
        let Ok(message @ Message { body: Body::InstallSnapshot { .. }, .. }) = message.try_into()
        else {
            return;
        };
        if whole.bytes > config.snapshot_bytes_max {
            let refusal =
                format!("it refuses a snapshot of {} bytes: raise snapshot_bytes_max", whole.bytes);
            return self.refuse(message.from, whole, number, refusal);
        }
        // Otherwise a slow disk would collect chunks in memory, or a second snapshot would begin before Raft has seen the first.
        if self.is_appending || !self.steps.is_empty() {
            return;
        }
        let part = match &self.transfer {
            Some(known) if known.message.term > message.term => return,
            Some(known) if known.message.term == message.term && known.whole == whole => known.part,
            Some(known)
                if known.message.term == message.term
                    && known.whole.name.number > whole.name.number =>
            {
                return;
            }
            _ => {
                let Some(name) = new_name else { return };
                self.abandon();
                FileInfo::empty(name)
            }
        };
        if offset == part.bytes && (1..=whole.bytes - part.bytes).contains(&(data.len() as u64)) {
            self.is_appending = true;
            self.steps.push(ReceiveStep::Run(JobKind::Append { part, whole, data }));
        } else {
            let received = Received { name: whole.name, bytes: part.bytes, refusal: None, number };
            self.steps.push(ReceiveStep::Answer(message.from, received));
        }
        let kept_until = now + config.election_timeout * KEPT_TIMEOUTS;
        self.transfer = Some(Transfer { message, number, whole, part, kept_until });
    }

    pub(super) fn on_appended(&mut self, name: Ticket, result: io::Result<Appended>) {
        assert!(self.is_appending, "each chunk is appended once");
        self.is_appending = false;
        let Some(transfer) = self.transfer.as_mut().filter(|one| one.part.name == name) else {
            return;
        };
        let from = transfer.message.from;
        let Transfer { whole, number, .. } = *transfer;
        match result {
            Ok(Appended { part, header }) => {
                transfer.part = part;
                if let Some(header) = header {
                    self.steps.push(ReceiveStep::Install(transfer.message.clone(), header, part));
                }
                let received =
                    Received { name: whole.name, bytes: part.bytes, refusal: None, number };
                self.steps.push(ReceiveStep::Answer(from, received));
            }
            Err(error) => {
                self.abandon();
                self.refuse(from, whole, number, format!("it cannot store a snapshot: {error}"));
            }
        }
    }

    fn refuse(&mut self, to: ReplicaId, whole: FileInfo, number: u64, refusal: String) {
        let received = Received { name: whole.name, bytes: 0, refusal: Some(refusal), number };
        self.steps.push(ReceiveStep::Answer(to, received));
    }

    fn abandon(&mut self) {
        if let Some(Transfer { part, whole, .. }) = self.transfer.take()
            && part.bytes < whole.bytes
        {
            self.steps.push(ReceiveStep::Run(JobKind::Remove(part.name)));
        }
    }
}
