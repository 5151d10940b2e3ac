//! Tests a new target. Each node uploads the keyspaces that it leads, so all nodes must reach the same store, with the same key.

use std::rc::Rc;
use std::time::Duration;

use api::{Call, Context, Failure};
use backup::Probe;
use proto::quorate::peer::PeerStoreRequest;
use proto::quorate::v1 as pb;

use super::configure::random;
use super::store_with;
use crate::archives::{Store, refusal};
use crate::peer;

/// How long another node may take to test the store. A node that cannot connect gives up after 53 s, and then knows the reason.
const PEER_TIMEOUT: Duration = Duration::from_secs(75);

/// Tests a store from this node.
pub(super) async fn probe_here(store: &Store) -> Result<(), Failure> {
    with_probe(store, async |_| Ok(())).await
}

/// Tests a store from all running nodes. A node that is down reports a problem later, if it cannot use the store.
pub(super) async fn probe_everywhere(context: &Context, store: &Store) -> Result<(), Failure> {
    with_probe(store, async |Probe { nonce }| {
        let request = PeerStoreRequest { location: Some(store.location().clone()), nonce };
        peer::ask_for_consent(context, (Call::PeerStore, PEER_TIMEOUT), &request, "the store").await
    })
    .await
}

/// Peer.PeerStore
pub(crate) async fn probe_for_peer(
    context: Rc<Context>,
    PeerStoreRequest { location, nonce }: PeerStoreRequest,
) -> Result<pb::Done, Failure> {
    peer::node_of(&context)?;
    let slot = context.keyspace.pools.probes().await;
    let store = store_with(slot, &context, location.unwrap_or_default()).await?;
    // This read comes first, so that the node writes nothing to a wrong directory.
    if !store.run(async move |io| Probe { nonce }.exists(&io).await).await? {
        return Err(refusal(format!(
            "{} is not the same on all nodes: one node does not find what another has written there. Mount the share on each node",
            store.location().url
        )));
    }
    probe_here(&store).await.map(|()| pb::Done {})
}

/// Creates a probe, runs `work`, and deletes the probe.
async fn with_probe(
    store: &Store,
    work: impl AsyncFnOnce(Probe) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let probe = Probe { nonce: random() };
    store.run(async move |io| probe.create(&io).await).await?;
    let outcome = work(probe).await;
    let deleted = store.run(async move |io| probe.delete(&io).await).await;
    outcome.and(deleted)
}
