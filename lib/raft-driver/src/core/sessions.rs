//! Recognizes a command that its client has sent again (Ongaro's thesis, §6.3).
//!
//! The sessions and their serial numbers decide whether a command is applied, so they must follow from the log alone. That is why
//! the entry that opens a session contains the limit for their number. The outputs are only a cache, in which replicas may differ.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::wire::SessionRecord;
use crate::Reason;

/// Names a command for [`Replica::propose_once`](crate::Replica::propose_once). A client may store it, and send it to any replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct CommandId {
    /// The result of [`Replica::open_session`](crate::Replica::open_session).
    pub session: u64,
    /// Greater for each new command of the session, and equal for each retry.
    pub serial: u64,
}

/// What to do with a command.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Apply,
    /// It was applied before, with this output if the replica still has it.
    Repeat(Option<Bytes>),
    /// It may have been applied before.
    Refuse(Reason),
}

#[derive(Default)]
pub(super) struct Sessions {
    /// By their ids, and without their outputs.
    records: BTreeMap<u64, SessionRecord>,
    /// The ids and the outputs, by the index of the last use.
    ids: BTreeMap<u64, u64>,
    outputs: BTreeMap<u64, Bytes>,
    output_bytes: usize,
    output_bytes_max: usize,
}

impl Sessions {
    pub(super) fn new(output_bytes_max: usize) -> Self {
        Self { output_bytes_max, ..Self::default() }
    }

    pub(super) fn records(&self) -> Vec<SessionRecord> {
        let with_output = |record: &SessionRecord| SessionRecord {
            output: self.outputs.get(&record.used).cloned(),
            ..*record
        };
        self.records.values().map(with_output).collect()
    }

    pub(super) fn restore(&mut self, records: Vec<SessionRecord>) {
        *self = Self::new(self.output_bytes_max);
        for record in records {
            self.insert(record);
        }
    }

    /// Opens a session, and ends those that were unused for the longest time.
    pub(super) fn open(&mut self, index: u64, id: u64, count_max: u32) {
        while self.records.len() >= count_max as usize
            && let Some((_, oldest)) = self.ids.pop_first()
        {
            self.remove(oldest);
        }
        self.insert(SessionRecord { id, used: index, serial: None, output: None });
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn judge(&self, id: CommandId) -> Verdict {
        let record = self.records.get(&id.session);
        // broken AppliesInExpiredSession: if record.is_none() { return Verdict::Apply; }
        let Some(record) = record else { return Verdict::Refuse(Reason::SessionExpired) };
        match record.serial {
            Some(last) if id.serial < last => Verdict::Refuse(Reason::Superseded),
            Some(last) if id.serial == last => {
                Verdict::Repeat(self.outputs.get(&record.used).cloned())
            }
            _ => Verdict::Apply,
        }
    }

    pub(super) fn on_applied(&mut self, index: u64, id: CommandId, output: Option<Bytes>) {
        self.insert(SessionRecord { id: id.session, used: index, serial: Some(id.serial), output });
    }

    fn insert(&mut self, mut record: SessionRecord) {
        self.remove(record.id);
        if let Some(output) = record.output.take()
            && output.len() <= self.output_bytes_max
        {
            self.output_bytes += output.len();
            // The output may be a part of a much larger buffer.
            self.outputs.insert(record.used, Bytes::copy_from_slice(&output));
        }
        while self.output_bytes > self.output_bytes_max
            && let Some((_, oldest)) = self.outputs.pop_first()
        {
            self.output_bytes -= oldest.len();
        }
        self.ids.insert(record.used, record.id);
        self.records.insert(record.id, record);
    }

    fn remove(&mut self, id: u64) {
        let Some(record) = self.records.remove(&id) else { return };
        self.ids.remove(&record.used);
        if let Some(output) = self.outputs.remove(&record.used) {
            self.output_bytes -= output.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(session: u64, serial: u64) -> CommandId {
        CommandId { session, serial }
    }

    #[test]
    fn the_least_recently_used_session_expires() {
        let mut sessions = Sessions::new(100);
        sessions.open(1, 10, 2);
        sessions.open(2, 20, 2);
        assert_eq!(sessions.judge(id(10, 0)), Verdict::Apply);
        sessions.on_applied(3, id(10, 5), Some("a".into()));
        sessions.restore(sessions.records());
        sessions.open(4, 30, 2);
        assert_eq!(sessions.judge(id(20, 0)), Verdict::Refuse(Reason::SessionExpired));
        assert_eq!(sessions.judge(id(10, 4)), Verdict::Refuse(Reason::Superseded));
        assert_eq!(sessions.judge(id(10, 5)), Verdict::Repeat(Some("a".into())));
        assert_eq!(sessions.judge(id(10, 7)), Verdict::Apply);
    }

    #[test]
    fn a_command_is_remembered_longer_than_its_output() {
        let mut sessions = Sessions::new(4);
        for (session, output) in [(1, "old"), (2, "new"), (3, "too large")] {
            sessions.open(2 * session, session, 10);
            sessions.on_applied(2 * session + 1, id(session, 1), Some(output.into()));
        }
        let verdicts = [1, 2, 3].map(|session| sessions.judge(id(session, 1)));
        assert_eq!(verdicts, [None, Some("new".into()), None].map(Verdict::Repeat));
    }
}
