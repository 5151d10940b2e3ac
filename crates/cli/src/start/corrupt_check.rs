//! `--initial-corrupt-check`: compares the data of this member with the other members before it serves clients.
//!
//! This member hashes its data at its revision, and requests the hash of each other member at the same revision. If a
//! hash differs, one of the two members is damaged. The start then fails, so that clients do not read damaged data.
//!
//! The check must not prevent the start of a whole cluster, so it skips members that do not respond in time, and logs a
//! warning. It waits for a short time in two cases:
//!
//! - This member does not know the client URLs of another member yet. The log may still deliver them.
//! - Another member cannot return a hash of this revision, because it has already compacted it, or has not applied it
//!   yet. This member meanwhile catches up, and then compares its new revision.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Config};
use mvcc::KvHash;
use net::tls::Connector;
use node::Handle;
use tokio::task::JoinSet;

use super::StartConfig;
use crate::exit::{Exit, Result};

/// The time limit for another member to compute its hash, in addition to twice the time that this member has needed.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for connecting to another member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the check waits until hashes are comparable, and how often it tries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_POLL: Duration = Duration::from_millis(100);

/// How long the check waits for the client URLs of the other members, and how often it looks for them.
const ADDRESSES_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESSES_POLL: Duration = Duration::from_millis(50);

/// The result of the comparison with one member.
enum Compared {
    /// The data is equal, or the member did not respond and is skipped.
    Done,
    /// The hashes are not comparable yet, for this reason.
    NotYet(String),
}

/// Runs the check.
///
/// # Errors
/// If the data of two members differs, or if this member's data cannot be read.
pub(super) async fn run(config: &StartConfig, handle: &Handle) -> Result<()> {
    if handle.view().revision().0 <= 1 {
        return Ok(());
    }
    let connector = super::member::client_tls(config)?.map(|tls| Connector::new(&tls)).transpose();
    let connector = connector.map_err(Exit::failed)?.map(Arc::new);
    let mut remaining = other_members(handle).await?;
    let deadline = tokio::time::Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let (view, began) = (handle.view(), tokio::time::Instant::now());
        let own = view.hash_kv(view.revision()).map_err(Exit::failed)?;
        drop(view);
        let timeout = TIMEOUT + 2 * began.elapsed();
        let last = tokio::time::Instant::now() >= deadline;
        // Send all requests in parallel, because each unreachable member takes the whole time limit.
        let mut requests = JoinSet::new();
        for member in remaining {
            let (revision, tls) = (own.revision.0, connector.clone());
            requests.spawn(async move {
                (request_hash(&member.client_urls, tls, revision, timeout).await, member)
            });
        }
        let mut again = Vec::new();
        while let Some(response) = requests.join_next().await {
            let (response, member) = response.map_err(Exit::failed)?;
            match compare(config, &own, &member, response)? {
                Compared::Done => {}
                Compared::NotYet(reason) if last => {
                    let id = format!("{:x}", member.id);
                    tracing::warn!(
                        member = id,
                        reason,
                        "skipped a member in the initial corruption check"
                    );
                }
                Compared::NotYet(_) => again.push(member),
            }
        }
        if again.is_empty() {
            return Ok(());
        }
        remaining = again;
        tokio::time::sleep(CATCH_UP_POLL).await;
    }
}

/// Evaluates the response of one member.
fn compare(
    config: &StartConfig,
    own: &KvHash,
    member: &proto::etcdserverpb::Member,
    response: std::result::Result<proto::etcdserverpb::HashKvResponse, String>,
) -> Result<Compared> {
    let id = format!("{:x}", member.id);
    let other = match response {
        Ok(other) => other,
        // The member has compacted this revision, or has not applied it yet.
        Err(error) if error.contains("etcdserver: mvcc: required revision") => {
            return Ok(Compared::NotYet(error));
        }
        Err(error) => {
            tracing::warn!(member = id, %error, "skipped a member in the initial corruption check");
            return Ok(Compared::Done);
        }
    };
    if other.hash != own.hash {
        return Err(Exit::failed(format!(
            "found data inconsistency with peers: at revision {} the hash of {} is {:08x}, but \
             that of member {id} is {:08x}. One of them is damaged. Run `quorate endpoint hashkv \
             --cluster` to find out which one, remove it from the cluster, and add it again with an \
             empty data directory",
            own.revision.0, config.name, own.hash, other.hash
        )));
    }
    tracing::info!(
        member = id,
        revision = own.revision.0,
        "the data is equal on this member and another one"
    );
    Ok(Compared::Done)
}

/// Returns the other members. Waits for a short time until their client URLs are known.
async fn other_members(handle: &Handle) -> Result<Vec<proto::etcdserverpb::Member>> {
    let deadline = tokio::time::Instant::now() + ADDRESSES_TIMEOUT;
    loop {
        let mut members = etcd::members(&handle.view()).map_err(Exit::failed)?;
        members.retain(|member| member.id != handle.member_id());
        let known = members.iter().all(|member| !member.client_urls.is_empty());
        if known || tokio::time::Instant::now() >= deadline {
            return Ok(members);
        }
        tokio::time::sleep(ADDRESSES_POLL).await;
    }
}

async fn request_hash(
    urls: &[String],
    tls: Option<Arc<Connector>>,
    revision: i64,
    timeout: Duration,
) -> std::result::Result<proto::etcdserverpb::HashKvResponse, String> {
    if urls.is_empty() {
        return Err("its client URLs are unknown".to_owned());
    }
    let mut config = Config::new(urls).map_err(|error| error.to_string())?;
    config.tls = tls;
    config.connect_timeout = CONNECT_TIMEOUT;
    config.request_timeout = timeout;
    config.read_attempt_timeout = timeout;
    // Try each URL once. If all members start together, each refuses connections until its own check has ended.
    config.attempts_max = u32::try_from(urls.len()).unwrap_or(u32::MAX);
    Client::new(config).hash_kv(revision).await.map_err(|error| error.to_string())
}
