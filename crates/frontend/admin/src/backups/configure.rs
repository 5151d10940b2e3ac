//! `BackupConfigure`: tests a target, and changes the catalog.

use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;

use api::audit::short;
use api::{Context, Failure, linearizable_view, with_name};
use backup::store::Location;
use catalog::{BackupAction, BackupChange, Backups};
use proto::quorate::v1::{self as pb, backup_configure_request::Action};
use serde_json::json;

use super::probe::{probe_everywhere, probe_here};
use super::{archives_for, audited_location, store_at};
use crate::archives::{Store, refusal};
use crate::keyspaces::{administer, find};

pub(crate) async fn configure(
    context: Rc<Context>,
    request: pb::BackupConfigureRequest,
) -> Result<pb::BackupTargets, Failure> {
    let policy = request.policy.unwrap_or_default();
    let arguments = json!({
        "action": request.action().as_str_name(),
        "keyspace": request.keyspace.as_deref().map(short),
        "location": request.location.as_ref().map(audited_location),
        "interval_ms": policy.interval_ms,
        "retention_s": policy.retention_s,
        "max_backlog_bytes": policy.max_backlog_bytes,
        "allows_constrained": policy.allows_constrained,
    });
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    let name = request.keyspace.as_deref();
    let keyspace = name.map(|name| find(&handle, name)).transpose()?.map(|placed| placed.keyspace);
    let (action, location) = match Action::try_from(request.action).map_err(refusal)? {
        Action::Enable => {
            (BackupAction::Enable, location_to_enable(&context, &request, keyspace).await?)
        }
        Action::Disable => (BackupAction::Disable, request.location.clone()),
        Action::Full => (BackupAction::Full, None),
    };
    let change = BackupChange {
        action: action.into(),
        keyspace: request.keyspace.clone(),
        location,
        policy,
        nonce: random(),
        archive: None,
    };
    handle
        .change_backups(caller, change)
        .await
        .map_err(|error| with_name(error, request.keyspace()))?;
    linearizable_view(&context.keyspace).await.map_err(Failure::after_other_steps)?;
    if name.is_none() && action != BackupAction::Full {
        crate::setup::end_restore_wait(&handle).await?;
    }
    Ok(pb::BackupTargets { targets: archives_for(&handle, name)?.targets, ..Default::default() })
}

/// L6: Gives an incomplete keyspace the encrypted target of its original.
pub(crate) async fn give_target(
    handle: &node::Handle,
    caller: keyspace::Caller,
    location: Location,
    name: &str,
) -> Result<(), Failure> {
    let change = BackupChange {
        action: BackupAction::Enable.into(),
        keyspace: Some(name.to_owned()),
        location: Some(location),
        ..BackupChange::default()
    };
    Ok(handle.change_backups(caller, change).await?)
}

/// Makes a location the backup target of the cluster, like `quorate backup enable`, but with the permissions of this node. Only this node tests
/// the store, because the others may not have started yet. Writes nothing
/// if the cluster already has this target with the same interval and retention. A value of 0 in `policy` matches any.
///
/// # Errors
/// Those of that command.
pub async fn enable_backups(
    catalog: &node::Handle,
    location: Location,
    policy: pb::BackupPolicy,
) -> Result<(), Failure> {
    let backups = Backups::of(&catalog.read_index().await?)?;
    let present = backups.chosen_for(None);
    let open = |location| Store::open(catalog.stores(), location);
    let location = tested(catalog, None, location, open, probe_here).await?;
    if let Some(target) = present
        && target.location == location
        && [0, target.policy.interval_ms].contains(&policy.interval_ms)
        && [0, target.policy.retention_s].contains(&policy.retention_s)
    {
        return Ok(());
    }
    let change = BackupChange {
        action: BackupAction::Enable.into(),
        location: Some(location),
        policy,
        nonce: random(),
        ..BackupChange::default()
    };
    Ok(catalog.change_backups(keyspace::Caller::Node, change).await?)
}

pub(super) fn random() -> u64 {
    RandomState::new().hash_one(())
}

/// Completes the location of a request from the present target, and tests it. Returns `None` if the keyspace should use the target of the
/// cluster.
async fn location_to_enable(
    context: &Context,
    request: &pb::BackupConfigureRequest,
    keyspace: Option<catalog::Keyspace>,
) -> Result<Option<Location>, Failure> {
    let backups = Backups::of(&context.keyspace.node.view())?;
    let mut location = request.location.clone().unwrap_or_default();
    let replaced =
        keyspace.as_ref().map_or(backups.settings.target, |keyspace| keyspace.backup.target);
    let replaced = replaced.and_then(|id| backups.targets.get(&id)).map(|target| &target.location);
    if location.url.is_empty() {
        let has_files = location != Location::default();
        if keyspace.is_some()
            && !has_files
            && request.policy.unwrap_or_default() == pb::BackupPolicy::default()
        {
            return Ok(None);
        }
        let present = replaced
            .ok_or_else(|| refusal("there is no such target to change: name a URL"))?
            .clone();
        if !has_files {
            return Ok(Some(present));
        }
        let or = |given: String, present| if given.is_empty() { present } else { given };
        location = Location {
            key_file: or(location.key_file, present.key_file),
            credentials_file: or(location.credentials_file, present.credentials_file),
            url: present.url,
            key_id: 0,
        };
    }
    let open = async |location| store_at(context, location).await;
    let probe = async |store: &Store| probe_everywhere(context, store).await;
    tested(&context.keyspace.node, keyspace.as_ref(), location, open, probe).await.map(Some)
}

/// Checks the new location of a keyspace or of the cluster, and tests and marks its store unless the cluster uses it already.
async fn tested(
    catalog: &node::Handle,
    keyspace: Option<&catalog::Keyspace>,
    location: Location,
    open: impl AsyncFnOnce(Location) -> Result<Store, Failure>,
    probe: impl AsyncFnOnce(&Store) -> Result<(), Failure>,
) -> Result<Location, Failure> {
    let store = open(location).await?;
    let backups = Backups::of(&catalog.view())?;
    backups.check_encryption(keyspace, store.location())?;
    if keyspace.is_none() {
        Backups::check_standbys(&catalog.view(), store.location())?;
    }
    let location = backups.respelled(&catalog.view(), keyspace, store.location().clone())?;
    // Do not probe a known location, because an operator must be able to raise the limit of a target while its store is down.
    if backups.targets.values().all(|target| target.location != location) {
        probe(&store).await?;
        store.run(async |io| backup::mark_as_target(&io).await).await?;
    }
    Ok(location)
}
