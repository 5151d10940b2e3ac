//! Sequential keys: the create revision of a key is its sequence number.

use bytes::Bytes;
use quorate_client::kv::create_revision;
use quorate_client::{Client, Get, Put, Txn};

use super::retry::{Result, retry};

/// Appends a value once, and returns its number. `id` must be unique, like a UUID.
pub(crate) async fn append(client: &Client, name: &str, id: &str, value: &str) -> Result<i64> {
    let key = format!("{name}/{id}");
    let create = Txn::new()
        .when([create_revision(key.clone()).equals(0)])
        .then([Put::new(key.clone(), value.to_owned())]);
    let response = retry(|| client.txn(create.clone())).await?;
    if response.succeeded {
        return Ok(response.header.unwrap_or_default().revision);
    }
    // An earlier attempt has created the key, and its response was lost.
    let found = retry(|| client.get(Get::key(key.clone()))).await?;
    Ok(found.kvs.first().ok_or("another client has deleted the key")?.create_revision)
}

/// Returns the numbers and values, in order.
pub(crate) async fn list(client: &Client, name: &str) -> Result<Vec<(i64, Bytes)>> {
    let found = retry(|| client.get(Get::prefix(format!("{name}/")).oldest_first())).await?;
    Ok(found.kvs.into_iter().map(|kv| (kv.create_revision, kv.value)).collect())
}
