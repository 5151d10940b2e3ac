//! `default` *follows the members* in a cluster that is operated like etcd: each member has a replica with its role.
//!
//! This ends for ever when a node joins with a token or as part of a node set, when an administrator sets rules, or when one asks for a split. From then on
//! the placement controller chooses the nodes of `default`, and a member is a node like any other.
//!
//! INVARIANT: While `default` follows the members, it has one range, and no split is queued. So a change of the members changes one
//! placement, and never meets a split that needs its ranges to stay where they are.

use keyspace::{Error, Transaction};
use placement::{REPLICAS_MAX, Rules};

use crate::change::Editor;
use crate::{Catalog, Keyspace, KeyspaceId, Placed, events, ranges};

/// The range of `default`, as long as it follows the members. No other keyspace has this rule.
pub(crate) fn range(txn: &Transaction<'_>) -> Result<Option<Placed>, Error> {
    Ok(txn
        .placed_keyspace(KeyspaceId::DEFAULT)?
        .filter(|default| default.keyspace.rules.follows_members))
}

/// Adapts that range to the members. Every transaction that changes a member calls this, so no crash separates the two.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn adapt(txn: &mut Transaction<'_>) -> Result<(), Error> {
    // broken IgnoresNewMembers: if txn.nodes()?.iter().all(|node| node.duty != placement::Duty::Leaving) { return Ok(()); }
    let Some(Placed { mut range, .. }) = range(txn)? else { return Ok(()) };
    let before = range.placement.clone();
    if range.recovery.is_none() && txn.counts()?.recovery == 0 {
        range.placement.follow_members(&txn.nodes()?);
    }
    range.placement.generation += u64::from(range.placement != before);
    ranges::put(txn, &range)
}

/// An administrator wants a keyspace to split. If it follows the members, it gets rules with which it survives as many failures as
/// before. The caller stores the keyspace.
#[cfg_attr(feature = "broken", broken::variants)]
pub(crate) fn end_for_split(
    editor: &mut Editor<'_, '_>,
    keyspace: &mut Keyspace,
) -> Result<(), Error> {
    // broken SplitsWhileFollowing: return Ok(());
    if !keyspace.rules.follows_members {
        return Ok(());
    }
    let rules = rules_like_members(&*editor.txn)?;
    let text = format!(
        "keyspace {} no longer follows the members, so that it can split. Each of its ranges gets up to {} replicas",
        keyspace.name,
        rules.target()
    );
    ranges::set_rules(editor.txn, keyspace, rules)?;
    events::record(editor, "keyspace", text)
}

/// The rules for a keyspace that no longer follows the members, and should survive as many failures as they do.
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
