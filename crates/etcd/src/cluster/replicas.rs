//! Keeps the replicas of keyspaces consistent with the members of the cluster.
//!
//! The range of each keyspace has a Raft membership of its own, which its leader adapts to its placement. A removed member
//! stops at once, so a range that still needed its vote could lose its quorum. Therefore a removal has three steps:
//!
//! 1. The member becomes [`Duty::Leaving`](placement::Duty::Leaving) ([`Machine::begin_removal`]). This cannot be undone.
//! 2. The placement controller moves the member's replicas away ([`Machine::change_replicas`]).
//! 3. When the member is *empty*, so that no range has a replica on it, the cluster removes it.
//!
//! A cluster without further keyspaces removes a member in one step, as etcd does.

use bytes::Bytes;
use mvcc::View;
use mvcc::engine::Engine;
use placement::ReplicaState;
use prost::Message as _;
use proto::etcdserverpb::AlarmType;

use super::keyspaces::Keyspace;
use super::member::{self, Membership};
use super::{check, keyspaces};
use crate::error::Error;
use crate::keyspace::auth;
use crate::kv::draft::Draft;
use crate::machine::Machine;
use crate::meta::{self, MemberRow};
use crate::request::Command;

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

/// How to continue with a request that removes a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Evaluate the request now.
    Ready,
    /// Propose this write batch, which marks the member as leaving. The request must wait.
    Begins(Bytes),
    /// The request must wait, because the member is not empty, or the cluster needs its vote for now.
    Waits,
}

impl<E: Engine> Machine<E> {
    /// Checks a command that removes the member `id`, before its evaluation. See the module.
    ///
    /// # Errors
    /// The error of the request. Send it like the response to a read.
    pub fn begin_removal(
        &mut self,
        command: &Command,
        id: u64,
        is_empty: bool,
    ) -> Result<Removal, Error> {
        let (view, limits) = (self.state.view(), &self.config.limits);
        let leading = self.leading.as_mut().ok_or(Error::NotLeader)?;
        let state = Draft::new(&view, Some(&leading.overlay));
        leading.keyspace.checks.authorize(&state, command)?;
        let (leader, rows) = (self.config.member_id, member::rows(&state)?);
        let mut members = Membership { leader, limits, facts: &self.facts, rows };
        let Some(row) = members.rows.get(&id).filter(|row| !row.removed).cloned() else {
            return Ok(Removal::Ready);
        };
        if row.leaving {
            let is_possible = is_empty && members.check_remove(id).is_ok();
            return Ok(if is_possible { Removal::Ready } else { Removal::Waits });
        }
        if !keyspaces::exist(&state)? && members.rows.values().all(|row| !row.leaving) {
            return Ok(Removal::Ready);
        }
        let nodes = members.nodes();
        members.rows.retain(|_, row| !row.leaving);
        members.check_remove(id)?;
        if members.staying_voters().all(|voter| voter == id) {
            return Err(Error::Unhealthy);
        }
        let is_stuck = |Keyspace { placement, .. }: &Keyspace| {
            let has_replica =
                placement.on(id).is_some_and(|own| own.state() != ReplicaState::Removed);
            has_replica && !placement.has_quorum(&nodes)
        };
        if keyspaces::all(&state)?.iter().any(is_stuck) {
            return Err(Error::KeyspaceWithoutQuorum);
        }
        let mut draft = leading.draft(&view, limits);
        member::set(&mut draft, id, &MemberRow { leaving: true, ..row });
        let write_batch = draft.finish(leading.term)?;
        Ok(Removal::Begins(leading.propose(write_batch)))
    }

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

    /// A write batch for the recovery of the system range: it removes the `lost` members, and makes this one a voter.
    /// `term` is the term of its entry.
    ///
    /// # Errors
    /// If this member is not part of the cluster, or the state cannot be read.
    pub fn without(&self, lost: &[u64], term: u64) -> Result<Bytes, Error> {
        let view = self.state.view();
        let mut draft = Draft::new(&view, None);
        let own = member::rows(&draft)?.remove(&self.config.member_id).filter(|row| !row.removed);
        let own = MemberRow { is_learner: false, ..own.ok_or(Error::MemberNotFound)? };
        member::set(&mut draft, self.config.member_id, &own);
        for &id in lost {
            member::set(&mut draft, id, &MemberRow { removed: true, ..MemberRow::default() });
        }
        Ok(draft.finish(term)?.encode())
    }

    /// A write batch that separates the keyspace from the cluster in which it was: it removes the records of the cluster,
    /// the alarms about the quota, and the key for simple tokens. Only the single replica of a new range may apply it.
    /// `term` is the term of its entry.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn detach(&self, term: u64) -> Result<Bytes, Error> {
        let view = self.state.view();
        let mut draft = Draft::new(&view, None);
        check::forget(&mut draft)?;
        auth::forget_token_key(&mut draft)?;
        let no_space = [meta::ALARMS, &(AlarmType::Nospace as i32).to_be_bytes()].concat();
        for prefix in
            [meta::MEMBERS, meta::GENERATION, meta::JOIN_TOKENS, meta::KEYSPACE_LIST, &no_space]
        {
            for key in draft.meta_scan(prefix)?.into_keys() {
                draft.set(key, None);
            }
        }
        Ok(draft.finish(term)?.encode())
    }
}
