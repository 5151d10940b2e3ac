//! Lists and fragmented events end as in etcd. A server may choose where to cut them, but clients rely on what the last message has.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::shell::{check, run};
use e2e::tools::{oracle, quorate};
use prost::Message;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{kv, watch};

/// The keys of a stream, and what its last message has.
#[derive(Debug, PartialEq)]
struct Ending {
    keys: Vec<Bytes>,
    has_last_key: bool,
    revision: i64,
    more: bool,
    count: i64,
}

async fn list(client: &Client, prefix: &str, limit: i64) -> Result<Ending> {
    let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
    let request = pb::RangeRequest { key, range_end, limit, ..Default::default() };
    let (mut messages, mut keys) =
        (client.server_stream(kv::RANGE_STREAM, &request).await?, Vec::new());
    loop {
        let message =
            pb::RangeStreamResponse::decode(messages.message().await?.context("no header")?)?;
        let pb::RangeResponse { header, kvs, more, count } =
            message.range_response.unwrap_or_default();
        keys.extend(kvs.iter().map(|kv| kv.key.clone()));
        let Some(pb::ResponseHeader { revision, .. }) = header else {
            ensure!(!kvs.is_empty() && !more && count == 0, "an earlier message has only keys");
            continue;
        };
        ensure!(messages.message().await?.is_none(), "a message follows the header");
        return Ok(Ending { keys, has_last_key: !kvs.is_empty(), revision, more, count });
    }
}

/// The events of the newest revision, with the previous values.
async fn fragments(client: &Client, revision: i64) -> Result<Ending> {
    let create = pb::WatchCreateRequest {
        key: "a".into(),
        range_end: "z".into(),
        start_revision: revision,
        prev_kv: true,
        fragment: true,
        ..Default::default()
    };
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let request_union = Some(RequestUnion::CreateRequest(create));
    sender.send(pb::WatchRequest { request_union }.encode_to_vec().into()).await?;
    let (mut messages, mut keys) = (client.stream(watch::WATCH, receiver).await?, Vec::new());
    messages.message().await?.context("the watch was not created")?;
    loop {
        let response = pb::WatchResponse::decode(messages.message().await?.context("no event")?)?;
        let (is_first, revision) =
            (keys.is_empty(), response.header.context("no header")?.revision);
        ensure!(!response.events.is_empty(), "a fragment without events");
        keys.extend(
            response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.key.clone())),
        );
        if !response.fragment {
            ensure!(!is_first, "the response has no fragments");
            return Ok(Ending { keys, has_last_key: true, revision, more: false, count: 0 });
        }
    }
}

/// The endings of all streams in one keyspace.
async fn endings(client: &Client) -> Result<Vec<Ending>> {
    let mut endings = Vec::new();
    // Five short values in three ranges, and several pages of long ones in one range.
    for (prefix, count, bytes) in [("p", 5, 1), ("q", 18, 150_000)] {
        for number in 0..count {
            let put = pb::PutRequest {
                key: format!("{prefix}/{number}").into(),
                value: vec![b'v'; bytes].into(),
                ..Default::default()
            };
            client.call::<_, ()>(kv::PUT, &put).await?;
        }
    }
    for prefix in ["o", "p", "q"] {
        for limit in [0, 1, 2, 4, 5, 7, 14, 18, 19] {
            endings.push(
                list(client, prefix, limit)
                    .await
                    .with_context(|| format!("{prefix}, limit {limit}"))?,
            );
        }
    }
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: false };
    let deleted: pb::DeleteRangeResponse = client.call(kv::DELETE_RANGE, &delete).await?;
    endings.push(fragments(client, deleted.header.context("no header")?.revision).await?);
    Ok(endings)
}

#[test]
#[ignore = "ci: needs a real etcd"]
fn the_last_message_has_the_last_key() {
    check(block_on(async {
        let (etcd, cluster) = (Cluster::start(&oracle()?, 1)?, Cluster::start(&quorate()?, 1)?);
        run(&cluster.endpoints(), "keyspace create split --split-at=p/2,p/4,p/x,r")?;
        let expected =
            endings(&Client::new(&etcd.servers[0].settings.endpoint())?).await.context("etcd")?;
        for keyspace in ["default", "split"] {
            let client =
                Client::new(&cluster.servers[0].settings.endpoint())?.with_keyspace(keyspace);
            for (found, expected) in endings(&client).await.context(keyspace)?.iter().zip(&expected)
            {
                ensure!(found == expected, "{keyspace}: {found:?}, but etcd: {expected:?}");
            }
        }
        Ok(())
    }));
}
