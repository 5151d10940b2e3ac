//! Remembers how many nodes the cluster was set up with, so that an operator learns when lost nodes were removed and not replaced.
//!
//! | event | [`Counts::expected_nodes`](crate::Counts::expected_nodes) |
//! |---|---|
//! | the cluster is bootstrapped | is the number of its members |
//! | a node starts, is promoted, or stays after all | grows to the number of nodes that run |
//! | the removal of a node begins while it runs | shrinks with the cluster, because the operator wants a smaller one |
//! | a node that is down is removed, also by a recovery | remains |
//!
//! Only running nodes make it grow. Otherwise the successor of a dead node would count as one more.

use keyspace::Error;
use placement::{Duty, Node};

use crate::change::Editor;
use crate::read::count;
use crate::{Catalog as _, events};

/// The nodes that can vote, and do not leave.
pub fn full_members(nodes: &[Node]) -> impl Iterator<Item = &Node> + Clone {
    nodes.iter().filter(|node| matches!(node.duty, Duty::Serving | Duty::Draining))
}

/// Counts the running nodes after a change of the node `id`, which the leader may not have observed yet.
pub(crate) fn grow(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let nodes = editor.nodes()?;
    let running = full_members(&nodes).filter(|node| node.id == id || node.is_up()).count() as u64;
    if running > editor.txn.counts()?.expected_nodes {
        count(editor.txn, |counts| counts.expected_nodes = running)?;
    }
    Ok(())
}

/// Call this before the node `id` is marked as leaving. A cluster that already lacks nodes keeps its number.
pub(crate) fn shrink(editor: &mut Editor<'_, '_>, id: u64) -> Result<(), Error> {
    let nodes = editor.nodes()?;
    let members = full_members(&nodes).count() as u64;
    let runs = full_members(&nodes).any(|node| node.id == id && node.is_up());
    if runs && members == editor.txn.counts()?.expected_nodes {
        count(editor.txn, |counts| counts.expected_nodes = members - 1)?;
    }
    Ok(())
}

/// Stores the number that an operator has given. 0 stands for the present number of nodes.
pub(crate) fn set(editor: &mut Editor<'_, '_>, given: u32) -> Result<(), Error> {
    let expected = match given {
        0 => full_members(&editor.nodes()?).count() as u64,
        _ => given.into(),
    };
    if expected == editor.txn.counts()?.expected_nodes {
        return Ok(());
    }
    count(editor.txn, |counts| counts.expected_nodes = expected)?;
    events::record(editor, "settings", format!("expected-nodes is {expected}"))
}
