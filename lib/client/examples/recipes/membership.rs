//! Group membership: each running member has an ephemeral key.

use std::collections::BTreeSet;

use bytes::Bytes;
use quorate_client::{Client, Get, Watch};

use super::retry::{Result, pause, retry};

/// Keeps `address` in the group until the future is dropped.
pub(crate) async fn join(client: &Client, group: &str, address: &str, ttl: i64) -> Result<()> {
    loop {
        match client.ephemeral(group, address.to_owned(), ttl).await {
            Ok(key) => eprintln!("{address} joins again: {}", key.lost().await),
            Err(error) if error.is_temporary() => pause().await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reports the addresses of the members, now and after changes.
pub(crate) async fn observe(
    client: &Client,
    group: &str,
    mut report: impl FnMut(BTreeSet<Bytes>),
) -> Result<()> {
    let prefix = format!("{group}/");
    loop {
        let found = retry(|| client.get(Get::prefix(prefix.clone()))).await?;
        // A member that has joined again can have two keys for a moment.
        report(found.kvs.into_iter().map(|kv| kv.value).collect());
        let revision = found.header.unwrap_or_default().revision;
        client.changed_after(Watch::prefix(prefix.clone()), revision).await?;
    }
}
