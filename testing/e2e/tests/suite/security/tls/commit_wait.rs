//! Commit-wait with users, a split keyspace, skewed clocks and failures.
//!
//! A client writes each order, and then its payment. The clock of the orders is ahead by more than a write takes, so without
//! commit-wait a payment would have an earlier time than its order.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use client::{Client, Config, Put, User};
use e2e::certificates::Files;
use e2e::cluster::Cluster;
use e2e::disk::SlowSyncs;
use e2e::rpc::block_on;
use e2e::server::{POLL, wait_for};
use e2e::shell::{json, output, refused, run};
use e2e::tools::quorate;
use net::tls::Connector;
use serde_json::{Value, json};

use super::SOON;

const BOUND: &str = "--clock-error=100ms";
const SKEW: Duration = Duration::from_millis(90);

/// Three nodes. Each keyspace has the user `root` with the same password.
struct Site {
    cluster: Cluster,
    files: Files,
    /// Of the first node.
    clock: SlowSyncs,
}

impl Site {
    fn start(bound_of_last: &str) -> Result<Self> {
        let files = Files::new()?;
        let mut clock = None;
        let cluster = Cluster::spawn_with(&quorate()?, 3, |node| {
            let bound = if node.name == "m3" { bound_of_last } else { BOUND };
            node.tls = true;
            node.program.extra.extend(files.flags(&format!(
                "--cert-file=@server.crt --key-file=@server.key --peer-auto-tls --bcrypt-cost=4 --locality=host={} {bound}",
                node.name
            )));
            clock.get_or_insert_with(|| SlowSyncs::prepare(node));
        })?;
        let site = Self { cluster, files, clock: clock.context("no node")?? };
        site.wait_for_clocks(|clocks| clocks.iter().all(Value::is_object))?;
        site.eventually("get ready")?;
        site.run("user add root:pw; role add root; user grant-role root root; auth enable")?;
        site.eventually("keyspace list")?;
        Ok(site)
    }

    fn urls(&self) -> Vec<String> {
        let running = self.cluster.servers.iter().filter(|server| server.is_running());
        running.map(|server| server.settings.client_url()).collect()
    }

    fn run(&self, lines: &str) -> Result<String> {
        let with_user =
            |line| self.files.flags(&format!("--cacert=@ca.crt --user=root:pw {line}")).join(" ");
        run(&self.urls()[0], &Vec::from_iter(lines.split("; ").map(with_user)).join("; "))
    }

    fn eventually(&self, line: &str) -> Result<String> {
        wait_for(line, SOON, || self.run(line).ok()).or_else(|_| self.run(line))
    }

    fn wait_for_clocks(&self, condition: impl Fn(&[Value; 3]) -> bool) -> Result<()> {
        wait_for("the clocks", SOON, || {
            let status = json(self.run("status -w json")).ok()?;
            condition(&[0, 1, 2].map(|node| status["nodes"][node]["clock"].clone())).then_some(())
        })
        .with_context(|| format!("{:?}", self.run("status")))
    }

    fn has_option(&self, keyspace: &str) -> Result<bool> {
        Ok(self.run(&format!("keyspace show {keyspace}"))?.contains("commit-wait"))
    }

    fn wait_for_backups(&self, time_ms: u64) -> Result<()> {
        wait_for("the index", SOON, || {
            // The index of an idle cluster does not advance.
            let list = self.run("put busy yes; backup list").ok()?;
            (time_after("complete up to ", &list).ok()? >= time_ms).then_some(())
        })
    }

    /// Writes an order and then its payment. Returns their commit times.
    fn buy(&self, number: u64) -> Result<Vec<u64>> {
        let mut config = Config::new(self.urls())?;
        config.tls = Some(Arc::new(Connector::new(&self.files.client(None))?));
        config.user = Some(User { name: "root".to_owned(), password: "pw".to_owned() });
        block_on(async {
            let client = Client::new(config);
            let mut times_ms = Vec::new();
            for keyspace in ["orders", "payments"] {
                let began_ms = now_ms()?;
                let time_ms = create_key(&client.in_keyspace(keyspace), number).await?;
                ensure!(
                    (began_ms..=now_ms()?).contains(&time_ms),
                    "{keyspace}: {time_ms} is not within its write"
                );
                times_ms.push(time_ms);
            }
            Ok(times_ms)
        })
    }

    /// The numbers of orders and payments, in the keyspaces with this suffix.
    fn count(&self, suffix: &str, flags: &str) -> Result<[usize; 2]> {
        let count = |name| {
            let keys = self.eventually(&format!(
                "--keyspace={name}{suffix} get --prefix --keys-only{flags} id"
            ))?;
            anyhow::Ok(keys.split_whitespace().count())
        };
        Ok([count("orders")?, count("payments")?])
    }
}

/// Retries a put until it succeeds, and returns the time of the attempt that has created the key.
async fn create_key(client: &Client, number: u64) -> Result<u64> {
    let attempt = async || {
        let response = client.put(Put::new(format!("id{number}"), "").prev_kv()).await?;
        let own = response.header.context("no header")?.revision;
        let revision = response.prev_kv.map_or(own, |earlier| earlier.create_revision);
        client.commit_times(vec![revision]).await?[0].context("no time")
    };
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < SOON => tokio::time::sleep(POLL).await,
            outcome => return outcome,
        }
    }
}

fn now_ms() -> Result<u64> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis().try_into()?)
}

/// Parses the time that follows some words in a text.
fn time_after(words: &str, text: &str) -> Result<u64> {
    let time = text.split_once(words).and_then(|(_, rest)| rest.split_whitespace().next());
    Ok(output(Command::new("date").args(["-d", time.context(text.to_owned())?, "+%s%3N"]))?
        .parse()?)
}

fn date(time_ms: u64) -> Result<String> {
    let time = format!("--date=@{}.{:03}", time_ms / 1000, time_ms % 1000);
    output(Command::new("date").args([&time, "+%FT%T.%3N%:z"]))
}

#[test]
#[ignore = "ci: needs the server's binary and a C compiler"]
fn reads_and_restores_at_one_time_are_a_consistent_cut() -> Result<()> {
    let mut site = Site::start(BOUND)?;
    site.clock.set_clock_ahead(SKEW)?;
    let store = tempfile::tempdir()?;
    let url = format!("file://{}", store.path().display());
    site.run(&format!(
        "keyspace create orders --root-password=pw --prefer-leader=host=m1 --commit-wait; \
         keyspace create payments --root-password=pw --prefer-leader=host=m2 --split-at=id2; \
         keyspace update payments --commit-wait; backup enable {url} --interval=1s"
    ))?;
    let mut times_ms = [site.buy(0)?, site.buy(1)?, site.buy(2)?].concat();
    site.cluster.servers[0].kill()?;
    times_ms.extend(site.buy(3)?);
    site.cluster.servers[0].restart()?;
    for (earlier, &time_ms) in times_ms.iter().enumerate() {
        let found = site.count("", &format!(" --at={}", date(time_ms)?))?;
        ensure!(
            found == [earlier / 2 + 1, earlier.div_ceil(2)],
            "{found:?} at {time_ms} of {times_ms:?}"
        );
    }
    site.eventually(&format!(
        "backup restore orders payments --as=orders-old,payments-old --at={}",
        date(times_ms[6])?
    ))?;
    ensure!(site.count("-old", "")? == [4, 3]);
    ensure!(site.has_option("orders-old")? && site.has_option("payments-old")?);

    let unknown = format!("backup restore orders typo --as=a,b --at={}", date(times_ms[6])?);
    refused(site.run(&unknown), "no backup of keyspace typo")?;
    ensure!(site.has_option("a").is_err(), "a restore has begun before the check of all names");
    site.wait_for_backups(now_ms()? + 100)?;

    // The cluster is lost right after a write, so its backups may end at different times.
    times_ms.extend(site.buy(4)?);
    drop(site);
    let site = Site::start(BOUND)?;
    let all = format!("backup restore --all --from={url} --except=default");
    refused(site.run(&format!("{all} --at=1ms")), "not complete up to this time")?;
    let refusal = site.run(&all).err().context("the newest states were restored")?.to_string();
    let offered_ms = time_after("--at ", &refusal)?;
    site.run(&format!("{all} --at={}", date(offered_ms)?))?;
    let writes = times_ms.partition_point(|&time_ms| time_ms <= offered_ms);
    ensure!(
        site.count("", "")? == [writes.div_ceil(2), writes / 2],
        "{offered_ms} of {times_ms:?}"
    );
    site.buy(5)?;
    refused(site.run(&format!("{all} --newest")), "Keyspaces restored")
}

#[test]
#[ignore = "ci: needs the server's binary and a C compiler"]
fn the_option_needs_a_bound_that_no_peer_contradicts() -> Result<()> {
    let mut site = Site::start("--clock-error=none")?;
    let declared = json!({"error_us": 100_000, "is_declared": true, "exceeds_clock_offset": false});
    site.wait_for_clocks(|clocks| clocks[0] == declared && clocks[2]["is_declared"] == false)?;
    let create =
        "keyspace create orders payments --root-password=pw --prefer-leader=host=m1 --commit-wait";
    refused(site.run(create), "node m3 has no bound")?;
    refused(site.run("keyspace update default --commit-wait"), "--clock-error")?;
    site.cluster.servers[2].kill()?;
    *site.cluster.servers[2].settings.program.extra.last_mut().context("no flag")? =
        BOUND.to_owned();
    site.cluster.servers[2].restart()?;
    site.wait_for_clocks(|clocks| clocks[2] == declared)?;
    site.run(create)?;

    site.clock.set_clock_ahead(Duration::from_secs(1))?;
    site.wait_for_clocks(|clocks| {
        clocks[0]["exceeds_clock_offset"] == true && clocks[1] == declared
    })?;
    ensure!(site.eventually("status")?.contains("100ms (declared), OFFSET EXCEEDED"));
    refused(site.run("keyspace copy orders copy"), "node m1 contradicts")?;
    site.buy(0)?;
    site.clock.set_clock_ahead(Duration::ZERO)?;
    site.wait_for_clocks(|clocks| clocks[0] == declared)
}

#[test]
#[ignore = "ci: needs the server's binary and a C compiler"]
fn copies_and_directories_keep_the_option_and_a_snapshot_says_what_it_lacks() -> Result<()> {
    let site = Site::start(BOUND)?;
    site.run(
        "keyspace create orders --root-password=pw --commit-wait; keyspace copy orders payments; \
         keyspace copy orders plain --commit-wait=false --replicas=1 --constraint=host=m3",
    )?;
    ensure!(!site.has_option("plain")?);
    site.buy(0)?;
    ensure!(site.run("backup save @saved")?.contains("its own moment"));
    refused(site.run("backup restore orders plain --from @saved --as=a,a"), "given twice")?;
    let restored = site.run("backup restore orders plain --from @saved --as=restored,other")?;
    ensure!(restored.contains("other has no commit-wait"), "{restored}");
    site.run("backup restore imported --from @saved/orders.db")?;
    let save = |keyspace| site.run(&format!("--keyspace={keyspace} snapshot save @etcd.db"));
    for keyspace in ["orders", "payments", "restored", "imported"] {
        ensure!(save(keyspace)?.contains("the setting commit-wait"), "{keyspace}");
    }
    ensure!(!save("plain")?.contains("commit-wait"));
    // The commands use the first node, which has no replica of this keyspace.
    site.run("keyspace update plain --commit-wait")?;
    let get_at = |time_ms| site.run(&format!("--keyspace=plain get k --at={}", date(time_ms)?));
    let soon_ms = now_ms()? + 1000;
    get_at(soon_ms)?;
    ensure!(now_ms()? >= soon_ms, "a read has returned before its time");
    refused(get_at(now_ms()? + 50_000), "quorate: commit-wait")?;
    site.run("keyspace update plain --commit-wait=false")?;
    get_at(now_ms()? + 50_000)?;

    site.run("--keyspace=plain guard add /jobs/ --lock /lock")?;
    ensure!(save("plain")?.contains("the guards in"));
    Ok(())
}
