//! Runs the procedures of the crate `discovery` over etcd's API.
//!
//! A command is short, so this host has no watch: it reads its keys again when a procedure needs a later revision. It reads only the
//! keys that the command needs, because a user may have no permission for other services.

use std::cell::{Ref, RefCell};
use std::time::Duration;

use client::{Client, Code, Txn};
use discovery::ops::{self, Span};
use discovery::{Error, ErrorKind, Host, Limits, State, layout};
use proto::etcdserverpb as pb;

use crate::exit::Exit;

/// See the [module](self).
pub(super) struct RemoteHost<'a> {
    client: &'a Client,
    /// The prefix of services for which the user needs a permission.
    prefix: String,
    /// The keys of the state.
    spans: Vec<Span>,
    limits: Limits,
    state: RefCell<State>,
}

impl<'a> RemoteHost<'a> {
    /// Reads the nodes, and the instances of one service or of all.
    pub(super) async fn load(client: &'a Client, service: Option<&str>) -> Result<Self, Error> {
        let prefix = service.map_or(layout::SERVICES.to_owned(), layout::service);
        let spans = vec![Span::prefix(layout::NODES), Span::prefix(prefix.clone())];
        Self::with_spans(client, prefix, spans).await
    }

    /// Reads one instance and its node, with their heartbeats.
    pub(super) async fn of_instance(
        client: &'a Client,
        service: &str,
        node: &str,
        id: &str,
    ) -> Result<Self, Error> {
        let mut spans = Vec::new();
        for key in [layout::node(node), layout::instance(service, node, id)] {
            spans.extend([Span::key(key.clone()), Span::prefix(layout::heartbeat(&key, ""))]);
        }
        Self::with_spans(client, layout::service(service), spans).await
    }

    async fn with_spans(
        client: &'a Client,
        prefix: String,
        spans: Vec<Span>,
    ) -> Result<Self, Error> {
        let limits = Limits::default();
        let host = Self { client, prefix, spans, limits, state: State::new(0, limits).into() };
        host.read().await?;
        Ok(host)
    }

    async fn read(&self) -> Result<(), Error> {
        let reads = self.spans.iter().map(|span| ops::get(span.clone().range()));
        let response = self.txn(ops::txn(Vec::new(), reads.collect())).await?;
        let mut state = State::new(ops::revision(&response), self.limits);
        for stored in ops::found(response).flatten() {
            state.load(self.now(), &stored);
        }
        self.state.replace(state);
        Ok(())
    }

    fn explain(&self, error: client::Error) -> Error {
        if is_denied(&error) {
            let advice = if self.prefix == layout::SERVICES {
                "`quorate service show NAME` needs only the prefix of that service"
            } else {
                "A change needs readwrite for the second: see `quorate service --help`"
            };
            return ErrorKind::Denied.because(format!(
                "permission denied: the user needs read for the prefixes {} and {}. {advice}",
                layout::NODES,
                self.prefix
            ));
        }
        let kind = match error {
            client::Error::Rejected(_) => ErrorKind::Rejected,
            _ => ErrorKind::Unavailable,
        };
        kind.because(Exit::from(error).to_string())
    }
}

pub(super) fn is_denied(error: &client::Error) -> bool {
    error.status().is_some_and(|status| status.code == Code::PermissionDenied)
}

impl Host for RemoteHost<'_> {
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.client.txn(Txn(request)).await.map_err(|error| self.explain(error))
    }

    async fn grant(&self, ttl_s: i64) -> Result<i64, Error> {
        Ok(self.client.grant(ttl_s, None).await.map_err(|error| self.explain(error))?.id)
    }

    async fn renew(&self, lease: i64) -> Result<bool, Error> {
        Ok(self.client.keep_alive_once(lease).await.map_err(|error| self.explain(error))?.ttl > 0)
    }

    async fn revoke(&self, lease: i64) {
        let _expires_otherwise = self.client.revoke(lease).await;
    }

    async fn catch_up(&self, revision: i64) -> Result<(), Error> {
        if self.state().revision() < revision {
            self.read().await?;
        }
        Ok(())
    }

    fn state(&self) -> Ref<'_, State> {
        self.state.borrow()
    }

    /// Only the reconciliation depends on the time, and the nodes run that.
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn limits(&self) -> &Limits {
        &self.limits
    }
}
