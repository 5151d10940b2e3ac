//! Protects a service from another one that claims its ids.
//!
//! Through etcd's API, the user of one service can give its records any ids. If a change then tried to remove these duplicates, it
//! would fail for lack of permission, and its own instance would expire. So a change ignores duplicates that its caller may not write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::{Action, Change};
use crate::ops::{self, Span};
use crate::records::Record;
use crate::{Directory, Error, ErrorKind, Host};

/// The services for which one change asks for the permission.
const SERVICES_MAX: usize = 8;

/// The records that a change examines for one id. It runs on a shared thread.
const DUPLICATES_MAX: usize = 256;

/// The names of services whose records a change ignores. `None` stands for the node.
#[derive(Default)]
pub(super) struct Foreign(BTreeSet<Option<String>>);

fn owner(record: &Record) -> Option<String> {
    record.service.as_ref().map(|service| service.name.to_ascii_lowercase())
}

impl Foreign {
    /// Finds the services that share an id with the change, and that the caller may not write. Makes no request unless there are
    /// duplicates.
    pub(super) async fn find(host: &impl Host, change: &Change) -> Result<Self, Error> {
        let claimants = claimants(host.state().directory(), change);
        let mut denied = BTreeSet::new();
        for (name, key) in claimants.iter().take(SERVICES_MAX) {
            match host.txn(ops::permission_for(vec![ops::delete(Span::key(key.clone()))])).await {
                Ok(_) => {}
                // If the caller may write none of these services, it must get the error.
                Err(error)
                    if error.kind == ErrorKind::Denied && denied.len() + 1 < claimants.len() =>
                {
                    denied.insert(name.clone());
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Self(denied))
    }

    pub(super) fn hide<'a>(
        &self,
        records: impl Iterator<Item = &'a Arc<Record>>,
    ) -> impl Iterator<Item = &'a Arc<Record>> {
        records
            .take(DUPLICATES_MAX)
            .filter(|record| self.0.is_empty() || !self.0.contains(&owner(record)))
    }
}

/// One key for each service that shares an id of the change with another record.
fn claimants(
    directory: &Directory,
    Change { node, action }: &Change,
) -> BTreeMap<Option<String>, Bytes> {
    let (instances, checks): (Vec<_>, Vec<_>) = match action {
        Action::Register(registration) => {
            let own = registration.service.iter().map(|service| &service.id);
            let checked = registration.checks.iter().filter_map(|(id, _)| id.as_ref());
            (
                own.chain(checked).collect(),
                registration.checks.iter().map(|(_, check)| &check.id).collect(),
            )
        }
        Action::RemoveInstance(id) | Action::Maintenance { instance: Some(id), .. } => {
            (vec![id], Vec::new())
        }
        Action::RemoveCheck(id) | Action::Heartbeat { check: id, .. } => (Vec::new(), vec![id]),
        Action::RemoveNode | Action::Maintenance { instance: None, .. } => (Vec::new(), Vec::new()),
    };
    let instances = instances
        .into_iter()
        .map(|id| directory.with_instance(node, id).take(DUPLICATES_MAX).collect());
    let checks =
        checks.into_iter().map(|id| directory.with_check(node, id).take(DUPLICATES_MAX).collect());
    let mut claimants = BTreeMap::new();
    for record in instances.chain(checks).filter(|records: &Vec<_>| records.len() > 1).flatten() {
        claimants.entry(owner(record)).or_insert_with(|| record.key());
    }
    claimants
}
