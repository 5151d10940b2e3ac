//! Reads and watches at a time: with users, across the first split, and through nodes with and without a replica.

use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::rpc::{Client, block_on};
use e2e::server::wait_for;
use e2e::shell::{check, json, output, refused, run};
use e2e::tools::quorate;
use net::tls::Connector;
use prost::Message as _;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::quorate::v1::{CommitTimesRequest, CommitTimesResponse};
use proto::{etcdserverpb as pb, method};

use super::SOON;

const ROOT: &str = "--keyspace=shop --user=root:pw";
const ANN: &str = "--keyspace=shop --user=ann:pw";

struct Node<'a> {
    files: &'a Files,
    url: String,
}

impl Node<'_> {
    fn run(&self, user: &str, line: &str) -> Result<String> {
        run(&self.url, &self.files.flags(&format!("--cacert=@ca.crt {user} {line}")).join(" "))
    }

    fn check_commands(&self, moments: &[String]) -> Result<()> {
        for (moment, expected) in moments.iter().zip(["", "one", "one two", "three two"]) {
            let values = self.run(ANN, &format!("get a z --print-value-only --at {moment}"))?;
            ensure!(
                values.split_whitespace().eq(expected.split_whitespace()),
                "{moment}: {values}"
            );
        }
        ensure!(self.run(ANN, "get a --at 1d")?.trim().is_empty());
        refused(self.run(ANN, "get z --at 1d"), "permission denied")?;
        refused(self.run("--keyspace=shop", "get a --at 1d"), "user name is empty")?;
        // The command `false` ends the watch after its first event.
        refused(self.run(ANN, &format!("watch a --since {} -- false", moments[1])), "three")
    }

    async fn check_metadata(&self) -> Result<()> {
        let tls = Arc::new(Connector::new(&self.files.client(None))?);
        let unauthenticated_client = Client::with_tls(&self.url, tls)?.with_keyspace("shop");
        let token = unauthenticated_client.authenticate("ann", "pw").await?;
        let ann = unauthenticated_client.with_token(Some(&token));
        let times = async |client: &Client, revisions| {
            let request = CommitTimesRequest { revisions, serializable: false };
            client.call::<_, CommitTimesResponse>(method::times::COMMIT_TIMES, &request).await
        };
        ensure!(
            times(&unauthenticated_client, vec![2]).await.is_err()
                && times(&ann, vec![2; 129]).await.is_err()
        );
        let times_ms = times(&ann, vec![99, 2, 3, 4]).await?.times_ms;
        ensure!(times_ms[0] == 0 && times_ms.is_sorted_by(|a, b| a < b), "{times_ms:?}");

        let past = ann.at_time(times_ms[1]);
        let all = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
        let list: pb::RangeResponse = past.call(method::kv::RANGE, &all).await?;
        ensure!(list.kvs.iter().map(|kv| kv.mod_revision).eq([2]), "{list:?}");
        let mut parts = past.server_stream(method::kv::RANGE_STREAM, &all).await?;
        let part = pb::RangeStreamResponse::decode(parts.message().await?.context("no part")?)?;
        ensure!(part.range_response.unwrap_or_default().kvs == list.kvs);
        ensure!(past.raw(method::kv::TXN, "".into()).await.is_err());

        let create =
            pb::WatchCreateRequest { key: all.key, range_end: all.range_end, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut responses = past.server_stream(method::watch::WATCH, &request).await?;
        let mut revisions = Vec::new();
        while revisions.len() < 2 {
            let response =
                pb::WatchResponse::decode(responses.message().await?.context("no event")?)?;
            revisions.extend(
                response.events.into_iter().filter_map(|event| Some(event.kv?.mod_revision)),
            );
        }
        ensure!(revisions == [3, 4], "{revisions:?}");

        let flags = format!(
            r#"-s --cacert @ca.crt -H quorate-keyspace:shop -H token:{token} -H quorate-time:{} -d {{"key":"YQ=="}} {}/v3/kv/range"#,
            times_ms[2], self.url
        );
        let found = json(output(Command::new("curl").args(self.files.flags(&flags))))?;
        ensure!(found["kvs"][0]["mod_revision"] == "2", "{found}");
        Ok(())
    }
}

/// The next full millisecond, after it has passed. Commit times are rounded up, too.
fn moment() -> Result<String> {
    let now = || output(Command::new("date").arg("+%FT%T.%3N%:z"));
    let before = now()?;
    let later = wait_for("the clock", SOON, || now().ok().filter(|later| *later != before))?;
    Ok(later.trim().to_owned())
}

#[test]
#[ignore = "ci: needs the server's binary and curl"]
fn reads_and_watches_find_the_revision_of_a_time() {
    check((|| {
        let files = Files::new()?;
        let cluster = Cluster::spawn_with(&quorate()?, 3, |settings| {
            settings.tls = true;
            settings.program.extra.extend(files.flags(
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4",
            ));
        })?;
        let urls = cluster.servers.iter().map(|server| server.settings.client_url());
        let nodes: Vec<_> = urls.map(|url| Node { files: &files, url }).collect();
        let first = &nodes[0];
        wait_for("a keyspace", SOON, || first.run("", "keyspace create shop --replicas 1").ok())?;
        let users = "user add root:pw; role add root; user grant-role root root; user add ann:pw; role add r; user grant-role ann r; \
                     role grant-permission r read a z; auth enable";
        for line in users.split("; ") {
            first.run("--keyspace=shop", line)?;
        }
        let mut moments = vec![moment()?];
        first.run(ROOT, "put a one")?;
        moments.push(moment()?);
        first.run("", "range split --yes m --keyspace shop")?;
        for line in ["put x two", "put a three"] {
            first.run(ROOT, line)?;
            moments.push(moment()?);
        }
        for node in &nodes {
            node.check_commands(&moments)?;
            block_on(async { tokio::time::timeout(SOON, node.check_metadata()).await? })?;
        }
        first.run(ROOT, "compact 3")?;
        refused(first.run(ANN, &format!("get a --at {}", moments[1])), "compacted")?;
        ensure!(first.run(ANN, &format!("get a --at {}", moments[2]))?.contains("one"));
        Ok(())
    })());
}
