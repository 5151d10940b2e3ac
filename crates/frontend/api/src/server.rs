//! The entry for the encoded calls of all methods, from clients and from other nodes.

use std::rc::Rc;
use std::sync::Arc;

use node::Handle;
use tokio::task::spawn_local;

use crate::api::{Api, ApiResources};
use crate::call::CallHead;
use crate::client::Client;
use crate::dispatch::PendingCall;
use crate::forward::Attempt;
use crate::handler::Administration;
use crate::service;

/// Serves all methods on one frontend thread.
#[derive(Clone)]
pub struct ApiServer {
    /// The state of this thread.
    pub api: Rc<Api>,
    admin: Arc<dyn Administration>,
}

impl ApiServer {
    /// Starts the API on the local runtime of this thread. `node` is the handle of the catalog.
    pub fn start(
        node: Handle,
        resources: ApiResources,
        admin: Arc<dyn Administration>,
        seed: u64,
    ) -> Self {
        let for_loopback = Arc::clone(&admin);
        let loopback = Box::new(move |api, connection| {
            spawn_local(Self { api, admin: Arc::clone(&for_loopback) }.serve_node(connection));
        });
        Self { api: Api::start(node, resources, loopback, seed), admin }
    }

    /// Begins a call. This step is not asynchronous, so that the head can borrow from the buffers of a connection.
    pub fn begin(&self, client: &Rc<Client>, head: CallHead<'_>) -> PendingCall {
        self.begin_attempt(client, head, Attempt::default())
    }

    pub(crate) fn begin_attempt(
        &self,
        client: &Rc<Client>,
        head: CallHead<'_>,
        attempt: Attempt,
    ) -> PendingCall {
        let handler =
            service::handler(head.call, client, |call| Arc::clone(&self.admin).handler(call));
        PendingCall::new(&self.api, client, head, attempt, handler)
    }
}
