//! Loads the data of a new keyspace, for a copy or an import.

use std::time::Duration;

use bytes::Bytes;
use etcd::{Error, Machine, Origin, StateError};
use mvcc::ImportError;
use mvcc::engine::EngineError;
use raft::{Membership, ReplicaId};

use crate::Engine;
use crate::core::{ImportTarget, membership_row};

/// A state with a higher index or term is invalid. It leaves room for any number of entries and elections.
const POSITION_MAX: u64 = 1 << 56;

/// Why the data of a keyspace could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    /// The cluster has refused or not completed a step, or the disk is full.
    #[error(transparent)]
    Cluster(#[from] Error),
    /// The chunks are not a complete state.
    #[error("quorate: the data for the keyspace is invalid: {0}")]
    Invalid(String),
}

impl From<EngineError> for LoadError {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::Full { .. } => Error::NoSpace.into(),
            error => Error::Storage(error.to_string()).into(),
        }
    }
}

impl From<ImportError> for LoadError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Engine(error) => error.into(),
            error => Self::Invalid(error.to_string()),
        }
    }
}

impl From<StateError> for LoadError {
    fn from(error: StateError) -> Self {
        match error {
            StateError::Read(error) => Error::from(error).into(),
            error => Self::Invalid(error.to_string()),
        }
    }
}

/// Writes an [exported](mvcc::View::export) state, and makes it the state of a range with a single replica. The state is
/// durable when this function returns.
pub(crate) fn load(
    target: ImportTarget<Engine>,
    chunks: &mut dyn Iterator<Item = Result<Bytes, Error>>,
    origin: Origin,
    pacer: &dyn storage::Pacer,
) -> Result<(), LoadError> {
    let mut import = mvcc::Import::begin(target.partition, target.limits);
    pacer.resume();
    for chunk in chunks {
        import.push(&chunk?)?;
        pacer.pause();
    }
    let state = import.finish()?;
    let applied = state.applied();
    if applied.index.max(applied.term) > POSITION_MAX {
        return Err(LoadError::Invalid(format!("its position in the log is {applied:?}")));
    }
    let config = etcd::Config { member_id: 0, limits: etcd::Limits::default(), seed: 0 };
    let mut machine = Machine::open(state, config);
    let (index, term) = (applied.index + 1, applied.term + 1);
    let row = membership_row(&Membership::of_voters(ReplicaId::new(placement::FIRST_REPLICA_ID)));
    machine
        .apply_with(Duration::ZERO, index, term, &machine.detach(term)?, Some(row))
        .map_err(|error| LoadError::Invalid(error.to_string()))?;
    crate::check_imported(&machine.view(), false, origin, &|| pacer.pause())?;
    let job = machine.state_mut().freeze().expect("the state has a new entry");
    job.in_one_write().run()?;
    Ok(())
}
