//! What the API knows about the connection of a client.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::{Caller, Identity, Proof};
use net::Remote;
use net::tls::Certificate;
use prost::Message as _;

use crate::attribution::connections::Tracker;
use crate::auth::{self, ConnectionTokens};
use crate::budget::Account;
use crate::config::ApiConfig;
use crate::failure::Failure;
use crate::forward::wire::ForwardedClient;
use crate::keyspace::Keyspace;
use crate::reuse::Age;
use crate::select::{self, Selector};

/// One connection of a client. All its calls share this value.
pub struct Client {
    /// Its address.
    pub peer: Remote,
    /// Whether it uses TLS.
    pub tls: bool,
    /// The user that its certificate names, if the node trusts these names.
    pub certificate: Option<Arc<Identity>>,
    /// The memory that it holds.
    pub account: Arc<Account>,
    /// Whether another node has forwarded the calls of this client. Such calls are never forwarded again.
    pub(crate) is_forwarded: bool,
    /// Whether this is a node itself, which has all permissions.
    pub is_node: bool,
    pub(crate) selector: Selector,
    pub(crate) age: Rc<Age>,
    pub(crate) tracker: Rc<Tracker>,
    description: OnceCell<Bytes>,
    tokens: ConnectionTokens,
    without_certificate: OnceCell<Rc<Client>>,
}

impl Client {
    pub(crate) fn new(
        peer: Remote,
        tls: bool,
        account: Arc<Account>,
        age: Rc<Age>,
        tracker: Rc<Tracker>,
    ) -> Self {
        Self {
            peer,
            tls,
            certificate: None,
            account,
            is_forwarded: false,
            is_node: false,
            selector: Selector::default(),
            age,
            tracker,
            description: OnceCell::new(),
            tokens: ConnectionTokens::default(),
            without_certificate: OnceCell::new(),
        }
    }

    /// The same client, but its certificate names no user. The certificate still restricts the keyspaces.
    pub fn without_certificate(&self) -> &Rc<Client> {
        self.without_certificate.get_or_init(|| {
            let mut new = Self::new(
                self.peer,
                self.tls,
                Arc::clone(&self.account),
                Rc::clone(&self.age),
                Rc::clone(&self.tracker),
            );
            new.selector = self.selector.clone();
            new.is_forwarded = self.is_forwarded;
            Rc::new(new)
        })
    }

    /// Stores the server name and the certificate from the handshake of TLS.
    pub fn set_tls(
        &mut self,
        host: Option<&str>,
        certificate: Option<&Certificate>,
        config: &ApiConfig,
    ) {
        let of_host = || select::of_host(host?, config.keyspace_domain.as_deref());
        let Selector { fixed, allowed, unscoped } = &mut self.selector;
        *fixed = fixed.take().or_else(|| Some(of_host()?.into()));
        let Some(certificate) = certificate else { return };
        *allowed = certificate.keyspaces().into();
        *unscoped = allowed.is_empty().then(|| certificate.common_name().into());
        self.tracker.set_certificate(certificate);
        if config.auth.trusts_common_names {
            let name = certificate.common_name();
            self.certificate = Some(Arc::new(Identity { name, proof: Proof::Certificate }));
        }
    }

    /// Returns the encoded description of this client, which another node needs to serve its forwarded calls.
    pub(crate) fn description(&self) -> Bytes {
        self.description.get_or_init(|| self.describe().encode_to_vec().into()).clone()
    }

    fn describe(&self) -> ForwardedClient {
        let address = match self.peer {
            Remote::Tcp(address) => address.to_string(),
            Remote::Unix => String::new(),
        };
        let user = self.certificate.as_ref().map(|identity| identity.name.clone());
        let tls = self.tls;
        let next_keyspace_id = self.age.next_keyspace_id;
        ForwardedClient {
            address,
            tls,
            user,
            is_node: self.is_node,
            next_keyspace_id,
            connection: self.tracker.id(),
        }
    }

    /// The keyspace that the address of the connection selects, if any.
    pub fn fixed_keyspace(&self) -> Option<&str> {
        self.selector.fixed.as_deref()
    }

    /// Whether a call has failed because the connection is older than its keyspace. The protocol must then close it.
    pub fn must_reconnect(&self) -> bool {
        self.age.must_end()
    }

    /// Verifies the credentials of a call. A token has priority over a certificate.
    ///
    /// # Errors
    /// If the token is invalid, or the node cannot check it.
    pub async fn identify(
        &self,
        keyspace: &Rc<Keyspace>,
        token: Option<&[u8]>,
    ) -> Result<Caller, Failure> {
        match token {
            Some(token) => auth::identify(keyspace, &self.tokens, token).await,
            None if self.is_node => Ok(Caller::Node),
            None => Ok(self.certificate.clone().map_or(Caller::Anonymous, Caller::User)),
        }
    }
}
