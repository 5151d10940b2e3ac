//! The first records of a cluster, and those of a node that continues alone.

use keyspace::{Administrators, Error, Transaction};
use multiraft::RangeId;
use placement::{Placement, ReplicaState, Rules};

use crate::read::count;
use crate::{
    AdministratorsChange, Catalog as _, DEFAULT_KEYSPACE, FIRST_DEFAULT_RANGE, Keyspace,
    KeyspaceId, KeyspaceSettings, NodeRecord, SYSTEM_RANGE, administrators, keyspaces, nodes,
    ranges,
};

/// An initial member of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialMember {
    /// Its id: see [`member_id`](crate::member_id).
    pub id: u64,
    /// Its name.
    pub name: String,
    /// The URLs for its peers.
    pub peer_urls: Vec<String>,
}

/// Writes the catalog of a new cluster: its members, and the keyspace `default`, which is replicated on all of them. `administrators` are
/// those of a restored `default`. All members get the same records from the same arguments, whatever the order of `members`.
///
/// # Errors
/// If the state cannot be read.
///
/// # Panics
/// If there are no members, if two have the same id, or if the catalog is not empty.
pub fn bootstrap_cluster(
    txn: &mut Transaction<'_>,
    members: &[InitialMember],
    administrators: Option<Administrators>,
) -> Result<(), Error> {
    for InitialMember { id, name, peer_urls } in members.iter().cloned() {
        nodes::put(txn, &NodeRecord { id, name, peer_urls, votes: true, ..NodeRecord::default() })?;
    }
    count(txn, |counts| {
        counts.last_range = SYSTEM_RANGE.0;
        counts.expected_nodes = members.len() as u64;
    })?;
    let mut ids: Vec<u64> = members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    let rules = Rules { replicated_on_all_members: true, ..Rules::default() };
    // A cluster that replaces an etcd uses only `default`. So that keyspace has the memory and the limits of a whole node.
    let settings =
        KeyspaceSettings { has_high_priority: Some(true), ..KeyspaceSettings::default() };
    let default =
        Keyspace { name: DEFAULT_KEYSPACE.to_owned(), settings, rules, ..Keyspace::default() };
    let created =
        bootstrap_keyspace(txn, default, Placement { leader: 0, ..Placement::bootstrapped(&ids) })?;
    assert_eq!(created, (KeyspaceId::DEFAULT, FIRST_DEFAULT_RANGE), "the catalog was empty");
    let Some(administrators) = administrators else { return Ok(()) };
    administrators::change(txn, &AdministratorsChange::new(FIRST_DEFAULT_RANGE, 0, administrators))
}

/// Adds a keyspace with one range, without any checks. Returns the new ids of both.
///
/// # Errors
/// If the state cannot be read.
pub fn bootstrap_keyspace(
    txn: &mut Transaction<'_>,
    mut keyspace: Keyspace,
    placement: Placement,
) -> Result<(KeyspaceId, RangeId), Error> {
    keyspaces::add(txn, &mut keyspace)?;
    let range = ranges::replace_all(txn, &mut keyspace, placement)?;
    Ok((keyspace.id(), range))
}

/// Removes all nodes except `node`, and all their replicas. A range of which `node` has no data keeps no replica.
///
/// # Errors
/// [`Error::MemberNotFound`] if `node` is not part of the cluster, or if the state cannot be read.
pub fn continue_alone(txn: &mut Transaction<'_>, node: u64) -> Result<(), Error> {
    let NodeRecord { name, peer_urls, client_urls, versions, locality, address_version, .. } =
        nodes::existing(txn, node)?;
    crate::backups::leave_archives(txn, node)?;
    let has_others = txn.nodes()?.iter().any(|other| other.id != node);
    // Skip ids even if this was the only node, because its disk may be an old copy. The clock is not needed: the cluster has new archives,
    // so its ids need no order relative to those of another recovery.
    crate::recovery_epochs::begin(txn, 0)?;
    crate::jobs::follow::inherit_all(txn, 0)?;
    crate::upgrade::cancel_for_recovery(txn)?;
    for other in txn.node_records()? {
        nodes::put(txn, &other.removed())?;
    }
    let own =
        NodeRecord { id: node, name, peer_urls, client_urls, votes: true, ..NodeRecord::default() };
    nodes::put(txn, &NodeRecord { versions, locality, address_version, ..own })?;
    for mut range in txn.descriptors(SYSTEM_RANGE, usize::MAX)? {
        let placement = &mut range.placement;
        placement.replicas.retain(|replica| replica.node == node);
        for own in placement.replicas.iter_mut().filter(|own| own.state() != ReplicaState::Removed)
        {
            own.set_state(ReplicaState::Active);
            (own.is_learner, own.is_corrupt, own.changes_role) = (false, false, false);
        }
        placement.leader = if placement.leader == 0 { 0 } else { node };
        placement.set_reason(placement::Reason::None);
        placement.skip_lost_changes();
        // If a split has created the range, a recovery must examine it, because this node may not have applied that split.
        let is_examined = range.right_hand_replicas > 0 && placement.wanted().next().is_some();
        (range.generation, range.recovery) =
            (range.generation + 1, is_examined.then(Default::default));
        ranges::put(txn, &range)?;
        crate::splits_and_merges::recovery::begins(txn, &range)?;
        if has_others && range.sequencer().is_none() {
            ranges::count_recovery(txn, range.keyspace())?;
        }
    }
    Ok(())
}
