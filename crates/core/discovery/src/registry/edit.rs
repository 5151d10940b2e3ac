//! Turns a change into a transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use proto::etcdserverpb as pb;

use super::foreign::Foreign;
use super::{Action, Registration};
use crate::ErrorKind::{NotFound, Rejected};
use crate::ops::{self, Span};
use crate::records::{
    Check, CheckKind, Indexes, Node, Record, Service, Status, needs_no_record, to_json,
};
use crate::{Error, Limits, State, layout};

/// The records that one transaction removes. Each takes two of its operations.
const REMOVALS_MAX: usize = 48;

/// What the host must do for a change.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) txn: pb::TxnRequest,
    /// The heartbeats whose TTL begins again.
    pub(super) heartbeats: Vec<Heartbeat>,
    /// The keys of the records that already are as the change wants them.
    pub(super) unchanged: Vec<Bytes>,
    /// The leases that have no key after the transaction.
    pub(super) obsolete_leases: Vec<i64>,
    /// Whether the change is complete afterwards.
    pub(super) is_last: bool,
}

pub(super) struct Heartbeat {
    pub(super) key: Bytes,
    pub(super) ttl: Duration,
    /// Its lease, if it has one with this TTL.
    pub(super) lease: Option<i64>,
}

/// Changed copies of the records on one node.
pub(super) struct Edit<'a> {
    state: &'a State,
    node: &'a str,
    limits: &'a Limits,
    foreign: &'a Foreign,
    /// `None` is a removal.
    records: BTreeMap<Bytes, Option<Record>>,
    /// The ids of the checks whose TTL begins again.
    restarted: BTreeSet<String>,
    plan: Plan,
}

/// Replaces a part of a record. It keeps the index of its creation, and also that of its last change if it is equal.
fn replace<T: PartialEq>(part: &mut T, mut new: T, indexes: fn(&mut T) -> &mut Indexes) {
    *indexes(&mut new) = *indexes(part);
    if *part != new {
        indexes(&mut new).modify = None;
        *part = new;
    }
}

impl<'a> Edit<'a> {
    pub(super) fn new(
        state: &'a State,
        node: &'a str,
        limits: &'a Limits,
        foreign: &'a Foreign,
    ) -> Self {
        let plan = Plan { is_last: true, ..Plan::default() };
        Self {
            state,
            node,
            limits,
            foreign,
            records: BTreeMap::new(),
            restarted: BTreeSet::new(),
            plan,
        }
    }

    pub(super) fn plan(mut self, action: &Action) -> Result<Plan, Error> {
        let directory = self.state.directory();
        match action {
            Action::Register(registration) => self.register(registration)?,
            Action::RemoveNode => {
                let own = directory.record(&layout::node(self.node));
                self.remove(directory.instances_on(self.node).chain(own).map(|one| one.key()));
            }
            Action::RemoveInstance(id) => {
                self.remove(self.with_instance(id).map(|one| one.key()));
            }
            Action::RemoveCheck(id) => drop(self.take_check(id)),
            Action::Heartbeat { check, status, output } => {
                self.heartbeat(check, *status, output)?
            }
            Action::Maintenance { instance, reason } => {
                self.maintenance(instance.as_deref(), reason.as_deref())?;
            }
        }
        self.limit_active_checks()?;
        for (key, new) in std::mem::take(&mut self.records) {
            let new = new.filter(|record| !is_implied(record));
            self.plan_heartbeats(&key, new.as_ref());
            self.plan_record(key, new, matches!(action, Action::Register(_)))?;
        }
        Ok(self.plan)
    }

    fn limit_active_checks(&self) -> Result<(), Error> {
        let directory = self.state.directory();
        let stored = self.records.keys().filter_map(|key| directory.record(key));
        let before: usize = stored.map(|record| record.active_checks()).sum();
        let after: usize = self.records.values().flatten().map(Record::active_checks).sum();
        let max = self.limits.active_checks_max;
        if after > before && directory.active_checks() - before + after > max {
            return Err(Error::over_limit("the number of active checks", "active_checks_max", max)
                .exhausted());
        }
        Ok(())
    }

    fn remove(&mut self, mut keys: impl Iterator<Item = Bytes>) {
        self.records.extend(keys.by_ref().take(REMOVALS_MAX).map(|key| (key, None)));
        self.plan.is_last = keys.next().is_none();
    }

    fn with_instance(&self, id: &str) -> impl Iterator<Item = &'a Arc<Record>> + use<'a> {
        self.foreign.hide(self.state.directory().with_instance(self.node, id))
    }

    fn with_check(&self, id: &str) -> impl Iterator<Item = &'a Arc<Record>> + use<'a> {
        self.foreign.hide(self.state.directory().with_check(self.node, id))
    }

    /// The copy of the record with this key.
    fn copy(&mut self, key: Bytes) -> &mut Option<Record> {
        let directory = self.state.directory();
        let stored = |key: &Bytes| directory.record(key).map(|record| Record::clone(record));
        self.records.entry(key).or_insert_with_key(stored)
    }

    /// The copy of the record of an instance, or of the node.
    fn owner(&mut self, instance: Option<&str>) -> Option<&mut Record> {
        let Some(id) = instance else {
            let implied = Record { node: Node::implied(self.node), ..Record::default() };
            return Some(self.copy(implied.key()).get_or_insert(implied));
        };
        if let Some(stored) = self.with_instance(id).next() {
            self.copy(stored.key());
        }
        let mut copies = self.records.values_mut().flatten();
        copies.find(|record| record.service.as_ref().is_some_and(|service| service.id == id))
    }

    /// Removes a check from whichever record has it.
    fn take_check(&mut self, id: &str) -> Option<Check> {
        // Only writes through etcd's API can create more than one duplicate, and they must not multiply the work.
        for stored in self.with_check(id).take(2) {
            self.copy(stored.key());
        }
        let mut taken = None;
        for record in self.records.values_mut().flatten() {
            if let Some(position) = record.checks.iter().position(|check| check.id == id) {
                taken = Some(record.checks.remove(position));
            }
        }
        taken
    }

    /// Fails unless the node exists. The transaction fails if it is removed meanwhile.
    fn require_node(&mut self) -> Result<(), Error> {
        if needs_no_record(self.node) {
            return Ok(());
        }
        let record = self.state.directory().record(&layout::node(self.node));
        let record = record.ok_or_else(|| Rejected.because("Missing node registration"))?;
        self.plan.txn.compare.push(record.unchanged());
        Ok(())
    }

    fn register(&mut self, registration: &Registration) -> Result<(), Error> {
        let key = layout::node(self.node);
        let is_kept = registration.keeps_node && self.state.directory().record(&key).is_some();
        match &registration.node {
            Some(node) if !is_kept => {
                let new = Node { name: self.node.to_owned(), ..node.clone() };
                replace(&mut self.copy(key).get_or_insert_default().node, new, |one| {
                    &mut one.indexes
                });
            }
            _ => self.require_node()?,
        }
        if let Some(service) = &registration.service {
            let record = self.set_instance(service);
            if registration.replaces_checks {
                let is_listed = |id| registration.checks.iter().any(|(_, new)| new.id == id);
                record.checks.retain(|check| is_listed(check.id.clone()));
            }
        }
        for (instance, check) in &registration.checks {
            self.set_check(instance.as_deref(), check.clone(), registration.sets_results)?;
        }
        Ok(())
    }

    /// An instance that gets another service moves to another key, together with its checks.
    fn set_instance(&mut self, service: &Service) -> &mut Record {
        let key = layout::instance(&service.name, self.node, &service.id);
        let mut record = Record::default();
        for stored in self.with_instance(&service.id).take(REMOVALS_MAX) {
            self.records.insert(stored.key(), None);
            record = Record::clone(stored);
        }
        record.node = Node { name: self.node.to_owned(), ..Node::default() };
        replace(record.service.get_or_insert_default(), service.clone(), |one| &mut one.indexes);
        self.copy(key).insert(record)
    }

    fn set_check(
        &mut self,
        instance: Option<&str>,
        mut new: Check,
        sets_result: bool,
    ) -> Result<(), Error> {
        let old = self.take_check(&new.id);
        let result = match &old {
            // The probe has changed, so the old output would mislead. With an empty output, the first result of the new probe is written.
            Some(old) if !sets_result && new.probe().is_some() && old.kind != new.kind => {
                Check { output: String::new(), ..old.clone() }
            }
            Some(old) if !sets_result => old.clone(),
            _ => new.clone(),
        };
        new.set_result(result.status, &result.output, self.limits.output_bytes_max);
        new.is_expired = result.is_expired;
        new.is_suspended = result.is_suspended && new.kind == result.kind;
        let mut check = old.unwrap_or_default();
        replace(&mut check, new, |one| &mut one.indexes);
        self.restarted.insert(check.id.clone());
        let missing = || format!("ServiceID {:?} does not exist", instance.unwrap_or_default());
        let owner = self.owner(instance).ok_or_else(|| Rejected.because(missing()))?;
        owner.checks.push(check);
        owner.checks.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(())
    }

    fn heartbeat(&mut self, id: &str, status: Status, output: &str) -> Result<(), Error> {
        let node = self.node;
        // Clients register again if the text ends like this.
        let no_ttl = || {
            Rejected.because(format!("on node {node} (?node= selects another), CheckID {id:?} does not have associated TTL"))
        };
        let bytes_max = self.state.output_bytes_max();
        let stored = self.with_check(id).next().ok_or_else(no_ttl)?;
        let mut checks = self.copy(stored.key()).iter_mut().flat_map(|record| &mut record.checks);
        let check = checks.find(|check| check.id == id && matches!(check.kind, CheckKind::Ttl(_)));
        check.ok_or_else(no_ttl)?.set_result(status, output, bytes_max);
        self.restarted.insert(id.to_owned());
        Ok(())
    }

    fn maintenance(&mut self, instance: Option<&str>, reason: Option<&str>) -> Result<(), Error> {
        self.require_node()?;
        // Clients recognize a maintenance by these ids.
        let (id, name) = match instance {
            Some(instance) => {
                (format!("_service_maintenance:{instance}"), "Service Maintenance Mode")
            }
            None => ("_node_maintenance".to_owned(), "Node Maintenance Mode"),
        };
        let missing =
            || format!("No service registered with ID {:?}", instance.unwrap_or_default());
        let owner = self.owner(instance).ok_or_else(|| NotFound.because(missing()))?;
        match reason {
            None => owner.checks.retain(|check| check.id != id),
            Some(_) if owner.check(&id).is_some() => {}
            Some(reason) => {
                let notes =
                    if reason.is_empty() { "No reason was given." } else { reason }.to_owned();
                let kind = CheckKind::Maintenance;
                let check = Check { id, name: name.to_owned(), notes, kind, ..Check::default() };
                self.set_check(instance, check, true)?;
            }
        }
        Ok(())
    }

    /// Each check whose TTL is running needs a heartbeat with this TTL, and no other check may have one.
    fn plan_heartbeats(&mut self, key: &Bytes, new: Option<&Record>) {
        let old = self.state.directory().record(key).map(|record| &**record);
        let ttl_in = |record: Option<&Record>, id| record?.check(id)?.running_ttl();
        let checks = old.into_iter().chain(new).flat_map(|record| &record.checks);
        for id in checks.map(|check| check.id.as_str()).collect::<BTreeSet<_>>() {
            let is_changed = ttl_in(old, id) != ttl_in(new, id);
            let mut lease = self.state.heartbeat_lease(key, id);
            if is_changed {
                self.plan.obsolete_leases.extend(lease.take());
            }
            let key = layout::heartbeat(key, id);
            match ttl_in(new, id) {
                Some(ttl) if is_changed || self.restarted.contains(id) => {
                    self.plan.heartbeats.push(Heartbeat { key, ttl, lease });
                }
                None if is_changed && new.is_some() => {
                    self.plan.txn.success.push(ops::delete(Span::key(key)));
                }
                _ => {}
            }
        }
    }

    /// A full keyspace only refuses registrations that add something, so that its instances can still report and restart.
    fn plan_record(
        &mut self,
        key: Bytes,
        new: Option<Record>,
        is_registration: bool,
    ) -> Result<(), Error> {
        let old = self.state.directory().record(&key);
        // A registration may replace an invalid value, whose revision the state does not know.
        if !self.state.invalid().contains_key(&key) {
            self.plan
                .txn
                .compare
                .push(ops::unchanged(key.clone(), old.and_then(|old| old.revision)));
        }
        match (old, new) {
            (Some(old), Some(new)) if **old == new => self.plan.unchanged.push(key),
            (None, None) => self.plan.unchanged.push(key),
            (Some(old), None) => self.plan.txn.success.extend(old.delete()),
            (old, Some(mut new)) => {
                new.bytes = to_json(&new).len();
                let adds_check = old.is_none_or(|old| new.checks.len() > old.checks.len());
                if is_registration || adds_check {
                    new.check_limits(0, self.limits)?;
                }
                if old.is_none_or(|old| is_registration && new.bytes > to_json(&**old).len()) {
                    self.state.check_space()?;
                }
                self.plan.txn.success.push(new.put());
            }
        }
        Ok(())
    }
}

/// Whether this is a node that has had a record only for the sake of its checks, and has none left.
fn is_implied(record: &Record) -> bool {
    record.service.is_none()
        && record.checks.is_empty()
        && record.node == Node::implied(&record.node.name)
}
