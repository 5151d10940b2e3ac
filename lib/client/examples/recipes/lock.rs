//! A lock with fencing: a holder that has paused cannot overwrite the work of the next one.

use quorate_client::{Client, Get, Put, Reason, Txn};

use super::retry::{Result, pause, retry};

/// Lets only the holder of the lock write the account. An administrator does this once.
pub(crate) async fn protect(client: &Client, account: &str) -> Result<()> {
    retry(|| client.guard_add(format!("{account}/data/"), format!("{account}/lock"))).await?;
    Ok(())
}

/// Changes the balance exactly once. `id` must be unique. `change` may run several times.
pub(crate) async fn update(
    client: &Client,
    account: &str,
    id: &str,
    ttl: i64,
    change: impl Fn(u64) -> u64,
) -> Result<()> {
    let receipt = format!("{account}/data/receipts/{id}");
    loop {
        let lock = match client.lock(&format!("{account}/lock"), ttl).await {
            Err(error) if error.is_temporary() => {
                pause().await;
                continue;
            }
            outcome => outcome?,
        };
        // An earlier attempt has an old fencing token. If it is not applied yet, it never will be.
        let mut outcome = Ok(());
        if retry(|| client.get(Get::key(receipt.clone()))).await?.kvs.is_empty() {
            let changed = change(balance(client, account).await?);
            let write = Txn::new().then([
                Put::new(format!("{account}/data/balance"), changed.to_string()),
                Put::new(receipt.clone(), ""),
            ]);
            outcome = lock.client().txn(write).await.map(drop);
        }
        let _expires_otherwise = lock.release().await;
        match outcome {
            Err(error) if error.is_temporary() || error.reason() == Reason::Fenced => pause().await,
            outcome => return Ok(outcome?),
        }
    }
}

/// Reads the balance. This needs no lock.
pub(crate) async fn balance(client: &Client, account: &str) -> Result<u64> {
    let found = retry(|| client.get(Get::key(format!("{account}/data/balance")))).await?;
    let Some(kv) = found.kvs.first() else { return Ok(0) };
    Ok(str::from_utf8(&kv.value)?.parse()?)
}
