//! The [`Gate`]s of one frontend thread: one for each keyspace that follows a source.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;

use catalog::{Catalog as _, FollowJob, JobState, KeyspaceId};
use keyspace::Error;
use migration::source::CallError;
use migration::{Gate, Observer, Position, Stage};
use mvcc::View;
use node::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::budget::Tenant;
use crate::failure::Failure;
use crate::keyspace::Keyspace;
use crate::read_index::linearizable_view;

pub(crate) type SourceGate = Gate<JobObserver>;

/// Watches the catalog record of one follow job, on behalf of all calls of a thread.
pub(crate) struct JobObserver {
    catalog: Handle,
    /// The catalog's keyspace on this thread. Reading through it lets concurrent calls share a read index.
    system: Rc<Keyspace>,
    job: u64,
    pub(super) tenant: Arc<Tenant>,
    /// The id of the keyspace, if a deleted one had its name.
    pub(crate) reused_name_of: Option<KeyspaceId>,
    /// `None` if the keyspace was given up.
    position: watch::Receiver<Option<Position>>,
    task: AbortHandle,
}

impl Drop for JobObserver {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl migration::Clock for JobObserver {
    fn now(&self) -> std::time::Duration {
        self.catalog.now()
    }

    async fn sleep(&self, time: std::time::Duration) {
        tokio::time::sleep(time).await;
    }
}

fn position_of(catalog: &View, job: u64) -> Result<Option<Position>, Error> {
    let Some(job) = catalog.job(job)? else { return Ok(None) };
    let position = job.follow().map(|follow| follow.record.position);
    Ok(position
        .filter(|position| job.state() == JobState::Running || position.stage() == Stage::Retiring))
}

impl JobObserver {
    /// Whether the first copy has caught up, so that the keyspace has clients.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.position.borrow().is_some_and(|position| position.stage() > Stage::Copying)
    }

    fn start(
        system: &Rc<Keyspace>,
        job: u64,
        follow: &FollowJob,
        name: &str,
        reuses_name: bool,
    ) -> Self {
        let (sender, position) = watch::channel(Some(follow.record.position));
        let catalog = system.node.clone();
        let task = tokio::task::spawn_local(async move {
            let publish = |view: &View| {
                let new = position_of(view, job)?;
                sender.send_if_modified(|old| std::mem::replace(old, new) != new);
                Ok(new.is_none_or(|new| new.stage() == Stage::Retiring).then_some(()))
            };
            let _waiters_notice_the_end = catalog.wait_for_catalog(publish).await;
        });
        Self {
            catalog: system.node.clone(),
            system: Rc::clone(system),
            job,
            tenant: system.tenant.budget.tenant(name),
            reused_name_of: reuses_name.then_some(KeyspaceId(follow.keyspace)),
            position,
            task: task.abort_handle(),
        }
    }
}

impl Observer for JobObserver {
    async fn confirm(&self) -> Result<Position, CallError> {
        // Skip the read of the catalog, because this stage is final. A stream of keep-alives keeps using its gate even after the cutover.
        if let Some(last) = self.position.borrow().filter(|last| last.stage() == Stage::Retiring) {
            return Ok(last);
        }
        let began = self.catalog.now();
        let view = loop {
            let failure = match linearizable_view(&self.system).await {
                Ok(view) => break view,
                Err(failure) => failure,
            };
            let error = Error::LeaderChanged;
            let waited = self.catalog.now() - began;
            match node::routing::retry_after(&error, waited, self.catalog.election_timeout()) {
                Some(pause) if failure.is(error) => tokio::time::sleep(pause).await,
                _ => {
                    let Failure { code, message, .. } = failure;
                    return Err(CallError::Status {
                        code,
                        message: message.into(),
                        is_without_effect: true,
                    });
                }
            }
        };
        Ok(position_of(&view, self.job)?.ok_or(Error::KeyspaceNotFound)?)
    }

    async fn wait(&self, test: impl Fn(Position) -> bool) -> Result<Position, CallError> {
        let mut position = self.position.clone();
        let found =
            *position.wait_for(|now| now.is_none_or(&test)).await.map_err(|_| Error::Stopped)?;
        Ok(found.ok_or(Error::KeyspaceNotFound)?)
    }
}

/// See the [module](self).
#[derive(Default)]
pub(crate) struct Gates {
    /// The version of the catalog from which the gates were built.
    version: Cell<u64>,
    by_keyspace: RefCell<HashMap<String, Rc<SourceGate>>>,
}

impl Gates {
    /// The gate of a keyspace, if this node's catalog shows that it follows a source. Every call asks, so this must be fast.
    pub(crate) fn get(
        &self,
        system: &Rc<Keyspace>,
        name: &str,
    ) -> Result<Option<Rc<SourceGate>>, Error> {
        if self.version.get() < system.node.catalog_version() {
            self.refresh(system)?;
        }
        Ok(self.by_keyspace.borrow().get(name).cloned())
    }

    /// Rebuilds the gates from the newest view of the catalog, which can be ahead of the catalog's published version.
    pub(crate) fn refresh(&self, system: &Rc<Keyspace>) -> Result<(), Error> {
        let view = system.node.view();
        let version = view.applied().index;
        if self.version.get() == version {
            return Ok(());
        }
        let jobs = if view.counts()?.running_jobs == 0 { Vec::new() } else { view.running_jobs()? };
        let mut current = HashMap::new();
        for job in jobs {
            let Some(follow) = job.follow().filter(|one| one.record.stage() != Stage::Retiring)
            else {
                continue;
            };
            let known = self.by_keyspace.borrow().get(&job.keyspace).cloned();
            let gate = match known
                .filter(|gate| gate.observer.job == job.id && gate.fits(&follow.record))
            {
                Some(gate) => gate,
                None => {
                    let observer = JobObserver::start(
                        system,
                        job.id,
                        follow,
                        &job.keyspace,
                        view.was_used(&job.keyspace)?,
                    );
                    let seed = system.node.member_id().to_le_bytes()[0].into();
                    Rc::new(Gate::new(
                        observer,
                        system.config.source_dialer()?,
                        follow.record.clone(),
                        seed,
                    ))
                }
            };
            let settings = view.keyspace(KeyspaceId(follow.keyspace))?.unwrap_or_default().settings;
            gate.observer.tenant.source_rate.set_limit(settings.rate_limit());
            gate.observer.tenant.unchecked_source_rate.set_limit(settings.rate_limit());
            current.insert(job.keyspace, gate);
        }
        self.by_keyspace.replace(current);
        self.version.set(version);
        Ok(())
    }
}
