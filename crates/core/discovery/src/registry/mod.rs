//! Registers and deregisters nodes, instances and checks.
//!
//! The API names an instance or a check by its node and its id, but its key begins with its service. So a change finds its records in
//! the [`State`](crate::State), edits copies of them (`edit`), and stores those if the records are unchanged.
//!
//! Caveat: No key guards the ids of a node, because all its services would need the permission for that key. So two concurrent
//! registrations with one id and different services both succeed. The next change of this id removes the duplicate.

mod edit;
mod foreign;

use bytes::Bytes;
use proto::etcdserverpb as pb;

use self::edit::{Edit, Heartbeat, Plan};
use self::foreign::Foreign;
use crate::host::ATTEMPTS_MAX;
use crate::ops::{self, Span};
use crate::records::{Check, Node, Service, Status};
use crate::{Consistency, Error, ErrorKind, Host, authorize, duration, layout};

/// A change on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The name of the node. The node must have a record, unless it [needs none](crate::records::needs_no_record).
    pub node: String,
    /// What changes.
    pub action: Action,
}

/// What changes on a node. Removing something that is missing succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Adds or replaces the node, an instance and checks.
    Register(Box<Registration>),
    /// Removes the node with its instances. Many instances take several transactions.
    RemoveNode,
    /// Removes the instance with this id, and its checks.
    RemoveInstance(String),
    /// Removes the check with this id.
    RemoveCheck(String),
    /// Reports the result of a TTL check. A repeated result only renews a lease.
    Heartbeat {
        /// The id of the check.
        check: String,
        /// Its new status.
        status: Status,
        /// Its new output.
        output: String,
    },
    /// Begins or ends a maintenance, which is a critical check.
    Maintenance {
        /// The id of the instance. `None` for the whole node.
        instance: Option<String>,
        /// Why the maintenance begins. `None` ends it.
        reason: Option<String>,
    },
}

/// What a registration adds or replaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registration {
    /// The description of the node.
    pub node: Option<Node>,
    /// Whether a node that has a record keeps its description.
    pub keeps_node: bool,
    /// An instance.
    pub service: Option<Service>,
    /// Checks, each with the id of its instance, or `None` if it is for the node.
    pub checks: Vec<(Option<String>, Check)>,
    /// Whether the instance loses its other checks.
    pub replaces_checks: bool,
    /// Whether checks that exist get the results in `checks`. Otherwise they keep theirs, so that a restart causes no outage.
    pub sets_results: bool,
}

/// Makes a change, and waits until the state of the host shows it.
///
/// # Errors
/// If it refers to something that is missing, exceeds a limit, or the host fails.
pub async fn change(host: &impl Host, change: &Change) -> Result<(), Error> {
    // Errors tell what exists on the node, so the caller is checked first.
    let node = Span::key(layout::node(&change.node));
    host.catch_up(authorize(host, vec![node], Consistency::Linearizable).await?).await?;
    let foreign = Foreign::find(host, change).await?;
    let mut conflicts = 0;
    while conflicts < ATTEMPTS_MAX {
        let plan =
            Edit::new(&host.state(), &change.node, host.limits(), &foreign).plan(&change.action)?;
        let is_last = plan.is_last;
        if !execute(host, plan).await? {
            conflicts += 1;
            host.after_conflict().await;
        } else if is_last {
            return Ok(());
        }
    }
    Err(Error::contended())
}

/// Returns false after a conflict.
async fn execute(host: &impl Host, plan: Plan) -> Result<bool, Error> {
    let Plan { mut txn, heartbeats, unchanged, obsolete_leases, .. } = plan;
    let mut granted = Vec::new();
    let written = async {
        for heartbeat in &heartbeats {
            granted.extend(start_ttl(host, heartbeat, &mut txn).await?);
        }
        if txn.success.is_empty() {
            // A renewal has already needed the permission to write.
            if heartbeats.is_empty() && !unchanged.is_empty() {
                let writes = unchanged.into_iter().map(|key| ops::delete(Span::key(key)));
                host.txn(ops::permission_for(writes.collect())).await?;
            }
            return Ok(true);
        }
        let response = host.txn(txn).await?;
        let caught_up = host.catch_up(ops::revision(&response)).await;
        // A stored change has succeeded, even if this host cannot show it.
        if response.succeeded { Ok(true) } else { caught_up.map(|()| false) }
    };
    let written: Result<bool, Error> = written.await;
    let unused = match &written {
        Ok(true) => obsolete_leases,
        Err(error) if error.kind == ErrorKind::Unavailable => Vec::new(),
        Ok(false) | Err(_) => granted,
    };
    for lease in unused {
        host.revoke(lease).await;
    }
    written
}

/// Renews a heartbeat, or else adds a new one to `txn` and returns its lease.
async fn start_ttl(
    host: &impl Host,
    heartbeat: &Heartbeat,
    txn: &mut pb::TxnRequest,
) -> Result<Option<i64>, Error> {
    if let Some(lease) = heartbeat.lease
        && host.renew(lease).await?
    {
        return Ok(None);
    }
    let lease = host.grant(duration::lease_ttl_s(heartbeat.ttl)).await?;
    txn.success.push(ops::put(heartbeat.key.clone(), Bytes::new(), Some(lease)));
    Ok(Some(lease))
}
