//! `quorate init`: the permission to found a cluster.
//!
//! An empty directory proves nothing: it may be a volume that is lost, or not mounted. A node that founded a cluster there would
//! acknowledge writes that its former peers never get. So a node that other machines can join founds a cluster only with a permission,
//! and its first start uses that up:
//!
//! | the node | its permission |
//! |---|---|
//! | has peer URLs only on loopback | needs none |
//! | has etcd's `--initial-cluster`, or finds that list by discovery | that list |
//! | belongs to a [node set](crate::NodeSet) | a question of [`init_set`], or else the mark of [`init`] on node 0 |
//! | any other | the mark of [`init`] in its directory |
//!
//! If a former peer still reaches such a founder, the founder [ends](control::Conflict).

use std::time::Duration;

use control::bootstrap::{Answer, Role};
use vfs::{Disk as _, RealDisk};

use super::{StartError, bootstrap};
use crate::side_files::INIT;
use crate::transport::Links;
use crate::transport::bootstrap::{Question, ask};
use crate::{Config, NodeSet};

/// The pause between two looks for the mark, or two rounds of questions.
const PAUSE: Duration = Duration::from_millis(200);

/// Whether this start would found a cluster, and lacks the permission in its directory.
pub(super) fn awaits_init(config: &Config) -> Result<bool, StartError> {
    Ok(config.needs_init() && !config.has_data() && !config.side_files().has(INIT)?)
}

/// What a node that [`awaits_init`] tells its operator.
pub(super) fn advice(config: &Config) -> String {
    format!(
        "the data directory is empty. If this node had data, mount its volume and restart it, or run `quorate node repair` with its \
         settings. To join a cluster, add --join. {}",
        how_to_init(config)
    )
}

/// Like [`advice`], for node 0 of a set.
pub(super) fn advice_for_set(config: &Config) -> String {
    format!("no node has data. If they had some, bring their volumes back. {}", how_to_init(config))
}

fn how_to_init(config: &Config) -> String {
    let directory = std::path::absolute(&config.data_dir).unwrap_or(config.data_dir.clone());
    let directory = text::shell::path(directory);
    format!(
        "Only for a new cluster, run `quorate init --data-dir {directory}` on this machine, once"
    )
}

/// Waits until the directory of a node without a set has the permission, or data.
pub(super) async fn wait(config: &Config, waits: impl Fn(&str)) -> Result<(), StartError> {
    while awaits_init(config)? {
        // Errors in the settings must not wait for the operator's next step.
        config.validate().map_err(StartError::Config)?;
        super::refuse_foreign_files(config)?;
        waits(&advice(config));
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Permits the next start with this data directory to found a cluster. A node that waits there continues.
///
/// # Errors
/// If the settings are those of a joining node, if the directory has data, or if it cannot be written.
pub fn init(config: &Config) -> Result<(), StartError> {
    if !config.bootstraps_cluster() {
        return Err(StartError::Config(
            "these settings join a cluster, which needs no `quorate init`: run it only for the first node".to_owned(),
        ));
    }
    if config.has_data() {
        return Err(StartError::Config(format!(
            "{} already belongs to a cluster, and remains unchanged. Do not repeat `quorate init`: after the loss of this disk, it \
             would found a second, empty cluster",
            config.data_dir.display()
        )));
    }
    super::refuse_foreign_files(config)?;
    let failed = |source| storage::DataDirError::Io { path: config.data_dir.clone(), source };
    RealDisk.create_dir_all(&config.data_dir).map_err(failed)?;
    Ok(config.side_files().mark(INIT)?)
}

/// Permits the nodes of a set to found a cluster, unless one of them has data. Returns the id of their cluster as soon as it exists, and
/// calls `waits` with the reason until then. The permission is only in the memory of node 0, so it cannot outlast that process.
///
/// # Errors
/// If the certificates cannot be read.
pub async fn init_set(
    config: &Config,
    set: &NodeSet,
    waits: impl Fn(&str),
) -> Result<u64, StartError> {
    let links = Links::new(config).map_err(|error| StartError::Config(error.to_string()))?;
    loop {
        let nonce = bootstrap::random()?;
        let question = Question { id: nonce, nonce, permits_founding: true, ..Question::default() };
        let mut silent = Vec::new();
        for url in set.urls() {
            match ask(&links, &url, &question).await {
                Ok(Answer { role: Some(Role::Member(member)), .. }) => {
                    return Ok(member.cluster.id);
                }
                Ok(_) => {}
                Err(error) => silent.push(format!("{url} ({error})")),
            }
        }
        if silent.is_empty() {
            waits(
                "all nodes answer, and have yet to reach each other. Their logs say what they wait for",
            );
        } else {
            waits(&format!("a new cluster needs all nodes. No answer from {}", silent.join(", ")));
        }
        tokio::time::sleep(PAUSE).await;
    }
}
