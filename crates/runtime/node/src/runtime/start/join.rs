//! The first start of a member asks the cluster whether, and as which member, it may take part.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use net::Url;
use storage::Identity;

use super::StartError;
use crate::config::Config;
use crate::retry::{self, Backoff};
use crate::transport::hello::{DescribedMember, HelloError};
use crate::transport::{self, Links};

/// How long, and how often, a joining member tries to reach the cluster.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(500));

/// How long, and how often, a joining member requests the member list until it contains the member.
const KNOWN_TIMEOUT: Duration = Duration::from_secs(5);
const KNOWN_BACKOFF: Backoff = Backoff::constant(Duration::from_millis(100));

/// How long each of the other founding members may take to answer whether this member has already served.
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
/// reachable member, because a single one may not have the latest member list. A founding member that is no longer in
/// the list was removed, and must not return either.
///
/// If no member that has seen this one is running, it starts. These members refuse its connections later, because it has a
/// new incarnation.
pub(super) fn refuse_second_life(
    config: &Config,
    links: &Links,
    identity: Identity,
) -> Result<(), StartError> {
    let others = others(config);
    if others.is_empty() {
        return Ok(());
    }
    let founds = config.founds_cluster();
    for url in others {
        let Some((cluster_id, members)) = ask_member(links, &url)? else { continue };
        if cluster_id != identity.cluster_id {
            continue;
        }
        let known = members.iter().find(|member| member.id == identity.member_id);
        let what = match known {
            Some(member) if member.started => "has already been bootstrapped",
            // A joining member may not be in every member list yet.
            None if founds => "was removed",
            _ => continue,
        };
        return Err(second_life(config, identity.member_id, what, &url.to_string()));
    }
    Ok(())
}

/// Requests the cluster id and the member list from the member at this URL, if it is running. A member that has
/// just started may have to apply its log before it can answer.
fn ask_member(links: &Links, url: &Url) -> Result<Option<(u64, Vec<DescribedMember>)>, StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let deadline = Instant::now() + KNOWN_TIMEOUT;
    loop {
        let asked = runtime.block_on(async {
            let described = transport::describe(links, std::slice::from_ref(url));
            tokio::time::timeout(SECOND_LIFE_TIMEOUT, described).await
        });
        let Ok(Ok((cluster_id, members))) = asked else { return Ok(None) };
        if !members.is_empty() {
            return Ok(Some((cluster_id, members)));
        }
        if Instant::now() >= deadline {
            tracing::warn!(
                %url,
                "this member has just started and cannot return the member list yet"
            );
            return Ok(None);
        }
    }
}

fn second_life(config: &Config, id: u64, what: &str, witness: &str) -> StartError {
    let name = &config.name;
    StartError::Join(format!(
        "member {id:x} ({name}) {what}, according to {witness}, but its data directory is empty. Its votes and \
         acknowledged writes are lost, so it cannot continue. Run `quorate repair`; or remove it (`quorate member remove \
         {id:x}`), add it (`quorate member add {name} --peer-urls=...`), and start it with \
         --initial-cluster-state existing"
    ))
}

/// Requests the cluster id and the member list from any member of the cluster.
pub(super) fn ask_members(
    config: &Config,
    links: &Links,
) -> Result<(u64, Vec<DescribedMember>), StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let others = others(config);
    if others.is_empty() {
        return Err(StartError::Join(
            "--initial-cluster contains no other member: use the value that `member add` has printed"
                .to_owned(),
        ));
    }
    let describe = || transport::describe(links, &others);
    let described = retry::within(JOIN_BACKOFF, JOIN_TIMEOUT, describe, |error| {
        tracing::warn!(%error, "waiting for a response of the cluster");
        true
    });
    runtime.block_on(described).map_err(|error| {
        StartError::Join(format!(
            "none of {} responds ({error}): check that --join or --initial-cluster has peer URLs, not \
             client URLs, and that a member of the cluster is running",
            others.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
        ))
    })
}

/// Commands find nodes by their names.
fn refuse_used_name(config: &Config, links: &Links) -> Result<(), StartError> {
    let (_, members) = ask_members(config, links)?;
    let is_other = |member: &&DescribedMember| member.peer_urls != config.advertise_peer_urls;
    if members.iter().filter(is_other).any(|member| member.name == config.name) {
        return Err(StartError::Join(format!(
            "another node has the name {}: choose a new --name",
            config.name
        )));
    }
    Ok(())
}

/// Asks the cluster to add this node.
fn present_token(config: &Config, links: &Links) -> Result<(), StartError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let urls = others(config);
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let mut pauses = retry::pauses(JOIN_BACKOFF);
    loop {
        let problem = match runtime.block_on(transport::join(links, &urls, &config.join_token)) {
            Ok(true) => return Ok(()),
            Ok(false) => "the cluster cannot change its members now".to_owned(),
            Err(HelloError::Refused(reason)) => return Err(StartError::Join(reason)),
            Err(error) => error.to_string(),
        };
        if Instant::now() >= deadline {
            let urls = config.join_urls.join(", ");
            let advice =
                "check that --join has the peer URL of a member, and that the cluster has a quorum";
            return Err(StartError::Join(format!("{urls}: {problem}: {advice}")));
        }
        tracing::warn!(problem, "waiting for the cluster to add this node");
        std::thread::sleep(pauses.after_failure());
    }
}

/// Finds the identity of this member in an existing cluster.
///
/// The member that answers may not have applied the addition of this one yet, although another member has acknowledged
/// it. So this function repeats the request for a while.
pub(super) fn join(config: &Config, links: &Links) -> Result<Identity, StartError> {
    if !config.join_urls.is_empty() {
        refuse_used_name(config, links)?;
        present_token(config, links)?;
    }
    let deadline = Instant::now() + KNOWN_TIMEOUT;
    let mut pauses = retry::pauses(KNOWN_BACKOFF);
    let mut told = false;
    loop {
        let (cluster_id, members) = ask_members(config, links)?;
        let own: BTreeSet<&String> = config.advertise_peer_urls.iter().collect();
        let me = members.iter().find(|m| m.peer_urls.iter().collect::<BTreeSet<_>>() == own);
        let Some(me) = me else {
            if Instant::now() >= deadline {
                return Err(unknown_member(config));
            }
            if !told {
                tracing::warn!("waiting until the member list contains this member");
                told = true;
            }
            std::thread::sleep(pauses.after_failure());
            continue;
        };
        if !me.name.is_empty() && me.name != config.name {
            return Err(StartError::Join(format!(
                "the member with these peer URLs has started already, as {}",
                me.name
            )));
        }
        let identity = Identity { cluster_id, member_id: me.id };
        let refused = match me.started {
            true => Err(second_life(config, me.id, "has already been bootstrapped", "the cluster")),
            false => refuse_second_life(config, links, identity),
        };
        match refused {
            // The member that answers may not have applied the removal and the new addition of this one yet.
            Err(_) if Instant::now() < deadline => std::thread::sleep(pauses.after_failure()),
            refused => return refused.map(|()| identity),
        }
    }
}

fn unknown_member(config: &Config) -> StartError {
    StartError::Join(format!(
        "the cluster has no member with the peer URLs {:?}: run `quorate member add {} \
         --peer-urls={}` first",
        config.advertise_peer_urls,
        config.name,
        config.advertise_peer_urls.join(",")
    ))
}
