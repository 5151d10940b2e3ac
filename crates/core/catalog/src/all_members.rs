//! In a cluster that is operated like etcd, `default` is *replicated on all members*: each member has a replica, as a voter or a learner
//! like the member itself.
//!
//! This ends for good when a node joins with a token or as part of a node set, or when an administrator sets rules or asks for a split.
//! From then on the placement controller chooses the nodes of `default`, and a member is a node like any other.
//!
//! INVARIANT: While `default` is replicated on all members, it has one range, and no split is queued. So a membership change affects only
//! one placement, and never conflicts with a split, whose ranges must not move.

use keyspace::{Error, Transaction};
use placement::{REPLICAS_MAX, Rules};

use crate::change::Editor;
use crate::{Catalog, Keyspace, KeyspaceId, Placed, events, ranges};

/// Returns the range of `default` if it is still replicated on all members. No other keyspace has this rule.
pub(crate) fn range(txn: &Transaction<'_>) -> Result<Option<Placed>, Error> {
    Ok(txn
        .placed_keyspace(KeyspaceId::DEFAULT)?
        .filter(|default| default.keyspace.rules.replicated_on_all_members))
}

/// Updates the placement of that range to match the members. Every transaction that changes a member calls this, so both change atomically.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn adapt(txn: &mut Transaction<'_>) -> Result<(), Error> {
    // broken IgnoresNewMembers: if txn.nodes()?.iter().all(|node| node.duty != placement::Duty::Leaving) { return Ok(()); }
    let Some(Placed { mut range, .. }) = range(txn)? else { return Ok(()) };
    let before = range.placement.clone();
    if range.recovery.is_none() && txn.counts()?.recovery == 0 {
        range.placement.replicate_on_all_members(&txn.nodes()?);
    }
    range.placement.generation += u64::from(range.placement != before);
    ranges::put(txn, &range)
}

/// Prepares a keyspace that an administrator wants to split. If it is replicated on all members, it gets ordinary rules with which it
/// survives as many failures as before. The caller stores the keyspace.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn end_for_split(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
) -> Result<(), Error> {
    // broken SplitsWhileOnAllMembers: return Ok(());
    if !keyspace.rules.replicated_on_all_members {
        return Ok(());
    }
    let rules = rules_like_members(&*editor.txn)?;
    let text = format!(
        "keyspace {} is no longer replicated on all members, so that it can split. Each of its ranges gets up to {} replicas",
        keyspace.name,
        rules.target()
    );
    ranges::set_rules(editor.txn, keyspace, rules)?;
    events::record(editor, "keyspace", text)
}

/// Returns the rules with which a keyspace survives as many failures as it would with a replica on every member.
///
/// # Errors
/// See [`Catalog`].
pub fn rules_like_members(catalog: &impl Catalog) -> Result<Rules, Error> {
    let nodes = catalog.node_records()?;
    Ok(rules_for(nodes.iter().filter(|node| !node.is_learner && !node.is_leaving).count()))
}

/// The rules with the fewest replicas that survive as many failures as this number of voters.
fn rules_for(voters: usize) -> Rules {
    let failures = voters.saturating_sub(1) / 2;
    let usual = Rules::default();
    if 2 * failures < usual.target() {
        return usual;
    }
    let replicas = u32::try_from(2 * failures + 1).unwrap_or(u32::MAX).min(REPLICAS_MAX);
    Rules { replicas, ..usual }
}
