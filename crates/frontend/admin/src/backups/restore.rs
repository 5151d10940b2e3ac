//! `BackupRestore`: begins a job for each keyspace, and waits for it.
//!
//! The call stores no state of its own. The *origin* of a restored keyspace identifies its state in the backup, so a retried call
//! recognizes what is already restored. [`catalog::restore`] decides what happens to an existing keyspace.
//!
//! Permissions are only checked at the start of the call and of each job. So the call continues even if the restore of `default` replaces
//! the administrators.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use api::audit::short;
use api::{Context, Dispatcher, Failure, with_name};
use backup::{BackupError, Resolved, Role, StoreUrl};
use catalog::restore::{self, Action, Condition, Existing, History, Obstacle, Source};
use catalog::{
    BackupSource, Catalog as _, DEFAULT_KEYSPACE, Keyspace, KeyspaceChange, KeyspacePhase, Load,
    RangeDescriptor, Work,
};
use cluster_version::ClusterVersion;
use keyspace::timelines::Fork;
use keyspace::{Caller, Error};
use node::{Handle, LoadError};
use proto::quorate::v1::{self as pb, backup_event::Kind, backup_selection::Moment};
use tokio::task::JoinSet;

use super::{audited_selection, current_target, open};
use crate::archives::{Events, OpenArchive, check_time, read_state, refusal, restored};
use crate::follow::sources::{is_former, restored_record};
use crate::keyspaces::{administer, complete_boundaries, find, settings};

/// The number of keyspaces that one call restores at a time. The job of a small one mostly waits for its replicas.
const KEYSPACES_AT_ONCE: usize = 32;

/// How often the call looks at the progress of a job.
const JOB_POLL: Duration = Duration::from_secs(1);

/// A forged index may have a later time, which cannot be formatted (B8).
const YEAR_10000_MS: u64 = 253_402_300_800_000;

/// The state of one `BackupRestore` call.
struct Restore {
    context: Rc<Context>,
    handle: Handle,
    caller: Caller,
    request: pb::BackupRestoreRequest,
    selection: pb::BackupSelection,
    events: Events,
}

/// What a restore of all keyspaces has done with one of them.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Restored,
    /// It did not exist at the time of the restore.
    LeftOut,
    Failed,
}

/// The restore of one keyspace, after this call or an earlier one has begun it.
struct Begun {
    /// `None` if the job had ended before this call.
    job: Option<u64>,
    result: pb::BackupRestored,
    /// The store that has the state.
    url: StoreUrl,
    /// Whether the cluster has had a target in that store before.
    was_target: bool,
}

impl Begun {
    fn new(handle: &Handle, result: pb::BackupRestored, url: &str) -> Result<Self, Failure> {
        let url = StoreUrl::new(url);
        let targets = catalog::Backups::of(&handle.view())?.targets;
        let was_target =
            targets.values().any(|one| url.is_same_store(&StoreUrl::new(&one.location.url)));
        Ok(Self { job: None, result, url, was_target })
    }
}

pub(super) async fn run(
    context: &Rc<Context>,
    mut request: pb::BackupRestoreRequest,
    events: Events,
) -> Result<(), Failure> {
    let selection = request.selection.take().unwrap_or_default();
    let mut arguments = audited_selection(&selection);
    arguments["new_name"] = request.new_name.as_deref().map(short).into();
    arguments["except"] = short(&request.except.join(",")).into();
    arguments["bump_revision"] = request.bump_revision.into();
    arguments["drop_constraints"] = request.drop_constraints.into();
    arguments["reuse_name"] = request.reuse_name.into();
    arguments["anonymous"] = request.anonymous.into();
    arguments["replace_default"] = request.replace_default.into();
    arguments["allow_different_times"] = request.allow_different_times.into();
    arguments["accept_privileges"] = request.accept_privileges.into();
    let (handle, caller) = administer(context, Some(arguments)).await?;
    let open = open(context, &selection).await?;
    let restore = Rc::new(Restore {
        context: Rc::clone(context),
        handle,
        caller,
        request,
        selection,
        events,
    });
    let Some(name) = &restore.selection.keyspace else { return restore.all(open).await };
    let begun = restore.begin(&open, name).await?;
    // Release the slot for archives, because waiting for the job does not need it.
    drop(open);
    restore.finish(begun).await
}

impl Restore {
    fn is_of_all(&self) -> bool {
        self.selection.keyspace.is_none()
    }

    /// Describes the new timeline of a restored keyspace. The node that loads the keyspace adds the time.
    fn fork(&self, resolved: &Resolved) -> Fork {
        Fork {
            first_timeline: Some(resolved.description.keyspace.origin),
            known_revision: resolved.highest_revision,
            bump: self.request.bump_revision,
            is_of_backup: true,
            ..Fork::default()
        }
    }

    /// Like [`Restore::fork`], with a bump and a warning if the clock cannot give the next revision.
    async fn fork_now(&self, name: &str, resolved: &Resolved, role: Role) -> Fork {
        let mut fork = self.fork(resolved);
        let time_ms = api::monitor::unix_time().as_millis().try_into().unwrap_or(0);
        if role != Role::Following
            && let Some(bump) = fork.bump_ahead_of_clock(time_ms)
        {
            fork.bump = Some(bump);
            self.warn(format!(
                "the revisions of {name} are ahead of the clock. If a recovery or a promotion has continued the same data, its revisions may \
                 be higher: restart the clients that have used it"
            ))
            .await;
        }
        fork
    }

    /// Returns the role of the restored keyspace.
    ///
    /// L5: A keyspace that is restored under its own name keeps its role, because its primary may still run. If the operator picks an
    /// earlier moment of one keyspace, the goal is that data, so the keyspace becomes a primary.
    fn role(&self, name: &str, resolved: &Resolved) -> Role {
        let returns = name == resolved.point.keyspace()
            && (self.is_of_all() || self.selection.moment.is_none());
        match resolved.role {
            // The catalog has recorded a promotion just after the last state was read.
            Role::Following if resolved.description.follow.as_ref().is_none_or(is_former) => {
                Role::Primary
            }
            role if returns => role,
            _ => Role::Primary,
        }
    }

    /// Returns whether the privileged settings in the backup are accepted, or `None` if the operator has not decided.
    ///
    /// L6: Only an encrypted backup is trusted by default, because anyone who can write to the store can forge an unencrypted one.
    fn consent(&self, open: &OpenArchive) -> Option<bool> {
        self.request
            .accept_privileges
            .or((!open.store.location().key_file.is_empty()).then_some(true))
    }

    /// Replaces the settings from the backup in `change` by those that the restored keyspace may have. Privileges need the operator's
    /// consent.
    fn grant(
        &self,
        open: &OpenArchive,
        old_name: &str,
        change: &mut KeyspaceChange,
    ) -> Result<(), Failure> {
        let mut proposed = catalog::Inheritance::of(change.settings.clone());
        if change.name != old_name {
            proposed = proposed.renamed();
        }
        let catalog = self.handle.view();
        let original = catalog.keyspace_named(old_name)?.map(|found| found.settings);
        let quota_bytes =
            catalog.settings()?.default_quota(self.handle.status().smallest_disk_bytes);
        change.settings =
            proposed.restored(self.consent(open), original, quota_bytes).map_err(refusal)?;
        // Give the keyspace the default quota. Otherwise it would get one that fits its data, however large a forged backup is.
        if self.consent(open) != Some(true) && change.name != catalog::DEFAULT_KEYSPACE {
            change.settings.quota_bytes.get_or_insert(quota_bytes);
        }
        Ok(())
    }

    /// Returns the record with which a restored keyspace follows its source again. This needs the operator's consent, because a source
    /// makes the nodes read local files and send their contents.
    fn followed(
        &self,
        open: &OpenArchive,
        resolved: &Resolved,
    ) -> Result<Box<migration::Follow>, Failure> {
        let described = resolved.description.follow.clone().unwrap_or_default();
        let mut record = restored_record(described, resolved.point.revision)?;
        record.behind_since_s = Some(resolved.time_ms / 1000);
        if self.consent(open) == Some(true) {
            return Ok(record);
        }
        let pb::Source { ca_file, cert_file, key_file, password_file, .. } = &record.source;
        let mut files = vec![ca_file, cert_file, key_file, password_file];
        files.retain(|file| !file.is_empty());
        Err(refusal(format!(
            "keyspace {} has followed {:?}, with the files {files:?}. Let it do so again with --accept-privileges, or restore its data with --as NEW",
            resolved.point.keyspace(),
            record.shown_source()
        )))
    }

    /// Returns the record with which a keyspace that is restored under its own name watches its former source again (L5). Without the
    /// operator's consent it names no source, and is a problem until the operator ends it.
    async fn watched(
        &self,
        open: &OpenArchive,
        name: &str,
        resolved: &Resolved,
    ) -> Result<Option<Box<migration::Follow>>, Failure> {
        if name != resolved.point.keyspace() {
            return Ok(None);
        }
        let Some(described) = resolved.description.follow.clone().filter(is_former) else {
            return Ok(None);
        };
        let mut record = restored_record(described, resolved.point.revision)?;
        record.position.set_stage(migration::Stage::Retiring);
        // The leader of the catalog may have the first release, and would make the keyspace follow that source.
        let can_watch = self.handle.view().version_record()?.active() >= ClusterVersion::SECOND;
        if !can_watch || self.consent(open) != Some(true) {
            let source = record.shown_source();
            self.warn(format!("{name} has taken over from {source:?}, and no longer checks that source: make sure that it stays away")).await;
            record.source = pb::Source::default();
        }
        Ok(can_watch.then_some(record))
    }

    /// Whether the restored state must have authentication. The restore of a whole cluster accepts keyspaces without it, except `default`,
    /// so that no restore removes the administrators by accident.
    fn is_protected(&self, name: &str) -> Result<bool, Failure> {
        let may_be_open = self.request.anonymous || (self.is_of_all() && name != DEFAULT_KEYSPACE);
        Ok(!may_be_open && self.context.keyspace.is_auth_enabled()?)
    }

    async fn warn(&self, text: String) {
        self.events.send(Kind::Warning(text)).await;
    }

    /// Whether the operator must name a time, because several of the keyspaces have commit-wait.
    ///
    /// B9: The backups of a lost cluster end at different times. Only the operator can choose between the last writes and a consistent cut.
    fn needs_common_time(&self, open: &OpenArchive) -> bool {
        let mut names = open.archive.with_commit_wait();
        for name in &self.request.except {
            names.remove(name.as_str());
        }
        names.len() > 1 && !self.request.allow_different_times
    }

    /// Checks a request for all keyspaces, and returns its time.
    fn common_time(&self, open: &OpenArchive) -> Result<Option<u64>, Failure> {
        if let Some(name) = self.request.except.iter().find(|&name| !open.keyspaces.contains(name))
        {
            return Err(refusal(format!("--except: the backup has no keyspace {}", short(name))));
        }
        let is_for_one = self.request.new_name.is_some() || self.selection.chain.is_some();
        match self.selection.moment {
            Some(Moment::TimeMs(time_ms)) if time_ms > open.archive.complete_ms() => Err(refusal(
                format!("the backup is not complete up to this time. {}", choices(open)),
            )),
            Some(Moment::TimeMs(time_ms)) if time_ms < open.archive.expired_ms() => Err(refusal(
                "some keyspaces of this time have expired: choose a later one, or restore those in `quorate backup list` by their names",
            )),
            Some(Moment::TimeMs(time_ms)) if !is_for_one => Ok(Some(time_ms)),
            None if !is_for_one && self.needs_common_time(open) => Err(refusal(format!(
                "several keyspaces have commit-wait, and their newest states may not fit together. {}",
                choices(open)
            ))),
            None if !is_for_one => Ok(None),
            _ => Err(refusal("a revision, a chain or a new name needs one keyspace")),
        }
    }

    async fn all(self: &Rc<Self>, open: OpenArchive) -> Result<(), Failure> {
        self.events.send(Kind::Archive(open.describe())).await;
        let time_ms = self.common_time(&open)?;
        if let others @ 1.. = open.archive.other_keyspaces() {
            self.warn(format!("this archive lacks {others} of the cluster's keyspaces, which had their own target or no backup")).await;
        }
        let mut names = (*open.keyspaces).clone();
        for name in &self.request.except {
            names.remove(name);
        }
        // Restore `default` last, because the caller may no longer be an administrator afterwards.
        let last = names.take(DEFAULT_KEYSPACE);
        let mut results = Vec::new();
        for group in [Vec::from_iter(names), Vec::from_iter(last)] {
            let mut running = JoinSet::new();
            for name in group {
                if running.len() == KEYSPACES_AT_ONCE {
                    results.extend(running.join_next().await);
                    self.events.progress(|| {
                        format!("{} of {} keyspaces", results.len(), open.keyspaces.len())
                    });
                }
                running.spawn_local(Rc::clone(self).one_of_all(open.clone(), name, time_ms));
            }
            while let Some(result) = running.join_next().await {
                results.push(result);
            }
        }
        let outcomes: Result<Vec<Outcome>, _> = results.into_iter().collect();
        let outcomes = outcomes.map_err(|error| Failure::internal(error.to_string()))?;
        if outcomes.iter().all(|&outcome| outcome == Outcome::LeftOut) {
            return Err(refusal(
                "the backup has no keyspace at this time: see `quorate backup list`",
            ));
        }
        if !outcomes.contains(&Outcome::Failed) {
            crate::setup::end_restore_wait(&self.handle).await?;
        }
        Ok(())
    }

    /// Restores one keyspace as part of a restore of all, and sends its result or failure as an event.
    async fn one_of_all(
        self: Rc<Self>,
        open: OpenArchive,
        name: String,
        time_ms: Option<u64>,
    ) -> Outcome {
        let archive = Arc::clone(&open.archive);
        let keyspace = name.clone();
        let result = match open
            .store
            .run(async move |io| archive.has_existed(&io, &keyspace, time_ms).await)
            .await
        {
            Ok(false) => {
                self.warn(format!(
                    "{name} is left out: at this moment it did not exist, or was backed up elsewhere or not at all"
                ))
                .await;
                return Outcome::LeftOut;
            }
            Ok(true) => async { self.finish(self.begin(&open, &name).await?).await }.await,
            Err(failure) => Err(failure),
        };
        let Err(failure) = result else { return Outcome::Restored };
        self.events.fail(&name, failure).await;
        Outcome::Failed
    }

    async fn begin(&self, open: &OpenArchive, old_name: &str) -> Result<Begun, Failure> {
        let name = self.request.new_name.as_deref().unwrap_or(old_name);
        catalog::check_keyspace_name(name)?;
        let resolved = open.resolve(old_name, &self.selection).await?;
        let location = open.store.location().clone();
        let mut begun = Begun::new(&self.handle, restored(name, &resolved), &location.url)?;
        let mut change = self.change(name, &resolved)?;
        let role = self.role(name, &resolved);
        // `--accept-privileges` accepts both the settings and the source. So if both need it, the error must show both.
        let granted = self.grant(open, old_name, &mut change);
        if role == Role::Following {
            change.follow =
                Some(self.followed(open, &resolved).map_err(|failure| match &granted {
                    Ok(()) => failure,
                    Err(other) => Failure {
                        message: format!("{}\n{}", failure.message, other.message).into(),
                        ..failure
                    },
                })?);
        } else {
            check_time(&resolved, &self.selection)?;
            change.follow = self.watched(open, name, &resolved).await?;
        }
        granted?;

        let found = self.handle.view().keyspace_named(name)?;
        let history = match &found {
            Some(found) if found.origin == change.origin => History::Restored,
            _ => History::Other,
        };
        match (self.action(name, found.as_ref(), history)?, found) {
            (Action::Create, _) | (_, None) => {}
            (Action::AwaitJob, Some(found)) => return self.attach(&found, &resolved, begun),
            (Action::Keep, _) => {
                begun.result.was_present = true;
                return Ok(begun);
            }
            (Action::Replace | Action::ReplaceIfUnused, Some(found)) => {
                self.check_may_replace(&found).await?;
                self.check_state(open, &resolved).await?;
                // Check again, because reading the state may have taken long, and a client may have written meanwhile.
                self.check_may_replace(&found).await?;
                change.replaces = found.ranges().next().map_or(0, |range| range.0);
            }
            (Action::Refuse(Obstacle::Lost), _) => {
                return Err(refusal(format!(
                    "keyspace {name} exists, but has lost all replicas of a range. Refill its data ranges with --lost-ranges, or delete it and add --reuse-name"
                )));
            }
            (Action::Refuse(_), _) => {
                return Err(refusal(format!(
                    "keyspace {name} exists. Restore beside it with --as NEW, write old keys into it with --prefix, or delete it and add --reuse-name"
                )));
            }
        }

        crate::clocks::check(&self.context, &change).await?;
        let load = Load {
            fork: Some(self.fork_now(name, &resolved, role).await),
            is_frozen: role == Role::Frozen,
            backup: Some(Box::new(BackupSource {
                location,
                point: resolved.point,
                bytes: resolved.bytes,
            })),
            is_protected: self.is_protected(name)?,
            ..Load::default()
        };
        begun.job = Some(self.begin_job(change, load).await.map_err(|error| match error {
            Error::NoSuitableNode => refusal(format!("no node passes the constraints of keyspace {name}: add one, or use --drop-constraints")),
            error => with_name(error, name),
        })?);
        if let Some(text) = about_role(name, role) {
            self.warn(text).await;
        }
        Ok(begun)
    }

    /// Builds the catalog change from the description in the backup, which is validated like the request of a client (B8).
    fn change(&self, name: &str, resolved: &Resolved) -> Result<KeyspaceChange, Failure> {
        let mut create = pb::KeyspaceCreateRequest {
            name: name.to_owned(),
            origin: resolved.point.fingerprint(),
            reuse_name: self.request.reuse_name,
            bump_revision: self.request.bump_revision,
            had_clients: true,
            ..resolved.description.keyspace.clone()
        };
        if self.request.drop_constraints {
            let of_prefixes = create.prefix_rules.iter_mut().flat_map(|one| &mut one.rules);
            for rules in of_prefixes.chain(&mut create.rules) {
                rules.constraints.clear();
                rules.leader_preferences.clear();
            }
        }
        let mut change = settings(&create)?;
        if create.rules.is_some_and(|rules| rules.replicated_on_all_members) {
            change.rules = Some(catalog::rules_like_members(&self.handle.view())?);
        }
        complete_boundaries(&mut change)?;
        Ok(change)
    }

    /// Begins the job that loads the keyspace, and returns its id. If the keyspace's port is refused, retries without a port, because a
    /// port that is taken by now must not prevent the restore of the data.
    async fn begin_job(&self, mut change: KeyspaceChange, load: Load) -> Result<u64, Error> {
        let reason =
            match self.handle.begin_load(self.caller.clone(), change.clone(), load.clone()).await {
                Err(Error::Unsafe(reason)) if change.settings.port() != 0 => reason,
                result => return result,
            };
        let name = change.name.clone();
        change.settings.port = None;
        let job = self.handle.begin_load(self.caller.clone(), change, load).await?;
        self.warn(format!("{name} gets no port, because {reason}. Set one with `quorate keyspace update {name} --port PORT`")).await;
        Ok(job)
    }

    /// Attaches this call to the running job of an incomplete keyspace, and fails if that job restores a different state. A call for the
    /// newest state accepts any state of the same chain, because the backup may have advanced since the job began.
    fn attach(
        &self,
        found: &Keyspace,
        wanted: &Resolved,
        mut begun: Begun,
    ) -> Result<Begun, Failure> {
        let Keyspace { name, job, origin, .. } = found;
        begun.job = Some(*job);
        if *origin == wanted.point.fingerprint() {
            return Ok(begun);
        }
        if let Some(Work::Load(Load { backup: Some(source), .. })) =
            self.handle.view().job(*job)?.and_then(|job| job.work)
            && self.selection.moment.is_none()
            && source.point.has_chain_of(&wanted.point)
        {
            begun.result.revision = source.point.revision;
            begun.result.time_ms = None;
            return Ok(begun);
        }
        Err(refusal(format!(
            "job {job} fills keyspace {name} with another state: see `quorate job list`, or run `quorate job cancel {job}`"
        )))
    }

    fn action(
        &self,
        name: &str,
        found: Option<&Keyspace>,
        history: History,
    ) -> Result<Action, Failure> {
        let request = restore::Request {
            source: Source::Continuous,
            is_default: name == DEFAULT_KEYSPACE,
            is_named: !self.is_of_all(),
            may_replace_default: self.request.replace_default,
        };
        let existing = found.map(|found| self.existing(found, history)).transpose()?;
        Ok(restore::decide(request, existing))
    }

    fn existing(&self, keyspace: &Keyspace, history: History) -> Result<Existing, Failure> {
        let condition =
            if keyspace.job == 0 { self.condition(keyspace)? } else { Condition::Filling };
        Ok(Existing { is_ready: keyspace.phase() == KeyspacePhase::Ready, history, condition })
    }

    fn condition(&self, keyspace: &Keyspace) -> Result<Condition, Failure> {
        let nodes = self.handle.nodes();
        let ranges = self.handle.view().ranges_of(keyspace)?;
        let is_lost = |range: &RangeDescriptor| range.placement.is_lost(&nodes);
        let is_given_up = keyspace.name == DEFAULT_KEYSPACE && self.request.replace_default;
        Ok(if ranges.first().is_none_or(is_lost) {
            Condition::Lost
        } else if !is_given_up && ranges.iter().any(is_lost) {
            Condition::LostDataRange
        } else {
            Condition::Sound
        })
    }

    /// Fails if `default` has ever had keys or users, unless the operator has allowed to replace it. The origin of `default` is not
    /// considered here.
    async fn check_may_replace(&self, default: &Keyspace) -> Result<(), Failure> {
        if self.action(DEFAULT_KEYSPACE, Some(default), History::Other)? == Action::Replace {
            return Ok(());
        }
        let Some(problem) = use_of_default(&self.context).await else { return Ok(()) };
        let keep = if self.is_of_all() { "--except default" } else { "--as NEW or --prefix" };
        Err(refusal(format!(
            "keyspace default {problem}. To discard all that it has, add --replace. To keep it, use {keep}"
        )))
    }

    /// Reads the backup of `default`, and fails if the job could not restore it. This must be known in advance, because the job deletes the
    /// old `default` first.
    async fn check_state(&self, open: &OpenArchive, resolved: &Resolved) -> Result<(), Failure> {
        if self.fork(resolved).timeline(0, mvcc::Revision(0)).first_revision
            >= keyspace::BUMPED_REVISION_MAX
        {
            return Err(refusal("the new revision would be too high: lower --bump-revision"));
        }
        let is_protected = self.is_protected(DEFAULT_KEYSPACE)?;
        let cost_max = self.context.api.config.limits.bcrypt_cost_max;
        let point = resolved.point.clone();
        let events = self.events.clone();
        let limits = open.store.limits;
        let checked = open.store.run(async move |io| {
            let rows = read_state(&io, DEFAULT_KEYSPACE, &point, &limits, &events).await?.rows;
            if is_protected && !keyspace::Permissions::default().is_enabled(&rows)? {
                return Err(unprotected().into());
            }
            match keyspace::user_with_costly_password(&rows, cost_max)? {
                Some(_) => Err(BackupError::State(Error::PasswordCostTooHigh)),
                None => Ok(()),
            }
        });
        checked.await
    }

    async fn finish(&self, Begun { job, result, url, was_target }: Begun) -> Result<(), Failure> {
        let name = &result.keyspace;
        if let Some(job) = job {
            self.wait(job, name).await?;
            let port = find(&self.handle, name)?.keyspace.settings.port();
            if let Err(failure) =
                crate::ports::wait_until_open(&self.context.api, &self.handle, name, port).await
            {
                self.warn(failure.message.into()).await;
            }
            if let Some(target) = current_target(&self.handle, name)?
                && !(was_target && url.is_same_store(&StoreUrl::new(&target.location.url)))
            {
                let url = target.location.url;
                self.warn(format!("{name} is now backed up to {url}. `quorate backup enable URL --keyspace {name}` changes that")).await;
            }
        }
        self.events.send(Kind::Restored(result)).await;
        Ok(())
    }

    async fn wait(&self, id: u64, name: &str) -> Result<(), Failure> {
        let mut loaded = std::pin::pin!(self.handle.loaded(id));
        loop {
            match tokio::time::timeout(JOB_POLL, &mut loaded).await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err(LoadError::Cluster(Error::KeyspaceUnprotected))) => {
                    return Err(unprotected().into());
                }
                Ok(Err(
                    LoadError::Cluster(Error::Storage(reason)) | LoadError::Invalid(reason),
                )) => {
                    return Err(refusal(format!("job {id} has failed: {reason}")));
                }
                Ok(Err(LoadError::Cluster(error))) => return Err(with_name(error, name)),
                Ok(Err(error)) => return Err(refusal(error)),
                Err(_still_running) => {}
            }
            if let Some(job) = self.handle.view().job(id)? {
                let percent =
                    job.done.saturating_mul(100).checked_div(job.total).unwrap_or(0).min(100);
                self.events.progress(|| {
                    format!("Job {id} (restore of {name}): {percent}%, {}", job.status)
                });
            }
        }
    }
}

/// Says why `default` may have data. `None` if it has never had keys or users.
pub(crate) async fn use_of_default(context: &Context) -> Option<String> {
    match Dispatcher::of_node(&context.api, DEFAULT_KEYSPACE).auth_status().await {
        // `default` is unused if the revision and the auth revision still have their initial value, 1.
        Ok(status)
            if status.auth_revision <= 1
                && status.header.is_some_and(|header| header.revision == 1) =>
        {
            None
        }
        Ok(_) => Some("has had keys or users".to_owned()),
        Err(failure) => Some(format!("may have data ({})", failure.message)),
    }
}

fn about_role(name: &str, role: Role) -> Option<String> {
    match role {
        Role::Primary => None,
        Role::Following => Some(format!(
            "{name} follows its source again. If that is lost, too, run `quorate keyspace promote {name} --force`"
        )),
        Role::Frozen => Some(format!(
            "{name} is frozen again. Only if no other keyspace has taken over from it, run `quorate keyspace disarm {name} --corrupt`"
        )),
    }
}

/// Returns a text that offers the operator the newest moments to which all keyspaces can be restored.
fn choices(open: &OpenArchive) -> String {
    let newest = "--newest restores the last state of each keyspace, from different moments";
    match open.archive.complete_ms() {
        time_ms @ 1..YEAR_10000_MS => {
            let time =
                humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time_ms));
            format!("--at {time} restores the last common moment. {newest}")
        }
        _ => format!("The keyspaces have no common moment yet. {newest}"),
    }
}

fn unprotected() -> Error {
    Error::Unsafe("anyone could use the restored keyspace, because it had no authentication at this moment: allow that with --anonymous".to_owned())
}
