//! The rules for calls with which a tenant inspects its own keyspace, and an administrator any keyspace.

use std::time::Duration;

use keyspace::{Error, Need};

use super::Context;
use crate::failure::Failure;

/// The inspection calls of all tenants begin one at a time, with this pause between them.
const TENANT_PAUSE: Duration = Duration::from_millis(50);

impl Context {
    /// Returns `named` if it is a different keyspace than that of the call, and `None` if it is empty or the same. Fails if a caller other
    /// than a cluster administrator names a different keyspace.
    pub async fn other_keyspace<'a>(&self, named: &'a str) -> Result<Option<&'a str>, Failure> {
        if named.is_empty() || named == self.keyspace.node.keyspace_name() {
            return Ok(None);
        }
        if !self.keyspace.is_catalog() {
            return Err(Error::ConcernsCluster.into());
        }
        self.require(Need::Root).await.map(|()| Some(named))
    }

    /// Waits until a tenant may make a call that queries all nodes, which limits the rate of such calls. Administrators do not wait.
    pub async fn wait_for_tenant_turn(&self) {
        if !self.keyspace.is_catalog() {
            // Only one call of each keyspace queues for the node-wide lock, so that a flood of calls does not delay other tenants for long.
            let _of_keyspace = self.keyspace.activity_turn.lock().await;
            let _of_node = self.api.monitor.tenant_turn.lock().await;
            tokio::time::sleep(TENANT_PAUSE).await;
        }
    }
}
