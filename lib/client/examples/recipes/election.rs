//! Leader election: one candidate works, and another one takes over if it fails.

use quorate_client::{Client, Lock};

use super::retry::{Result, pause};

/// Runs `lead` whenever this candidate is the leader, until `lead` returns.
pub(crate) async fn serve(
    client: &Client,
    name: &str,
    address: &str,
    ttl: i64,
    lead: impl AsyncFn(&Lock) -> Result<()>,
) -> Result<()> {
    loop {
        match client.campaign(name, address.to_owned(), ttl).await {
            Ok(leadership) => tokio::select! {
                // A loss cancels `lead` before it takes another step.
                biased;
                loss = leadership.lost() => eprintln!("{address} no longer leads: {loss}"),
                outcome = lead(&leadership) => {
                    let _expires_otherwise = leadership.release().await;
                    return outcome;
                }
            },
            Err(error) if error.is_temporary() => pause().await,
            Err(error) => return Err(error.into()),
        }
    }
}
