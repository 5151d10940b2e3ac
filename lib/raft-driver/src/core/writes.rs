//! The work for the log, and the state in which a replica finds it.

use std::io;

use prost::Message as _;
use raft::{LogPosition, Membership, Message, Persist, Restored, Synced, WriteToken};

use super::wire::CheckpointData;
use crate::{Checkpoint, Log, Stored};

/// A write to the log.
#[derive(Debug)]
pub struct Write(WriteKind);

#[derive(Debug)]
enum WriteKind {
    Checkpoint(Checkpoint),
    Entries(Box<Persist>),
}

/// The proof that writes are durable, for [`Core::on_written`](super::Core::on_written).
#[derive(Debug)]
pub struct Written {
    pub(super) token: Option<WriteToken>,
    pub(super) messages: Vec<Message>,
    pub(super) checkpoints: usize,
}

impl Write {
    pub(super) fn checkpoint(checkpoint: Checkpoint) -> Self {
        Self(WriteKind::Checkpoint(checkpoint))
    }

    pub(super) fn entries(persist: Persist) -> Self {
        Self(WriteKind::Entries(Box::new(persist)))
    }

    /// Executes writes with one sync.
    ///
    /// # Errors
    /// The error of the log. The replica must stop.
    pub fn execute(writes: Vec<Self>, log: &mut impl Log) -> io::Result<Written> {
        let mut written = Written { token: None, messages: Vec::new(), checkpoints: 0 };
        let mut promises = Vec::new();
        for Self(write) in writes {
            match write {
                WriteKind::Checkpoint(checkpoint) => {
                    log.save_checkpoint(&checkpoint)?;
                    written.checkpoints += 1;
                }
                WriteKind::Entries(persist) => {
                    if persist.hard_state.is_some() || !persist.entries.is_empty() {
                        log.append(persist.hard_state, &persist.entries)?;
                    }
                    written.token = Some(persist.token);
                    promises.push(persist.then);
                }
            }
        }
        let synced = Synced::by(log.sync())?;
        written.messages = promises.into_iter().flat_map(|then| then.release(&synced)).collect();
        Ok(written)
    }
}

/// Returns the state for Raft, and the decoded checkpoint. An empty log has the default one.
pub(super) fn restored(stored: Stored) -> io::Result<(Restored, CheckpointData)> {
    let Stored { checkpoint, mut hard_state, entries } = stored;
    let Some(Checkpoint { position, data }) = checkpoint else {
        let uninitialized =
            Restored::from_entries(hard_state, Membership::default(), LogPosition::ORIGIN, entries);
        return Ok((uninitialized, CheckpointData::default()));
    };
    // A crash has kept a checkpoint, but not the term that came with it. So no vote of this term has left the replica.
    if hard_state.term < position.term && entries.is_empty() {
        hard_state.term = position.term;
        hard_state.vote = None;
    }
    let data = CheckpointData::decode(data)?;
    Ok((Restored::from_entries(hard_state, data.header.members()?, position, entries), data))
}
