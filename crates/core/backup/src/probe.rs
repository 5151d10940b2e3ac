//! Tests a store before it receives backups.

use crate::{BackupError, Io};

const DIRECTORY: &str = "probes";
const CONTENT: &str = "first";

/// The name of the object that marks a store as a target for backups. A directory without it may be the mount point of a missing share.
pub const TARGET_MARK: &str = "quorate-backups";

/// Creates the object [`TARGET_MARK`], unless it exists. The caller must have tested the store.
///
/// # Errors
/// If the request fails.
pub async fn mark_as_target(io: &Io) -> Result<(), BackupError> {
    io.create(TARGET_MARK, bytes::Bytes::new()).await.map(drop)
}

/// A small object outside of all archives. One node creates it, and the others must find it: otherwise they use different stores.
#[derive(Clone, Copy, Debug)]
pub struct Probe {
    /// A random number, which is the name of the object.
    pub nonce: u64,
}

impl Probe {
    fn name(self) -> String {
        format!("{DIRECTORY}/{:016x}", self.nonce)
    }

    /// Creates the object, and checks that the store can read and list it. The caller must [delete](Self::delete) it.
    ///
    /// # Errors
    /// If a request fails, or if the store overwrites objects although it is asked not to (B1).
    pub async fn create(self, io: &Io) -> Result<(), BackupError> {
        let name = self.name();
        io.create(&name, CONTENT.into()).await?;
        if io.create(&name, "second".into()).await? || io.get(&name).await? != CONTENT {
            self.delete(io).await?;
            return Err(BackupError::invalid(
                &name,
                "the store has overwritten it: use one that supports conditional puts",
            ));
        }
        io.list(DIRECTORY, None).await.map(drop)
    }

    /// Returns whether the store has the object.
    ///
    /// # Errors
    /// If the request fails, or if the object has another key.
    pub async fn exists(self, io: &Io) -> Result<bool, BackupError> {
        Ok(io.find(&self.name()).await?.is_some())
    }

    /// Deletes the object.
    ///
    /// # Errors
    /// If the request fails.
    pub async fn delete(self, io: &Io) -> Result<(), BackupError> {
        io.delete(vec![self.name()]).await
    }
}
