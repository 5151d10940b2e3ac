//! An object store that takes all uploads, but does not return some objects.

use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::advice::Advice;
use e2e::cluster::Cluster;
use e2e::proxy::{Filter, Proxy, Route, Verdict};
use e2e::rpc::{Client, block_on};
use e2e::seaweed::Seaweed;
use e2e::server::wait_for;
use e2e::shell::{TIMEOUT, run};
use e2e::tools::quorate;

use super::disk::put_until_success;

/// While it is set, each read of a part ends its connection.
struct WithholdsParts(Arc<AtomicBool>);

impl Filter for WithholdsParts {
    fn judge(&mut self, request: &[u8]) -> Verdict {
        let reads_part =
            request.starts_with(b"GET ") && request.windows(6).any(|text| text == b"-part-");
        if reads_part && self.0.load(Ordering::Relaxed) {
            Verdict::Close
        } else {
            Verdict::Forward(Duration::ZERO)
        }
    }
}

#[test]
#[ignore = "night: waits for several attempts of a job"]
fn an_unreadable_backup_and_its_failing_restore_are_problems() -> Result<()> {
    let mut store = Seaweed::start()?;
    let url = store.url("");
    let address = url.rsplit('/').next().context("no endpoint")?.to_owned();
    let withholds = Arc::new(AtomicBool::new(true));
    let (server, flag) = (address.clone(), Arc::clone(&withholds));
    let proxy = Proxy::start("127.0.0.1:0", move |_| {
        let requests = Box::new(WithholdsParts(Arc::clone(&flag)));
        Ok(Route { requests, ..Route::to(TcpStream::connect(&server)?) })
    })?;
    let cluster = Cluster::start(&quorate()?, 1)?;
    let node = cluster.endpoints();
    block_on(async {
        let client = Client::new(&node)?;
        for number in 0..10 {
            put_until_success(&client, number).await?;
        }
        anyhow::Ok(())
    })?;
    store.wait_writable()?;
    let url = url.replace(&address, &proxy.address().to_string());
    run(&node, &format!("backup enable {url} --credentials={}", store.credentials_file()))?;
    let unreadable = Advice::wait(&node, "backup", "cannot be read back")?;

    std::thread::scope(|scope| {
        let restore = scope.spawn(|| run(&node, "backup restore default --as=copy"));
        let is_shown = |line| {
            run(&node, line)
                .ok()
                .filter(|text| text.contains("attempt 3 of") || text.contains("keeps failing"))
        };
        let shown =
            ["status", "job list"].map(|line| wait_for(line, 3 * TIMEOUT, || is_shown(line)));
        withholds.store(false, Ordering::Relaxed);
        for text in shown {
            let text = text?;
            ensure!(text.contains("-part-"), "the error names no object: {text}");
        }
        restore.join().ok().context("a panic")?
    })?;
    ensure!(
        run(&node, "get full/ --prefix --keys-only --keyspace=copy")?.matches("full/").count()
            == 10
    );
    unreadable.wait_for_end()
}
