//! Random calls. The scheduler polls one task at a time, so a task can lose any race, and a crash can come between any two steps.

use std::cell::RefCell;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use discovery::reconciliation::Reconciliation;
use discovery::{Limits, sessions};
use rand::{RngExt as _, SeedableRng as _};
use rand_pcg::Pcg64;

use crate::oracle::Author;
use crate::world::{NODES, World, pause};

const STEPS: usize = 4000;

/// The tasks of a node: its reconciliation, and clients.
const TASKS: usize = 3;

/// `%` and a letter stand for a random session, key or name.
const LOCK_CALLS: &[&str] = &[
    "PUT session/create {'TTL':'1s','LockDelay':'1s'}",
    "PUT session/create {'LockDelay':'0s','Behavior':'delete'}",
    "PUT session/renew/%S",
    "PUT session/destroy/%S",
    "PUT session/destroy/%S",
    "PUT kv/%K?acquire=%S %N",
    "PUT kv/%K?acquire=%S %N",
    "PUT kv/%K?acquire=%S %N",
    "PUT kv/%K?release=%S",
    "PUT kv/%K %N",
    "DELETE kv/%K",
    "PUT txn [{'KV':{'Verb':'delete-tree','Key':'a/'}},{'KV':{'Verb':'lock','Key':'%K','Session':'%S'}}]",
    "GET kv/%K",
    "GET kv/a?recurse",
    "GET session/list",
];

const SERVICE_CALLS: &[&str] = &[
    "PUT agent/service/register {'Name':'%N','ID':'%N','Check':{'TTL':'2s','Status':'passing'}}",
    "PUT agent/service/register {'Name':'x','Tags':['%N'],'Check':{'TTL':'3s','DeregisterCriticalServiceAfter':'1s'}}",
    "PUT agent/service/deregister/%N",
    "PUT agent/check/pass/service:%N",
    "PUT agent/check/pass/service:%N",
    "PUT agent/check/fail/service:%N",
    "PUT agent/check/deregister/service:%N",
    "PUT agent/maintenance?enable=true",
    "PUT agent/maintenance?enable=false",
    "PUT catalog/register {'Node':'n','Address':'%N','NodeMeta':{'m':'%N'},'Service':{'Service':'%N'}}",
    "PUT catalog/deregister {'Node':'n'}",
    "PUT session/create {'Checks':['service:%N']}",
    "GET health/service/%N",
    "GET health/state/any",
    "GET health/node/10.0.0.1",
    "GET catalog/service/%N",
    "GET catalog/services?node-meta=m:x",
    "GET catalog/nodes",
    "GET catalog/node/n",
];

fn random_call(world: &World, calls: &[&str], random: &mut Pcg64) -> String {
    let mut parts = calls[random.random_range(0..calls.len())].split('%');
    let mut line = parts.next().unwrap().to_owned();
    for part in parts {
        let choice = random.random_range(0..2);
        match &part[..1] {
            "S" => line += &sessions::uuid(world.sessions.get().saturating_sub(choice as u128)),
            "K" => line += ["a", "a/b"][choice],
            _ => line += ["x", "y"][choice],
        }
        line += &part[1..];
    }
    line
}

async fn client(world: &World, node: usize, calls: &[&str], random: &RefCell<Pcg64>) {
    loop {
        let line = random_call(world, calls, &mut random.borrow_mut());
        let releases = ["release", "DELETE", "delete-tree"].iter().any(|word| line.contains(word));
        let author = if releases { Author::Releaser } else { Author::Client };
        if let Err(error) = world.host(node, author).call(&line).await {
            assert!(matches!(error.kind.status(), 404 | 500), "{line}: {error}");
        }
    }
}

async fn reconciliation(world: &World, node: usize) {
    let mut reconciliation = Reconciliation::default();
    loop {
        reconciliation.run(&world.host(node, Author::Reconciliation)).await.unwrap();
        pause().await;
    }
}

/// Runs a future alone.
pub(crate) fn complete<T>(future: impl Future<Output = T>) -> T {
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Runs the reconciliation of all nodes until nothing is due.
pub(crate) fn settle(world: &World) {
    for node in 0..NODES {
        while world.deliver(node) {}
        let mut reconciliation = Reconciliation::default();
        let mut rounds = 0..100;
        while reconciliation
            .next_time(&world.states[node].borrow())
            .is_some_and(|time| time <= world.now.get())
        {
            rounds.next().expect("the reconciliation comes to an end");
            complete(reconciliation.run(&world.host(node, Author::Reconciliation))).unwrap();
        }
    }
    world.oracle.borrow().check_settled();
}

pub(crate) fn run(seed: u64) {
    let random = &RefCell::new(Pcg64::seed_from_u64(seed));
    let below = |end: usize| random.borrow_mut().random_range(0..end);
    let calls = [LOCK_CALLS, SERVICE_CALLS][below(2)];
    let deletions_bytes_max = [1, 1 << 20][below(2)];
    let limits = Limits {
        session_ttl_s_min: 1,
        deregister_s_min: 1,
        deletions_bytes_max,
        ..Limits::default()
    };
    let world = &World::new(limits);
    let start = |node: usize| -> [Pin<Box<dyn Future<Output = ()>>>; TASKS] {
        let client = || Box::pin(client(world, node, calls, random));
        [Box::pin(reconciliation(world, node)), client(), client()]
    };
    let mut tasks: [_; NODES] = std::array::from_fn(start);
    // One task at a time stands still, so that it continues with what it has read long ago.
    let mut stalled = None;
    for _ in 0..STEPS {
        let node = below(NODES);
        let task = below(TASKS);
        match below(1000) {
            0..2 => {
                tasks[node] = start(node);
                world.restart(node);
                world.oracle.borrow_mut().forget_failures();
            }
            2..12 => stalled = Some((node, task)),
            12..32 => world.wait(Duration::from_millis(below(1500) as u64)),
            32..100 => drop(world.deliver(node)),
            _ if stalled == Some((node, task)) => {}
            _ => drop(tasks[node][task].as_mut().poll(&mut Context::from_waker(Waker::noop()))),
        }
    }
    settle(world);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn random_calls_break_no_rule() {
    for seed in 0..60 {
        println!("seed {seed}");
        run(seed);
    }
}

#[test]
#[ignore = "night: many seeds"]
fn many_random_calls_break_no_rule() {
    for seed in 60..2000 {
        println!("seed {seed}");
        run(seed);
    }
}
