//! An operator who splits, merges and moves the ranges of a keyspace while the comparison runs.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use proto::method::keyspaces;
use proto::quorate::v1 as pb;

use super::users::PASSWORDS;
use crate::random::Rng;
use crate::rpc::{Client, block_on};
use crate::shell::{check, json, run};

/// The time between two commands.
const PAUSE: Duration = Duration::from_millis(150);

/// Works until it is dropped, and then prints what the cluster has done.
pub(super) struct Operator(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Operator {
    pub(super) fn start(
        endpoint: String,
        keyspace: &'static str,
        boundaries: &'static str,
        seed: u64,
    ) -> Result<Self> {
        let nodes = json(run(&endpoint, "node list -w json"))?;
        let nodes: Vec<_> =
            (0..2).filter_map(|at| crate::shell::id(&nodes["nodes"][at]["id"])).collect();
        let boundaries = Vec::from_iter(boundaries.split(','));
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            check(block_on(async {
                let mut client = Client::new(&endpoint)?;
                let mut rng = Rng::new(seed, 0);
                while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    if act(&client, keyspace, &mut rng, &boundaries, &nodes).await.is_err() {
                        client = log_in(&client).await;
                    }
                }
                Ok(())
            }));
            let as_root = |password| {
                run(&endpoint, &format!("events --last=1000 --user=root:{password}")).ok()
            };
            let events = run(&endpoint, "events --last=1000").ok();
            let events =
                events.or_else(|| PASSWORDS.into_iter().find_map(as_root)).unwrap_or_default();
            let [splits, merges, moves] =
                ["splits at", "is merged", "moves from"].map(|text| events.matches(text).count());
            println!("{splits} splits, {merges} merges, {moves} moves");
        });
        Ok(Self(Some((stop, thread))))
    }
}

/// The steps for `default` change the administrators of the cluster: they switch authentication on and off, and change passwords.
async fn log_in(client: &Client) -> Client {
    let anonymous = client.with_token(None);
    for password in PASSWORDS {
        if let Ok(token) = anonymous.authenticate("root", password).await {
            return client.with_token(Some(&token));
        }
    }
    anonymous
}

async fn act(
    client: &Client,
    keyspace: &str,
    rng: &mut Rng,
    boundaries: &[&'static str],
    nodes: &[u64],
) -> Result<()> {
    let (name, key) =
        (keyspace.to_owned(), bytes::Bytes::from(boundaries[rng.index(boundaries.len())]));
    let request =
        pb::RangeListRequest { name: name.clone(), key: key.clone(), ..Default::default() };
    let range = client
        .call::<_, pb::RangeListResponse>(keyspaces::RANGE_LIST, &request)
        .await?
        .ranges
        .remove(0);
    if range.span.is_some() && rng.one_in(8) {
        let first = usize::from(range.voters.contains(&nodes[1]));
        let request =
            pb::RangeMoveRequest { range: range.range, from: nodes[first], to: nodes[1 - first] };
        return Ok(client.call(keyspaces::RANGE_MOVE, &request).await?);
    }
    let method = if range.span.is_some_and(|span| span.start == key) {
        keyspaces::RANGE_MERGE
    } else {
        keyspaces::RANGE_SPLIT
    };
    Ok(client.call(method, &pb::BoundaryRequest { name, key }).await?)
}

impl Drop for Operator {
    fn drop(&mut self) {
        let Some((stop, thread)) = self.0.take() else { return };
        drop(stop);
        assert!(thread.join().is_ok() || std::thread::panicking(), "the operator has failed");
    }
}
