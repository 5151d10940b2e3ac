//! Keyspaces that follow a source. The crate `migration` decides everything, and this module connects it with the node.
//!
//! | module | subject |
//! |---|---|
//! | `service` | the calls of administrators |
//! | `runner`, `threads` | the jobs of this node |
//! | `download`, `turns` | their snapshots |
//! | `gates` | which keyspaces follow a source, for one frontend thread |
//! | `calls` | the calls of clients at the source. `service::watch_source` has the watches |
//! | `credentials` | what a source must not receive |
//!
//! To a call, the source is like another node with a replica. After the takeover, the call finds a real one in the usual way.

pub(crate) mod calls;
pub(crate) mod credentials;
mod download;
pub(crate) mod gates;
pub(crate) mod runner;
pub(crate) mod service;
mod threads;
mod turns;

use std::sync::Arc;

use keyspace::{Code, Error};
use migration::source::{CallError, Dialer};

pub(crate) use self::download::DIRECTORY_PREFIX;
use crate::config::ApiConfig;
use crate::failure::Failure;

/// Implements the clock of the crate `migration` for a type with the field `catalog`.
macro_rules! node_clock {
    ($type:ty) => {
        impl migration::Clock for $type {
            fn now(&self) -> std::time::Duration {
                self.catalog.now()
            }

            async fn sleep(&self, time: std::time::Duration) {
                tokio::time::sleep(time).await;
            }
        }
    };
}
use node_clock;

fn dialer(config: &ApiConfig) -> Result<Arc<dyn Dialer>, Error> {
    config.dialer.clone().ok_or(Error::NotCapable)
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
        let is_without_effect = error.is_without_effect();
        let failure = match error {
            CallError::Status { code, message, .. } => Failure::new(code, message),
            CallError::Lost(_) => Error::TimeoutDueToConnectionLost.into(),
            CallError::NoMemory => Error::Timeout.into(),
            // Only administrators learn the addresses and files of a source.
            CallError::NotSent(reason) => {
                tracing::warn!(reason, "cannot pass a call on to the source of its keyspace");
                let text = "quorate: the keyspace follows a source that does not serve this node: see `quorate status`";
                Failure::new(Code::Unavailable, text)
            }
        };
        Failure { is_without_effect, ..failure }
    }
}
