//! Keeps [unscoped certificates](UnscopedAccess) out of the keyspaces that do not accept them.
//!
//! Only the node of the client sees its certificate, so that node decides, before it serves or forwards anything. When a keyspace stops
//! accepting these certificates, the node closes the connections that have used one there. That ends their streams and waiting calls.
//!
//! INVARIANT: [`Api::admit_certificate`] sees each call through its admission, and each other request through [`Api::select_or`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use catalog::{DEFAULT_KEYSPACE, SYSTEM_KEYSPACE, UnscopedAccess};
use keyspace::{Code, Error};
use mvcc::Revision;
use node::Handle;

use crate::api::Api;
use crate::budget::{Account, lock};
use crate::client::Client;
use crate::context::Context;
use crate::failure::Failure;
use crate::keyspace::with_name;
use crate::read_index::view_unless_leaderless;

/// How often a busy connection updates the list of tolerated clients, which all threads share.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);

/// The connections of one thread that use a keyspace with an unscoped certificate, by the name of that keyspace.
#[derive(Default)]
pub(crate) struct UnscopedConnections(RefCell<BTreeMap<String, OfKeyspace>>);

#[derive(Default)]
struct OfKeyspace {
    /// The revision of the catalog from which `access` was read.
    read_at: Option<Revision>,
    access: Option<UnscopedAccess>,
    /// By the ids of their accounts.
    connections: BTreeMap<u64, Connection>,
}

struct Connection {
    account: Weak<Account>,
    noted_at: Option<Instant>,
}

impl OfKeyspace {
    fn access(&mut self, catalog: &Handle, name: &str) -> Result<Option<UnscopedAccess>, Error> {
        let view = catalog.view();
        if self.read_at != Some(view.revision()) {
            // Read the version first, so that the view is not older than it.
            let needed = catalog.needed_version();
            self.access = UnscopedAccess::of(&catalog.view(), name, needed)?;
            self.read_at = Some(view.revision());
        }
        Ok(self.access)
    }

    fn admit(&mut self, api: &Api, client: &Client, user: &str, name: &str) -> Result<(), Failure> {
        let access = match self.access(&api.keyspaces.catalog().node, name)? {
            None => return Err(with_name(Error::KeyspaceNotFound, name)),
            Some(UnscopedAccess::Refused) => return Err(refusal(name)),
            Some(access) => access,
        };
        let new = || Connection { account: Arc::downgrade(&client.account), noted_at: None };
        let connection = self.connections.entry(client.account.id).or_insert_with(new);
        if access == UnscopedAccess::Tolerated
            && connection.noted_at.is_none_or(|at| at.elapsed() >= NOTE_INTERVAL)
        {
            let now = *connection.noted_at.insert(Instant::now());
            lock(&api.attribution.unscoped).note(name, user, client.peer, now);
        }
        Ok(())
    }
}

fn refusal(name: &str) -> Failure {
    let text = format!(
        "quorate: the certificate is not valid for keyspace {name}, because it names no keyspace. Use one from `quorate cert client \
         USER --only-keyspaces {name}`, or ask an administrator for `quorate keyspace update {name} --accept-unscoped-certificates`"
    );
    Failure { is_without_effect: true, ..Failure::new(Code::PermissionDenied, text) }
}

impl Api {
    /// Fails if the client has an unscoped certificate, and this node knows no keyspace with this name that serves it.
    pub(crate) fn admit_certificate(&self, client: &Client, name: &str) -> Result<(), Failure> {
        let Some(user) = &client.selector.unscoped else { return Ok(()) };
        if [DEFAULT_KEYSPACE, SYSTEM_KEYSPACE].contains(&name) {
            return Ok(());
        }
        let mut all = self.unscoped.0.borrow_mut();
        if let Some(known) = all.get_mut(name) {
            return known.admit(self, client, user, name);
        }
        // Only a keyspace that admits the client gets an entry, because clients choose the names.
        let mut new = OfKeyspace::default();
        new.admit(self, client, user, name)?;
        all.insert(name.to_owned(), new);
        Ok(())
    }

    /// Regularly closes the connections whose keyspace no longer accepts their certificates. The future never ends.
    pub(crate) async fn close_refused_connections(&self) {
        loop {
            tokio::time::sleep(self.config.election_timeout).await;
            let catalog = &self.keyspaces.catalog().node;
            self.unscoped.0.borrow_mut().retain(|name, known| {
                if known.access(catalog, name) == Ok(Some(UnscopedAccess::Refused)) {
                    let all = std::mem::take(&mut known.connections).into_values();
                    for account in all.filter_map(|connection| connection.account.upgrade()) {
                        account.close();
                        let peer = account.peer;
                        tracing::info!(keyspace = name, %peer, "closed a connection, because its certificate names no keyspace");
                    }
                }
                known.connections.retain(|_, connection| connection.account.strong_count() > 0);
                !known.connections.is_empty()
            });
        }
    }
}

impl Context {
    pub(crate) fn admit_certificate(&self) -> Result<(), Failure> {
        self.api.admit_certificate(self.client(), self.keyspace_name())
    }

    /// Decides again after a refusal, because an administrator may just have changed the setting through another node.
    pub(crate) async fn admit_certificate_after_catching_up(&self) -> Result<(), Failure> {
        view_unless_leaderless(self.api.keyspaces.catalog()).await?;
        self.admit_certificate()
    }
}
