//! A queue that loses no item, and gives each to one consumer, the oldest first.

use proto::mvccpb::KeyValue;
use quorate_client::kv::{mod_revision, version};
use quorate_client::{Client, Delete, Get, Put, Txn, Watch};

use super::retry::{Result, retry};

/// Adds an item once. Only one call at a time may use the name of a producer.
pub(crate) async fn push(client: &Client, queue: &str, producer: &str, value: &str) -> Result<()> {
    // The item cannot show that an attempt was applied, because a consumer may have taken it.
    // So the version of another key counts the items of this producer.
    let counter = format!("{queue}/producers/{producer}");
    let found = retry(|| client.get(Get::key(counter.clone()))).await?;
    let pushed = found.kvs.first().map_or(0, |kv| kv.version);
    let push = Txn::new().when([version(counter.clone()).equals(pushed)]).then([
        Put::new(counter, ""),
        Put::new(format!("{queue}/items/{producer}-{pushed}"), value.to_owned()),
    ]);
    retry(|| client.txn(push.clone())).await?;
    Ok(())
}

/// Returns the unfinished item of this consumer, or waits for the next one.
pub(crate) async fn take(client: &Client, queue: &str, consumer: &str) -> Result<KeyValue> {
    let items = format!("{queue}/items/");
    let claim = format!("{queue}/claims/{consumer}");
    loop {
        let oldest =
            retry(|| client.get(Get::prefix(items.clone()).oldest_first().limit(1))).await?;
        if let Some(item) = oldest.kvs.first() {
            let take = Txn::new()
                .when([mod_revision(item.key.clone()).equals(item.mod_revision)])
                .when([version(claim.clone()).equals(0)])
                .then([Delete::key(item.key.clone())])
                .then([Put::new(claim.clone(), item.value.clone())]);
            retry(|| client.txn(take.clone())).await?;
        }
        // The claim shows whether any attempt has succeeded, also one before a crash.
        if let Some(claimed) = retry(|| client.get(Get::key(claim.clone()))).await?.kvs.pop() {
            return Ok(claimed);
        }
        if oldest.kvs.is_empty() {
            let revision = oldest.header.unwrap_or_default().revision;
            client.changed_after(Watch::prefix(items.clone()), revision).await?;
        }
    }
}

/// Removes an item that `take` has returned, after its work is done.
pub(crate) async fn finish(client: &Client, claim: &KeyValue) -> Result<()> {
    // Without the condition, a delayed attempt could delete the next claim.
    let finish = Txn::new()
        .when([mod_revision(claim.key.clone()).equals(claim.mod_revision)])
        .then([Delete::key(claim.key.clone())]);
    retry(|| client.txn(finish.clone())).await?;
    Ok(())
}
