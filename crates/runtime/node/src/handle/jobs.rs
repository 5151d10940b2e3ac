//! Begins jobs, and waits for their ends. A job continues if its caller goes away.

use bytes::Bytes;
use catalog::{Catalog as _, Job, JobState, KeyspaceChange, KeyspaceId, Load, Owner, Placed, Work};
use keyspace::{Caller, Command, Error, Origin, Request, Response};
use node_core::LoadError;
use node_core::{NodeInput, ShardId};

use super::Handle;
use crate::runtime::{Reply, guard};

/// The chunks of an [exported](mvcc::View::export) state.
pub type Chunks = Box<dyn Iterator<Item = Result<Bytes, Error>> + Send>;

/// Who may use a new keyspace.
pub enum Access {
    /// The keyspace keeps the users of its data. If authentication is disabled there, it serves all clients.
    Unchanged,
    /// Like `Unchanged`, but the job refuses data in which authentication is disabled.
    Protected,
    /// Authentication is enabled, and the user `root` has the password with this hash.
    Root(String),
}

impl From<Access> for Load {
    fn from(access: Access) -> Self {
        match access {
            Access::Root(root_hash) => Self { root_hash, ..Self::default() },
            other => Self { is_protected: matches!(other, Access::Protected), ..Self::default() },
        }
    }
}

impl Handle {
    /// Makes a change of the catalog that begins a job or an epoch, and returns its number.
    ///
    /// # Errors
    /// Those of the change, and of [`Handle::execute`].
    pub async fn begin_job(
        &self,
        caller: Caller,
        change: impl Into<Request>,
    ) -> Result<u64, Error> {
        match self.catalog().submit(Command::new(caller, change.into())).await? {
            Response::Created(id) => Ok(id),
            _ => Err(Error::NotCapable),
        }
    }

    /// Waits until a job has ended, and returns its record.
    ///
    /// # Errors
    /// [`Error::JobNotFound`] if the catalog has forgotten it, [`Error::Unsafe`] if it is paused, or [`Error::Stopped`].
    pub async fn job_end(&self, id: u64) -> Result<Job, Error> {
        let ended = self.wait_for_catalog(|catalog| match catalog.job(id)? {
            None if id <= catalog.counts()?.last_job => Err(Error::JobNotFound),
            Some(job) if job.state() == JobState::Running => job.check_unpaused().map(|()| None),
            found => Ok(found),
        });
        ended.await
    }

    /// Creates a keyspace with a first user, or with a copy of the `source`. Returns when clients can use it.
    ///
    /// # Errors
    /// Those of [`Handle::change_keyspace`], or why the job has failed. It has deleted the keyspace then.
    pub async fn load_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
        source: Option<KeyspaceId>,
        access: Access,
    ) -> Result<Placed, LoadError> {
        let load = Load { source: source.map_or(0, |source| source.0), ..access.into() };
        self.loaded(self.begin_load(caller, change, load).await?).await
    }

    /// Like [`Handle::load_keyspace`], with the chunks of an [exported](mvcc::View::export) state. This node writes them, on a
    /// thread that the iterator may block.
    ///
    /// # Errors
    /// See [`Handle::load_keyspace`].
    pub async fn restore_keyspace(
        &self,
        caller: Caller,
        change: KeyspaceChange,
        chunks: Chunks,
        access: Access,
    ) -> Result<Placed, LoadError> {
        self.loaded(self.begin_restore(caller, change, chunks, access).await?).await
    }

    /// Like [`Handle::restore_keyspace`], but returns the id of the job at once. In a split keyspace, the chunks are those of the
    /// sequencer, and the job then waits for [each data range](Handle::loader_of). For a refill, they are those of the new range.
    ///
    /// # Errors
    /// Those of [`Handle::change_keyspace`].
    pub async fn begin_restore(
        &self,
        caller: Caller,
        change: KeyspaceChange,
        chunks: Chunks,
        access: Access,
    ) -> Result<u64, Error> {
        let load = Load {
            is_streamed: true,
            node: self.member_id(),
            process: Some(self.shared.process),
            ..access.into()
        };
        // A job that follows a source would begin a new load after each crash, so a crash counts against that job and not against the load.
        let follow_job = Some(change.follow_job).filter(|&id| id != 0);
        let job = self.begin_load(caller, change, load).await?;
        self.write_range(job, Owner::Job(follow_job.unwrap_or(job)), chunks).map(|()| job)
    }

    /// Waits until a restore has written `place` ranges, and returns the node that is ready for the [next one](Handle::restore_range).
    /// Returns `None` if the job needs no more data.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn loader_of(&self, job: u64, place: u32) -> Result<Option<u64>, Error> {
        let found = self.wait_for_catalog(|catalog| {
            let running = catalog.job(job)?.filter(|job| job.state() == JobState::Running);
            Ok(match running.and_then(|job| job.work) {
                Some(Work::Load(load)) if !load.is_loaded && load.written <= place => {
                    (load.written == place && load.process.is_some()).then_some(Some(load.node))
                }
                _ => (job <= catalog.counts()?.last_job).then_some(None),
            })
        });
        found.await
    }

    /// Begins to write the range that a restore has assigned to this node. The job receives the result.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn restore_range(&self, job: u64, chunks: Chunks) -> Result<(), Error> {
        self.write_range(job, Owner::Job(job), chunks)
    }

    fn write_range(&self, job: u64, owner: Owner, mut chunks: Chunks) -> Result<(), Error> {
        let watchdog = self.shared.watchdog.clone();
        let inbox = self.inbox.of(ShardId::FIRST);
        let pacer = self.pacer();
        let write = move || {
            let loader = inbox
                .ask(Reply::Loader, |token| NodeInput::LoadBegins(job, token).into())
                .blocking_recv();
            let Ok(Some(loader)) = loader else { return };
            pacer.resume();
            let range = loader.range();
            let load = || loader.load(&mut chunks, Origin::Outside, &|| pacer.pause());
            let result = guard::caught(|| watchdog.work_for(owner, load));
            inbox.node_input(NodeInput::LoadEnded(
                range,
                result.unwrap_or_else(|panic| Err(LoadError::Invalid(panic.to_string()))),
            ));
        };
        let thread = std::thread::Builder::new().name("load".to_owned());
        thread.spawn(write).map(drop).map_err(|error| Error::Storage(error.to_string()))
    }

    /// Creates a keyspace whose data the nodes find by themselves, for example in a backup. Returns the id of the job.
    ///
    /// # Errors
    /// Those of [`Handle::change_keyspace`].
    pub async fn begin_load(
        &self,
        caller: Caller,
        change: KeyspaceChange,
        load: Load,
    ) -> Result<u64, Error> {
        self.begin_job(caller, KeyspaceChange { load: Some(load), ..change }).await
    }

    /// Waits until clients can use the keyspace of a job.
    ///
    /// # Errors
    /// Why the job has failed.
    pub async fn loaded(&self, job: u64) -> Result<Placed, LoadError> {
        let job = self.job_end(job).await?;
        if job.state() == JobState::Done {
            return Ok(self.created(&job.keyspace).await?.ok_or(Error::KeyspaceNotFound)?);
        }
        // The text identifies an error, as it does for clients.
        let known = Error::TABLE.iter().find(|known| known.to_string() == job.status).cloned();
        Err(match job.status.strip_prefix(&LoadError::Invalid(String::new()).to_string()) {
            Some(reason) => LoadError::Invalid(reason.to_owned()),
            None if job.status.starts_with(catalog::OverQuota::TEXT) => {
                Error::Unsafe(job.status).into()
            }
            None => known.unwrap_or(Error::Storage(job.status)).into(),
        })
    }
}
