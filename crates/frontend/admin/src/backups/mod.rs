//! quorate.v1.Backups. All calls need a cluster administrator, because they make a node read files and send requests (B7).
//!
//! The node of the client reads the store itself, with [`crate::archives`]. Only a few calls do so at a time, and the others wait.

mod configure;
mod probe;
mod restore;
mod write_back;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use api::audit::short;
use api::pool::Slot;
use api::pool::run_blocking;
use api::{Context, Failure, Handler, ResponseStream};
use backup::ArchiveId;
use backup::store::Location;
use catalog::{BackupTarget, Backups, Catalog as _, Coverage};
use keyspace::Code;
use node::Handle;
use prost::Message;
use proto::quorate::v1::{self as pb, backup_event::Kind, backup_selection::Moment};
use serde_json::{Value, json};

pub use self::configure::enable_backups;
pub(crate) use self::configure::{configure, give_target};
pub(crate) use self::probe::probe_for_peer;
pub(crate) use self::restore::use_of_default;
use crate::archives::{
    self, Candidate, Events, Expected, Inspection, OpenArchive, OwnArchives, Store, refusal,
};
use crate::keyspaces::administer;

/// The handler of a call that responds with the events of `work`.
fn with_events<Q: Message + Default + 'static>(
    work: impl AsyncFnOnce(&Rc<Context>, Q, Events) -> Result<(), Failure> + 'static,
) -> Handler {
    Handler::server_stream(|context: Rc<Context>, responses, request| async move {
        send_events(&context, responses, async |events| work(&context, request, events).await).await
    })
}

/// `BackupList`, `BackupVerify` and `BackupDelete`.
pub(crate) fn inspection(kind: Inspection) -> Handler {
    with_events(async move |context, request, events| inspect(context, kind, request, events).await)
}

pub(crate) fn restore() -> Handler {
    with_events(async |context, request, events| restore::run(context, request, events).await)
}

pub(crate) fn write_back() -> Handler {
    with_events(async |context, request, events| write_back::run(context, request, events).await)
}

async fn send_events(
    context: &Context,
    responses: Rc<dyn ResponseStream>,
    work: impl AsyncFnOnce(Events) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut sent = Ok(());
    let send = async |kind| match context.encode(&pb::BackupEvent { kind: Some(kind) }) {
        Ok(encoded) => responses.send(encoded).await,
        Err(failure) => sent = Err(failure),
    };
    Events::during(work, send).await.map_err(Failure::after_other_steps)?;
    sent
}

pub(crate) async fn targets(
    context: Rc<Context>,
    request: pb::BackupRequest,
) -> Result<pb::BackupTargets, Failure> {
    archives_for(&read_as_administrator(&context, None).await?, request.keyspace.as_deref())
}

/// Checks that the caller is an administrator, for a call that only reads. Without a leader, it uses the users that this node knows: an
/// operator who has lost the quorum needs the list of backups, to choose between a surviving replica and a restore.
async fn read_as_administrator(
    context: &Context,
    arguments: Option<serde_json::Value>,
) -> Result<Handle, Failure> {
    Ok(crate::keyspaces::administer_reading(context, arguments, true).await?.0)
}

/// The target to which a keyspace with this name is backed up now.
fn current_target(handle: &Handle, name: &str) -> Result<Option<BackupTarget>, Failure> {
    catalog::check_keyspace_name(name)?;
    let catalog = handle.view();
    let Some(keyspace) = catalog.keyspace_named(name)? else { return Ok(None) };
    Ok(match Backups::of_keyspace(&catalog, &keyspace)?.coverage(&keyspace) {
        Coverage::Target(target) => Some(target.clone()),
        Coverage::Off | Coverage::Constrained => None,
    })
}

/// The current target of a keyspace, or else all targets, and the archives that may have earlier moments.
fn archives_for(handle: &Handle, keyspace: Option<&str>) -> Result<pb::BackupTargets, Failure> {
    let catalog = handle.view();
    let backups = Backups::of(&catalog)?;
    let current = keyspace.map(|name| current_target(handle, name)).transpose()?.flatten();
    let mut answer = pb::BackupTargets { is_backed_up: current.is_some(), ..Default::default() };
    for target in backups.targets.values() {
        let is_wanted = current.as_ref().is_none_or(|current| current.id == target.id);
        let list = if is_wanted { &mut answer.targets } else { &mut answer.earlier };
        list.push(pb::BackupTarget {
            location: Some(target.location.clone()),
            policy: Some(target.policy),
            archive: backups.target(target).archive.0,
            is_of_cluster: backups.settings.target == Some(target.id),
            keyspaces: target.keyspaces,
            ended_s: None,
        });
    }
    answer.earlier.extend(backups.former_targets(&catalog)?);
    Ok(answer)
}

/// Waits for a slot, and checks a location that the client has sent.
async fn store_at(context: &Context, location: Location) -> Result<Store, Failure> {
    store_with(context.keyspace.pools.archives().await, context, location).await
}

/// Like [`store_at`], for a caller that has a slot.
async fn store_with(slot: Slot, context: &Context, location: Location) -> Result<Store, Failure> {
    Store::of_call(
        context.keyspace.node.stores(),
        location,
        context.api.config.backup_limits(),
        slot.into(),
    )
    .checked()
    .await
}

/// Waits for a slot, and returns the archives of this cluster that may have a keyspace.
async fn own_archives(context: &Context, keyspace: Option<&str>) -> Result<OwnArchives, Failure> {
    let handle = &context.keyspace.node;
    let slot = Arc::new(context.keyspace.pools.archives().await);
    let answer = archives_for(handle, keyspace)?;
    if answer.targets.is_empty() && answer.earlier.is_empty() {
        return Err(no_target());
    }
    let limits = context.api.config.backup_limits();
    let store_at = |location| Store::of_call(handle.stores(), location, limits, Arc::clone(&slot));
    Ok(OwnArchives::new(answer, store_at))
}

fn no_target() -> Failure {
    refusal(
        "the cluster has no target for backups: name a backup with --from, or see `quorate backup enable --help`",
    )
}

/// Opens the archive of a selection. The call has a slot until it drops the result.
async fn open(context: &Context, selection: &pb::BackupSelection) -> Result<OpenArchive, Failure> {
    let keyspace = selection.keyspace.as_deref();
    keyspace.map(catalog::check_keyspace_name).transpose()?;
    let candidates = match (selection.location.clone(), selection.archive.map(ArchiveId)) {
        (Some(location), wanted) => {
            Candidate::all_in(&store_at(context, location).await?, wanted).await?
        }
        (None, None) => return own_archives(context, keyspace).await?.open(selection).await,
        (None, Some(_)) => return Err(refusal("an archive needs a location")),
    };
    OpenArchive::choose(candidates, keyspace).await
}

async fn inspect(
    context: &Context,
    inspection: Inspection,
    request: pb::BackupRequest,
    events: Events,
) -> Result<(), Failure> {
    let keyspace = request.keyspace.as_deref();
    let arguments = Some(json!({ "keyspace": keyspace.map(short) }));
    let handle = match inspection {
        Inspection::List => read_as_administrator(context, arguments).await?,
        Inspection::Verify | Inspection::Delete => administer(context, arguments).await?.0,
    };
    if inspection == Inspection::Delete {
        let name = keyspace.ok_or_else(|| refusal("name the keyspace whose backups to erase"))?;
        if current_target(&handle, name)?.is_some() {
            return Err(refusal(format!(
                "keyspace {name} is still backed up: delete it, or run `quorate backup disable --keyspace {name}`"
            )));
        }
    }
    let own = own_archives(context, keyspace).await?;
    let mut expected = Expected::new();
    let mut candidates = Vec::new();
    if inspection == Inspection::Verify {
        if own.present.is_empty() {
            return Err(no_target());
        }
        let catalog = handle.view();
        expected = run_blocking(move || expected_keyspaces(&catalog)).await??;
    } else {
        candidates = earlier_with(&own, keyspace, inspection, &events).await;
        warn_of_other_archives(&own, &events).await;
    }
    candidates.extend(own.present);
    archives::inspect(inspection, candidates, keyspace, expected, events).await
}

/// Returns the earlier archives that have the keyspace, or any, the oldest first. Reports those that cannot be read.
async fn earlier_with(
    own: &OwnArchives,
    keyspace: Option<&str>,
    inspection: Inspection,
    events: &Events,
) -> Vec<Candidate> {
    let mut found = Vec::new();
    let mut unreadable = Vec::new();
    for earlier in &own.earlier {
        let location = earlier.candidate.store.location();
        if unreadable.contains(&location) {
            continue;
        }
        match OpenArchive::choose(vec![earlier.candidate.clone()], keyspace).await {
            Ok(open) => found.insert(0, open.candidate()),
            Err(failure) if failure.code == Code::NotFound => {}
            // The operator may have removed the store, or its key.
            Err(failure) => {
                unreadable.push(location);
                let text = earlier.unreadable(&failure);
                if inspection == Inspection::Delete {
                    events.fail(&earlier.candidate.to_string(), refusal(text)).await;
                } else {
                    events.send(Kind::Warning(text)).await;
                }
            }
        }
    }
    found
}

/// Names the archives in the present stores that the catalog does not know. They may have earlier moments of the same keyspaces, for example
/// from before a rebuild.
async fn warn_of_other_archives(own: &OwnArchives, events: &Events) {
    let earlier = own.earlier.iter().map(|one| &one.candidate);
    let mut known: BTreeSet<_> = own.present.iter().chain(earlier).map(|one| one.id).collect();
    for Candidate { store, .. } in &own.present {
        // The inspection reports a store that fails.
        let Ok(mut others) = Candidate::all_in(store, None).await else { continue };
        others.retain(|other| known.insert(other.id));
        if !others.is_empty() {
            let url = &store.location().url;
            let text = format!(
                "{url} also has archives of other clusters, or from before a rebuild or a second history. To include them, add --from {}",
                text::shell::word(url)
            );
            events.send(Kind::Warning(text)).await;
        }
    }
}

/// Returns, for each archive, the keyspaces that should be backed up to it. This reads the records of all keyspaces.
fn expected_keyspaces(catalog: &mvcc::View) -> Result<Expected, keyspace::Error> {
    let backups = Backups::of(catalog)?;
    let mut expected = Expected::new();
    for keyspace in catalog.keyspaces_after("", usize::MAX)? {
        if let Coverage::Target(target) = backups.coverage(&keyspace) {
            expected.entry(backups.target(target).archive).or_default().insert(keyspace.name);
        }
    }
    Ok(expected)
}

/// Describes a location for the audit log. The log also records refused calls, which may have a secret in their URL or in place of a path (B7).
fn audited_location(location: &Location) -> Value {
    const HIDDEN: &str = "(hidden)";
    let without_options = location.url.split(['?', '#']).next().unwrap_or_default();
    let url =
        if location.url.contains('@') { HIDDEN } else { without_options.trim_end_matches('/') };
    let path = |path: &str| if path.is_empty() { "" } else { HIDDEN };
    json!({ "url": short(url), "key_file": path(&location.key_file), "credentials_file": path(&location.credentials_file) })
}

fn audited_selection(selection: &pb::BackupSelection) -> Value {
    let mut arguments = json!({
        "keyspace": selection.keyspace.as_deref().map(short),
        "location": selection.location.as_ref().map(audited_location),
        "archive": selection.archive.map(|id| ArchiveId(id).to_string()),
        "chain": selection.chain.as_deref().map(short),
    });
    match selection.moment {
        Some(Moment::Revision(revision)) => arguments["revision"] = revision.into(),
        Some(Moment::TimeMs(time_ms)) => arguments["time_ms"] = time_ms.into(),
        None => {}
    }
    arguments
}
