//! A source, a catalog, a copy, and nodes that run the real job and the real gates.
//!
//! Any request can be lost, lose its response, or arrive many seconds after its sender has given up. The catalog of each node lags, so
//! a deposed job continues for a while.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use keyspace::replay::{Accounts, Replay};
use keyspace::{Error, Request};
use migration::job::{Download, Host, Replica, Stop};
use migration::source::{ArrivalLimit, CallError, Dialer};
use migration::{Change, Clock, Follow, Observer, Position, Stage};
use mvcc::View;
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;

use crate::executor::{Executor, ms};
use crate::network::Network;
use crate::store::Store;

thread_local! {
    static WORLD: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
}

/// The world of this thread. A dialer cannot own it, because real ones are shared between threads.
pub(crate) fn world() -> Rc<World> {
    WORLD.with_borrow(|world| world.clone().unwrap())
}

pub(crate) struct World {
    pub(crate) executor: Executor,
    pub(crate) record: RefCell<Follow>,
    pub(crate) has_faults: Cell<bool>,
    /// With a timeline, the source is a keyspace. Otherwise it is an etcd.
    pub(crate) timeline: Cell<Option<u64>>,
    /// The number of snapshots that have become the copy.
    pub(crate) loads: Cell<u64>,
    /// While this is set, the next watch sends the first fragment of a large revision, and then nothing.
    pub(crate) stalls_in_revision: Cell<bool>,
    /// Each job with a turn has a clone.
    pub(crate) turns: Rc<()>,
    random: RefCell<Pcg64>,
    source: RefCell<Store>,
    copy: RefCell<Store>,
    snapshots: RefCell<Vec<View>>,
}

impl World {
    pub(crate) fn create(seed: u64) -> Rc<Self> {
        let mut record = Follow { alarm_base: u64::MAX - 5, node: 1, ..Follow::default() };
        record.source.endpoints = vec!["a".to_owned(), "b".to_owned()];
        WORLD.set(Some(Rc::new(Self {
            executor: Executor::default(),
            record: record.into(),
            has_faults: false.into(),
            timeline: None.into(),
            loads: 0.into(),
            stalls_in_revision: false.into(),
            turns: Rc::default(),
            random: Pcg64::seed_from_u64(seed).into(),
            source: Store::new().into(),
            copy: Store::new().into(),
            snapshots: RefCell::default(),
        })));
        world()
    }

    pub(crate) fn source(&self) -> RefMut<'_, Store> {
        RefMut::map(self.source.borrow_mut(), |store| store.at(self.executor.now()))
    }

    pub(crate) fn copy(&self) -> RefMut<'_, Store> {
        RefMut::map(self.copy.borrow_mut(), |store| store.at(self.executor.now()))
    }

    pub(crate) fn stage(&self) -> Stage {
        self.record.borrow().stage()
    }

    pub(crate) fn keep_snapshot(&self, view: View) -> usize {
        self.snapshots.borrow_mut().push(view);
        self.snapshots.borrow().len() - 1
    }

    pub(crate) fn below(&self, end: u64) -> u64 {
        self.random.borrow_mut().random_range(0..end)
    }

    pub(crate) fn fault(&self, probability: f64) -> bool {
        self.has_faults.get() && self.random.borrow_mut().random_bool(probability)
    }

    pub(crate) fn delay(&self) -> Duration {
        ms(1 + self.below(if self.fault(0.01) { 500 } else { 8 }))
    }

    /// Lets another machine do something. After `None`, that may have happened, or may still happen.
    pub(crate) async fn remotely<T>(&self, action: impl FnOnce() -> T + 'static) -> Option<T> {
        self.executor.sleep(self.delay()).await;
        // The steps of a freeze are few, and matter most.
        let probability = if self.stage() == Stage::Freezing { 0.06 } else { 0.003 };
        if self.fault(probability) {
            let is_lost = self.below(4) == 0;
            let delay = ms(self.below(1 << self.below(14)));
            self.executor.spawn(async move {
                world().executor.sleep(delay).await;
                if !is_lost {
                    action();
                }
            });
            return None;
        }
        let result = action();
        self.executor.sleep(self.delay()).await;
        Some(result)
    }
}

/// A node with its replica of the catalog.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) id: u64,
    pub(crate) known: Rc<RefCell<Follow>>,
    /// The job of this node does not run before this time, and its catalog stays old for a little longer.
    pub(crate) paused_until: Rc<Cell<Duration>>,
}

impl Node {
    /// Runs a future, except while the node is paused.
    pub(crate) async fn unless_paused<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let poll = |context: &mut Context<'_>| {
            if self.now() < self.paused_until.get() {
                Poll::Pending
            } else {
                work.as_mut().poll(context)
            }
        };
        std::future::poll_fn(poll).await
    }

    pub(crate) fn catch_up(&self) {
        self.known.replace(world().record.borrow().clone());
    }
}

impl Clock for Node {
    fn now(&self) -> Duration {
        world().executor.now()
    }

    async fn sleep(&self, time: Duration) {
        world().executor.sleep(time).await;
    }
}

impl Observer for Node {
    async fn confirm(&self) -> Result<Position, CallError> {
        let confirmed = world().remotely(|| world().record.borrow().position).await;
        Ok(confirmed.ok_or(Error::NoLeader)?)
    }

    async fn wait(&self, test: impl Fn(Position) -> bool) -> Result<Position, CallError> {
        Ok(self.record(|record| test(record.position)).await.position)
    }
}

impl Host for Node {
    type Replica = CopyReplica;
    type Download = Snapshot;

    fn node(&self) -> u64 {
        self.id
    }

    fn cluster_id(&self) -> u64 {
        1
    }

    fn leases_max(&self) -> usize {
        keyspace::Limits::default().leases_max
    }

    fn fork(&self) -> keyspace::timelines::Fork {
        keyspace::timelines::Fork::default()
    }

    fn dialer(&self) -> &dyn Dialer {
        &Network
    }

    fn jobs(&self) -> usize {
        1
    }

    fn arrivals(&self) -> ArrivalLimit {
        ArrivalLimit::for_largest(1)
    }

    async fn record(&self, test: impl Fn(&Follow) -> bool) -> Follow {
        world()
            .executor
            .wait_for(|| test(&self.known.borrow()).then(|| self.known.borrow().clone()))
            .await
    }

    async fn change(&self, change: Change) -> Result<u64, Error> {
        let apply = move || {
            let world = world();
            let mut record = world.record.borrow().clone();
            record.apply(&change)?;
            let epoch = record.epoch;
            if world.record.replace(record).stage() == Stage::Freezing
                && world.stage() == Stage::Promoted
            {
                assert!(
                    world.copy().content() == world.source().content(),
                    "M4: both sides are equal at the cutover"
                );
            }
            Ok(epoch)
        };
        let epoch = world().remotely(apply).await.unwrap_or(Err(Error::Timeout))?;
        self.catch_up();
        Ok(epoch)
    }

    async fn replica(&self) -> Result<Option<CopyReplica>, Error> {
        let load = world().loads.get();
        Ok((load > 0).then_some(CopyReplica { load }))
    }

    async fn begin_download(&self) -> Result<Snapshot, Stop> {
        Ok(Snapshot(None))
    }
}

/// The range that one load has created.
pub(crate) struct CopyReplica {
    load: u64,
}

impl Replica for CopyReplica {
    type Turn = Rc<()>;

    async fn turn(&self) -> Rc<()> {
        Rc::clone(&world().turns)
    }

    async fn pace(&self) {}

    fn view(&self) -> View {
        world().copy().view()
    }

    async fn replay(&self, request: Replay) -> Result<(), Error> {
        let load = self.load;
        let execute = move || {
            if load != world().loads.get() {
                return Err(Error::NoReplica);
            }
            let outcome = world().copy().execute(Request::Replay(request));
            assert_ne!(outcome, Err(Error::ReplayDiverged), "the copy has all earlier events");
            outcome.map(drop)
        };
        world().remotely(execute).await.unwrap_or(Err(Error::Timeout))
    }
}

pub(crate) struct Snapshot(Option<View>);

impl Download for Snapshot {
    fn append(&mut self, chunk: &[u8], _: u64) -> Result<(), Stop> {
        self.0 = Some(
            world().snapshots.borrow()[usize::from_be_bytes(chunk.try_into().unwrap())].clone(),
        );
        Ok(())
    }

    async fn accounts(self) -> Result<Accounts, Stop> {
        Ok(Accounts::of(&self.0.unwrap())?)
    }

    async fn load(self, epoch: u64) -> Result<(), Stop> {
        let replace = move || {
            let world = world();
            if world.record.borrow().epoch != epoch {
                return Err(Error::ReplayDeposed);
            }
            assert!(world.stage() < Stage::Freezing, "no snapshot replaces a copy that takes over");
            *world.copy() = Store::copy_of(&self.0.unwrap());
            world.loads.update(|loads| loads + 1);
            Ok(())
        };
        Ok(world().remotely(replace).await.unwrap_or(Err(Error::Timeout))?)
    }
}
