//! A counter that workers increment under a lock, with its fencing token.
//!
//! A counter is the list of its increments, so a write with an unknown outcome cannot hide a lost one (as in Jepsen's test of etcd 3.4.3).

use std::time::Duration;

use anyhow::{Context, Result};
use proto::{etcdserverpb as pb, method, v3lockpb};

use crate::rpc::Client;

/// The interval at which a paused worker reads the counter.
const PAUSE: Duration = Duration::from_millis(20);

/// Appends `id` to the key `counter/NAME` under the lock `lock/NAME`, as the user `app` with the password `secret`.
///
/// A worker that `pauses` stops after it has read the value. It writes when its lease has ended and another worker has written.
pub async fn increment(client: &Client, counter: &str, id: &str, pauses: bool) -> Result<()> {
    let client = client.with_token(Some(&client.authenticate("app", "secret").await?));
    let get = async |key: bytes::Bytes| {
        let found: pb::RangeResponse =
            client.call(method::kv::RANGE, &pb::RangeRequest { key, ..Default::default() }).await?;
        found.kvs.into_iter().next().context("the key is missing")
    };
    // No worker renews its lease, so a slow one loses the lock, too.
    let grant = pb::LeaseGrantRequest { ttl: if pauses { 2 } else { 5 }, id: 0 };
    let lease: pb::LeaseGrantResponse = client.call(method::lease::GRANT, &grant).await?;
    let lock = v3lockpb::LockRequest { name: format!("lock/{counter}").into(), lease: lease.id };
    let held: v3lockpb::LockResponse = client.call(method::lock::LOCK, &lock).await?;
    let token = get(held.key).await?.create_revision;

    let read = get(format!("counter/{counter}").into()).await?;
    while pauses && get(read.key.clone()).await? == read {
        tokio::time::sleep(PAUSE).await;
    }
    let value = [&read.value[..], b" ", id.as_bytes()].concat().into();
    let put = pb::PutRequest { key: read.key, value, ..Default::default() };
    client.with_fencing_tokens(&token.to_string()).call::<_, ()>(method::kv::PUT, &put).await?;
    let _ends_by_itself =
        client.call::<_, ()>(method::lease::REVOKE, &pb::LeaseRevokeRequest { id: lease.id }).await;
    Ok(())
}
