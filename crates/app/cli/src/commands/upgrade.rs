//! `quorate upgrade`: shows and finalizes an upgrade.

use std::collections::BTreeSet;
use std::time::Duration;

use proto::quorate::v1 as pb;

use super::confirm::Confirmation;
use super::time::format_time;
use super::{Cluster, waiting};
use crate::exit::{Exit, Result};
use crate::print::json::{self, Object};
use crate::print::{print_outcome, text};

/// Show and finalize an upgrade to another release
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Restart the nodes with the new release, one at a time. They keep writing the formats of the active cluster
version, so each of them can return to the previous release. Finalizing ends that, and allows the new features.

Examples:
  quorate upgrade status      which release does each node run?
  quorate upgrade finalize    when all nodes run the new one, and you want to keep it")]
pub(crate) enum UpgradeCommand {
    /// Show the cluster version, and the release of each node
    Status,
    /// Activate the newest cluster version that all nodes support. No node can return to the previous release then
    #[command(after_help = "\
All nodes must be up. Finalize standby clusters before their source. If this command is interrupted, the
finalization continues.

From cluster version 2 on, a certificate that names no keyspace reaches only default, and the keyspaces that
accept it. `quorate upgrade status` lists the clients that this concerns.")]
    Finalize {
        /// The keyspaces that go on accepting certificates which name no keyspace. Their clients notice nothing
        #[arg(long = "accept-unscoped-certificates-in", value_name = "NAME,...", value_delimiter = ',', value_parser = super::keyspace::parse_name)]
        accept_unscoped_certificates: Vec<String>,
        /// Finalize although clients of other keyspaces have used such certificates. They lose their access
        #[arg(long)]
        refuse_other_unscoped_certificates: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Cancel a finalization that a node has not confirmed yet, so that the nodes can return to the previous release
    Cancel,
}

impl UpgradeCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If the request fails. A finalization fails if a node is down, or runs the previous release.
    pub(crate) async fn run(self, cluster: &Cluster) -> Result<()> {
        let (text, object) = match self {
            Self::Status => status(&cluster.client.upgrade_status().await?),
            Self::Finalize {
                accept_unscoped_certificates,
                refuse_other_unscoped_certificates,
                confirmation,
            } => {
                let pb::UpgradeStatusResponse { stage, next_version, unscoped, .. } =
                    cluster.client.upgrade_status().await?;
                if stage == "unfinalized" {
                    let clients = unscoped.as_ref().map(unscoped_text).unwrap_or_default();
                    confirmation.ask(&format!(
                        "{clients}With cluster version {next_version}, no node can return to the previous release. Standby clusters must have it first"
                    ))?;
                }
                let request = pb::UpgradeFinalizeRequest {
                    version: next_version,
                    accept_unscoped_certificates,
                    refuse_other_unscoped_certificates,
                };
                let response =
                    waiting("finalizing", cluster.client.upgrade_finalize_with(&request));
                finalized(response.await?, &request.accept_unscoped_certificates)
            }
            Self::Cancel => {
                cancelled(waiting("cancelling", cluster.client.upgrade_cancel()).await?)
            }
        };
        print_outcome(text, object, cluster.style)
    }
}

/// Checks that this binary could run as a node of the cluster.
///
/// # Errors
/// If it lacks the active cluster version, or one that is being finalized.
pub(super) async fn require_own_release(client: &client::Client) -> Result<()> {
    let status = client.upgrade_status().await?;
    let is_finalizing = ["confirming", "storing"].contains(&status.stage.as_str());
    let needed = if is_finalizing { status.next_version } else { status.active_version };
    let example = status.nodes.iter().find(|node| node.newest_version >= needed);
    let release = example.map_or("", |node| node.release.as_str());
    cluster_version::supported()
        .check(cluster_version::ClusterVersion::new(needed), release)
        .map_err(|error| Exit::failed(format!("the cluster {error}. Nothing has changed")))
}

fn row(node: &pb::NodeVersions) -> Vec<String> {
    let pb::NodeVersions { name, release, oldest_version, newest_version, needed_version, .. } =
        node;
    let state = if node.is_up { "up" } else { "down" }.to_owned();
    if release.is_empty() {
        return vec![name.clone(), "never started".to_owned(), "-".into(), "-".into(), "-".into()];
    }
    let supports = if oldest_version == newest_version {
        newest_version.to_string()
    } else {
        format!("{oldest_version} to {newest_version}")
    };
    vec![name.clone(), state, release.clone(), supports, needed_version.to_string()]
}

/// The last moment that backups have in the previous format, or 0.
fn previous_until_ms(finalized_ms: u64) -> u64 {
    finalized_ms.saturating_sub(1)
}

fn list(changes: &[String]) -> String {
    changes.iter().map(|change| format!("  - {change}\n")).collect()
}

/// Paragraphs about the clients that cluster version 2 would refuse.
fn unscoped_text(found: &pb::UnscopedClients) -> String {
    let time = |seconds| text::exact_duration(Duration::from_secs(seconds));
    let observed = time(found.observed_s);
    let mut out = String::new();
    if found.clients.is_empty() {
        out.push_str(&format!("In the last {observed}, no client has used another keyspace than default with a certificate that names no keyspace.\n"
        ));
    } else {
        out += "The certificates of these clients name no keyspace, so cluster version 2 would refuse them:\n\n";
        let row = |client: &pb::UnscopedClient| {
            let name =
                if client.name.is_empty() { "-".into() } else { ::text::printable(&client.name) };
            vec![client.keyspace.clone(), name, client.address.clone(), time(client.idle_s)]
        };
        let headings = ["KEYSPACE", "COMMON NAME", "LAST ADDRESS", "IDLE"];
        out += &text::columns(&headings, found.clients.iter().map(row).collect());
        let names =
            BTreeSet::from_iter(found.clients.iter().map(|one| ::text::shell::word(&one.keyspace)));
        out.push_str(&format!("\nThey keep their access with `quorate upgrade finalize --accept-unscoped-certificates-in={}`.\nThe nodes have watched \
             for {observed}.\n",
            Vec::from_iter(names).join(",")
        ));
    }
    out += "A node forgets such clients when it restarts, so think of those that connect rarely.\n";
    if found.has_more_keyspaces {
        out += "Further keyspaces have such clients, which are not listed.\n";
    }
    if !found.unknown_nodes.is_empty() {
        let nodes = found.unknown_nodes.join(", ");
        out.push_str(&format!("The clients of these nodes are unknown, because they are down or not upgraded: {nodes}\n"
        ));
    }
    out + "\n"
}

fn unscoped_object(found: &pb::UnscopedClients) -> Object {
    let client = |client: &pb::UnscopedClient| {
        Object::default()
            .with("keyspace", client.keyspace.as_str())
            .with("name", client.name.as_str())
            .with("address", client.address.as_str())
            .with("idle_s", client.idle_s)
    };
    Object::default()
        .with("clients", json::list(found.clients.iter().map(client)))
        .with("has_more_keyspaces", found.has_more_keyspaces)
        .with("observed_s", found.observed_s)
        .with("unknown_nodes", json::list(found.unknown_nodes.clone()))
}

fn status(status: &pb::UpgradeStatusResponse) -> (String, Object) {
    let mut text = format!("Cluster version: {}\n\n", status.active_version);
    let headings = ["NODE", "STATE", "RELEASE", "SUPPORTS", "DATA NEEDS"];
    text += &text::columns(&headings, status.nodes.iter().map(row).collect());
    if status.remedy.is_empty() {
        text += "\nNo upgrade is in progress.\n";
    } else {
        text.push_str(&format!("\nUpgrade: {}.\nNext: {}.\n", status.text, status.remedy));
    }
    if status.finalized_ms > 0 {
        text.push_str(&format!(
            "A release without cluster version {} can restore backups with --at {} or earlier.\n",
            status.active_version,
            format_time(previous_until_ms(status.finalized_ms))
        ));
    }
    if !status.changes.is_empty() {
        text.push_str(&format!(
            "\nVersion {} adds:\n{}",
            status.next_version,
            list(&status.changes)
        ));
    }
    if let Some(found) = &status.unscoped {
        text.push_str(&format!("\n{}\n", unscoped_text(found).trim_end()));
    }
    if let Some(pb::Outdated { node, age_s }) = &status.outdated {
        text.push_str(&format!(
            "\nThe catalog has no quorum. {node} has known this {age_s} s ago.\n"
        ));
    }
    let node = |node: &pb::NodeVersions| {
        Object::default()
            .with("id", json::id(node.id))
            .with("name", node.name.as_str())
            .with("is_up", node.is_up)
            .with("release", node.release.as_str())
            .with("oldest_version", u64::from(node.oldest_version))
            .with("newest_version", u64::from(node.newest_version))
            .with("needed_version", u64::from(node.needed_version))
    };
    let object = Object::default()
        .with("active_version", u64::from(status.active_version))
        .with("next_version", u64::from(status.next_version))
        .with("stage", status.stage.as_str())
        .with("text", status.text.as_str())
        .with("remedy", status.remedy.as_str())
        .with("changes", json::list(status.changes.clone()))
        .with("finalized_ms", status.finalized_ms)
        .with("previous_release_restores_until_ms", previous_until_ms(status.finalized_ms))
        .with_nonzero("unscoped", status.unscoped.as_ref().map(unscoped_object))
        .with("is_outdated", status.outdated.is_some())
        .with("nodes", json::list(status.nodes.iter().map(node)));
    (text, object)
}

fn finalized(response: pb::UpgradeFinalizeResponse, accepting: &[String]) -> (String, Object) {
    let pb::UpgradeFinalizeResponse { previous_version, active_version, changes, finalized_ms } =
        response;
    let mut text = if previous_version == active_version && !accepting.is_empty() {
        format!("Cluster version {active_version} is already active.\n")
    } else if previous_version == active_version {
        format!(
            "Nothing has changed: cluster version {active_version} is the newest that the nodes support.\n"
        )
    } else {
        format!(
            "The cluster version has changed from {previous_version} to {active_version}. This adds:\n{}The previous release now refuses \
             the data directories. It can still restore backups with --at {} or earlier.\n",
            list(&changes),
            format_time(previous_until_ms(finalized_ms))
        )
    };
    if !accepting.is_empty() {
        let names = accepting.join(", ");
        text.push_str(&format!(
            "These keyspaces accept certificates that name no keyspace: {names}\n"
        ));
    }
    let object = Object::default()
        .with("previous_version", u64::from(previous_version))
        .with("active_version", u64::from(active_version))
        .with("changes", json::list(changes))
        .with("finalized_ms", finalized_ms)
        .with("previous_release_restores_until_ms", previous_until_ms(finalized_ms));
    (text, object)
}

fn cancelled(response: pb::UpgradeCancelResponse) -> (String, Object) {
    let pb::UpgradeCancelResponse { cancelled_version, down_nodes } = response;
    let mut text = match cancelled_version {
        0 => "Nothing has changed: no finalization is running.\n".to_owned(),
        version => format!("The finalization of cluster version {version} is cancelled.\n"),
    };
    if !down_nodes.is_empty() {
        text.push_str(&format!("These nodes are down, and may have to run the later release once before they can return: {}\n",
            down_nodes.join(", ")
        ));
    }
    let object = Object::default()
        .with("cancelled_version", u64::from(cancelled_version))
        .with("down_nodes", json::list(down_nodes));
    (text, object)
}
