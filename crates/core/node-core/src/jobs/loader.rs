//! Writes the data of a new keyspace, on a thread of its own.
//!
//! Each import uses this module, whether it comes from a file, a backup or a source. The loader enforces the quota, respects the free space
//! of the disk, and checks the state.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use backup::{Io, NewRange, RestorePoint};
use bytes::Bytes;
use catalog::LoadedState;
use control::{LoadError, Permit};
use keyspace::split::history::{self, Cut};
use keyspace::split::rows;
use keyspace::timelines::Fork;
use keyspace::{Detached, Error, Machine, Origin, Permissions};
use multiraft::RangeId;
use mvcc::engine::Engine;
use mvcc::engine::partition::Partition;
use mvcc::{Batch, ImportError, State};
use raft::{Membership, ReplicaId, Restored};

use crate::{ImportTarget, membership_row};

/// A state with a higher index or term is invalid. It leaves room for any number of entries and elections.
const POSITION_MAX: u64 = 1 << 56;

/// The permission to write the data of a new keyspace. A driver that has received one must send the result with
/// [`NodeInput::LoadEnded`](crate::NodeInput::LoadEnded).
pub struct Loader<E: Engine> {
    pub(super) target: ImportTarget<E>,
    pub(super) limits: keyspace::Limits,
    pub(super) permit: Permit,
    pub(super) role: NewRange,
    pub(super) quota: catalog::ImportQuota,
}

impl<E: Engine> Loader<E> {
    /// The range that it writes.
    #[must_use]
    pub fn range(&self) -> RangeId {
        self.permit.range
    }

    pub(super) fn task_kind(&self) -> crate::TaskKind {
        crate::TaskKind::Load { job: self.permit.job }
    }

    /// Writes an [exported](mvcc::View::export) state, and makes it the state of a range with a single replica. The state is
    /// durable when this function returns. It calls `pause` after each small piece of work.
    ///
    /// # Errors
    /// If the data is invalid, the engine fails, or the job was cancelled.
    pub fn load(
        self,
        chunks: &mut dyn Iterator<Item = Result<Bytes, Error>>,
        origin: Origin,
        pause: &dyn Fn(),
    ) -> Result<(), LoadError> {
        let mut import = mvcc::Import::begin(self.target.partition.clone(), self.target.limits);
        for chunk in chunks {
            let chunk = chunk?;
            self.count(chunk.len())?;
            import.push(&chunk)?;
            pause();
        }
        self.finish(import.finish()?, origin, pause)
    }

    /// Like [`Loader::load`], with a state from a backup.
    pub(super) async fn restore(
        self,
        io: &Io,
        point: &RestorePoint,
        limits: &backup::Limits,
    ) -> Result<(), LoadError> {
        let engine = (self.target.partition.clone(), self.target.limits);
        let state =
            backup::build_range(io, point, &self.role, engine, limits, |bytes| self.count(bytes))
                .await?;
        self.finish(state, Origin::Outside, &|| {})
    }

    /// Adds to the progress of the job. Fails if the job has ended, or the quota or the disk has too little free space.
    pub(super) fn count(&self, bytes: usize) -> Result<(), LoadError> {
        let progress = &self.permit.progress;
        let total_bytes = progress.bytes.fetch_add(bytes as u64, Relaxed) + bytes as u64;
        if progress.is_cancelled.load(Relaxed) {
            Err(Error::JobCancelled.into())
        } else if total_bytes > progress.bytes_max.load(Relaxed) {
            Err(Error::NoSpace.into())
        } else {
            self.quota
                .check(self.permit.load.written_bytes + total_bytes)
                .map_err(LoadError::OverQuota)
        }
    }

    /// Writes a state that has only the first user.
    pub(super) fn load_nothing(self) -> Result<(), LoadError> {
        let partition =
            Partition::new(self.target.partition.inner().clone(), self.target.partition.number());
        let state =
            State::open_with(partition.into(), self.target.limits).map_err(ImportError::from)?;
        self.finish(state, Origin::Cluster, &|| {})
    }

    /// Checks that a state fits the role of the range, and returns the rows that give it this role.
    fn role_rows(
        &self,
        state: &State<Partition<E>>,
    ) -> Result<Vec<keyspace::restore::Row>, LoadError> {
        let view = state.view();
        Ok(match &self.role {
            NewRange::Whole => {
                history::check_whole(&view)?;
                if self.permit.load.is_copy_of_source {
                    vec![keyspace::replay::copy_row()]
                } else {
                    Vec::new()
                }
            }
            NewRange::Sequencer(layout) => {
                let rows = history::sequencer_rows(&view, layout)?;
                self.permit
                    .progress
                    .state
                    .get_or_init(|| LoadedState { cut: Cut::of(&view), needs: Vec::new() });
                rows
            }
            NewRange::Data(span) if self.permit.load.is_refill => {
                history::check_refill(&view, span)?;
                vec![rows::span_row(span)]
            }
            NewRange::Data(span) => {
                let cut = self.permit.load.state.as_ref().map(|state| state.cut);
                history::check_data_range(&view, cut.unwrap_or_default(), span)?;
                vec![rows::span_row(span)]
            }
        })
    }

    pub(super) fn finish(
        self,
        state: State<Partition<E>>,
        origin: Origin,
        pause: &dyn Fn(),
    ) -> Result<(), LoadError> {
        let applied = state.applied();
        let load = &self.permit.load;
        let cost_max = self.limits.bcrypt_cost_max;
        if origin == Origin::Outside {
            keyspace::check_leases(&state.view(), &self.limits)?;
        }
        if applied.index.max(applied.term) > POSITION_MAX {
            return Err(LoadError::Invalid(format!("its position in the log is {applied:?}")));
        }
        let mut role_rows = self.role_rows(&state)?;
        let applied = state.applied();
        let has_users = !matches!(self.role, NewRange::Data(_));
        let mut machine =
            Machine::open(state, keyspace::Config { member_id: 0, limits: self.limits, seed: 0 });
        // Other replicas must not take the state for that of an empty keyspace.
        let index = applied.index.max(Restored::BOOTSTRAPPED_AT.index.0) + 1;
        let term = applied.term + 1;
        let row =
            membership_row(&Membership::of_voters(ReplicaId::new(placement::FIRST_REPLICA_ID)));
        let root = Some(load.root_hash.as_str()).filter(|hash| !hash.is_empty());
        let invalid = |error: &dyn ToString| LoadError::Invalid(error.to_string());
        let write_batch = machine
            .detach(
                term,
                if has_users { Detached::NewKeyspace { root } } else { Detached::SameKeyspace },
            )
            .map_err(|error| invalid(&error))?;
        machine
            .apply_with(Duration::ZERO, index, term, &write_batch, Some(row))
            .map_err(|error| invalid(&error))?;
        let view = machine.view();
        crate::check_imported(&view, origin, pause)?;
        if has_users && load.is_protected && !Permissions::default().is_enabled(&view)? {
            return Err(Error::KeyspaceUnprotected.into());
        }
        if let Some(user) = keyspace::user_with_costly_password(&view, cost_max)? {
            return Err(invalid(&format!(
                "user {}: {}",
                mvcc::shown_key(&user),
                Error::PasswordCostTooHigh
            )));
        }
        // The data ranges of a sequencer follow its compaction by themselves.
        if has_users && let Some(fork) = &load.fork {
            begin_timeline(&mut machine, fork)?;
        }
        if has_users && load.is_frozen {
            role_rows.push(keyspace::replay::frozen_row());
        }
        write_rows(
            machine.state_mut(),
            role_rows.into_iter().map(|(key, row)| (key, Some(row))).collect(),
        );
        let job = machine.state_mut().freeze().expect("the state has a new entry");
        let done = job.in_one_write().run()?;
        let state = machine.state_mut();
        drop(state.finish(done));
        let size_bytes = state.row_bytes()?;
        self.permit.progress.size_bytes.get_or_init(|| size_bytes);
        Ok(())
    }
}

/// Applies one more entry with the fork of the job.
fn begin_timeline<E: Engine>(machine: &mut Machine<E>, fork: &Fork) -> Result<(), LoadError> {
    let revision = machine.state().revision();
    let bumped_max = keyspace::BUMPED_REVISION_MAX;
    if fork.timeline(0, revision).first_revision > bumped_max.max(revision.0) {
        return Err(LoadError::Invalid(format!(
            "its bumped revision would exceed {bumped_max}. Pass `--bump-revision 0`, and restart its clients"
        )));
    }
    let applied = machine.applied();
    match machine.apply(Duration::ZERO, applied.index + 1, applied.term, &fork.write_batch()) {
        Ok(_) => Ok(()),
        Err(error) => Err(LoadError::Invalid(error.to_string())),
    }
}

/// Applies one more entry, unless there are no rows.
fn write_rows<E: Engine>(state: &mut State<E>, meta: Vec<(Bytes, Option<Bytes>)>) {
    let applied = state.applied();
    if !meta.is_empty() {
        state.apply(Batch {
            index: applied.index + 1,
            term: applied.term,
            meta,
            ..Batch::default()
        });
    }
}
