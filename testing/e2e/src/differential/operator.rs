//! An operator who splits, merges and moves the ranges of the keyspace `split` while the comparison runs.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;
use proto::method::keyspaces;
use proto::quoratepb as pb;

use crate::random::Rng;
use crate::rpc::{Client, block_on};

/// The time between two commands.
const PAUSE: Duration = Duration::from_millis(150);

/// Works until it is dropped, and then prints what the cluster has done.
pub(super) struct Operator(Option<(mpsc::Sender<()>, JoinHandle<()>)>);

impl Operator {
    pub(super) fn start(endpoint: String, boundaries: &'static str, seed: u64) -> Self {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            crate::shell::check(block_on(async {
                let (client, mut rng) = (Client::new(&endpoint)?, Rng::new(seed, 0));
                let nodes = crate::shell::json(crate::shell::run(&endpoint, "node list -w json"))?;
                let nodes: Vec<_> =
                    (0..2).filter_map(|at| nodes["nodes"][at]["id"].as_u64()).collect();
                while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    let _may_be_refused =
                        act(&client, &mut rng, &Vec::from_iter(boundaries.split(',')), &nodes)
                            .await;
                }
                Ok(())
            }));
            let events = crate::shell::run(&endpoint, "events --last=1000").unwrap_or_default();
            let [splits, merges, moves] =
                ["splits at", "is merged", "moves from"].map(|text| events.matches(text).count());
            println!("{splits} splits, {merges} merges, {moves} moves");
        });
        Self(Some((stop, thread)))
    }
}

async fn act(
    client: &Client,
    rng: &mut Rng,
    boundaries: &[&'static str],
    nodes: &[u64],
) -> Result<()> {
    let (name, key) =
        ("split".to_owned(), bytes::Bytes::from(boundaries[rng.index(boundaries.len())]));
    let request = pb::RangeListRequest { name: name.clone(), key: key.clone(), skip: 0 };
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
