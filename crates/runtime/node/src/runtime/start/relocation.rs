//! Gives a stopped node the new addresses of its cluster (N3).
//!
//! The log and the state remain unchanged, because they must equal those of the other replicas. The [`Relocation`] is stored in a separate
//! file instead.

use std::collections::{BTreeMap, BTreeSet};

use catalog::{Catalog as _, NodeRecord, Relocation, SYSTEM_RANGE};
use node_core::boot;
use storage::{DataDir, Identity};
use vfs::RealDisk;

use super::{StartError, engine_options, open_log, refuse_unfinished, unreadable};
use crate::runtime::{force, ranges};
use crate::side_files::{FORCED, FOUNDED};
use crate::{Config, state_engine};

/// What a node knows after [`relocate`].
#[derive(Clone, Debug)]
pub struct Relocated {
    /// Its cluster, and its member.
    pub identity: Identity,
    /// All members, with their new peer URLs.
    pub members: Vec<NodeRecord>,
}

/// Stores new peer URLs in the data directory of a stopped node. Their keys are names, or ids in hexadecimal.
///
/// With a `copy_token`, the directory becomes part of a new cluster, in which the other members have no URLs. The call can be retried.
///
/// # Errors
/// If the node runs, its data cannot be read, a name is unknown, two members would share a URL, or the token was used before.
pub fn relocate(
    config: &Config,
    urls: &BTreeMap<String, Vec<String>>,
    copy_token: Option<&str>,
) -> Result<Relocated, StartError> {
    let no_data = || {
        StartError::Config(format!(
            "{} is not the data directory of a node",
            config.data_dir.display()
        ))
    };
    if !config.has_data() {
        return Err(no_data());
    }
    let mut data = DataDir::open(RealDisk, &config.data_dir)?;
    refuse_unfinished(&data)?;
    let mut identity = data.identity().ok_or_else(no_data)?;
    let catalog = latest_catalog(config, &data, identity)?;
    let mut members = catalog.node_records().map_err(unreadable)?;
    let mut relocation = read(&data)?;
    let mut new = by_id(&members, urls)?;
    if let Some(token) = copy_token {
        let cluster_id = catalog::member_id(&[], token, None);
        let is_retry = relocation.copy.replace(cluster_id) == Some(cluster_id);
        if !relocation.is_of_original(&catalog).map_err(unreadable)? {
            return Err(StartError::Config(
                "this cluster has already run with that token. For another copy choose a new one, and to move this one omit --copy".to_owned(),
            ));
        }
        if !is_retry && !new.contains_key(&identity.member_id) {
            return Err(StartError::Config(format!(
                "a copy needs a new peer URL for its own node, {:x}",
                identity.member_id
            )));
        }
        if !is_retry {
            for member in &members {
                new.entry(member.id).or_default();
            }
        }
    }
    for (id, urls) in new {
        let at = members.iter().position(|member| member.id == id).unwrap_or_else(|| {
            members.push(NodeRecord {
                id,
                name: "(unknown here)".to_owned(),
                ..NodeRecord::default()
            });
            members.len() - 1
        });
        relocation.set(&members[at].address(), urls);
    }
    for member in &mut members {
        let mut later =
            relocation.addresses.iter().filter(|one| one.version > member.address_version);
        if let Some(address) = later.find(|one| one.node == member.id) {
            member.peer_urls.clone_from(&address.urls);
        }
    }
    let mut used = BTreeSet::new();
    if let Some(url) = members.iter().flat_map(|one| &one.peer_urls).find(|&url| !used.insert(url))
    {
        return Err(StartError::Config(format!("the peer URL {url} would be listed twice")));
    }
    boot::write_relocation(&data.side_files(), &relocation)?;
    if let Some(cluster_id) = relocation.copy {
        // These marks describe the original.
        data.side_files().remove(FORCED)?;
        data.side_files().remove(FOUNDED)?;
        identity.cluster_id = cluster_id;
        data.change_owner(identity)?;
    }
    Ok(Relocated { identity, members })
}

/// A node that lags may not know a member. So it accepts any id of the usual length.
fn by_id(
    members: &[NodeRecord],
    urls: &BTreeMap<String, Vec<String>>,
) -> Result<BTreeMap<u64, Vec<String>>, StartError> {
    let mut found = BTreeMap::new();
    for (name, urls) in urls {
        let named =
            members.iter().filter(|one| one.name == *name || format!("{:x}", one.id) == *name);
        let id = match named.collect::<Vec<_>>()[..] {
            [member] => Some(member.id),
            _ => u64::from_str_radix(name, 16).ok().filter(|&id| id > u32::MAX.into()),
        };
        let id = id.ok_or_else(|| {
            let known =
                Vec::from_iter(members.iter().map(|one| format!("{} ({:x})", one.name, one.id)));
            StartError::Config(format!(
                "not exactly one node has the name {name:?}: use its id. This directory knows {}",
                known.join(", ")
            ))
        })?;
        let urls = keyspace::parse_urls(urls)
            .map_err(|error| StartError::Config(format!("{name}: {error}")))?;
        found.insert(id, urls);
    }
    Ok(found)
}

/// Applies the whole log of the catalog, only in memory. The flushed state may lack members.
pub(super) fn latest_catalog(
    config: &Config,
    data: &DataDir<RealDisk>,
    identity: Identity,
) -> Result<mvcc::View, StartError> {
    let engine = state_engine::open(data, engine_options(config))?
        .ok_or_else(|| unreadable("it has no state"))?;
    let state = boot::open_range(&engine, SYSTEM_RANGE, ranges::high_priority(config).state)
        .map_err(unreadable)?;
    let options = storage::log::Options { must_exist: true, ..storage::log::Options::default() };
    let (mut log, mut recovered) = open_log(config, data, identity, options)?;
    let group = SYSTEM_RANGE.group();
    let restored = boot::reconcile(
        &mut log,
        group,
        recovered.groups.remove(&group).unwrap_or_default(),
        &state,
    )?;
    let settings =
        keyspace::Config { member_id: identity.member_id, limits: config.limits.clone(), seed: 0 };
    let mut machine = keyspace::Machine::open(state, settings);
    force::replay(&log, group, &restored, &mut machine, |_| None)?;
    Ok(machine.view())
}

/// The relocation for a process that starts.
pub(super) fn at_start(
    data: &DataDir<RealDisk>,
    identity: Identity,
) -> Result<Relocation, StartError> {
    let relocation = read(data)?;
    if relocation.copy.is_some_and(|cluster_id| cluster_id != identity.cluster_id) {
        return Err(StartError::Config(
            "`quorate node relocate` was interrupted: retry it".to_owned(),
        ));
    }
    Ok(Relocation { nonce: super::bootstrap::random()?, ..relocation })
}

fn read(data: &DataDir<RealDisk>) -> Result<Relocation, StartError> {
    boot::read_relocation(&data.side_files()).map_err(|error| match error {
        storage::DataDirError::Corrupted { .. } => {
            StartError::Corrupt(format!("{error}. Delete it, and retry `quorate node relocate`"))
        }
        error => error.into(),
    })
}
