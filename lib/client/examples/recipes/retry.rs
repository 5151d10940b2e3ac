//! What all recipes do about a failed call.

use std::time::Duration;

/// A recipe fails only if a repetition would not help, for example because a permission is missing.
pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Waits before the next attempt.
pub(crate) async fn pause() {
    tokio::time::sleep(Duration::from_millis(100)).await;
}

/// Retries a call until the cluster answers. A failed write may have been applied, and may even be applied after a later
/// write. So it must be harmless at any later time.
pub(crate) async fn retry<T, F>(call: impl Fn() -> F) -> quorate_client::Result<T>
where
    F: Future<Output = quorate_client::Result<T>>,
{
    loop {
        match call().await {
            Err(error) if error.is_temporary() => pause().await,
            outcome => return outcome,
        }
    }
}
