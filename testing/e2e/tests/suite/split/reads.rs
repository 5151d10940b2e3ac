//! Reads, locks and elections in a keyspace whose ranges are on different nodes.

use anyhow::{Context, Result, ensure};
use e2e::cluster::Cluster;
use e2e::rpc::{Client, RpcError, block_on};
use e2e::server::{http_get, wait_for};
use e2e::shell::{TIMEOUT, check, json, run};
use e2e::tools::quorate;
use prost::Message;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{election, kv, lease, lock, maintenance, watch};
use proto::{etcdserverpb as pb, v3electionpb as el, v3lockpb as lk};

/// Three nodes with the keyspace `split`. Only the second has the keys under `k/2`, and only the third those under `k/3`.
fn start(flags: &[&str]) -> Result<(Cluster, Vec<Client>)> {
    let mut cluster = Cluster::spawn_with(&quorate()?.with(flags), 3, |settings| {
        settings.program.extra.push(format!("--locality=node={}", settings.name));
    })?;
    cluster.wait_ready()?;
    let line = "keyspace create split --split-at=k/2,k/3,k/4 --replicas=1 --constraint=node=m1";
    let create = || run(&cluster.endpoints(), line);
    wait_for("the keyspace", TIMEOUT / 8, || create().ok()).or_else(|_| create())?;
    for node in [2, 3] {
        let rule = format!("keyspace rule set split k/{node} --constraint node=m{node}");
        run(&cluster.endpoints(), &rule)?;
    }
    wait_for("all ranges", TIMEOUT, || {
        run(&cluster.endpoints(), "del k --prefix --keyspace=split").ok()
    })?;
    let clients = cluster
        .servers
        .iter()
        .map(|server| Ok(Client::new(&server.settings.endpoint())?.with_keyspace("split")));
    let clients = clients.collect::<Result<_>>()?;
    Ok((cluster, clients))
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

/// Puts values of 100 kB into the four ranges in turn.
async fn fill(client: &Client, count: u8) -> Result<()> {
    for number in 0..count {
        let (key, value) =
            (format!("k/{}/{number}", 1 + number % 4), vec![number.wrapping_mul(37); 100_000]);
        client
            .call::<_, ()>(
                kv::PUT,
                &pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() },
            )
            .await?;
    }
    Ok(())
}

/// Of the header, the response has only the revision.
async fn range(client: &Client, request: &pb::RangeRequest) -> Result<pb::RangeResponse, RpcError> {
    let response: pb::RangeResponse = client.call(kv::RANGE, request).await?;
    let header = response
        .header
        .map(|header| pb::ResponseHeader { revision: header.revision, ..Default::default() });
    Ok(pb::RangeResponse { header, ..response })
}

async fn stream(client: &Client, request: &pb::RangeRequest) -> Result<pb::RangeResponse> {
    let (mut parts, mut all) = (
        client.server_stream(kv::RANGE_STREAM, request).await?,
        pb::RangeStreamResponse::default(),
    );
    while let Some(part) = parts.message().await? {
        ensure!(part.len() < 1_300_000, "a part of {} bytes", part.len());
        all.merge(part)?;
    }
    all.range_response.context("no part")
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn each_node_answers_like_a_keyspace_with_one_range() {
    check(block_on(async {
        let (cluster, clients) = start(&[])?;
        let whole = clients[0].with_keyspace("default");
        tokio::try_join!(fill(&whole, 100), fill(&clients[0], 100))?;
        for client in &clients {
            for (limit, revision, sort_order, sort_target) in [
                (0, 0, 0, 0),
                (40, 0, 0, 0),
                (25, 0, 0, 0),
                (30, 70, 0, 0),
                (3, 0, 2, 3),
                (20, 0, 1, 4),
            ] {
                let request =
                    pb::RangeRequest { limit, revision, sort_order, sort_target, ..all() };
                let expected = range(&whole, &request).await?;
                ensure!(range(client, &request).await? == expected, "{request:?}");
                if sort_order == 0 {
                    let streamed = pb::RangeResponse {
                        header: expected.header,
                        ..stream(client, &request).await?
                    };
                    ensure!(streamed == expected, "the stream for {request:?}");
                }
            }
            let hash = async |client: &Client| {
                client
                    .call(maintenance::HASH_KV, &())
                    .await
                    .map(|found: pb::HashKvResponse| (found.hash, found.hash_revision))
            };
            assert_eq!(hash(client).await?, hash(&whole).await?);
        }
        let first = &cluster.servers[0].settings;
        wait_for("the size of all ranges", TIMEOUT, || {
            let status =
                json(run(&first.endpoint(), "endpoint status --keyspace=split -w json")).ok()?;
            status[0]["Status"]["dbSize"].as_u64().filter(|&bytes| bytes > 9_000_000)
        })?;
        wait_for("one metric with all keys", TIMEOUT, || {
            let page = http_get(first.client_port, "/metrics/keyspaces", TIMEOUT).ok()?;
            let keys = page
                .lines()
                .filter_map(|line| line.strip_prefix("quorate_keyspace_keys{keyspace=\"split\"} "));
            keys.eq(["100"]).then_some(())
        })
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn own_writes_are_visible_and_a_lost_range_stops_no_other() {
    check(block_on(async {
        let (mut cluster, clients) = start(&[])?;
        let get = |range: usize| pb::RangeRequest {
            key: format!("k/{range}").into(),
            serializable: true,
            ..Default::default()
        };
        for number in 0..120 {
            let (client, get) = (&clients[number % 3], get(1 + number % 4));
            let put = pb::PutRequest {
                key: get.key.clone(),
                value: number.to_string().into(),
                ..Default::default()
            };
            client.call::<_, ()>(kv::PUT, &put).await?;
            assert_eq!(range(client, &get).await?.kvs[0].value, put.value);
        }
        cluster.servers[2].kill()?;
        let lost = range(&clients[0], &all()).await.map_err(|error| error.code);
        assert_eq!(lost, Err(tonic::Code::Unavailable));
        assert_eq!(
            range(&clients[0], &pb::RangeRequest { range_end: "k/3".into(), ..all() }).await?.count,
            2
        );
        Ok(())
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn rows_of_other_nodes_count_for_the_memory_and_the_rate_limit() {
    check(block_on(async {
        let (cluster, clients) = start(&["--client-memory-bytes=33554432"])?;
        let client = &clients[0];
        fill(client, 200).await?;
        let refusal = range(client, &all()).await.err().context("the list needs 40 MB")?;
        ensure!(refusal.message.contains("--client-memory-bytes"), "{refusal:?}");
        assert_eq!(stream(client, &all()).await?.kvs.len(), 200);
        // There is memory for one of them at a time.
        let remote = pb::RangeRequest { key: "k/2".into(), range_end: "k/4".into(), ..all() };
        let (one, other) = tokio::try_join!(range(client, &remote), range(client, &remote))?;
        assert_eq!((one.kvs.len(), other.kvs.len()), (100, 100));

        // The response is empty, so only the rows can exceed the limit.
        run(&cluster.servers[0].settings.endpoint(), "keyspace update split --rate-limit=5")?;
        let filtered = pb::RangeRequest { max_mod_revision: 1, ..remote };
        for _ in 0..5 {
            if let Err(error) = range(client, &filtered).await {
                ensure!(error.message.contains("rate limit"), "{error:?}");
                return Ok(());
            }
        }
        anyhow::bail!("the rows were not counted")
    }));
}

/// The key of each candidate ends with its lease, so each is in another range.
#[test]
#[ignore = "ci: needs the server's binary"]
fn locks_and_elections_keep_their_order_across_boundaries() {
    check(block_on(async {
        let (_cluster, clients) = start(&[])?;
        for is_election in [false, true] {
            let mut queue = std::collections::VecDeque::new();
            for (client, id) in clients.iter().cycle().cloned().zip([3, 1, 4, 2]) {
                client.call::<_, ()>(lease::GRANT, &pb::LeaseGrantRequest { id, ttl: 600 }).await?;
                let (method, request) = match is_election {
                    true => (
                        election::CAMPAIGN,
                        el::CampaignRequest { name: "k".into(), lease: id, value: "v".into() }
                            .encode_to_vec(),
                    ),
                    false => (
                        lock::LOCK,
                        lk::LockRequest { name: "k".into(), lease: id }.encode_to_vec(),
                    ),
                };
                queue.push_back((
                    id,
                    tokio::spawn(async move { client.raw(method, request.into()).await }),
                ));
                let is_queued = async {
                    while range(&clients[0], &all()).await?.kvs.len() < queue.len() {}
                    anyhow::Ok(())
                };
                tokio::time::timeout(TIMEOUT, is_queued).await??;
            }
            while let Some((id, call)) = queue.pop_front() {
                call.await??;
                let leader: el::LeaderResponse = clients[1]
                    .call(election::LEADER, &el::LeaderRequest { name: "k".into() })
                    .await?;
                let key = leader.kv.context("no leader")?.key;
                assert_eq!(key, format!("k/{id}"));
                ensure!(
                    queue.iter().all(|(_, call)| !call.is_finished()),
                    "a second holder besides {id}"
                );
                if !is_election {
                    clients[2].call::<_, ()>(lock::UNLOCK, &lk::UnlockRequest { key }).await?;
                }
                clients[2].call::<_, ()>(lease::REVOKE, &pb::LeaseRevokeRequest { id }).await?;
            }
        }
        Ok(())
    }));
}

/// The node has all replicas, so its metric counts every range that wakes.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_progress_request_wakes_none_of_a_thousand_ranges() {
    check(block_on(async {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let keys: Vec<_> = (0..1000).map(|number| format!("k/{number:03}")).collect();
        let create = format!("keyspace create split --split-at={}", keys[1..].join(","));
        run(&cluster.endpoints(), &create)?;
        let client = Client::new(&cluster.endpoints())?.with_keyspace("split");
        for key in keys {
            client
                .call::<_, ()>(kv::PUT, &pb::PutRequest { key: key.into(), ..Default::default() })
                .await?;
        }
        let (requests, receiver) = tokio::sync::mpsc::channel(1);
        let send = |one| {
            requests.send(pb::WatchRequest { request_union: Some(one) }.encode_to_vec().into())
        };
        let create =
            pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        send(RequestUnion::CreateRequest(create)).await?;
        let mut responses = client.stream(watch::WATCH, receiver).await?;
        responses.message().await?;
        let awake = || {
            let page =
                http_get(cluster.servers[0].settings.client_port, "/metrics", TIMEOUT).ok()?;
            page.lines()
                .find_map(|line| line.strip_prefix("quorate_ranges_awake ")?.parse::<u64>().ok())
        };
        // The catalog, `default` and the sequencer stay awake.
        wait_for("hibernating ranges", 3 * TIMEOUT, || awake().filter(|&count| count == 3))?;
        send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await?;
        let progress = tokio::time::timeout(TIMEOUT, responses.message()).await??;
        let header = pb::WatchResponse::decode(progress.context("no progress")?)?.header;
        assert_eq!((header.map(|header| header.revision), awake()), (Some(1001), Some(3)));
        Ok(())
    }));
}

/// The regular memtable flush, which also frees the space, is only due after 30 s.
#[test]
#[ignore = "ci: needs the server's binary"]
fn all_ranges_share_the_quota_and_a_compaction_frees_it() {
    check(block_on(async {
        let cluster = Cluster::start(&quorate()?, 1)?;
        let tenant = |line: &str| run(&cluster.endpoints(), &format!("{line} --keyspace=split"));
        run(&cluster.endpoints(), "keyspace create split --split-at=k/2,k/3,k/4 --quota=350kB")?;
        let client = Client::new(&cluster.endpoints())?.with_keyspace("split");
        let refusal = fill(&client, 4).await.err().context("the fourth value exceeds the quota")?;
        ensure!(refusal.to_string().contains("database space exceeded"), "{refusal}");
        ensure!(tenant("del k --prefix")? == "3");
        tenant("compaction 5")?;
        wait_for("free space", TIMEOUT / 6, || {
            let status = json(tenant("endpoint status -w json")).ok()?;
            status[0]["Status"]["dbSize"].as_u64().filter(|&bytes| bytes < 40_000)
        })?;
        tenant("alarm disarm")?;
        fill(&client, 3).await
    }));
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn frontends_answer_each_other_and_never_with_an_old_value() {
    check(block_on(async {
        let (cluster, clients) = start(&[])?;
        let get = pb::RangeRequest { key: "k/2/a".into(), ..Default::default() };
        let began = std::time::Instant::now();
        for number in 0_u32.. {
            let put = pb::PutRequest {
                key: get.key.clone(),
                value: number.to_string().into(),
                ..Default::default()
            };
            clients[2].call::<_, ()>(kv::PUT, &put).await?;
            ensure!(range(&clients[0], &get).await?.kvs[0].value == put.value);
            let page = http_get(cluster.servers[0].settings.client_port, "/metrics", TIMEOUT)?;
            let direct = page
                .lines()
                .find_map(|line| line.strip_prefix("quorate_server_direct_queries_total "));
            if direct.context("no metric")?.parse::<u32>()? >= 20 {
                break;
            }
            ensure!(began.elapsed() < TIMEOUT, "the queries pass the core");
        }
        Ok(())
    }));
}

/// A second fork would cancel the watches of the copy's first clients.
#[test]
#[ignore = "night: needs the server's binary"]
fn a_copy_forks_once_although_a_data_range_starts_late() -> Result<()> {
    /// Long enough for the others to take the node for down.
    const LATE_BY: std::time::Duration = std::time::Duration::from_secs(12);

    let (mut cluster, _) = block_on(async { start(&[]) })?;
    cluster.servers.iter_mut().try_for_each(e2e::server::Server::kill)?;
    e2e::lives::relocate(&cluster.servers, &["--copy=one"])?;
    cluster.servers[..2].iter_mut().try_for_each(e2e::server::Server::restart)?;
    std::thread::sleep(LATE_BY);
    cluster.servers[2].restart()?;
    let call = |line| run(&cluster.endpoints(), line);
    wait_for("all ranges", TIMEOUT, || call("del k --prefix --keyspace=split").ok())?;
    let shown = e2e::shell::json(call("keyspace show split -w json"))?;
    ensure!(shown["timelines"].as_array().is_some_and(|all| all.len() == 2), "{shown}");
    Ok(())
}
