//! Opens connections as a member, and finds out which process answers.

use std::io;
use std::sync::{Arc, PoisonError};

use catalog::PeerAddress;
use control::{Objection, Process};
use net::Stream;
use net::tls::Rejection;

use super::hello::{Hello, HelloError, Purpose, Welcome};
use super::{Links, Verifier, outbound};
use crate::NodeId;

/// This process, as its peers know it.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) cluster_id: u64,
    pub(crate) node: NodeId,
    pub(crate) links: Arc<Links>,
    pub(crate) verifier: Verifier,
}

impl Member {
    pub(super) fn hello(&self, to: NodeId, purpose: Purpose) -> Hello {
        Hello {
            cluster_id: self.cluster_id,
            from: self.verifier.own,
            accused: self.verifier.accused(to),
            has_new_directory: self.verifier.with_new_directory(to),
            to: to.0,
            ..self.links.hello(purpose)
        }
    }

    /// Calls the listed URLs of a peer until a process of that member answers. That verifies the process, even if it refuses.
    async fn reach(&self, hello: &Hello) -> Result<(Stream, Welcome), HelloError> {
        let urls = self.verifier.urls(NodeId(hello.to)).unwrap_or_default();
        let is_member = |welcome: &Welcome| {
            welcome.cluster_id == self.cluster_id && welcome.from.member == hello.to
        };
        let (stream, welcome) = outbound::dial(&self.links, &urls, hello, is_member).await?;
        self.verifier.reached(&welcome.from);
        Ok((stream, welcome))
    }

    /// Opens a connection that both sides accept.
    pub(super) async fn dial(&self, hello: &Hello) -> Result<(Stream, Welcome), HelloError> {
        let peer = NodeId(hello.to);
        let (stream, welcome) = self.reach(hello).await?;
        if let Some(why) = welcome.objection.and_then(|number| number.try_into().ok()) {
            if why == Objection::RolledBack {
                self.verifier.set_rolled_back();
            }
            return Err(HelloError::Objected { member: self.node, witness: peer, why });
        }
        // Check the peer before trusting its answer: a rolled-back disk that was forced to continue alone would say that this node is
        // removed.
        if let Some(why) = self.verifier.objection(welcome.from).await? {
            return Err(HelloError::Objected { member: peer, witness: self.node, why });
        }
        welcome.check().map(|()| (stream, welcome))
    }

    /// Opens a connection for a snapshot or for calls, through the relay if the link is broken.
    pub(super) async fn dial_on_any_way(
        &self,
        to: NodeId,
        purpose: Purpose,
    ) -> Result<(Stream, Welcome), HelloError> {
        let relay =
            self.links.relays.lock().unwrap_or_else(PoisonError::into_inner).get(&to).copied();
        let (first, pass_to) = relay.map_or((to, 0), |relay| (relay, to.0));
        self.dial(&Hello { pass_to, ..self.hello(first, purpose) }).await
    }

    /// Opens a connection to the frontend of another member.
    pub(crate) async fn dial_frontend(&self, to: NodeId) -> io::Result<Stream> {
        match self.dial_on_any_way(to, Purpose::Calls).await.map_err(io::Error::other)? {
            (stream, welcome) if welcome.is_done => Ok(stream),
            _ => Err(io::Error::other("it does not serve clients yet")),
        }
    }

    /// Returns why a caller is not accepted as the listed member that it claims to be, or `None` if it is accepted. If its process is not
    /// verified yet, calls the listed URLs of that member first.
    pub(super) async fn objection(&self, caller: Process) -> io::Result<Option<Objection>> {
        let member = NodeId(caller.member);
        let is_verified = || self.verifier.identities().is_verified(&caller);
        if !is_verified() {
            // The caller gives up after this time, and its attempts must not pile up behind an address that does not answer.
            let turn =
                tokio::time::timeout(outbound::DIAL_TIMEOUT, self.verifier.turn(member)).await?;
            let has_answered =
                is_verified() || self.reach(&self.hello(member, Purpose::Identify)).await.is_ok();
            drop(turn);
            if !is_verified() {
                return Ok(Some(if has_answered {
                    Objection::SecondProcess
                } else {
                    Objection::Unreached
                }));
            }
        }
        self.verifier.objection(caller).await
    }

    /// Opens a connection to a peer only to see whether both accept the present certificates. Returns `None` if they do, or use no TLS.
    pub(crate) async fn try_certificates(&self, peer: NodeId) -> io::Result<Option<Rejection>> {
        let urls = self.verifier.urls(peer).unwrap_or_default();
        if !urls.iter().any(|url| url.tls) {
            return Ok(None);
        }
        let hello = self.hello(peer, Purpose::Identify);
        match outbound::dial(&self.links, &urls, &hello, |_| true).await {
            Ok((_, welcome)) => match welcome.check() {
                Err(HelloError::Refused(reason)) if welcome.refuses_certificate => {
                    Ok(Some(Rejection::There(reason)))
                }
                _ => Ok(None),
            },
            Err(HelloError::Io(error)) => Rejection::of(&error).map(Some).ok_or(error),
            Err(other) => Err(io::Error::other(other)),
        }
    }

    /// Requests the address list from the process at the URLs of a peer, even if another member has replaced the peer there. Returns an
    /// empty list if no process answers.
    pub(super) async fn list_at(&self, peer: NodeId) -> Vec<PeerAddress> {
        let urls = self.verifier.urls(peer).unwrap_or_default();
        let answered =
            outbound::dial_for_welcome(&self.links, &urls, &self.hello(peer, Purpose::Identify))
                .await;
        answered.map(|(_, welcome)| welcome.addresses).unwrap_or_default()
    }
}
