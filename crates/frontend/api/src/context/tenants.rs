//! The rules for calls with which a tenant inspects its own keyspace, and an administrator any keyspace.

use std::time::Duration;

use keyspace::{Error, Need};

use super::Context;
use crate::failure::Failure;

/// The calls of all tenants take turns, with this pause between them.
const TENANT_PAUSE: Duration = Duration::from_millis(50);

impl Context {
    /// The keyspace that a request names instead of that of its call, if it does. Only a cluster administrator may do that.
    pub async fn other_keyspace<'a>(&self, named: &'a str) -> Result<Option<&'a str>, Failure> {
        if named.is_empty() || named == self.keyspace.node.keyspace_name() {
            return Ok(None);
        }
        if !self.keyspace.is_catalog() {
            return Err(Error::ConcernsCluster.into());
        }
        self.require(Need::Root).await.map(|()| Some(named))
    }

    /// Limits how often tenants can make this node ask all others.
    pub async fn wait_for_tenant_turn(&self) {
        if !self.keyspace.is_catalog() {
            // One call of each keyspace waits for the turn, so that a flood delays no other tenant for long.
            let _of_keyspace = self.keyspace.activity_turn.lock().await;
            let _of_node = self.api.monitor.tenant_turn.lock().await;
            tokio::time::sleep(TENANT_PAUSE).await;
        }
    }
}
