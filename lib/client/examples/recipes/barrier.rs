//! A barrier: no participant continues before all have arrived.

use quorate_client::{Client, Get, Put, Watch};

use super::retry::{Result, retry};

/// Waits until `count` participants have arrived. Each use of a barrier needs a new name.
pub(crate) async fn arrive(
    client: &Client,
    name: &str,
    participant: &str,
    count: i64,
) -> Result<()> {
    let prefix = format!("{name}/");
    // The key has no lease. Otherwise a participant that passes and exits would close the
    // barrier again for a slower one.
    retry(|| client.put(Put::new(format!("{prefix}{participant}"), ""))).await?;
    loop {
        let arrived = retry(|| client.get(Get::prefix(prefix.clone()).count_only())).await?;
        if arrived.count >= count {
            return Ok(());
        }
        let revision = arrived.header.unwrap_or_default().revision;
        client.changed_after(Watch::prefix(prefix.clone()), revision).await?;
    }
}
