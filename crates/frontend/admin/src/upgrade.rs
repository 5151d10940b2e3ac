//! The calls for upgrades. The [catalog](catalog::VersionRecord) and the nodes take all steps, so a call only begins or ends a
//! finalization, and waits. An interrupted call can be retried.

use std::rc::Rc;
use std::time::Duration;

use api::{Context, Failure};
use catalog::{Catalog as _, NodeRecord, Upgrade, UpgradeAction, UpgradeChange, UpgradeStage};
use cluster_version::ClusterVersion;
use keyspace::{Code, Command};
use mvcc::View;
use node::Handle;
use proto::quorate::v1 as pb;
use serde_json::json;

use crate::keyspaces::{administer, administer_reading};
use crate::unscoped;

/// How long a call waits for the nodes.
const PATIENCE: Duration = Duration::from_secs(60);

/// How long a change waits for the first version of a new cluster, at most.
const FIRST_VERSION_PATIENCE: Duration = Duration::from_secs(20);

/// The number of accepting keyspaces that the audit log names.
const AUDITED_MAX: usize = 1000;

/// Waits while a new cluster activates its first version, so that the first commands of a script can use all features. Returns at once if
/// an initial member has not started. A part of the call's time remains for the change itself.
pub(crate) async fn wait_for_first_version(
    context: &Context,
    handle: &Handle,
) -> Result<(), Failure> {
    let of_call = context.options.timeout.map_or(Duration::MAX, |timeout| timeout / 5 * 3);
    let catalog = handle.view();
    let has_started = |node: &NodeRecord| node.versions.is_some() || is_up(handle, node);
    if catalog.version_record()?.is_initial() && catalog.node_records()?.iter().all(has_started) {
        let is_active =
            |catalog: &View| Ok((!catalog.version_record()?.is_initial()).then_some(()));
        let active = handle.wait_for_catalog(is_active);
        let _the_catalog_decides =
            tokio::time::timeout(of_call.min(FIRST_VERSION_PATIENCE), active).await;
    }
    Ok(())
}

pub(crate) async fn status(
    context: Rc<Context>,
    _: pb::UpgradeStatusRequest,
) -> Result<pb::UpgradeStatusResponse, Failure> {
    let (handle, outdated) = administer_reading(&context, None, true).await?;
    let unscoped = unscoped::of_cluster(&context, &handle).await;
    let upgrade = Upgrade::of(&handle.view())?;
    let active = upgrade.record.active();
    Ok(pb::UpgradeStatusResponse {
        active_version: active.get(),
        next_version: upgrade.next_version().get(),
        stage: upgrade.stage().name().to_owned(),
        text: upgrade.text(),
        remedy: upgrade.remedy().to_owned(),
        changes: changes(active, upgrade.next_version()),
        nodes: upgrade.nodes.iter().map(|node| describe(&handle, &upgrade, node)).collect(),
        outdated,
        finalized_ms: upgrade.record.finalized_ms,
        unscoped,
    })
}

fn describe(handle: &Handle, upgrade: &Upgrade, node: &NodeRecord) -> pb::NodeVersions {
    let described = pb::NodeVersions {
        id: node.id,
        name: node.label(),
        is_up: is_up(handle, node),
        ..Default::default()
    };
    let Some(own) = &node.versions else { return described };
    let directory = own.directory();
    let needed = directory.confirmed.unwrap_or(directory.stored).max(upgrade.record.target());
    pb::NodeVersions {
        release: own.release.clone(),
        oldest_version: own.supported().oldest.get(),
        newest_version: own.supported().newest.get(),
        needed_version: needed.get(),
        ..described
    }
}

fn is_up(handle: &Handle, node: &NodeRecord) -> bool {
    handle.nodes().iter().any(|one| one.id == node.id && one.is_up())
}

fn changes(from: ClusterVersion, to: ClusterVersion) -> Vec<String> {
    cluster_version::changes(from, to).into_iter().map(str::to_owned).collect()
}

fn refused(text: impl std::fmt::Display) -> Failure {
    Failure::new(Code::FailedPrecondition, format!("quorate: {text}"))
}

fn arguments(request: &pb::UpgradeFinalizeRequest) -> serde_json::Value {
    let accepting = request.accept_unscoped_certificates.iter().take(AUDITED_MAX);
    json!({
        "version": request.version,
        "accept_unscoped_certificates": Vec::from_iter(accepting.map(|name| api::audit::short(name))),
        "refuse_other_unscoped_certificates": request.refuse_other_unscoped_certificates,
    })
}

pub(crate) async fn finalize(
    context: Rc<Context>,
    request: pb::UpgradeFinalizeRequest,
) -> Result<pb::UpgradeFinalizeResponse, Failure> {
    let (handle, caller) = administer(&context, Some(arguments(&request))).await?;
    let accepting = request.accept_unscoped_certificates;
    for name in &accepting {
        catalog::check_keyspace_name(name)?;
        if handle.view().keyspace_named(name)?.is_none() {
            return Err(refused(format_args!("keyspace {name} does not exist")));
        }
    }
    let upgrade = Upgrade::of(&handle.view())?;
    let previous = upgrade.record.active();
    let version = match request.version {
        0 => upgrade.next_version(),
        number => ClusterVersion::new(number),
    };
    // Success would suggest that the upgrade is complete.
    if upgrade.stage() == UpgradeStage::Mixed {
        return Err(refused(format_args!("{}. First {}", upgrade.text(), upgrade.remedy())));
    }
    if version > previous || !accepting.is_empty() {
        let down = || upgrade.nodes.iter().find(|node| !is_up(&handle, node));
        let begins = version > previous && !upgrade.record.is_changing();
        if begins && let Some(down) = down() {
            let name = down.label();
            return Err(refused(format_args!(
                "node {name} is down, and each node must confirm the new version. Start it, or run `quorate node replace {}`",
                text::shell::word(&name)
            )));
        }
        if begins
            && !request.refuse_other_unscoped_certificates
            && let Some(found) = unscoped::of_cluster(&context, &handle).await
            && let Some(objection) = unscoped::objection(&found, &accepting)
        {
            return Err(refused(objection));
        }
        let change = UpgradeChange { accepting, ..UpgradeChange::propose(version) };
        handle.execute_as(Command::new(caller, change.into())).await?;
        let has_ended = |catalog: &View| {
            let record = catalog.version_record()?;
            Ok((record.active() >= version || !record.is_changing()).then_some(()))
        };
        // The catalog does not change when a node goes down, and the caller should learn of that at once.
        for _ in 0..PATIENCE.as_secs() {
            let ended = handle.wait_for_catalog(has_ended);
            match tokio::time::timeout(Duration::from_secs(1), ended).await {
                Ok(ended) => ended.map(drop)?,
                Err(_) if down().is_none() => continue,
                Err(_) => {}
            }
            break;
        }
    }
    let upgrade = Upgrade::of(&handle.view())?;
    let record = &upgrade.record;
    if record.active() >= version {
        Ok(pb::UpgradeFinalizeResponse {
            previous_version: previous.get(),
            active_version: record.active().get(),
            changes: changes(previous, record.active()),
            finalized_ms: record.finalized_ms,
        })
    } else if record.is_changing() {
        Err(refused(format_args!(
            "the finalization has not ended yet, and continues: {}. To end it, {}",
            upgrade.text(),
            upgrade.remedy()
        )))
    } else {
        Err(refused(format_args!("the finalization was cancelled {}", record.cancellation)))
    }
}

pub(crate) async fn cancel(
    context: Rc<Context>,
    _: pb::UpgradeCancelRequest,
) -> Result<pb::UpgradeCancelResponse, Failure> {
    let (handle, caller) = administer(&context, Some(json!({}))).await?;
    let proposed = handle.view().version_record()?.proposed();
    let change = UpgradeChange::from(UpgradeAction::Cancel);
    handle.execute_as(Command::new(caller, change.into())).await?;
    let record = handle.view().version_record()?;
    if proposed.is_some_and(|version| version <= record.target()) {
        return Err(refused("the finalization has just ended, so it cannot be cancelled"));
    }
    // A script would continue with the rollback. The finalization may have ended by itself, when the last node has returned.
    if record.finalized_ms > 0 && Upgrade::of(&handle.view())?.stage() == UpgradeStage::Current {
        return Err(refused(format_args!(
            "cluster version {} is final, so there is nothing to cancel, and no node can return to a release that lacks it",
            record.active()
        )));
    }
    let has_confirmation = |node: &NodeRecord| {
        node.versions.as_ref().is_some_and(|own| own.directory().confirmed.is_some())
    };
    let holder = |catalog: &View| {
        let mut nodes = catalog.node_records()?.into_iter();
        Ok::<_, keyspace::Error>(nodes.find(|node| has_confirmation(node) && is_up(&handle, node)))
    };
    let withdrawn = handle.wait_for_catalog(|catalog| Ok(holder(catalog)?.is_none().then_some(())));
    let _the_next_step_finds_out = tokio::time::timeout(PATIENCE, withdrawn).await;
    if let Some(node) = holder(&handle.view())? {
        return Err(refused(format_args!(
            "the finalization is cancelled, but node {} has not withdrawn its confirmation: check its disk and its log",
            node.label()
        )));
    }
    // A node may have gone down after it has stored its confirmation, and before it has published it.
    let may_have_confirmed = |node: &NodeRecord| proposed.is_some() || has_confirmation(node);
    let mut down = handle.view().node_records()?;
    down.retain(|node| !is_up(&handle, node) && may_have_confirmed(node));
    Ok(pb::UpgradeCancelResponse {
        cancelled_version: proposed.map_or(0, ClusterVersion::get),
        down_nodes: down.iter().map(NodeRecord::label).collect(),
    })
}
