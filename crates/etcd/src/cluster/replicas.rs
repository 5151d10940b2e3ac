//! Keeps the replicas of keyspaces consistent with the members of the cluster.
//!
//! The range of each keyspace has a Raft membership of its own, which its leader adapts to the members. A removed member
//! stops at once, so a range that still needed its vote could lose its quorum. Therefore a removal has three steps:
//!
//! 1. The member becomes [`MemberRole::Leaving`] ([`Machine::begin_removal`]). This cannot be undone.
//! 2. The leader of each range removes the member's replica ([`Machine::change_replicas`]).
//! 3. When the member is *drained*, so that no range has a replica on it, the cluster removes it.
//!
//! A cluster without further keyspaces removes a member in one step, as etcd does.

use std::collections::BTreeMap;

use bytes::Bytes;
use mvcc::View;
use mvcc::engine::Engine;
use prost::Message as _;
use proto::etcdserverpb::AlarmType;

use super::member::{self, Membership};
use super::{check, keyspaces};
use crate::error::Error;
use crate::keyspace::auth;
use crate::kv::draft::Draft;
use crate::machine::Machine;
use crate::meta::{self, MemberRow};
use crate::request::Command;

/// Which replicas a member should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// A voter in each range.
    Voter,
    /// A learner in each range.
    Learner,
    /// None, because its removal has begun.
    Leaving,
    /// None, because it was removed.
    Removed,
}

/// The roles of all current and removed members, by id.
///
/// # Errors
/// If the state cannot be read.
pub fn member_roles(view: &View) -> Result<BTreeMap<u64, MemberRole>, Error> {
    let role = |row: MemberRow| match row {
        MemberRow { removed: true, .. } => MemberRole::Removed,
        MemberRow { leaving: true, .. } => MemberRole::Leaving,
        MemberRow { is_learner: true, .. } => MemberRole::Learner,
        MemberRow { .. } => MemberRole::Voter,
    };
    let rows = member::rows(&Draft::new(view, None))?;
    Ok(rows.into_iter().map(|(id, row)| (id, role(row))).collect())
}

/// The feature level that the cluster has stored for a member; 0 if it has none.
///
/// # Errors
/// If the state cannot be read.
pub fn feature_level(view: &View, id: u64) -> Result<u32, Error> {
    Ok(member::rows(&Draft::new(view, None))?.get(&id).map_or(0, |row| row.feature_level))
}

/// How to continue with a request that removes a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removal {
    /// Evaluate the request now.
    Ready,
    /// Propose this write batch, which marks the member as leaving. The request must wait.
    Begins(Bytes),
    /// The request must wait, because the member is not drained, or the cluster needs its vote for now.
    Waits,
}

impl<E: Engine> Machine<E> {
    /// Checks a command that removes the member `id`, before its evaluation. See the module. `have_quorums`
    /// returns whether the ranges of all keyspaces can commit a change.
    ///
    /// # Errors
    /// The error of the request. Send it like the response to a read.
    pub fn begin_removal(
        &mut self,
        command: &Command,
        id: u64,
        is_drained: bool,
        have_quorums: impl FnOnce() -> bool,
    ) -> Result<Removal, Error> {
        let (view, limits) = (self.state.view(), &self.config.limits);
        let leading = self.leading.as_mut().ok_or(Error::NotLeader)?;
        let state = Draft::new(&view, Some(&leading.overlay));
        leading.keyspace.authorize(&state, command)?;
        let (leader, rows) = (self.config.member_id, member::rows(&state)?);
        let mut members = Membership { leader, limits, facts: &self.facts, rows };
        let Some(row) = members.rows.get(&id).filter(|row| !row.removed).cloned() else {
            return Ok(Removal::Ready);
        };
        if row.leaving {
            let is_possible = is_drained && members.check_remove(id).is_ok();
            return Ok(if is_possible { Removal::Ready } else { Removal::Waits });
        }
        if !keyspaces::exist(&state)? && members.rows.values().all(|row| !row.leaving) {
            return Ok(Removal::Ready);
        }
        members.rows.retain(|_, row| !row.leaving);
        members.check_remove(id)?;
        if members.staying_voters().all(|voter| voter == id) {
            return Err(Error::Unhealthy);
        }
        if !have_quorums() {
            return Err(Error::KeyspaceWithoutQuorum);
        }
        let mut draft = leading.draft(&view, limits);
        member::set(&mut draft, id, &MemberRow { leaving: true, ..row });
        let write_batch = draft.finish(leading.term)?;
        Ok(Removal::Begins(leading.propose(write_batch, None)))
    }

    /// Returns the write batch for a change of this range's replicas, which the caller must propose. The change is based
    /// on the members as of the index `members_at` in their range.
    ///
    /// Returns `None` if an earlier change was based on a later index. Otherwise a leader that lags behind could bring a
    /// removed replica back.
    ///
    /// # Errors
    /// If this member does not lead, or the state cannot be read.
    pub fn change_replicas(&mut self, members_at: u64) -> Result<Option<Bytes>, Error> {
        let view = self.state.view();
        let leading = self.leading.as_mut().ok_or(Error::NotLeader)?;
        let mut draft = leading.draft(&view, &self.config.limits);
        let earlier = u64::decode(draft.meta_get(meta::MEMBERS_AT)?.unwrap_or_default());
        if members_at < earlier.map_err(|error| Error::Storage(error.to_string()))? {
            return Ok(None);
        }
        draft.set(Bytes::from_static(meta::MEMBERS_AT), Some(members_at.encode_to_vec().into()));
        let write_batch = draft.finish(leading.term)?;
        Ok(Some(leading.propose(write_batch, None)))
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
        for prefix in [meta::MEMBERS, meta::MEMBERS_AT, meta::KEYSPACE_LIST, &no_space] {
            for key in draft.meta_scan(prefix)?.into_keys() {
                draft.set(key, None);
            }
        }
        Ok(draft.finish(term)?.encode())
    }
}
