//! Workers increment two counters under locks, while ranges split and nodes are killed. Only one counter has a guard.
//!
//! One worker of each counter pauses after it has read the value. It wakes up when its lease has ended and another worker has written.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::counter::increment;
use e2e::rpc::Client;
use e2e::shell::{Running, TIMEOUT, check};
use e2e::tools::{clients, quorate};

use crate::backup::procedures::Secure;

const COUNTERS: [&str; 2] = ["open", "guarded"];
const PAUSE: Duration = Duration::from_millis(20);

/// Sends a line with the counter, the id and the outcome of each increment.
async fn work(nodes: Vec<Client>, counter: &str, worker: usize, lines: Sender<String>) {
    for (round, node) in nodes.iter().cycle().enumerate() {
        let id = format!("{worker}.{round}");
        let outcome = increment(node, counter, &id, worker == 0).await;
        let outcome = outcome.map_or_else(|error| error.to_string(), |()| "ok".to_owned());
        let _test_has_ended = lines.send(format!("{counter} {id} {outcome}"));
        // The others make progress only between two pauses.
        tokio::time::sleep(if worker == 0 { 50 * PAUSE } else { PAUSE }).await;
    }
}

struct Increments {
    lines: Receiver<String>,
    /// The counters and ids.
    acknowledged: Vec<(String, String)>,
    fenced: usize,
}

impl Increments {
    /// Waits until the paused worker of each counter has written once more.
    fn await_late_writes(&mut self) -> Result<()> {
        while let Ok(line) = self.lines.try_recv() {
            self.record(&line)?;
        }
        let deadline = Instant::now() + TIMEOUT;
        let mut awaited = BTreeSet::from(COUNTERS);
        while !awaited.is_empty() {
            let line = self.lines.recv_timeout(TIMEOUT)?;
            ensure!(Instant::now() < deadline, "no late write to {awaited:?}: {line}");
            if let Some(counter) = self.record(&line)? {
                awaited.remove(counter);
            }
        }
        Ok(())
    }

    /// Returns the counter if the line reports the result of a late write.
    fn record<'a>(&mut self, line: &'a str) -> Result<Option<&'a str>> {
        let (counter, rest) = line.split_once(' ').context("no id")?;
        let (id, outcome) = rest.split_once(' ').context("no outcome")?;
        if outcome == "ok" {
            self.acknowledged.push((counter.to_owned(), id.to_owned()));
        } else if outcome
            .contains(r#"fenced: "counter/guarded" is guarded by the lock "lock/guarded""#)
        {
            self.fenced += 1;
        } else {
            return Ok(None);
        }
        Ok(id.starts_with("0.").then_some(counter))
    }

    fn lost(&self, secure: &Secure<'_>, counter: &str) -> Result<usize> {
        let value = secure.eventually(&format!("get counter/{counter} --print-value-only"))?;
        let kept: BTreeSet<_> = value.split(' ').collect();
        let own: Vec<_> = self.acknowledged.iter().filter(|(name, _)| name == counter).collect();
        let lost = own.iter().filter(|(_, id)| !kept.contains(id.as_str())).count();
        println!("{counter}: {lost} of {} acknowledged increments are lost", own.len());
        ensure!(!own.is_empty());
        Ok(lost)
    }
}

/// The workers run until the result of `start` is dropped.
fn run<T>(start: impl FnOnce(&Files, Vec<String>, Sender<String>) -> Result<T>) -> Result<()> {
    let files = Files::new()?;
    let mut secure = Secure::start(&files, quorate()?, 3, None)?;
    secure.add_users()?;
    secure.run(
        "role grant-permission app readwrite a z; put counter/open 0; put counter/guarded 0",
    )?;
    secure.run("guard add counter/guarded --lock=lock/guarded")?;
    let urls = secure.cluster.servers.iter().map(|server| server.settings.client_url()).collect();
    let (sender, lines) = channel();
    let _workers = start(&files, urls, sender)?;
    let mut increments = Increments { lines, acknowledged: Vec::new(), fenced: 0 };
    increments.await_late_writes()?;

    // Locks and counters are first in one data range, then in two. The last boundary divides the queue of the lock.
    for (node, boundary) in ["y", "k", "lock/guarded/4"].into_iter().enumerate() {
        secure.eventually(&format!("range split --yes {boundary}"))?;
        secure.cluster.servers[node].kill()?;
        increments.await_late_writes()?;
        secure.cluster.servers[node].restart()?;
    }
    println!("the guard has refused {} writes", increments.fenced);
    ensure!(increments.lost(&secure, "open")? > 0, "this test cannot find a lost update");
    ensure!(increments.lost(&secure, "guarded")? == 0 && increments.fenced > 0);
    secure.cluster.check_alive()
}

#[test]
#[ignore = "ci: needs the server's binary"]
fn paused_workers_lose_updates_only_without_a_guard() {
    check(run(|files, urls, lines| {
        let runtime = tokio::runtime::Runtime::new()?;
        let entered = runtime.enter();
        let tls = Arc::new(net::tls::Connector::new(&files.client(Some("alice")))?);
        let nodes: Vec<_> = urls
            .iter()
            .map(|url| Client::with_tls(url, Arc::clone(&tls)))
            .collect::<Result<_>>()?;
        for counter in COUNTERS {
            for worker in 0..3 {
                tokio::spawn(work(nodes.clone(), counter, worker, lines.clone()));
            }
        }
        drop(entered);
        Ok(runtime)
    }));
}

/// `clients/counter.go` uses `concurrency.Mutex`, and sends no metadata.
#[test]
#[ignore = "night: needs the server's binary and the clients"]
fn paused_workers_with_etcds_go_client_lose_updates_only_without_a_guard() {
    check(run(|files, urls, lines| {
        let mut command = Command::new(clients()?.join("main-go"));
        command.args(["count", &urls.join(",")]).args(files.flags("@ca.crt @alice.crt @alice.key"));
        let mut workers = Running(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?);
        let printed = BufReader::new(workers.0.stdout.take().context("no output")?);
        std::thread::spawn(move || {
            printed.lines().map_while(Result::ok).try_for_each(|line| lines.send(line))
        });
        Ok(workers)
    }));
}
