//! quorate.v1.Backups. All calls need a cluster administrator, because they make a node read files and send requests (B7).
//!
//! The node of the client reads the store itself, with [`crate::archives`]. Only a few calls do so at a time, and the others wait.

mod configure;
mod probe;
mod restore;
mod write_back;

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
use proto::quorate::v1::{self as pb, backup_selection::Moment};
use serde_json::{Value, json};

pub(crate) use self::configure::configure;
pub use self::configure::enable_backups;
pub(crate) use self::probe::probe_for_peer;
use crate::archives::{self, Candidate, Events, Expected, Inspection, OpenArchive, Store, refusal};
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
    targets_for(&read_as_administrator(&context, None).await?, request.keyspace.as_deref())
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

/// The current target of a keyspace, or else all targets.
fn targets_for(handle: &Handle, keyspace: Option<&str>) -> Result<pb::BackupTargets, Failure> {
    let mut backups = Backups::of(&handle.view())?;
    if let Some(name) = keyspace
        && let Some(current) = current_target(handle, name)?
    {
        backups.targets.retain(|&id, _| id == current.id);
    }
    let describe = |target: &BackupTarget| pb::BackupTarget {
        location: Some(target.location.clone()),
        policy: Some(target.policy),
        archive: backups.archive_at(&target.location).0,
        is_of_cluster: backups.settings.target == Some(target.id),
        keyspaces: target.keyspaces,
    };
    Ok(pb::BackupTargets { targets: backups.targets.values().map(describe).collect() })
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
async fn own_archives(
    context: &Context,
    keyspace: Option<&str>,
) -> Result<Vec<Candidate>, Failure> {
    let handle = &context.keyspace.node;
    let slot = Arc::new(context.keyspace.pools.archives().await);
    let targets = targets_for(handle, keyspace)?.targets;
    if targets.is_empty() {
        return Err(refusal(
            "the cluster has no target for backups: name a backup with --from, or see `quorate backup enable --help`",
        ));
    }
    let candidate = |target: pb::BackupTarget| Candidate {
        store: Store::of_call(
            handle.stores(),
            target.location.unwrap_or_default(),
            context.api.config.backup_limits(),
            Arc::clone(&slot),
        ),
        id: ArchiveId(target.archive),
    };
    Ok(targets.into_iter().map(candidate).collect())
}

/// Returns the earlier archives that the `present` ones replaced when their key or their parameters changed, the latest first.
fn former_archives(handle: &Handle, present: &[Candidate]) -> Result<Vec<Candidate>, Failure> {
    let backups = Backups::of(&handle.view())?;
    let mut found = Vec::new();
    for target in backups.targets.values() {
        let archive = backups.archive_at(&target.location);
        let Some(Candidate { store, .. }) = present.iter().find(|one| one.id == archive) else {
            continue;
        };
        for location in &target.former {
            found.push(Candidate {
                id: backups.archive_at(location),
                store: store.at(location.clone()),
            });
        }
    }
    Ok(found)
}

/// Opens the latest archive of this cluster that contains the selected moment. If no archive contains it, returns the present one.
async fn open_own(
    context: &Context,
    selection: &pb::BackupSelection,
) -> Result<OpenArchive, Failure> {
    let keyspace = selection.keyspace.as_deref();
    let candidates = own_archives(context, keyspace).await?;
    let former = former_archives(&context.keyspace.node, &candidates)?;
    let present = OpenArchive::choose(candidates, keyspace).await;
    let Some(name) = keyspace else { return present };
    let wants_newest = selection.moment.is_none() && selection.chain.is_none();
    if former.is_empty()
        || (wants_newest && current_target(&context.keyspace.node, name)?.is_some())
    {
        return present;
    }
    // Only `NotFound` leads to an earlier archive. Corruption must not silently select an older state.
    let lacks_moment = async |opened: &Result<OpenArchive, Failure>| match opened {
        Ok(open) => {
            open.resolve(name, selection).await.is_err_and(|failure| failure.code == Code::NotFound)
        }
        Err(failure) => failure.code == Code::NotFound,
    };
    if lacks_moment(&present).await {
        for candidate in former {
            let opened = OpenArchive::choose(vec![candidate], keyspace).await;
            if !lacks_moment(&opened).await {
                return opened;
            }
        }
    }
    present
}

/// Opens the archive of a selection. The call has a slot until it drops the result.
async fn open(context: &Context, selection: &pb::BackupSelection) -> Result<OpenArchive, Failure> {
    let keyspace = selection.keyspace.as_deref();
    keyspace.map(catalog::check_keyspace_name).transpose()?;
    let candidates = match (selection.location.clone(), selection.archive.map(ArchiveId)) {
        (Some(location), wanted) => {
            Candidate::all_in(&store_at(context, location).await?, wanted).await?
        }
        (None, None) => return open_own(context, selection).await,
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
    let mut candidates = own_archives(context, keyspace).await?;
    if inspection == Inspection::List {
        for former in former_archives(&handle, &candidates)? {
            // The operator may have deleted the archive, or its key.
            match OpenArchive::choose(vec![former.clone()], keyspace).await {
                Ok(_) => candidates.insert(0, former),
                Err(failure) if failure.code == Code::NotFound => {}
                Err(failure) => {
                    let text = format!("the earlier {former} cannot be read: {}", failure.message);
                    events.send(pb::backup_event::Kind::Warning(text)).await;
                }
            }
        }
    }
    let mut expected = Expected::new();
    if inspection == Inspection::Verify {
        let catalog = handle.view();
        expected = run_blocking(move || expected_keyspaces(&catalog)).await??;
    }
    if inspection == Inspection::Delete {
        let name = keyspace.ok_or_else(|| refusal("name the keyspace whose backups to erase"))?;
        if current_target(&handle, name)?.is_some() {
            return Err(refusal(format!(
                "keyspace {name} is still backed up: delete it, or run `quorate backup disable --keyspace {name}`"
            )));
        }
        let limit = format!(
            "this erases {name} only in the present targets. For each earlier URL or key, repeat it with --from URL"
        );
        events.send(pb::backup_event::Kind::Warning(limit)).await;
    }
    archives::inspect(inspection, candidates, keyspace, expected, events).await
}

/// Returns, for each archive, the keyspaces that should be backed up to it. This reads the records of all keyspaces.
fn expected_keyspaces(catalog: &mvcc::View) -> Result<Expected, keyspace::Error> {
    let backups = Backups::of(catalog)?;
    let mut expected = Expected::new();
    for keyspace in catalog.keyspaces_after("", usize::MAX)? {
        if let Coverage::Target(target) = backups.coverage(&keyspace) {
            expected.entry(backups.archive_at(&target.location)).or_default().insert(keyspace.name);
        }
    }
    Ok(expected)
}

/// A URL without its options.
fn plain_url(url: &str) -> &str {
    url.split(['?', '#']).next().unwrap_or(url).trim_end_matches('/')
}

/// Describes a location for the audit log, without credentials. The log also records refused calls, whose URL may contain them (B7).
fn audited_location(location: &Location) -> Value {
    let url = if location.url.contains('@') { "(hidden)" } else { plain_url(&location.url) };
    json!({ "url": short(url), "key_file": short(&location.key_file), "credentials_file": short(&location.credentials_file) })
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
