//! The first start of a node in a [`NodeSet`]: the files and connections for the decisions of [`control::bootstrap`].

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use catalog::InitialMember;
use cluster_version::ClusterVersion;
use control::bootstrap::{Answer, Cluster, Decision, JoiningNode, awaits_replicas};
use storage::{DataDir, DataDirError, Identity};
use tokio::sync::watch;
use vfs::{Disk as _, RealDisk};

use super::{Node, StartError, create, founding, refuse_foreign_files, refuse_unfinished};
use crate::handle::NodeResources;
use crate::side_files::{INITIAL_MEMBERS, JOINING, NEW_ID, OF_MEMBER, REMOVED, SideFiles};
use crate::transport::bootstrap::{Question, QuestionError, ask, listen};
use crate::transport::hello::DescribedMember;
use crate::transport::{self, Description, Links};
use crate::{Config, InitialState, NodeSet};

/// The pause between two checks whether a new node has its replicas.
const REPLICAS_PAUSE: Duration = Duration::from_secs(1);

impl Node {
    /// Prepares a node without data for [`Node::start`]: gives a node of a [`NodeSet`] its place in a cluster, or waits for
    /// [`init`](crate::init) if the node needs it. It may wait for ever, and regularly calls `waits` with the reason. The future can be
    /// dropped at any time.
    ///
    /// # Errors
    /// If a setting, a peer port or the data directory cannot be used.
    pub async fn bootstrap(config: &Config, waits: impl Fn(&str)) -> Result<(), StartError> {
        let Some(set) = &config.set else { return founding::wait(config, waits).await };
        set_aside_if_removed(&DataDir::open(RealDisk, &config.data_dir)?)?;
        let mut data = DataDir::open(RealDisk, &config.data_dir)?;
        if data.identity().is_some() {
            return Ok(());
        }
        config.validate().map_err(StartError::Config)?;
        refuse_unfinished(&data)?;
        refuse_foreign_files(config)?;
        let files = data.side_files();
        let (id, cluster) = loop {
            let id = joining_node_id(&files)?;
            match decide(config, set, id, &waits).await? {
                Some(cluster) => break (id, cluster),
                None => files.remove(NEW_ID)?,
            }
        };
        let initial_members = initial_members(set, &cluster, id)?;
        let what = if initial_members.is_some() {
            "bootstrapping the cluster"
        } else {
            "joining the cluster"
        };
        tracing::info!(
            member = format_args!("{id:x}"),
            cluster = format_args!("{:x}", cluster.id),
            "{what}"
        );
        write_ids(&files, INITIAL_MEMBERS, &cluster.initial_members)?;
        if initial_members.is_none() {
            data.adopt(ClusterVersion::new(cluster.version))?;
            files.mark(JOINING)?;
        }
        create(
            config,
            &mut data,
            Identity { cluster_id: cluster.id, member_id: id },
            initial_members.as_deref(),
        )
    }

    /// Whether a node joins an existing cluster. The answer only holds for its first start, after [`Node::bootstrap`].
    #[must_use]
    pub fn joins(config: &Config) -> bool {
        match config.set {
            Some(_) => config.side_files().has(JOINING).unwrap_or(false),
            None => !config.join_urls.is_empty() || config.initial_state == InitialState::Existing,
        }
    }

    /// Records that the cluster has removed this node. The next [bootstrap](Node::bootstrap) then makes it a new member.
    ///
    /// # Errors
    /// If the data directory cannot be written.
    pub fn mark_as_removed(&self) -> Result<(), StartError> {
        Ok(write_ids(&self.data.side_files(), REMOVED, &[self.handle.member_id()])?)
    }
}

/// Runs the rounds of a joining node. Returns `None` if it needs another id.
async fn decide(
    config: &Config,
    set: &NodeSet,
    id: u64,
    waits: &impl Fn(&str),
) -> Result<Option<Cluster>, StartError> {
    let links =
        Arc::new(Links::new(config).map_err(|error| StartError::Config(error.to_string()))?);
    let ports = transport::bind(&config.listen_peer_urls)?;
    let mut joining_node = JoiningNode::new(id, set.own_url(), set.urls());
    let (answer, latest) = watch::channel(joining_node.answer());
    let is_permitted = Arc::new(AtomicBool::new(false));
    let mut listeners = listen(&links, ports, &latest, &is_permitted)?;
    let cluster = loop {
        let awaits_init = founding::awaits_init(config)? && !is_permitted.load(Ordering::Relaxed);
        joining_node.hold_founding(awaits_init.then(|| founding::advice_for_set(config)));
        let question = Question {
            id,
            url: set.own_url(),
            joins: joining_node.joins(),
            nonce: random()?,
            permits_founding: false,
        };
        let results = round(&links, &joining_node, &question).await;
        match joining_node.round_ended(results) {
            Decision::Start(cluster) => break Some(cluster),
            Decision::DrawNewId => break None,
            Decision::Wait { pause, reason } => {
                answer.send_replace(joining_node.answer());
                waits(&reason);
                tokio::time::sleep(pause).await;
            }
        }
    };
    listeners.shutdown().await;
    Ok(cluster)
}

async fn round(
    links: &Arc<Links>,
    joining_node: &JoiningNode,
    question: &Question,
) -> Vec<Result<Answer, QuestionError>> {
    let mut requests = Vec::new();
    for url in joining_node.peers() {
        let url = url.clone();
        let links = Arc::clone(links);
        let question = question.clone();
        requests.push(tokio::spawn(async move { ask(&links, &url, &question).await }));
    }
    let mut results = Vec::new();
    for request in requests {
        results.push(request.await.unwrap_or_else(|error| Err(error.into())));
    }
    results
}

/// The initial members, if the node with this id is one of them.
fn initial_members(
    set: &NodeSet,
    cluster: &Cluster,
    own: u64,
) -> Result<Option<Vec<InitialMember>>, StartError> {
    let ids: BTreeSet<u64> = cluster.initial_members.iter().copied().collect();
    if !ids.contains(&own) {
        return Ok(None);
    }
    if ids.len() != cluster.initial_members.len() || catalog::cluster_id(&ids) != cluster.id {
        return Err(StartError::Join(format!(
            "the file `{INITIAL_MEMBERS}` of a member is corrupt: delete the volume of this node"
        )));
    }
    let member = |(number, &id)| InitialMember {
        id,
        name: set.name(number),
        peer_urls: vec![set.url(number)],
    };
    Ok(Some(cluster.initial_members.iter().enumerate().map(member).collect()))
}

/// Requests the member list for a node that has joined and has no catalog yet. Other nodes may lack the catalog, too, or have an old one.
/// So a list that contains this node is preferred.
pub(super) fn ask_members(
    set: &NodeSet,
    links: &Links,
    own: u64,
) -> Result<Vec<DescribedMember>, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut found = None;
    for url in crate::transport::parse_urls(&set.urls()) {
        match runtime.block_on(transport::describe(links, &[url])) {
            Ok(Description { members, .. }) if members.iter().any(|member| member.id == own) => {
                return Ok(members);
            }
            // These members will tell this node if it was removed.
            Ok(Description { members, .. }) if !members.is_empty() => found = Some(members),
            _ => {}
        }
    }
    found.ok_or_else(|| {
        StartError::Join(
            "no node with the catalog answers: start this node again when one runs".to_owned(),
        )
    })
}

/// Maintains [`Handle::awaits_replicas`](crate::Handle::awaits_replicas).
pub(super) fn await_replicas(
    config: &Config,
    shared: &Arc<NodeResources>,
    runtime: &tokio::runtime::Handle,
) -> Result<(), DataDirError> {
    if config.set.is_none() || !shared.side_files.has(JOINING)? {
        return Ok(());
    }
    shared.awaits_replicas.store(true, Ordering::Relaxed);
    let shared = Arc::clone(shared);
    let has_ended = move || {
        if awaits_replicas(&shared.catalog.view(), shared.node.0).unwrap_or(true) {
            return false;
        }
        shared.awaits_replicas.store(false, Ordering::Relaxed);
        let _or_the_next_start_checks_again = shared.side_files.remove(JOINING);
        true
    };
    runtime.spawn(async move {
        while let Ok(false) = tokio::task::spawn_blocking(has_ended.clone()).await {
            tokio::time::sleep(REPLICAS_PAUSE).await;
        }
    });
    Ok(())
}

pub(super) fn random() -> io::Result<u64> {
    let bytes = ring::rand::generate(&ring::rand::SystemRandom::new())
        .map_err(|_| io::Error::other("no random numbers"))?;
    Ok(u64::from_le_bytes(bytes.expose()).max(1))
}

/// Returns the id of this joining node. The id is kept across restarts, because node 0 may have bootstrapped the cluster with it.
fn joining_node_id(files: &SideFiles) -> Result<u64, StartError> {
    if let [id @ (1..)] = read_ids(files, NEW_ID)?[..] {
        return Ok(id);
    }
    let id = random()?;
    write_ids(files, NEW_ID, &[id])?;
    Ok(id)
}

/// See [`Cluster::initial_members`].
pub(super) fn initial_member_ids(files: &SideFiles) -> Result<Vec<u64>, DataDirError> {
    read_ids(files, INITIAL_MEMBERS)
}

/// Moves the data of a removed node aside. The data is kept, because a node that a recovery has removed may have the only copy of some
/// writes. After a crash, the next start moves the rest.
fn set_aside_if_removed(data: &DataDir<RealDisk>) -> Result<(), DataDirError> {
    let dir = data.path();
    let files = data.side_files();
    let [id] = read_ids(&files, REMOVED)?[..] else { return Ok(()) };
    if data.identity().is_some_and(|identity| identity.member_id != id) {
        return files.remove(REMOVED);
    }
    let aside = dir.join(format!("{REMOVED}-{id:x}"));
    RealDisk.create_dir_all(&aside).map_err(at(&aside))?;
    let of_node = OF_MEMBER.into_iter().chain([INITIAL_MEMBERS, JOINING]);
    for name in storage::data_dir::CONTENT.into_iter().chain(of_node) {
        if dir.join(name).exists() {
            fs::rename(dir.join(name), aside.join(name)).map_err(at(&aside))?;
        }
    }
    RealDisk.sync_dir(&aside).and_then(|()| RealDisk.sync_dir(dir)).map_err(at(dir))?;
    tracing::warn!(old_data = %aside.display(), "this node was removed from the cluster, and joins as a new member");
    files.remove(REMOVED)
}

fn at(path: &Path) -> impl FnOnce(io::Error) -> DataDirError {
    move |source| DataDirError::Io { path: path.to_owned(), source }
}

/// Reads one hexadecimal id from each line. A missing file has none.
fn read_ids(files: &SideFiles, name: &str) -> Result<Vec<u64>, DataDirError> {
    let content = files.read(name)?.unwrap_or_default();
    let text = String::from_utf8_lossy(&content);
    let ids: Result<_, _> = text.lines().map(|line| u64::from_str_radix(line, 16)).collect();
    ids.map_err(|_| DataDirError::Corrupted { path: files.path(name), what: "a line has no id" })
}

fn write_ids(files: &SideFiles, name: &str, ids: &[u64]) -> Result<(), DataDirError> {
    files.write(name, String::from_iter(ids.iter().map(|id| format!("{id:016x}\n"))).as_bytes())
}
