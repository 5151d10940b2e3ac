//! Replaces provisional revisions by real ones, in write batches and in responses (W6).
//!
//! Take two puts of a new key that are in flight together, with the provisional revisions P and Q. The second has stored
//! `create_revision` P, and its response contains the version of the first. The sequencer decides on 41 and 45. Each replica then
//! stores the first version with 41. For the second, it takes `create_revision` from the first. The leader remembers that P
//! is 41 until it has sent the second response.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use mvcc::{Commit, Record, Revision, View};
use proto::etcdserverpb::ResponseHeader;
use proto::wire::{self, Response as OpResponse};

use super::Decision;
use crate::kv::basis::REAL_MAX;
use crate::kv::write_batch::{MalformedWriteBatch, WriteBatch};
use crate::request::Response;

/// The same version with other revisions. `None` if they are impossible.
pub(crate) fn renumbered(record: &Record, created: Revision, modified: Revision) -> Option<Record> {
    if !(Revision::FIRST..=modified).contains(&created) {
        return None;
    }
    Some(Record::new(
        &record.key(),
        created,
        modified,
        record.version,
        &record.value(),
        record.lease,
    ))
}

/// Converts an entry of a data range to the changes that follow the state `view`. Only a write has a `decision`.
pub(crate) fn settle(
    batch: &mut WriteBatch,
    decision: Option<Decision>,
    view: &View,
) -> Result<(), MalformedWriteBatch> {
    match (decision, &mut batch.commit) {
        (Some(Decision::Aborted), _) => {
            batch.commit = None;
            batch.rows.clear();
        }
        (Some(Decision::After(base)), Some(commit)) if base < REAL_MAX => {
            renumber_commit(Arc::make_mut(commit), base.next(), view)?;
        }
        // No entry may change keys without a real revision from the sequencer.
        (_, Some(_)) => return Err(MalformedWriteBatch::Change),
        // A compaction can be ahead of this range, because other ranges have written the revisions up to it.
        (_, None) => {
            if let Some(compacted) = batch.compact
                && compacted > view.revision()
            {
                batch.commit = Some(Arc::new(Commit::new(compacted, Vec::new())));
            }
        }
    }
    Ok(())
}

/// Gives all versions of an accepted write the revision `real`. `view` has all earlier writes.
#[cfg_attr(feature = "broken", broken::variants)]
fn renumber_commit(
    commit: &mut Commit,
    real: Revision,
    view: &View,
) -> Result<(), MalformedWriteBatch> {
    let provisional = std::mem::replace(&mut commit.revision, real);
    for record in commit.changes.iter_mut().filter_map(|change| change.record.as_mut()) {
        let created = if record.create_revision <= REAL_MAX {
            record.create_revision
        } else if record.create_revision == provisional {
            real
        } else {
            // Another write in flight has created the key. That write is applied now, so the state has its real revision.
            let previous = view
                .get(&record.key(), view.revision())
                .map_err(|error| MalformedWriteBatch::Encoding(error.to_string()))?;
            let created = previous.ok_or(MalformedWriteBatch::Change)?.create_revision;
            // broken CreatesKeyAgain: let created = real;
            created.min(real)
        };
        assert!(created <= REAL_MAX && real <= REAL_MAX, "W6: the state has only real revisions");
        *record = renumbered(record, created, real).ok_or(MalformedWriteBatch::Change)?;
    }
    Ok(())
}

/// Whether a provisional revision is that of a write, and not that of the state before it. See [`Provisional::issue`].
fn includes_write(provisional: Revision) -> bool {
    (provisional.0 - REAL_MAX.0) % 2 == 0
}

/// The provisional revisions of one leader.
#[derive(Default)]
pub(super) struct Provisional {
    issued: i64,
    /// The provisional revisions of the last accepted writes in ascending order, each with its real revision.
    real: VecDeque<(Revision, Revision)>,
}

impl Provisional {
    /// The revision for the next write.
    ///
    /// Each write takes two numbers. The first stands for the state before the write, and is in the header of a response that changes
    /// nothing. It must differ from the revision of the previous write, because other ranges may get revisions in between.
    pub(super) fn issue(&mut self) -> Revision {
        self.issued += 2;
        Revision(REAL_MAX.0 + self.issued)
    }

    /// Records the real revision of an accepted write, and drops the oldest record beyond `kept_max`. A response can mention only the
    /// writes that were in flight together with its own write, and there are at most `kept_max` of them.
    pub(super) fn accepted(&mut self, provisional: Revision, real: Revision, kept_max: usize) {
        if self.real.len() > kept_max {
            self.real.pop_front();
        }
        self.real.push_back((provisional, real));
    }

    /// Drops all recorded revisions. Call this when no response waits any more.
    pub(super) fn forget(&mut self) {
        self.real.clear();
    }

    fn real(&self, revision: Revision) -> Option<Revision> {
        if revision <= REAL_MAX {
            return Some(revision);
        }
        let at = self.real.binary_search_by_key(&revision, |(provisional, _)| *provisional);
        at.ok().map(|at| self.real[at].1)
    }

    /// Completes the response to a write that has taken effect after `base`. `None` if a revision is unknown.
    pub(super) fn resolve(&self, response: &mut Response, base: Revision) -> Option<()> {
        match response {
            Response::Range(range) => self.fields(&mut range.header, &mut range.kvs, base),
            Response::Put(put) => self.fields(&mut put.header, put.prev_kv.as_mut_slice(), base),
            Response::DeleteRange(delete) => {
                self.fields(&mut delete.header, &mut delete.prev_kvs, base)
            }
            Response::Txn(txn) => self.txn(txn, base),
            Response::Subrequest(subrequest) => {
                self.fields(&mut subrequest.header, &mut [], base)?;
                subrequest.responses.values_mut().try_for_each(|one| self.operation(one, base))
            }
            _ => Some(()),
        }
    }

    fn txn(&self, txn: &mut wire::TxnResponse, base: Revision) -> Option<()> {
        self.fields(&mut txn.header, &mut [], base)?;
        txn.responses.iter_mut().try_for_each(|one| self.operation(one, base))
    }

    fn operation(&self, operation: &mut wire::ResponseOp, base: Revision) -> Option<()> {
        match operation.response.as_mut()? {
            OpResponse::ResponseRange(range) => {
                self.fields(&mut range.header, &mut range.kvs, base)
            }
            OpResponse::ResponsePut(put) => {
                self.fields(&mut put.header, put.prev_kv.as_mut_slice(), base)
            }
            OpResponse::ResponseDeleteRange(delete) => {
                self.fields(&mut delete.header, &mut delete.prev_kvs, base)
            }
            OpResponse::ResponseTxn(txn) => self.txn(txn, base),
        }
    }

    #[cfg_attr(feature = "broken", broken::variants)]
    fn fields(
        &self,
        header: &mut Option<ResponseHeader>,
        records: &mut [Bytes],
        base: Revision,
    ) -> Option<()> {
        if let Some(header) = header
            && header.revision > REAL_MAX.0
        {
            let real = if includes_write(Revision(header.revision)) { base.next() } else { base };
            header.revision = real.0;
        }
        // broken ReturnsProvisionalRevision: return Some(());
        for encoded in records {
            let record = Record::decode(encoded.clone()).ok()?;
            if record.mod_revision > REAL_MAX {
                let created = self.real(record.create_revision)?;
                let modified = self.real(record.mod_revision)?;
                *encoded = renumbered(&record, created, modified)?.encoded;
            }
        }
        Some(())
    }
}
