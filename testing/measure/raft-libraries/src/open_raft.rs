//! The log, the state machine and the network for openraft, which has its own driver.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ops::{Bound, RangeBounds};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use anyhow::Result;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::{OneshotResponder, leader_id_std};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::type_config::alias::{
    EntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf, VoteOf,
};
use openraft::{
    Config, EmptyNode, EntryPayload, LogState, RaftLogReader, RaftNetworkFactory, RaftNetworkV2,
    RaftSnapshotBuilder, Snapshot, SnapshotPolicy, StoredMembership,
};

use crate::workload::{Log, Machine, Round, TRUNCATE_EVERY};

openraft::declare_raft_types!(
    Types:
        D = Data,
        R = (),
        Node = EmptyNode,
        LeaderId = leader_id_std::LeaderId<u64, u64>,
        Responder<T> = OneshotResponder<Self, T>,
);

type Raft = openraft::Raft<Types, Store>;
type Rpc<T> = Result<T, RPCError<Types>>;

const PATIENCE: Option<Duration> = Some(Duration::from_secs(10));

#[derive(Clone, Debug)]
struct Data(Bytes);

impl fmt::Display for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

pub fn run(in_flight: usize) -> Result<f64> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    let tasks = tokio::task::LocalSet::new();
    tasks.block_on(&runtime, tasks.spawn_local(measure(in_flight)))?
}

async fn measure(in_flight: usize) -> Result<f64> {
    let config = Arc::new(Config {
        // No timer fires, as for the other libraries.
        enable_tick: false,
        heartbeat_interval: 60_000,
        election_timeout_min: 200_000,
        election_timeout_max: 300_000,
        max_payload_entries: 4096,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(TRUNCATE_EVERY),
        max_in_snapshot_log_to_keep: 0,
        ..Config::default()
    });
    let network = Network::default();
    let stores = [(); 3].map(|()| Store::new());
    for (id, store) in (0..).zip(&stores) {
        let raft =
            Raft::new(id, config.clone(), network.clone(), store.clone(), store.clone()).await?;
        network.0.borrow_mut().push(raft);
    }
    let replicas = network.0.borrow().clone();
    replicas[0].initialize(BTreeSet::from([0, 1, 2])).await?;
    let mut last = 1;
    wait_until_applied(&replicas, last).await?;

    let round = Round::start(in_flight);
    for batch in round.batches() {
        // Only the last proposal of a batch gets a response.
        let (responder, response) = OneshotResponder::new_pair();
        let mut responder = Some(responder);
        let write = |(n, data)| (Data(data), responder.take_if(|_| n + 1 == in_flight));
        replicas[0].write_many(batch.enumerate().map(write)).await?;
        last = response.await??.log_id.index;
    }
    wait_until_applied(&replicas, last).await?;
    for store in &stores {
        let state = store.0.borrow();
        round.verify(&state.machine, &state.log)?;
    }
    let time = round.finish();
    for raft in &replicas {
        raft.shutdown().await?;
    }
    Ok(time)
}

async fn wait_until_applied(replicas: &[Raft], index: u64) -> Result<()> {
    for raft in replicas {
        raft.wait(PATIENCE).applied_index_at_least(Some(index), "all entries are applied").await?;
    }
    Ok(())
}

#[derive(Clone)]
struct Store(Rc<RefCell<State>>);

struct State {
    vote: Option<VoteOf<Types>>,
    log: Log<EntryOf<Types>>,
    machine: Machine,
    applied: SnapshotMetaOf<Types>,
}

impl Store {
    fn new() -> Self {
        let (vote, machine, applied) = Default::default();
        Self(Rc::new(RefCell::new(State { vote, log: Log::starting_at(0), machine, applied })))
    }
}

impl RaftLogReader<Types> for Store {
    async fn try_get_log_entries<R: RangeBounds<u64>>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let start = match range.start_bound() {
            Bound::Included(&index) => index,
            Bound::Excluded(&index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&index) => index + 1,
            Bound::Excluded(&index) => index,
            Bound::Unbounded => u64::MAX,
        };
        Ok(self.0.borrow().log.read(start..end).cloned().collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.0.borrow().vote)
    }
}

impl RaftLogStorage<Types> for Store {
    type LogReader = Self;

    /// This is called at the start, when the log is empty.
    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(LogState { last_purged_log_id: None, last_log_id: None })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.0.borrow_mut().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>>,
    {
        self.0.borrow_mut().log.entries.extend(entries);
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, _: Option<LogIdOf<Types>>) -> io::Result<()> {
        unreachable!("the leader never changes")
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        self.0.borrow_mut().log.truncate_to(last.index);
        Ok(())
    }
}

impl RaftStateMachine<Types> for Store {
    type SnapshotData = ();
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let applied = self.0.borrow().applied.clone();
        Ok((applied.last_log_id, applied.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let mut state = self.0.borrow_mut();
            state.applied.last_log_id = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(data) => state.machine.apply(&data.0),
                EntryPayload::Membership(new) => {
                    state.applied.last_membership = StoredMembership::new(Some(entry.log_id), new);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMetaOf<Types>, (): ()) -> io::Result<()> {
        unreachable!("no follower falls behind")
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, ()>>> {
        Ok(None)
    }
}

/// The log is only truncated after a snapshot. This one is empty.
impl RaftSnapshotBuilder<Types> for Store {
    type SnapshotData = ();

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, ()>> {
        Ok(Snapshot { meta: self.0.borrow().applied.clone(), snapshot: () })
    }
}

#[derive(Clone, Default)]
struct Network(Rc<RefCell<Vec<Raft>>>);

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: u64, _: &EmptyNode) -> Peer {
        Peer(self.0.borrow()[id as usize].clone())
    }
}

/// Calls another replica directly.
struct Peer(Raft);

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = ();

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Rpc<AppendResult<Types>> {
        self.0.append_entries(request).await.map_err(failed)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Unpin + 'static,
    {
        let responses = self.0.stream_append(requests).map(|result| result.map_err(failed));
        Box::pin(async { Ok(Box::pin(responses) as BoxStream<'s, _>) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Rpc<VoteResponse<Types>> {
        self.0.vote(request).await.map_err(failed)
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<Types>,
        _: SnapshotOf<Types, ()>,
        _: impl Future<Output = ReplicationClosed> + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        unreachable!("no follower falls behind")
    }
}

fn failed(error: impl std::error::Error + 'static) -> RPCError<Types> {
    Unreachable::new(&error).into()
}
