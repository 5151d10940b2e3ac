//! quorate.v1.Keyspaces: creates, lists, changes, saves and deletes keyspaces. All calls need a *cluster administrator*: a user of
//! the keyspace `default` with the role `root`. They run in the catalog, which has a copy of these users.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::rc::Rc;
use std::time::Duration;

use api::audit::short;
use api::forward::{Outgoing, Route, Target};
use api::{Api, Call, Context, Failure, ResponseStream, linearizable_view, with_name};
use bytes::Bytes;
use catalog::{
    AutoCompaction, Catalog as _, DEFAULT_KEYSPACE, KeyspaceAction, KeyspaceChange, KeyspacePhase,
    Placed, PrefixRules, SYSTEM_KEYSPACE,
};
use keyspace::{Caller, Code, Error, Need};
use node::{Access, Handle, LoadError};
use placement::Rules;
use proto::quorate::v1 as pb;
use serde_json::{Value, json};

use crate::peer::{RANGES_AT_ONCE, REPORT_TIMEOUT};
use crate::ports;
use crate::ranges::{as_planned, describe_catalog, describe_keyspaces as describe};

/// A call that accepts an outdated answer still waits for an election, until the catalog has had no leader for this many election timeouts.
const ELECTION_TIMEOUTS_MAX: u32 = 2;
const ELECTION_POLL: Duration = Duration::from_millis(50);

/// Checks the caller against the newest users and roles. `arguments` are those for the audit log.
pub(crate) async fn administer(
    context: &Context,
    arguments: Option<Value>,
) -> Result<(Handle, Caller), Failure> {
    let is_change = arguments.is_some();
    context.audit(|| arguments);
    linearizable_view(&context.keyspace).await?;
    let handle = administer_locally(context, None).await?;
    if is_change {
        crate::upgrade::wait_for_first_version(context, &handle).await?;
    }
    Ok((handle, context.caller().await?))
}

/// Checks the caller against the users and roles that this member knows, for calls that must work without a quorum.
pub(crate) async fn administer_locally(
    context: &Context,
    arguments: Option<Value>,
) -> Result<Handle, Failure> {
    context.audit(|| arguments);
    let handle = &context.keyspace.node;
    assert!(context.keyspace.is_catalog(), "other keyspaces do not serve these calls");
    context.require(Need::Root).await?;
    Ok(handle.clone())
}

/// Like [`administer`], for a call that only reads. If the caller allows it, a node that has no leader of the catalog, or loses it
/// meanwhile, continues with what it knows. The result then says so.
pub(crate) async fn administer_reading(
    context: &Context,
    arguments: Option<Value>,
    allow_outdated: bool,
) -> Result<(Handle, Option<pb::Outdated>), Failure> {
    if !allow_outdated {
        return Ok((administer(context, arguments).await?.0, None));
    }
    context.audit(|| arguments);
    let node = &context.keyspace.node;
    let patience = ELECTION_TIMEOUTS_MAX * node.election_timeout();
    let mut noticed_at = None;
    let mut outdated = None;
    while api::view_unless_leaderless(&context.keyspace).await?.is_none() {
        let noticed_at = *noticed_at.get_or_insert(node.now());
        let age = node.now().saturating_sub(node.status().catalog_lost_at.unwrap_or(noticed_at));
        if age >= patience {
            outdated = Some(pb::Outdated { node: node.label(), age_s: age.as_secs() });
            break;
        }
        tokio::time::sleep(ELECTION_POLL).await;
    }
    Ok((administer_locally(context, None).await?, outdated))
}

/// Adds the result of [`administer_reading`] to descriptions.
pub(crate) fn marked(
    mut all: Vec<pb::Keyspace>,
    outdated: Option<&pb::Outdated>,
) -> Vec<pb::Keyspace> {
    for one in &mut all {
        one.outdated = outdated.cloned();
    }
    all
}

pub(crate) fn arguments(request: &pb::KeyspaceCreateRequest) -> Value {
    let name = short(&request.name);
    let copy_of = short(&request.copy_of);
    let arguments = json!({
        "keyspace": name,
        "copy_of": copy_of,
        "anonymous": request.anonymous,
        "reuse_name": request.reuse_name,
        "bump_revision": request.bump_revision,
        "rules": audited(&request.rules),
        "boundaries": request.split_at.len(),
        "prefix_rules": audited_prefixes(&request.prefix_rules),
    });
    with_settings(arguments, request.settings())
}

/// Adds each setting to the arguments for the audit log.
fn with_settings(mut arguments: Value, mut settings: pb::KeyspaceSettings) -> Value {
    // Truncate an invalid list of networks. The caller is not authorized yet, and only a valid list has a bounded length.
    if settings.check_networks().parse::<catalog::Networks>().is_err() {
        settings.check_networks = Some(short(settings.check_networks()));
    }
    if catalog::parse_client_urls(settings.advertise_client_urls()).is_err() {
        // An invalid URL may contain a password.
        settings.advertise_client_urls = Some("(invalid)".to_owned());
    }
    settings.auto_compaction = settings.auto_compaction.as_deref().map(short);
    if let Value::Object(settings) = json!(settings) {
        for (name, value) in settings {
            arguments[name] = value;
        }
    }
    arguments
}

fn audited(rules: &Option<pb::Rules>) -> Value {
    let Ok(Some(rules)) = checked(rules.clone()) else { return Value::Null };
    let Rules { replicas, constraints, leader_preferences, survive, .. } = rules;
    json!({ "replicas": replicas, "constraints": constraints, "leader_preferences": leader_preferences, "survive": survive })
}

fn checked(rules: Option<pb::Rules>) -> Result<Option<Rules>, Failure> {
    let Some(pb::Rules { replicas, constraints, leader_preferences, survive, .. }) = rules else {
        return Ok(None);
    };
    let rules = Rules {
        replicas,
        constraints,
        leader_preferences,
        survive,
        replicated_on_all_members: false,
    };
    rules
        .check()
        .map_err(|problem| Failure::new(Code::InvalidArgument, format!("quorate: {problem}")))?;
    Ok(Some(rules))
}

fn audited_prefixes(all: &[pb::PrefixRules]) -> Value {
    let one = |one: &pb::PrefixRules| json!({ "prefix": mvcc::shown_key(&one.prefix), "rules": audited(&one.rules) });
    all.iter().take(catalog::PREFIX_RULES_MAX).map(one).collect()
}

fn checked_prefixes(all: &[pb::PrefixRules]) -> Result<Vec<PrefixRules>, Failure> {
    let one = |one: &pb::PrefixRules| {
        Ok(PrefixRules { prefix: one.prefix.clone(), rules: checked(one.rules.clone())? })
    };
    all.iter().map(one).collect()
}

/// Sorts the boundaries of a new keyspace, and adds those that its prefixes need. A later rule replaces an earlier one.
pub(crate) fn complete_boundaries(change: &mut KeyspaceChange) -> Result<(), Failure> {
    let last: BTreeMap<_, _> = change.prefix_rules.iter().map(|one| (&one.prefix, one)).collect();
    change.prefix_rules = last.into_values().filter(|one| one.rules.is_some()).cloned().collect();
    change.split_at.extend(change.prefix_rules.iter().flat_map(PrefixRules::boundaries));
    change.split_at.sort_unstable();
    change.split_at.dedup();
    catalog::check_boundaries(&change.split_at)
        .map_err(|problem| Failure::new(Code::InvalidArgument, format!("quorate: {problem}")))
}

fn checked_settings(settings: pb::KeyspaceSettings) -> Result<pb::KeyspaceSettings, Failure> {
    catalog::check_keyspace_settings(&settings)
        .map_err(|problem| Failure::new(Code::InvalidArgument, format!("quorate: {problem}")))?;
    Ok(settings)
}

/// Validates a request for a new keyspace, and converts it into a change of the catalog.
pub(crate) fn settings(request: &pb::KeyspaceCreateRequest) -> Result<KeyspaceChange, Failure> {
    Ok(KeyspaceChange {
        settings: checked_settings(request.settings())?,
        bump_revision: request.bump_revision,
        had_clients: request.had_clients,
        rules: checked(request.rules.clone())?,
        reuse_name: request.reuse_name,
        split_at: request.split_at.clone(),
        automatic: request.automatic_boundaries.clone(),
        prefix_rules: checked_prefixes(&request.prefix_rules)?,
        origin: match request.origin {
            0 => RandomState::new().hash_one(()),
            given => given,
        },
        ..KeyspaceChange::new(KeyspaceAction::Create, &request.name)
    })
}

/// Returns the access control for a new keyspace. In a cluster with authentication, the keyspace must have authentication too, unless the
/// request says `anonymous`. So no keyspace becomes open to everyone by accident.
pub(crate) async fn access(
    context: &Context,
    request: &pb::KeyspaceCreateRequest,
) -> Result<Access, Failure> {
    Ok(match request.root_password.clone() {
        password if !password.is_empty() => {
            Access::Root(api::hash_password(context, password).await?)
        }
        _ if request.anonymous || !context.keyspace.is_auth_enabled()? => Access::Unchanged,
        _ => Access::Protected,
    })
}

pub(crate) async fn create(
    context: Rc<Context>,
    request: pb::KeyspaceCreateRequest,
) -> Result<pb::Keyspace, Failure> {
    let (handle, caller) = administer(&context, Some(arguments(&request))).await?;
    let pb::KeyspaceCreateRequest { name, copy_of, .. } = &request;
    let mut change = settings(&request)?;
    let mut source = None;
    if !copy_of.is_empty() {
        let original = find(&handle, copy_of)?.keyspace;
        if original.phase() != KeyspacePhase::Ready {
            return Err(with_name(Error::KeyspaceNotReady, copy_of));
        }
        source = Some(original.id());
        // The copy inherits the placement rules, so that data that is pinned to a region does not leave it by accident.
        change.rules = change.rules.or(Some(original.rules));
        change.prefix_rules.splice(..0, original.prefix_rules);
        change.settings =
            catalog::Inheritance::of(original.settings).without_privileges(&change.settings);
    }
    crate::clocks::check(&context, &change).await?;
    complete_boundaries(&mut change)?;
    // The catalog decides whether to bump the revision. A bump needs a job, so use one whenever a bump is possible.
    let may_bump = change
        .bump_revision
        .map_or(change.had_clients || change.reuse_name || name == DEFAULT_KEYSPACE, |bump| {
            bump > 0
        });
    let created = match (source, access(&context, &request).await?) {
        (None, Access::Protected) => Err(Error::KeyspaceUnprotected.into()),
        (None, Access::Unchanged) if !may_bump => {
            let created = handle.create_keyspace(caller, change).await;
            Ok(as_planned(&handle, created.map_err(|error| with_name(error, name))?))
        }
        (source, access) => {
            let loaded = handle.load_keyspace(caller, change, source, access).await;
            describe_loaded(&context.api, &handle, name, loaded).await
        }
    }?;
    ports::wait_until_open(&context.api, &handle, name, request.settings().port()).await?;
    Ok(created)
}

/// The response to a copy or an import.
pub(crate) async fn describe_loaded(
    api: &Rc<Api>,
    handle: &Handle,
    name: &str,
    loaded: Result<Placed, LoadError>,
) -> Result<pb::Keyspace, Failure> {
    match loaded {
        Ok(created) => Ok(describe(api, handle, vec![created]).await?.remove(0)),
        Err(LoadError::Cluster(error)) => Err(with_name(error, name)),
        Err(invalid) => Err(Failure::new(Code::InvalidArgument, invalid.to_string())),
    }
}

pub(crate) async fn get(
    context: Rc<Context>,
    request: pb::KeyspaceGetRequest,
) -> Result<pb::Keyspace, Failure> {
    let (handle, outdated) = administer_reading(&context, None, request.allow_outdated).await?;
    if request.name == SYSTEM_KEYSPACE {
        return Ok(pb::Keyspace { outdated, ..describe_catalog(&context.api, &handle).await });
    }
    let mut keyspace =
        crate::ranges::describe_boundaries(&context.api, &handle, &request.name).await?;
    let own = find(&handle, &request.name)?.keyspace.auto_compaction();
    let chosen = own.or(handle.view().settings()?.default_compaction.mode());
    keyspace.effective_auto_compaction = chosen.unwrap_or(handle.auto_compaction()).to_string();
    // The timelines are optional, because an operator needs the rest of the description most when no replica answers.
    let would_wait = outdated.is_some() && keyspace.leader == 0;
    if keyspace.is_ready && keyspace.revision > 0 && !would_wait {
        let replica = api::Dispatcher::of_node(&context.api, &request.name);
        if let Ok(Ok(found)) = tokio::time::timeout(REPORT_TIMEOUT, replica.timelines()).await {
            keyspace.timelines = found.timelines;
        }
    }
    Ok(pb::Keyspace { outdated, ..keyspace })
}

pub(crate) async fn list(
    context: Rc<Context>,
    request: pb::KeyspaceListRequest,
) -> Result<pb::KeyspaceListResponse, Failure> {
    let (handle, outdated) = administer_reading(&context, None, request.allow_outdated).await?;
    let mut page = handle.view().keyspaces_after(&request.after, RANGES_AT_ONCE)?;
    let next = page.get(RANGES_AT_ONCE - 1).map(|last| last.name.clone()).unwrap_or_default();
    page.retain(|keyspace| keyspace.name != DEFAULT_KEYSPACE);
    let first = request.after.is_empty().then(|| find(&handle, DEFAULT_KEYSPACE));
    let others = page.into_iter().map(|keyspace| with_range(&handle, keyspace));
    let page = first.into_iter().chain(others).collect::<Result<_, _>>()?;
    let keyspaces = marked(describe(&context.api, &handle, page).await?, outdated.as_ref());
    Ok(pb::KeyspaceListResponse { keyspaces, next })
}

pub(crate) async fn update(
    context: Rc<Context>,
    request: pb::KeyspaceUpdateRequest,
) -> Result<pb::Keyspace, Failure> {
    let name = request.name.clone();
    let arguments = json!({
        "keyspace": short(&name),
        "rules": audited(&request.rules),
        "prefix_rules": audited_prefixes(&request.prefix_rules),
    });
    let arguments = with_settings(arguments, request.settings());
    let (handle, caller) = administer(&context, Some(arguments)).await?;
    let change = new_settings(&request)?;
    crate::clocks::check(&context, &change).await?;
    handle.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    ports::wait_until_open(&context.api, &handle, &name, request.settings().port()).await?;
    if request.settings().commit_wait.is_some() {
        crate::commit_wait::put_commit_wait_into_effect(&context.api, &handle, &name).await?;
    }
    Ok(describe(&context.api, &handle, vec![find(&handle, &name)?]).await?.remove(0))
}

pub(crate) fn new_settings(request: &pb::KeyspaceUpdateRequest) -> Result<KeyspaceChange, Failure> {
    if request.name == DEFAULT_KEYSPACE
        && request.settings().accept_unscoped_certificates == Some(false)
    {
        let text = "quorate: keyspace default always accepts certificates that name no keyspace";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    Ok(KeyspaceChange {
        settings: checked_settings(request.settings())?,
        rules: checked(request.rules.clone())?,
        prefix_rules: checked_prefixes(&request.prefix_rules)?,
        ..KeyspaceChange::new(KeyspaceAction::Update, &request.name)
    })
}

/// Sends the snapshot of any keyspace, with all writes before the call. The administrator needs no user in that keyspace.
pub(crate) async fn snapshot(
    context: Rc<Context>,
    responses: Rc<dyn ResponseStream>,
    pb::KeyspaceSnapshotRequest { name, as_pages }: pb::KeyspaceSnapshotRequest,
) -> Result<(), Failure> {
    let (handle, _) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    find(&handle, &name)?;
    let client = context.api.own_client_in(&name);
    let outgoing = Outgoing::new(&client, Target::Keyspace(&name), Call::Snapshot);
    let open = || Rc::clone(&responses);
    let request = prost::Message::encode_to_vec(&crate::maintenance::SnapshotRequest { as_pages });
    let count = |bytes| context.count_sent(bytes);
    Route::new(&context.api, &outgoing).stream(Bytes::from(request), &open, &count).await.map(drop)
}

pub(crate) async fn delete(
    context: Rc<Context>,
    pb::KeyspaceRequest { name }: pb::KeyspaceRequest,
) -> Result<pb::KeyspaceDeleteResponse, Failure> {
    let (handle, caller) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    let change = KeyspaceChange::new(KeyspaceAction::Delete, &name);
    handle.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    Ok(pb::KeyspaceDeleteResponse {})
}

/// Asks the nodes to start the quarantined replicas of a keyspace.
pub(crate) async fn retry(
    context: Rc<Context>,
    pb::KeyspaceRequest { name }: pb::KeyspaceRequest,
) -> Result<pb::Keyspace, Failure> {
    let (handle, caller) = administer(&context, Some(json!({ "keyspace": short(&name) }))).await?;
    let change = KeyspaceChange::new(KeyspaceAction::Retry, &name);
    handle.change_keyspace(caller, change).await.map_err(|error| with_name(error, &name))?;
    Ok(describe(&context.api, &handle, vec![find(&handle, &name)?]).await?.remove(0))
}

pub(crate) async fn defaults(
    context: Rc<Context>,
    request: pb::KeyspaceDefaultsRequest,
) -> Result<pb::KeyspaceDefaultsResponse, Failure> {
    use pb::keyspace_defaults_request::Quota;
    let new = request.quota.map(|quota| match quota {
        Quota::QuotaBytes(bytes) => catalog::DefaultQuota { bytes: Some(bytes) },
        Quota::DeriveQuota(_) => catalog::DefaultQuota { bytes: None },
    });
    let mut arguments = new.map(|new| json!({ "quota_bytes": new.bytes }));
    if let Some(text) = &request.auto_compaction {
        arguments.get_or_insert_default()["auto_compaction"] = short(text).into();
    }
    let is_change = arguments.is_some();
    let (handle, caller) = administer(&context, arguments).await?;
    let mode = request.auto_compaction.as_deref().map(AutoCompaction::parse).transpose();
    let mode =
        mode.map_err(|problem| Failure::new(Code::InvalidArgument, format!("quorate: {problem}")))?;
    if is_change {
        let change = catalog::SettingsChange {
            default_quota: new,
            default_compaction: mode.map(catalog::DefaultCompaction::new),
            ..Default::default()
        };
        handle.execute_as(keyspace::Command::new(caller, change.into())).await?;
    }
    let settings = handle.view().settings()?;
    let of_cluster = settings.default_compaction.mode();
    Ok(pb::KeyspaceDefaultsResponse {
        quota_bytes: settings.default_quota(handle.status().smallest_disk_bytes),
        is_quota_derived: settings.default_quota_bytes.is_none(),
        auto_compaction: of_cluster.unwrap_or(handle.auto_compaction()).to_string(),
        is_auto_compaction_of_node: of_cluster.is_none(),
    })
}

/// The records of a keyspace. `handle` is that of the catalog.
pub(crate) fn find(handle: &Handle, name: &str) -> Result<Placed, Failure> {
    catalog::check_keyspace_name(name)?;
    if name == SYSTEM_KEYSPACE {
        return Err(Error::CatalogIsReadOnly.into());
    }
    let found = handle.view().keyspace_named(name)?;
    with_range(handle, found.ok_or_else(|| with_name(Error::KeyspaceNotFound, name))?)
}

/// Adds the descriptor of the first range to a keyspace. A keyspace that still waits for its data gets an empty descriptor, without
/// replicas.
fn with_range(handle: &Handle, keyspace: catalog::Keyspace) -> Result<Placed, Failure> {
    Ok(Placed { range: handle.view().first_range(&keyspace)?.unwrap_or_default(), keyspace })
}
