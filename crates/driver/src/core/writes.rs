//! The work for the log, and the state in which a replica finds it.

use std::io;

use raft::{Membership, Message, Persist, Restored, Synced, WriteToken};

use crate::{Log, Snapshot, Stored};

/// Something that the core wants on its disk. Writes are executed in order.
#[derive(Debug)]
pub struct Write {
    pub(super) snapshot: Option<Snapshot>,
    pub(super) persist: Option<Persist>,
}

/// The proof that writes are durable, for [`Core::written`](super::Core::written).
#[derive(Debug)]
pub struct Written {
    pub(super) token: Option<WriteToken>,
    pub(super) messages: Vec<Message>,
    pub(super) snapshots: usize,
}

impl Write {
    /// Executes writes with one sync.
    ///
    /// # Errors
    /// The error of the log. The replica must stop.
    pub fn execute(writes: Vec<Self>, log: &mut impl Log) -> io::Result<Written> {
        for Self { snapshot, persist } in &writes {
            snapshot.iter().try_for_each(|snapshot| log.save_snapshot(snapshot))?;
            if let Some(persist) =
                persist.as_ref().filter(|one| one.hard_state.is_some() || !one.entries.is_empty())
            {
                log.append(persist.hard_state, &persist.entries)?;
            }
        }
        let synced = Synced::by(log.sync())?;
        let mut written = Written {
            token: None,
            messages: Vec::new(),
            snapshots: writes.iter().filter(|write| write.snapshot.is_some()).count(),
        };
        for persist in writes.into_iter().filter_map(|write| write.persist) {
            written.token = Some(persist.token);
            written.messages.extend(persist.then.release(&synced));
        }
        Ok(written)
    }
}

pub(super) fn restored(
    Stored { snapshot, mut hard_state, entries }: Stored,
    membership: Membership,
) -> Restored {
    let position = snapshot.map(|snapshot| snapshot.position).unwrap_or_default();
    // A crash has kept a snapshot, but not the term that came with it. So no vote of this term has left the replica.
    if hard_state.term < position.term && entries.is_empty() {
        (hard_state.term, hard_state.vote) = (position.term, None);
    }
    Restored::from_entries(hard_state, membership, position, entries)
}
