//! Configuration with watches: each process has a copy of some keys, which never shows half of a transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use proto::mvccpb::event::EventType;
use quorate_client::{Client, Get, Watch, WatchError};

use super::retry::{Result, retry};

/// Keys and their values.
pub(crate) type Settings = BTreeMap<Bytes, Bytes>;

/// Calls `apply` with all keys of the prefix, now and after changes.
pub(crate) async fn follow(
    client: &Client,
    prefix: &str,
    mut apply: impl FnMut(&Settings),
) -> Result<()> {
    loop {
        let found = retry(|| client.get(Get::prefix(prefix.to_owned()))).await?;
        let settings = found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
        // The watch begins right after the read, so no change falls between them.
        let revision = found.header.unwrap_or_default().revision;
        let watch = Watch::prefix(prefix.to_owned()).from_revision(revision + 1);
        match handle_events(client, watch, settings, &mut apply).await {
            // The missed events are gone, so the copy must be replaced.
            Err(WatchError::Compacted { .. }) => {}
            outcome => return Ok(outcome?),
        }
    }
}

async fn handle_events(
    client: &Client,
    watch: Watch,
    mut settings: Settings,
    mut apply: impl FnMut(&Settings),
) -> std::result::Result<(), WatchError> {
    let mut watcher = client.watch(watch).await?;
    loop {
        apply(&settings);
        // A batch has whole transactions. The watcher reconnects by itself.
        for event in watcher.next().await?.events {
            let kind = event.r#type();
            let kv = event.kv.unwrap_or_default();
            match kind {
                EventType::Put => settings.insert(kv.key, kv.value),
                EventType::Delete => settings.remove(&kv.key),
            };
        }
    }
}
