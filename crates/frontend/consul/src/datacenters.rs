//! The keyspaces that are open on this node.
//!
//! DNS and checks have no request that could open a keyspace. So those with a setting for them are always open, as is the one for
//! requests that select none. A request opens any other, which stays open while it has readers, sessions or timers.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use catalog::{Catalog as _, Keyspace, KeyspaceId};
use discovery::records::Status;
use discovery::{Error, ErrorKind};
use node::{Problem, ProblemKind};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::caller::no_path;
use crate::datacenter::Datacenter;
use crate::pace::Pace;
use crate::{Consul, metrics};

/// How often the node compares the open keyspaces with the catalog and with its memory.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How often the node counts the instances for its metrics.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The time without a request after which a keyspace may be closed.
const IDLE_MAX: Duration = Duration::from_secs(900);

/// The problems that a node reports. Each tenant can cause some.
const PROBLEMS_MAX: usize = 16;

struct Open {
    datacenter: Rc<Datacenter>,
    task: AbortHandle,
    used: Instant,
}

impl Open {
    fn is_idle(&self) -> bool {
        let has_timers =
            || self.datacenter.last_known().is_some_and(|one| one.state().has_timers());
        self.used.elapsed() > IDLE_MAX && self.datacenter.waiters.get() == 0 && !has_timers()
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.task.abort();
        self.datacenter.evict(&no_path("the keyspace was deleted, replaced or paused"));
    }
}

#[derive(Default)]
pub(crate) struct Datacenters {
    open: RefCell<BTreeMap<String, Open>>,
    always_open: RefCell<BTreeSet<String>>,
    /// The version of the catalog that `open` and `always_open` reflect.
    version: Cell<Option<u64>>,
}

/// The record of a keyspace that can have services.
pub(crate) fn keyspace_named(consul: &Consul, name: &str) -> Result<Keyspace, Error> {
    let found = consul.node().view().keyspace_named(name);
    match found.map_err(|error| ErrorKind::Unavailable.because(error.to_string()))? {
        Some(keyspace) if keyspace.follow_job != 0 => {
            Err(no_path(&format!("keyspace {name} follows another store: promote it first")))
        }
        Some(keyspace) if keyspace.id() != KeyspaceId::SYSTEM => Ok(keyspace),
        _ => Err(no_path(&format!("keyspace {name} does not exist"))),
    }
}

impl Datacenters {
    /// A keyspace, if it is open.
    pub(crate) fn get(&self, name: &str) -> Option<Rc<Datacenter>> {
        Some(Rc::clone(&self.open.borrow().get(name)?.datacenter))
    }

    /// A keyspace, if an administrator has published it in DNS.
    pub(crate) fn published(&self, name: &str) -> Option<Rc<Datacenter>> {
        self.get(name).filter(|datacenter| datacenter.settings().publish_dns())
    }

    /// Applies a change of the settings at once, and not only after [`CHECK_INTERVAL`].
    pub(crate) fn refresh_settings(&self, consul: &Consul, datacenter: &Datacenter) {
        if self.version.get() != Some(consul.node().catalog_version()) {
            update(consul, datacenter);
        }
    }

    /// Returns a keyspace, and opens it if necessary.
    pub(crate) fn open(&self, consul: &Rc<Consul>, name: &str) -> Result<Rc<Datacenter>, Error> {
        let mut all = self.open.borrow_mut();
        // The users of a new keyspace must never see the mirror of a deleted one with its name.
        if self.version.get() != Some(consul.node().catalog_version())
            && all.get(name).is_some_and(|open| !update(consul, &open.datacenter))
        {
            all.remove(name);
        }
        if let Some(open) = all.get_mut(name) {
            open.used = Instant::now();
            return Ok(Rc::clone(&open.datacenter));
        }
        let datacenter = Rc::new(Datacenter::new(keyspace_named(consul, name)?));
        let task =
            tokio::task::spawn_local(Rc::clone(&datacenter).run(Rc::clone(consul))).abort_handle();
        all.insert(
            name.to_owned(),
            Open { datacenter: Rc::clone(&datacenter), task, used: Instant::now() },
        );
        Ok(datacenter)
    }

    pub(crate) fn all(&self) -> Vec<Rc<Datacenter>> {
        self.open.borrow().values().map(|open| Rc::clone(&open.datacenter)).collect()
    }

    /// Opens and closes keyspaces, and reports on them, for ever.
    pub(crate) async fn maintain(consul: Rc<Consul>) {
        tokio::task::spawn_local(count_instances(Rc::clone(&consul)));
        let own = &consul.datacenters;
        let mut reported = Vec::new();
        loop {
            own.handle_catalog(&consul);
            own.open
                .borrow_mut()
                .retain(|name, open| own.always_open.borrow().contains(name) || !open.is_idle());
            own.limit_memory(&consul);
            let node = consul.node().label();
            let mut problems: Vec<_> =
                own.all().iter().flat_map(|one| one.problems(&node)).take(PROBLEMS_MAX).collect();
            problems.extend(missing_keyspace(&consul, &node));
            if problems != reported {
                consul.node().set_problems(ProblemKind::Discovery, problems.clone());
                reported = problems;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn handle_catalog(&self, consul: &Rc<Consul>) {
        let version = Some(consul.node().catalog_version());
        if self.version.replace(version) == version {
            return;
        }
        // A task only ends by a panic, whose report changes the catalog.
        self.open
            .borrow_mut()
            .retain(|_, open| !open.task.is_finished() && update(consul, &open.datacenter));
        let listed = consul.node().view().keyspaces_with_discovery().unwrap_or_default();
        let names = listed.into_iter().map(|one| one.name).chain([consul.config.keyspace.clone()]);
        self.always_open.replace(names.filter(|name| self.open(consul, name).is_ok()).collect());
    }

    /// The largest keyspaces lose their mirrors, so that they cannot displace a modest one.
    fn limit_memory(&self, consul: &Consul) {
        let max = consul.config.limits.all_states_bytes_max;
        let mut all = self.all();
        let mut bytes: usize = all.iter().map(|one| one.bytes()).sum();
        metrics::set(&consul.metrics.keyspaces, all.len());
        metrics::set(&consul.metrics.state_bytes, bytes);
        all.sort_by_cached_key(|one| one.bytes());
        while bytes > max
            && let Some(largest) = all.pop()
        {
            bytes -= largest.bytes();
            let what =
                "this keyspace has the most services, and the memory for those of all keyspaces";
            largest.evict(&Error::over_limit(what, "all_states_bytes_max", max).exhausted());
        }
    }
}

/// DNS gives no reason for a missing name, so only the status can show a mistake in `--consul-keyspace`.
fn missing_keyspace(consul: &Consul, node: &str) -> Option<Problem> {
    let name = &consul.config.keyspace;
    let may_arrive = consul.node().awaits_restore();
    if name == catalog::DEFAULT_KEYSPACE || may_arrive || consul.datacenters.get(name).is_some() {
        return None;
    }
    let text = format!(
        "node {node} cannot serve its --consul-keyspace: {}",
        keyspace_named(consul, name).err()?
    );
    Some(Problem::new(
        ProblemKind::Discovery,
        node,
        text,
        "create the keyspace, or correct the option",
    ))
}

/// Copies the settings from the catalog. Returns false if the keyspace was deleted, paused or released.
fn update(consul: &Consul, datacenter: &Datacenter) -> bool {
    match keyspace_named(consul, &datacenter.name) {
        Ok(keyspace)
            if keyspace.id() == datacenter.id
                && keyspace.mirror_pause().is_some() == datacenter.is_paused =>
        {
            datacenter.set_settings(keyspace.settings);
            true
        }
        _ => false,
    }
}

async fn count_instances(consul: Rc<Consul>) {
    let pace = Pace::default();
    loop {
        let mut instances = [0; Status::ALL.len()];
        let mut sessions = 0;
        let mut invalid_keys = 0;
        for mirror in consul.datacenters.all().iter().filter_map(|one| one.last_known()) {
            let count = || {
                let state = mirror.state();
                sessions += state.sessions().len();
                invalid_keys += state.invalid().len();
                for instance in state.directory().instances(None) {
                    instances[instance.status() as usize] += 1;
                }
            };
            pace.run(count).await;
        }
        metrics::set(&consul.metrics.sessions, sessions);
        metrics::set(&consul.metrics.invalid_keys, invalid_keys);
        for status in Status::ALL {
            metrics::set(&consul.metrics.instances(status), instances[status as usize]);
        }
        tokio::time::sleep(COUNT_INTERVAL).await;
    }
}
