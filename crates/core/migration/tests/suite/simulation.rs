//! A migration under load and faults, from a seed.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::select;
use keyspace::Request;
use keyspace::replay::Accounts;
use migration::job::Host as _;
use migration::source::{self, CallError, Connection, Head};
use migration::{Action, CallKind, Change, Clock as _, Gate, Stage};
use prost::Message;
use proto::etcdserverpb::{self as pb, request_op::Request as Op};
use proto::method::{auth, kv, lease};

use crate::executor::ms;
use crate::network::{Network, serve};
use crate::store::{Store, put};
use crate::world::{Node, World, world};

const NODES: u64 = 3;

/// What the clients were told.
#[derive(Default)]
struct Acknowledged {
    revision: Cell<i64>,
    keys: RefCell<Vec<String>>,
    roles: RefCell<Vec<String>>,
}

/// A client of a node, or without a gate one of the source.
struct Client {
    gate: Option<Gate<Node>>,
    acknowledged: Rc<Acknowledged>,
}

impl Client {
    /// Returns whether the call has succeeded.
    async fn call(&self, kind: CallKind, path: &'static str, request: impl Message) -> bool {
        let newest = &self.acknowledged.revision;
        let before = newest.get();
        let Ok(response) = self.exchange(kind, path, request.encode_to_vec().into()).await else {
            return false;
        };
        let revision = source::decode_header(&response).unwrap().unwrap().revision;
        assert!(revision >= before, "M5: a response is as new as all earlier ones");
        newest.set(newest.get().max(revision));
        true
    }

    async fn exchange(
        &self,
        kind: CallKind,
        path: &'static str,
        request: Bytes,
    ) -> Result<Bytes, CallError> {
        let world = world();
        let Some(gate) = &self.gate else {
            // The operator has promised that.
            if world.source().is_frozen() && kind != CallKind::Write {
                return Err(source::ended());
            }
            return serve(&mut world.source(), path, request);
        };
        let send = async |connection: &Rc<dyn Connection>, credentials| {
            let head = Head::new(path, credentials);
            connection.call(head, request.clone()).next().await?.ok_or_else(source::ended)
        };
        let passed = gate.pass(kind, None, send).await;
        let is_alarm = passed.as_ref().is_err_and(|error| error.is(&keyspace::Error::Corrupt));
        assert!(!is_alarm, "a client of a node never sees the alarm of the job");
        passed?.map_or_else(|| serve(&mut world.copy(), path, request), Ok)
    }

    /// Returns false if a call has failed that only a fault can fail.
    async fn step(&self, name: String) -> bool {
        let world = world();
        let id = 1 + world.below(8).cast_signed();
        match world.below(100) {
            0..25 => {
                let is_done = self.call(CallKind::Write, kv::PUT, put(name.clone(), 0)).await;
                if is_done {
                    self.acknowledged.keys.borrow_mut().push(name);
                }
                return is_done;
            }
            25..40 => {
                let puts = [put(format!("leased/{id}"), id), put("shared", 0)];
                let success =
                    puts.map(|put| pb::RequestOp { request: Some(Op::RequestPut(put)) }).into();
                self.call(
                    CallKind::Write,
                    kv::TXN,
                    pb::TxnRequest { success, ..Default::default() },
                )
                .await;
            }
            40..55 => {
                let ttl = 2 + world.below(4).cast_signed();
                self.call(CallKind::Write, lease::GRANT, pb::LeaseGrantRequest { id, ttl }).await;
            }
            55 => {
                let revision = self.acknowledged.revision.get() - world.below(40).cast_signed();
                self.call(
                    CallKind::Write,
                    kv::COMPACT,
                    pb::CompactionRequest { revision, physical: false },
                )
                .await;
            }
            56..60 if world.has_faults.get() => {
                if self
                    .call(
                        CallKind::Administration,
                        auth::ROLE_ADD,
                        pb::AuthRoleAddRequest { name: name.clone() },
                    )
                    .await
                {
                    self.acknowledged.roles.borrow_mut().push(name);
                }
            }
            _ => {
                let request = pb::RangeRequest { key: "shared".into(), ..Default::default() };
                return self.call(CallKind::Read, kv::RANGE, request).await;
            }
        }
        true
    }

    async fn run(self, number: u64, is_calm: bool) {
        for step in 0_u64.. {
            let is_done = self.step(format!("once/{number}/{step}")).await;
            assert!(is_done || !is_calm || self.gate.is_none(), "a promotion fails no request");
            world().executor.sleep(ms(world().below(200))).await;
        }
    }
}

/// Starts the tasks of a node: its replica of the catalog, and the job whenever that assigns it.
fn start_node(world: &Rc<World>, id: u64) -> Node {
    let node = Node { id, known: Rc::new(world.record.clone()), paused_until: Rc::default() };
    let lagging = node.clone();
    world.executor.spawn(async move {
        let world = crate::world::world();
        loop {
            lagging.sleep(ms(if world.fault(0.02) { world.below(8000) } else { 50 })).await;
            if lagging.now() >= lagging.paused_until.get() + ms(500) {
                lagging.catch_up();
            }
        }
    });
    let host = node.clone();
    world.executor.spawn(async move {
        let world = crate::world::world();
        loop {
            host.record(|record| record.node == id).await;
            let ends = || (host.known.borrow().node != id || world.fault(0.004)).then_some(());
            select(
                pin!(host.unless_paused(migration::job::run(&host))),
                pin!(world.executor.wait_for(ends)),
            )
            .await;
        }
    });
    node
}

/// The administrator, and the leader of the catalog.
async fn disturb(world: &World, nodes: &[Node]) {
    let promotes_from = world.below(100);
    for step in 0..400 {
        world.executor.sleep(ms(50)).await;
        assert!(
            world.stage() < Stage::Promoted || world.source().is_frozen(),
            "M3: the alarm of the cutover stays"
        );
        let mut record = world.record.borrow_mut();
        let odds = if record.stage() == Stage::Freezing { 8 } else { 60 };
        if world.below(odds) == 0 {
            if let Some(old) = nodes.iter().find(|node| node.id == record.node)
                && world.fault(0.6)
            {
                old.paused_until.set(old.now() + ms(world.below(3000)));
            }
            record.assign(1 + world.below(NODES));
        } else if world.below(2 * odds) == 0 {
            record.apply(&Action::Withdraw.into()).unwrap();
        } else if step >= promotes_from && world.below(10) == 0 {
            record.apply(&Action::Promote.into()).unwrap();
        }
    }
}

async fn expect(world: &World, what: &str, holds: impl Fn() -> bool) {
    let deadline = world.executor.now() + ms(60_000);
    let check = || {
        assert!(world.executor.now() < deadline, "{what}: {:?}", world.record.borrow());
        holds().then_some(())
    };
    world.executor.wait_for(check).await;
}

/// Returns the number of snapshots that were loaded.
pub(crate) fn migrate(seed: u64) -> u64 {
    let world = World::create(seed);
    let is_calm = seed.is_multiple_of(8);
    let acknowledged = Rc::<Acknowledged>::default();
    let start_client = |number, gate| {
        world
            .executor
            .spawn(Client { gate, acknowledged: Rc::clone(&acknowledged) }.run(number, is_calm));
    };
    world.executor.run(async {
        start_client(0, None);
        world.executor.sleep(ms(3000)).await;
        let nodes: Vec<_> = (1..=NODES).map(|id| start_node(&world, id)).collect();
        expect(&world, "the copy catches up", || world.stage() == Stage::Following).await;
        for node in nodes.clone() {
            start_client(
                node.id,
                Some(Gate::new(node, Arc::new(Network), world.record.borrow().clone(), 0)),
            );
        }
        world.has_faults.set(!is_calm);
        disturb(&world, &nodes).await;

        world.has_faults.set(false);
        world.record.borrow_mut().apply(&Action::Withdraw.into()).unwrap();
        let is_writable = || world.stage() == Stage::Retiring || !world.source().is_frozen();
        expect(&world, "an aborted freeze is lifted", is_writable).await;
        world.record.borrow_mut().apply(&Action::Promote.into()).unwrap();
        expect(&world, "a promotion without faults succeeds", || world.stage() == Stage::Retiring)
            .await;
        world.executor.sleep(ms(3000)).await;
    });
    check_end(&world, &acknowledged);
    world.loads.get()
}

fn check_end(world: &World, acknowledged: &Acknowledged) {
    let last = world.record.borrow().position.last_revision;
    assert_eq!(
        Some(world.source().view().revision().0),
        last,
        "M3: the source has not changed since the cutover"
    );
    let copy = world.copy().view();
    for key in &*acknowledged.keys.borrow() {
        let version =
            copy.get(key.as_bytes(), copy.revision()).unwrap().map(|record| record.version);
        assert_eq!(version, Some(1), "M6: an acknowledged write has happened once");
    }
    let roles = Accounts::of(&copy).unwrap().roles;
    for name in &*acknowledged.roles.borrow() {
        assert!(roles.iter().any(|role| role.name == name), "M4: an acknowledged role exists");
    }
    let later = world.executor.now() + ms(7000);
    assert_eq!(world.copy().at(later).content().leases, [], "leases expire after the cutover");
}

/// The events of the new source would fit, because it writes other keys.
#[test]
pub(crate) fn a_rebuilt_source_does_not_change_the_copy() {
    let world = World::create(0);
    let write = |key| world.source().execute(Request::Put(put(key, 0))).unwrap();
    world.executor.run(async {
        write("old");
        start_node(&world, 1);
        expect(&world, "the copy catches up", || world.stage() == Stage::Following).await;
        let before = world.copy().content();
        world.record.borrow_mut().assign(2);
        world.executor.sleep(ms(2000)).await;
        *world.source() = Store::new();
        write("new");
        write("newer");
        start_node(&world, 2);
        expect(&world, "the job halts", || world.record.borrow().is_halted).await;
        assert_eq!(world.copy().content(), before);
    });
}

/// Neither the revision nor the last change shows this fork.
#[test]
pub(crate) fn a_source_on_another_timeline_halts_the_job() {
    let world = World::create(0);
    world.timeline.set(Some(7));
    world.executor.run(async {
        start_node(&world, 1);
        expect(&world, "the copy catches up", || world.stage() == Stage::Following).await;
        world.timeline.set(Some(8));
        world.record.borrow_mut().assign(1);
        expect(&world, "the job halts", || world.record.borrow().is_halted).await;
        let lineage = keyspace::timelines::Lineage::of(&world.copy().view()).unwrap();
        assert_eq!(lineage.current().unwrap().id, 7);
    });
}

#[test]
pub(crate) fn a_survivor_that_has_missed_the_cutover_keeps_the_freeze() {
    let world = World::create(0);
    world.executor.run(async {
        let node = start_node(&world, 1);
        expect(&world, "the copy catches up", || world.stage() == Stage::Following).await;
        let mut old_record = world.record.borrow().clone();
        let old_copy = Store::copy_of(&world.copy().view());
        world.record.borrow_mut().apply(&Action::Promote.into()).unwrap();
        expect(&world, "the promotion", || world.stage() == Stage::Retiring).await;
        world.copy().execute(Request::Put(put("lost", 0))).unwrap();
        let lost_revision = world.copy().view().revision();

        old_record.inherit(1000);
        world.record.replace(old_record.clone());
        *world.copy() = old_copy;
        world.executor.sleep(ms(20_000)).await;
        assert!(world.source().is_frozen(), "M8: the freeze stays");
        assert_eq!(world.record.borrow().trouble, migration::SUPERSEDED);
        let gate = Gate::new(node, Arc::new(Network), old_record, 0);
        let read = gate.pass(CallKind::Read, None, async |_, _| Ok(())).await;
        assert!(read.is_err(), "M10: a superseded source answers no read");

        world.record.borrow_mut().apply(&Action::Force.into()).unwrap();
        expect(&world, "the forced promotion", || world.stage() == Stage::Retiring).await;
        assert!(world.copy().view().compacted() > lost_revision);
    });
}

#[test]
fn a_source_that_stops_within_a_large_revision_loses_its_turn() {
    let world = World::create(0);
    world.stalls_in_revision.set(true);
    world.executor.run(async {
        start_node(&world, 1);
        let has_turn = || Rc::strong_count(&world.turns) > 1;
        expect(&world, "the job takes a turn", has_turn).await;
        world.executor.sleep(ms(10_000)).await;
        assert!(has_turn(), "the fragment still needs memory");
        expect(&world, "the turn ends", || !has_turn()).await;
        world.source().execute(Request::Put(put("key", 0))).unwrap();
        let is_equal = || world.copy().content() == world.source().content();
        expect(&world, "the next session catches up", is_equal).await;
    });
}

/// The session waits for the rest of a revision, which stands for a long comparison.
#[test]
pub(crate) fn a_late_alarm_only_delays_a_write_but_a_foreign_one_refuses_it() {
    let world = World::create(0);
    let raise = |member_id| {
        let action = pb::alarm_request::AlarmAction::Activate.into();
        let request = pb::AlarmRequest { action, member_id, alarm: pb::AlarmType::Corrupt.into() };
        world.source().execute(Request::Alarm(request)).unwrap();
    };
    world.executor.run(async {
        let node = start_node(&world, 1);
        expect(&world, "the copy catches up", || world.stage() == Stage::Following).await;
        let mut record = world.record.borrow().clone();
        let epoch = record.epoch;
        for action in [Action::Promote, Action::Freeze, Action::Withdraw] {
            record.apply(&Change { epoch, ..action.into() }).unwrap();
        }
        world.record.replace(record.clone());
        world.stalls_in_revision.set(true);
        expect(&world, "the next session stalls", || !world.stalls_in_revision.get()).await;
        let gate = Gate::new(node, Arc::new(Network), record.clone(), 0);
        let client = Client { gate: Some(gate), acknowledged: Rc::default() };
        assert!(client.call(CallKind::Write, kv::PUT, put("first", 0)).await);
        world.executor.sleep(ms(1100)).await;
        assert!(!world.record.borrow().position.may_be_frozen);

        raise(record.alarm_of(epoch));
        let began = world.executor.now();
        assert!(client.call(CallKind::Write, kv::PUT, put("second", 0)).await);
        assert!(world.executor.now() < began + ms(1500), "the job lifts the alarm soon");

        raise(record.alarm_base.wrapping_sub(1));
        let refuse = async |_: &_, _| Err::<(), _>(keyspace::Error::Corrupt.into());
        let refused = client.gate.unwrap().pass(CallKind::Write, None, refuse).await;
        assert_eq!(refused, Err(keyspace::Error::Corrupt.into()));
        assert!(world.source().is_frozen(), "M3: a foreign alarm stays");
    });
}

#[test]
fn a_huge_token_never_reaches_the_shared_connection() {
    let world = World::create(0);
    world.executor.run(async {
        let gate =
            Gate::new(start_node(&world, 1), Arc::new(Network), world.record.borrow().clone(), 0);
        expect(&world, "the copy catches up", || world.stage() == Stage::Following).await;
        let pass = async |bytes| {
            gate.pass(CallKind::Read, Some(&vec![b'~'; bytes]), async |_, _| Ok(())).await
        };
        assert_eq!(pass(8192).await, Ok(Some(())));
        assert_eq!(pass(8193).await, Err(keyspace::Error::InvalidAuthToken.into()));
    });
}

fn run_seeds(count: u64) {
    let mut reloads = 0;
    for seed in 0..count {
        let loads = std::panic::catch_unwind(|| migrate(seed));
        reloads += loads.unwrap_or_else(|_| panic!("seed {seed}")) - 1;
    }
    assert!(reloads > 0, "the source has compacted past a copy");
}

#[test]
fn a_migration_under_faults_loses_nothing() {
    run_seeds(16);
}

#[test]
#[ignore = "night: thousands of seeds"]
fn many_migrations_under_faults_lose_nothing() {
    run_seeds(3000);
}
