//! The rows that tie the state of a keyspace to one range.

use bytes::Bytes;
use mvcc::View;
use mvcc::engine::Engine;
use prost::Message as _;

use crate::error::Error;
use crate::keyspace::{auth, check};
use crate::kv::draft::Draft;
use crate::machine::Machine;
use crate::meta;

/// The generation of the placement on which the last change of a range's replicas was based. `view` shows that range.
///
/// # Errors
/// If the state cannot be read.
pub fn known_generation(view: &View) -> Result<u64, Error> {
    generation_in(&Draft::new(view, None))
}

fn generation_in(state: &Draft<'_>) -> Result<u64, Error> {
    let row = state.meta_get(meta::GENERATION)?.unwrap_or_default();
    u64::decode(row).map_err(|error| Error::Storage(error.to_string()))
}

impl<E: Engine> Machine<E> {
    /// Returns the write batch for a change of this range's replicas, which the caller must propose. The change is based
    /// on this generation of the range's placement.
    ///
    /// Returns `None` if an earlier change was based on a later generation. Otherwise a leader that lags behind could bring
    /// a removed replica back.
    ///
    /// # Errors
    /// If this member does not lead, or the state cannot be read.
    pub fn change_replicas(&mut self, generation: u64) -> Result<Option<Bytes>, Error> {
        let view = self.state.view();
        let leading = self.leading.as_mut().ok_or(Error::NotLeader)?;
        let mut draft = leading.draft(&view, &self.config.limits);
        if generation < generation_in(&draft)? {
            return Ok(None);
        }
        draft.set(Bytes::from_static(meta::GENERATION), Some(generation.encode_to_vec().into()));
        let write_batch = draft.finish(leading.term)?;
        Ok(Some(leading.propose(write_batch)))
    }

    /// A write batch that separates the state from the replicas that it had, and removes the results of their checks.
    /// Only the single replica of a range may apply it. `term` is the term of its entry.
    ///
    /// A new keyspace also loses its alarms, the key for simple tokens, and its source. Its guards refuse the fencing tokens of the
    /// original. If it gets a password for `root`, authentication is enabled, and a new user replaces the old one.
    ///
    /// # Errors
    /// If the state cannot be read, or the hash is invalid.
    pub fn detach(&self, term: u64, to: Detached<'_>) -> Result<Bytes, Error> {
        let view = self.state.view();
        let mut draft = Draft::new(&view, None);
        check::forget(&mut draft)?;
        // Its revision belongs to another catalog, or to another keyspace.
        if draft.meta_get(meta::COMMIT_WAIT)?.is_some() {
            draft.set(meta::COMMIT_WAIT.into(), None);
        }
        draft.set(Bytes::from_static(meta::GENERATION), None);
        if let Detached::NewKeyspace { root } = to {
            auth::forget_token_key(&mut draft)?;
            if draft.meta_get(meta::GUARDS)?.is_some() {
                let (key, row) = crate::guards::floor::raised_row(view.revision());
                draft.set(key, Some(row));
            }
            if draft.meta_get(meta::COPY)?.is_some() {
                draft.set(meta::COPY.into(), None);
            }
            root.map_or(Ok(()), |hash| auth::set_root(&mut draft, hash, &self.config.limits))?;
            for key in draft.meta_scan(meta::ALARMS)?.into_keys() {
                draft.set(key, None);
            }
        }
        Ok(draft.finish(term)?.encode())
    }
}

/// What a state becomes with [`Machine::detach`].
#[derive(Clone, Copy, Debug)]
pub enum Detached<'a> {
    /// The same keyspace, without its other replicas.
    SameKeyspace,
    /// A copy or a restored keyspace.
    NewKeyspace {
        /// The hash of a new password for `root`.
        root: Option<&'a str>,
    },
}
