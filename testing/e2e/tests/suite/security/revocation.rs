//! Long calls end when their caller loses a permission, and continue through other changes of the users.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use e2e::certificates::Files;
use e2e::consul::Site;
use e2e::rpc::{Client, RpcError, block_on};
use e2e::server::{POLL, wait_for};
use e2e::shell::{Running, TIMEOUT, add_node, converged, run};
use e2e::tools::{Version, etcd_tool};
use e2e::traffic::next_response;
use prost::Message as _;
use proto::etcdserverpb as pb;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::method::{election, kv, lease, lock, maintenance, watch};
use proto::v3electionpb::{CampaignRequest, LeaderRequest};
use proto::v3lockpb::LockRequest;
use tokio::sync::mpsc;
use tonic::{Code, Streaming};

/// The values that are written after a revocation contain this.
const LATE: &str = "too-late";

/// Each way to take the keys `a/` from `ann`, and the commands that return them.
const LOSSES: [(&str, &str); 5] = [
    ("role revoke-permission app a/ --prefix", "role grant-permission app readwrite a/ --prefix"),
    ("user revoke-role ann app", "user grant-role ann app"),
    (
        "role delete app",
        "role add app; role grant-permission app readwrite a/ --prefix; user grant-role ann app",
    ),
    ("user delete ann; user add ann:pw; user grant-role ann app", "role list"),
    ("user delete ann", "user add ann:pw; user grant-role ann app"),
];

/// A keyspace with `root`, and with `ann` and `ben`, who may use `a/`. Only one of the two nodes has its replicas.
struct Shop {
    site: Site,
}

impl Shop {
    fn without_authentication(flags: &[&str], options: &str) -> Result<Self> {
        let shop = Self { site: Site::start(2, flags)? };
        run(&shop.endpoint(0), &format!("keyspace create shop --replicas 1{options}"))?;
        let users = "user add root:pw; user add ann:pw; user add ben:pw; role add app; role add other; user grant-role ann app; \
                     user grant-role ben other; role grant-permission app readwrite a/ --prefix; role grant-permission other readwrite a/ --prefix";
        for line in users.split("; ") {
            run(&shop.endpoint(0), &format!("{line} --keyspace shop"))?;
        }
        Ok(shop)
    }

    fn start(flags: &[&str], options: &str) -> Result<Self> {
        let shop = Self::without_authentication(flags, options)?;
        run(&shop.endpoint(0), "auth enable --keyspace shop")?;
        Ok(shop)
    }

    fn endpoint(&self, node: usize) -> String {
        self.site.cluster.servers[node].settings.endpoint()
    }

    fn as_root(&self, lines: &str) -> Result<String> {
        let one = |line| run(&self.endpoint(0), &format!("{line} --keyspace shop --user root:pw"));
        lines.split("; ").try_fold(String::new(), |_, line| one(line))
    }

    fn anonymous(&self, node: usize) -> Result<Client> {
        Ok(Client::new(&self.endpoint(node))?.with_keyspace("shop"))
    }

    async fn log_in(&self, node: usize, user: &str) -> Result<Client> {
        let client = self.anonymous(node)?;
        Ok(client.with_token(Some(&client.authenticate(user, "pw").await?)))
    }

    fn wait_for_queue(&self, prefix: &str, entries: usize) -> Result<()> {
        let listed = || self.as_root(&format!("get {prefix} --prefix --keys-only")).ok();
        wait_for("the queue", TIMEOUT, || {
            listed().filter(|keys| keys.matches(prefix).count() == entries)
        })
        .map(drop)
    }
}

struct Watching {
    requests: mpsc::Sender<Bytes>,
    responses: Streaming<Bytes>,
}

impl Watching {
    async fn open(client: &Client, key: &'static str) -> Result<Self> {
        let (requests, receiver) = mpsc::channel(1);
        let mut stream = Self { requests, responses: client.stream(watch::WATCH, receiver).await? };
        stream.create(key).await?;
        Ok(stream)
    }

    async fn ask(&mut self, request: RequestUnion) -> Result<pb::WatchResponse> {
        self.requests
            .send(pb::WatchRequest { request_union: Some(request) }.encode_to_vec().into())
            .await?;
        next_response(&mut self.responses).await
    }

    async fn create(&mut self, key: &'static str) -> Result<i64> {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        let created = self.ask(RequestUnion::CreateRequest(create)).await?;
        ensure!(created.created && !created.canceled, "{created:?}");
        Ok(created.watch_id)
    }

    async fn has_event(&mut self) -> Result<()> {
        let response = next_response(&mut self.responses).await?;
        ensure!(response.events.len() == 1, "{response:?}");
        Ok(())
    }
}

/// Reads a stream to its end, and returns its error. Fails at a value that was written after the revocation.
async fn end_of(responses: &mut Streaming<Bytes>) -> Result<RpcError> {
    loop {
        match tokio::time::timeout(TIMEOUT, responses.message())
            .await
            .context("the stream continues")?
        {
            Ok(Some(message)) => ensure!(
                !String::from_utf8_lossy(&message).contains(LATE),
                "the stream has leaked a value"
            ),
            Ok(None) => bail!("the stream has ended without an error"),
            Err(status) => return Ok(status.into()),
        }
    }
}

async fn watches_end_after_each_loss(shop: &Shop) -> Result<()> {
    let mut bystanders = Vec::new();
    for node in 0..2 {
        bystanders.push(Watching::open(&shop.log_in(node, "ben").await?, "a/k").await?);
    }
    for (loss, repair) in LOSSES {
        let mut streams = Vec::new();
        for node in 0..2 {
            streams.push(Watching::open(&shop.log_in(node, "ann").await?, "a/k").await?);
        }
        shop.as_root(&format!("{loss}; put a/k {LATE}"))?;
        for stream in &mut streams {
            let error = end_of(&mut stream.responses).await.context(loss)?;
            ensure!(
                error.code == Code::Unavailable && error.message.contains("lost its permission"),
                "{loss}: {error}"
            );
        }
        for stream in &mut bystanders {
            stream.has_event().await.context(loss)?;
        }
        shop.as_root(repair)?;
    }
    Ok(())
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_watch_gets_no_value_after_its_permission_has_ended() -> Result<()> {
    block_on(watches_end_after_each_loss(&Shop::start(&[], "")?))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn so_does_a_watch_with_a_json_web_token_in_a_split_keyspace() -> Result<()> {
    let files = Files::new()?;
    let jwt = files.flags("--auth-token=jwt,sign-method=HS256,priv-key=@ca.key,ttl=1h");
    block_on(watches_end_after_each_loss(&Shop::start(&[&jwt[0]], " --split-at a/b,n")?))
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn only_the_current_watches_of_a_stream_count() -> Result<()> {
    let shop = Shop::start(&[], "")?;
    block_on(async {
        shop.as_root("role grant-permission app read b")?;
        let mut stream = Watching::open(&shop.log_in(0, "ann").await?, "a/k").await?;
        let watch_id = stream.create("b").await?;
        ensure!(stream.create("forbidden").await.is_err());
        ensure!(
            stream
                .ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }))
                .await?
                .canceled
        );
        shop.as_root("role revoke-permission app b; put a/k v")?;
        stream.has_event().await?;
        // No write follows this change.
        shop.as_root("user revoke-role ann app")?;
        end_of(&mut stream.responses).await.map(drop)
    })
}

#[test]
#[ignore = "ci: needs the server's binary and curl"]
fn enabling_authentication_ends_the_streams_without_a_user() -> Result<()> {
    let shop = Shop::without_authentication(&[], "")?;
    block_on(async {
        let mut streams = Vec::new();
        for node in 0..2 {
            streams.push(Watching::open(&shop.anonymous(node)?, "key").await?);
        }
        let mut curl = Command::new("curl");
        curl.args([
            "-sN",
            "-m120",
            "-H",
            "quorate-keyspace: shop",
            "-d",
            r#"{"create_request":{"key":"a2V5"}}"#,
        ]);
        let mut curl = Running(
            curl.arg(format!("{}/v3/watch", shop.endpoint(0))).stdout(Stdio::piped()).spawn()?,
        );
        let mut lines = BufReader::new(curl.0.stdout.take().context("no output")?).lines();
        ensure!(lines.next().context("no response")??.contains("created"));
        run(&shop.endpoint(0), "auth enable --keyspace shop")?;
        shop.as_root(&format!("put key {LATE}"))?;
        for stream in &mut streams {
            ensure!(end_of(&mut stream.responses).await?.message.contains("user name is empty"));
        }
        let last = lines.next().context("no error")??;
        ensure!(last.contains("lost its permission"), "{last}");
        Ok(())
    })
}

/// The stream moves after its token has expired. So the second hub must check a token that it would refuse for a new watch.
#[test]
#[ignore = "ci: needs the server's binary"]
fn a_watch_that_has_moved_continues_and_still_ends() -> Result<()> {
    let files = Files::new()?;
    let jwt = files.flags("--auth-token=jwt,sign-method=HS256,priv-key=@ca.key,ttl=4s");
    let mut shop = Shop::start(&[&jwt[0]], "")?;
    block_on(async {
        let mut streams = Vec::new();
        let mut ann = shop.anonymous(0)?;
        for node in 0..2 {
            ann = shop.log_in(node, "ann").await?;
            streams.push(Watching::open(&ann, "a/k").await?);
        }
        let get = pb::RangeRequest { key: "a/k".into(), ..Default::default() };
        while ann.call::<_, ()>(kv::RANGE, &get).await.is_ok() {
            tokio::time::sleep(POLL).await;
        }
        add_node(&mut shop.site.cluster, "m3", &["--locality=rack=new"])?;
        run(&shop.endpoint(0), "keyspace update shop --constraint rack=new")?;
        converged(&shop.endpoint(0), |_| {
            run(&shop.endpoint(0), "range list --keyspace shop")
                .is_ok_and(|list| !list.contains("m1") && !list.contains("m2"))
        })?;
        shop.as_root("put a/k moved")?;
        for stream in &mut streams {
            stream.has_event().await?;
        }
        shop.as_root(&format!("user revoke-role ann app; put a/k {LATE}"))?;
        for stream in &mut streams {
            end_of(&mut stream.responses).await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn waiting_calls_outlive_other_changes_and_end_with_their_permission() -> Result<()> {
    let files = Files::new()?;
    let jwt = files.flags("--auth-token=jwt,sign-method=HS256,priv-key=@ca.key,ttl=1h");
    let shop = Shop::start(&[&jwt[0]], "")?;
    block_on(async {
        shop.as_root("put a/q/holder first")?;
        let mut observers = Vec::new();
        let mut waiting = Vec::new();
        for node in 0..2 {
            let ann = shop.log_in(node, "ann").await?;
            let mut observer =
                ann.server_stream(election::OBSERVE, &LeaderRequest { name: "a/q".into() }).await?;
            observer.message().await?.context("no leader")?;
            observers.push(observer);
            let take = LockRequest { name: "a/q".into(), lease: 0 };
            let campaign = CampaignRequest { name: "a/q".into(), ..Default::default() };
            for (path, request) in
                [(lock::LOCK, take.encode_to_vec()), (election::CAMPAIGN, campaign.encode_to_vec())]
            {
                let ann = ann.clone();
                waiting.push(tokio::spawn(async move { ann.raw(path, request.into()).await }));
            }
        }
        shop.wait_for_queue("a/q/", 5)?;
        let ben = shop.log_in(0, "ben").await?;
        let last = tokio::spawn(async move {
            ben.call::<_, ()>(lock::LOCK, &LockRequest { name: "a/q".into(), lease: 0 }).await
        });
        shop.wait_for_queue("a/q/", 6)?;

        shop.as_root("role add unrelated; put a/q/holder second")?;
        for observer in &mut observers {
            observer.message().await?.context("no new value")?;
        }
        shop.as_root(&format!("user revoke-role ann app; put a/q/holder {LATE}"))?;
        for observer in &mut observers {
            ensure!(end_of(observer).await?.message.contains("permission denied"));
        }
        for call in waiting {
            let error = call.await?.err().context("the call has succeeded")?;
            ensure!(error.message.contains("permission denied"), "{error}");
        }
        shop.wait_for_queue("a/q/", 2)?;
        shop.as_root("del a/q/holder")?;
        Ok(last.await??)
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn renewals_lists_and_snapshots_end_with_their_user() -> Result<()> {
    let shop = Shop::start(&[], "")?;
    block_on(async {
        // The data exceeds the windows of HTTP/2 and of a forwarded call.
        let root = shop.log_in(0, "root").await?;
        for number in 0..16 {
            let put = pb::PutRequest {
                key: format!("a/{number}").into(),
                value: vec![b'x'; 1 << 20].into(),
                ..Default::default()
            };
            root.call::<_, ()>(kv::PUT, &put).await?;
        }
        shop.as_root("user grant-role ann root")?;
        let all =
            pb::RangeRequest { key: "a/".into(), range_end: "a0".into(), ..Default::default() };
        let mut streams = Vec::new();
        for (path, request) in
            [(kv::RANGE_STREAM, all.encode_to_vec()), (maintenance::SNAPSHOT, Vec::new())]
        {
            let mut stream =
                shop.log_in(0, "ann").await?.raw_server_stream(path, request.into()).await?;
            stream.message().await?.context("no first part")?;
            streams.push(stream);
        }
        let mut renewing = Vec::new();
        let renewal = Bytes::from(pb::LeaseKeepAliveRequest { id: 1 }.encode_to_vec());
        for node in 0..2 {
            let (requests, receiver) = mpsc::channel(1);
            requests.send(renewal.clone()).await?;
            let mut stream =
                shop.log_in(node, "ann").await?.stream(lease::KEEP_ALIVE, receiver).await?;
            stream.message().await?.context("no response")?;
            streams.push(stream);
            renewing.push(requests);
        }
        shop.as_root("user delete ann")?;
        for requests in &renewing {
            let _may_have_ended = requests.send(renewal.clone()).await;
        }
        for stream in &mut streams {
            ensure!(end_of(stream).await?.code == Code::Unauthenticated);
        }
        Ok(())
    })
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn a_blocking_query_ends_with_its_permission() -> Result<()> {
    let mut site = Site::start(1, &[])?;
    site.enable_users()?;
    let mut client = site.client(0).with_token(&site.add_user("ann", &["readwrite /consul/kv/"])?);
    client.put("kv/k", "v")?;
    client.send("GET", "kv/k?index=1000&wait=10m", b"")?;
    let metrics = || e2e::server::http_get_at(&site.cluster.endpoints(), "/metrics", TIMEOUT).ok();
    wait_for("the query", TIMEOUT, || {
        metrics().filter(|page| page.contains("blocking_queries 1"))
    })?;
    site.run("user revoke-role ann ann")?;
    let answer = client.receive()?;
    ensure!(answer.text.contains("Permission denied"), "{}", answer.text);
    Ok(())
}

/// etcdctl has both watches on one stream.
#[test]
#[ignore = "ci: needs etcdctl"]
fn the_go_client_resumes_its_permitted_watches_and_reports_the_others() -> Result<()> {
    let mut site = Site::start(1, &[])?;
    site.enable_users()?;
    let login = site.add_user("ann", &["read kept", "read lost"])?;
    site.run("put kept 1; put lost 1")?;
    let log = site.cluster.file("etcdctl");
    let file = std::fs::File::create(&log)?;
    let mut command = Command::new(etcd_tool(Version::V37, "etcdctl")?);
    command.args(["watch", "-i", "--user", &login, "--endpoints", &site.cluster.endpoints()]);
    let mut etcdctl =
        Running(command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file).spawn()?);
    let mut input = etcdctl.0.stdin.take().context("no input")?;
    std::io::Write::write_all(&mut input, b"watch kept --rev 1\nwatch lost --rev 1\n")?;
    let printed = |wanted: &str| {
        let read = || std::fs::read_to_string(&log).unwrap_or_default();
        wait_for(wanted, TIMEOUT, || Some(read()).filter(|text| text.contains(wanted)))
            .with_context(read)
    };
    printed("kept\n1")?;
    printed("lost\n1")?;
    site.run(&format!("role revoke-permission ann lost --prefix; put lost {LATE}; put kept 2"))?;
    printed("kept\n2")?;
    let text = printed("permission denied")?;
    ensure!(!text.contains(LATE), "{text}");
    Ok(())
}
