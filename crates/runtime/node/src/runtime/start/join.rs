//! The first start of a member asks the cluster whether, and as which member, it may take part.

use std::collections::BTreeSet;
use std::time::Duration;

use catalog::Catalog as _;
use cluster_version::ClusterVersion;
use net::Url;
use storage::{Identity, SideFiles};
use vfs::RealDisk;

use super::StartError;
use crate::config::Config;
use crate::retry::{self, Backoff};
use crate::side_files::INITIAL_MEMBERS;
use crate::transport::hello::{DescribedMember, HelloError};
use crate::transport::{self, Description, Links};

/// How long, and how often, a joining member tries to reach the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(500));

/// How long, and how often, a joining member requests the member list until it contains the member.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(5);
const KNOWN_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(100));

/// How long each of the other initial members may take to answer whether this member has already served.
const SECOND_LIFE_TIMEOUT: Duration = Duration::from_secs(2);

/// The URLs of the other members in `--join` or `--initial-cluster`.
fn others(config: &Config) -> Vec<Url> {
    if !config.join_urls.is_empty() {
        return crate::transport::parse_urls(&config.join_urls);
    }
    config
        .initial_cluster
        .iter()
        .filter(|(name, _)| **name != config.name)
        .flat_map(|(_, urls)| crate::transport::parse_urls(urls))
        .collect()
}

/// Refuses to start a member that has lost its data.
///
/// If the data directory is empty although the member has already served, its votes, acknowledged entries and promises
/// of support are lost. It could vote twice, or a quorum could lose an acknowledged write. So this function asks every
/// reachable member, because a single one may not have the latest member list. An initial member that is no longer in
/// the list was removed, and must not return either.
///
/// If no member that has seen this member is running, the start succeeds. Those members refuse its connections later, because it has a new
/// incarnation.
pub(super) async fn refuse_second_life(
    config: &Config,
    links: &Links,
    identity: Identity,
) -> Result<(), StartError> {
    let others = others(config);
    if others.is_empty() {
        return Ok(());
    }
    let bootstraps = config.bootstraps_cluster();
    for url in others {
        let Some(Description { cluster_id, members, .. }) =
            ask_member(links, &url, identity.cluster_id).await?
        else {
            continue;
        };
        if cluster_id != identity.cluster_id {
            continue;
        }
        let known = members.iter().find(|member| member.id == identity.member_id);
        let what = match known {
            Some(member) if member.started => "has already been bootstrapped",
            // A joining member may not be in every member list yet.
            None if bootstraps => "was removed",
            _ => continue,
        };
        return Err(second_life(config, identity.member_id, what, &url.to_string()));
    }
    Ok(())
}

/// Refuses to start a node with `--join` that has bootstrapped a cluster of its own before. The option would have no effect, and the node would
/// acknowledge writes that the other cluster never gets.
///
/// Such a node is the only member in its catalog that has started. If it has never met a peer, that suffices: a node that has joined is never
/// alone before it has met one. Otherwise it may be the remainder of the cluster in `--join`, so it is refused only if that has another id. The
/// ids alone would not do: the other node may be down, and two clusters that began with the same settings have the same id.
///
/// A node with `--peers` only logs a warning, because the other nodes of its set can join it.
pub(super) fn refuse_own_cluster(
    config: &Config,
    links: &Links,
    identity: Identity,
    files: &SideFiles<RealDisk>,
    catalog: &mvcc::View,
) -> Result<(), StartError> {
    let mut members = catalog.members().unwrap_or_default();
    members.retain(|member| member.id == identity.member_id || !member.client_urls.is_empty());
    if !matches!(&members[..], [only] if only.id == identity.member_id) {
        return Ok(());
    }
    let directory = config.data_dir.display();
    if config.set.is_some() && !files.has(INITIAL_MEMBERS)? {
        tracing::warn!(
            "{directory} has a cluster of its own, so this node joins none of --peers. They join it if their directories are empty"
        );
    }
    if config.join_urls.is_empty()
        || transport::has_met_peer(files)
            && !block_on(names_other_cluster(config, links, identity))?
    {
        return Ok(());
    }
    Err(StartError::Join(format!(
        "{directory} has a cluster of its own, so this node cannot join {}. To keep its data, as after a restore, remove --join and \
         --join-token. To join without it, move the directory away",
        config.join_urls.join(", ")
    )))
}

/// Whether a node in `--join` runs, and has another cluster id.
async fn names_other_cluster(
    config: &Config,
    links: &Links,
    identity: Identity,
) -> Result<bool, StartError> {
    for url in others(config) {
        let described = ask_member(links, &url, identity.cluster_id).await?;
        if described.is_some_and(|described| described.cluster_id != identity.cluster_id) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Requests the cluster id and the member list from the member at this URL, if it is running. A member that has
/// just started may have to apply its log before it can answer. Fails only if a member of `own_cluster` refuses this release.
async fn ask_member(
    links: &Links,
    url: &Url,
    own_cluster: u64,
) -> Result<Option<Description>, StartError> {
    enum NoList {
        OtherRelease(String),
        Unreachable,
        Starting,
    }
    let ask = || async {
        let described = transport::describe(links, std::slice::from_ref(url));
        match tokio::time::timeout(SECOND_LIFE_TIMEOUT, described).await {
            Ok(Ok(described)) if described.members.is_empty() => Err(NoList::Starting),
            Ok(Ok(described)) => Ok(described),
            Ok(Err(HelloError::Version { reason, cluster_id })) if cluster_id == own_cluster => {
                Err(NoList::OtherRelease(reason))
            }
            Ok(Err(_)) | Err(_) => Err(NoList::Unreachable),
        }
    };
    let is_starting = |reason: &NoList| matches!(reason, NoList::Starting);
    let answer = retry::within(KNOWN_BACKOFF, KNOWN_TIMEOUT, ask, is_starting).await;
    if answer.as_ref().is_err_and(is_starting) {
        tracing::warn!(%url, "this member has just started and cannot return the member list yet");
    }
    match answer {
        Err(NoList::OtherRelease(reason)) => Err(StartError::Join(reason)),
        answer => Ok(answer.ok()),
    }
}

fn second_life(config: &Config, id: u64, what: &str, witness: &str) -> StartError {
    let name = text::shell::word(&config.name);
    StartError::Join(format!(
        "member {id:x} ({name}) {what}, according to {witness}, but its data directory is empty. Its votes and \
         acknowledged writes are lost, so it cannot continue. Run `quorate node repair`; or remove it (`quorate member remove \
         {id:x}`), add it (`quorate member add {name} --peer-urls=...`), and start it with \
         --initial-cluster-state existing"
    ))
}

/// Requests the cluster id and the member list from any member of the cluster.
pub(super) async fn ask_members(config: &Config, links: &Links) -> Result<Description, StartError> {
    let others = others(config);
    if others.is_empty() {
        return Err(StartError::Join(
            "--initial-cluster contains no other member: use the value that `member add` has printed"
                .to_owned(),
        ));
    }
    let listed = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let describe = || transport::describe(links, &others);
    let described = retry::within(JOIN_BACKOFF, JOIN_TIMEOUT, describe, |error| {
        if matches!(error, HelloError::Version { .. }) {
            return false;
        }
        tracing::warn!(%error, "waiting for a response of the cluster at {listed}");
        true
    });
    described.await.map_err(|error| {
        if let HelloError::Version { reason, .. } = error {
            return StartError::Join(reason);
        }
        StartError::Join(format!(
            "none of {listed} responds ({error}): check that --join or --initial-cluster has peer URLs, not \
             client URLs, and that a member of the cluster is running"
        ))
    })
}

/// Fails if a member already has this node's name, because commands find nodes by their names.
async fn refuse_used_name(config: &Config, links: &Links) -> Result<(), StartError> {
    let members = ask_members(config, links).await?.members;
    let is_other = |member: &&DescribedMember| member.peer_urls != config.advertise_peer_urls;
    if members.iter().filter(is_other).any(|member| member.name == config.name) {
        return Err(StartError::Join(format!(
            "another node has the name {}: choose a new --name",
            config.name
        )));
    }
    Ok(())
}

/// Why the cluster has not added this node.
#[derive(Debug, thiserror::Error)]
enum NotAdded {
    #[error("the cluster cannot change its members now")]
    Busy,
    #[error(transparent)]
    Handshake(#[from] HelloError),
}

/// Asks the cluster to add this node.
async fn present_token(config: &Config, links: &Links) -> Result<(), StartError> {
    let urls = others(config);
    let ask = || async {
        let is_added = transport::join(links, &urls, &config.join_token).await?;
        if is_added { Ok(()) } else { Err(NotAdded::Busy) }
    };
    let should_retry = |problem: &NotAdded| {
        if matches!(
            problem,
            NotAdded::Handshake(HelloError::Refused(_) | HelloError::Version { .. })
        ) {
            return false;
        }
        tracing::warn!(%problem, "waiting for the cluster to add this node");
        true
    };
    let added = retry::within(JOIN_BACKOFF, JOIN_TIMEOUT, ask, should_retry).await;
    added.map_err(|problem| match problem {
        NotAdded::Handshake(HelloError::Refused(reason) | HelloError::Version { reason, .. }) => StartError::Join(reason),
        problem => StartError::Join(format!(
            "{}: {problem}: check that --join has the peer URL of a member, and that the cluster has a quorum",
            config.join_urls.join(", ")
        )),
    })
}

/// Why a member list gives this member no identity.
enum NoIdentity {
    /// The list lacks this member. The member that has answered may not have applied its addition yet.
    Unknown,
    /// This member has served before. The member that has answered may not have applied its removal and its new addition yet.
    SecondLife(StartError),
    /// A newer list would not help.
    Final(StartError),
}

/// Finds the identity of this member in an existing cluster, and the version of that cluster.
///
/// The member that answers may not have applied the addition of this one yet, although another member has acknowledged
/// it. So this function retries for a while.
pub(super) async fn join(
    config: &Config,
    links: &Links,
) -> Result<(Identity, ClusterVersion), StartError> {
    if !config.join_urls.is_empty() {
        refuse_used_name(config, links).await?;
        present_token(config, links).await?;
    }
    let mut has_warned = false;
    let should_retry = |reason: &NoIdentity| {
        if matches!(reason, NoIdentity::Unknown) && !has_warned {
            tracing::warn!("waiting until the member list contains this member");
            has_warned = true;
        }
        !matches!(reason, NoIdentity::Final(_))
    };
    let found =
        retry::within(KNOWN_BACKOFF, KNOWN_TIMEOUT, || identify(config, links), should_retry);
    found.await.map_err(|reason| match reason {
        NoIdentity::Unknown => unknown_member(config),
        NoIdentity::SecondLife(error) | NoIdentity::Final(error) => error,
    })
}

/// Requests the member list once, and looks for this member's peer URLs in it.
async fn identify(
    config: &Config,
    links: &Links,
) -> Result<(Identity, ClusterVersion), NoIdentity> {
    let Description { cluster_id, members, version, .. } =
        ask_members(config, links).await.map_err(NoIdentity::Final)?;
    let own: BTreeSet<&String> = config.advertise_peer_urls.iter().collect();
    let me = members.iter().find(|m| m.peer_urls.iter().collect::<BTreeSet<_>>() == own);
    let me = me.ok_or(NoIdentity::Unknown)?;
    if !me.name.is_empty() && me.name != config.name {
        return Err(NoIdentity::Final(StartError::Join(format!(
            "the member with these peer URLs has started already, as {}",
            me.name
        ))));
    }
    if me.started {
        let error = second_life(config, me.id, "has already been bootstrapped", "the cluster");
        return Err(NoIdentity::SecondLife(error));
    }
    let identity = Identity { cluster_id, member_id: me.id };
    refuse_second_life(config, links, identity).await.map_err(NoIdentity::SecondLife)?;
    Ok((identity, version))
}

/// Waits for a request to the cluster. A starting node has no runtime yet.
pub(super) fn block_on<T>(
    request: impl Future<Output = Result<T, StartError>>,
) -> Result<T, StartError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(request)
}

fn unknown_member(config: &Config) -> StartError {
    StartError::Join(format!(
        "the cluster has no member with the peer URLs {:?}: run `quorate member add {} \
         --peer-urls={}` first",
        config.advertise_peer_urls,
        text::shell::word(&config.name),
        text::shell::word(config.advertise_peer_urls.join(","))
    ))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// A node that joins through a socket which does not exist.
    fn without_cluster() -> (Config, Links) {
        let mut config = Config::single("unused".into());
        config.join_urls = vec!["unix:///nonexistent/peer".to_owned()];
        let links = Links::new(&config).unwrap();
        (config, links)
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_asks_a_silent_cluster_until_the_timeout_and_then_says_what_to_check() {
        let (config, links) = without_cluster();
        let began = Instant::now();
        let error = join(&config, &links).await.unwrap_err().to_string();
        assert!(error.contains("none of unix:"), "{error}");
        assert!((JOIN_TIMEOUT..2 * JOIN_TIMEOUT).contains(&began.elapsed()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_presents_its_token_until_the_timeout() {
        let (config, links) = without_cluster();
        let began = Instant::now();
        let error = present_token(&config, &links).await.unwrap_err().to_string();
        assert!(error.ends_with("the cluster has a quorum"), "{error}");
        assert!((JOIN_TIMEOUT..2 * JOIN_TIMEOUT).contains(&began.elapsed()));
    }
}
