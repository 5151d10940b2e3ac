//! The mistakes that a user of the kit makes, and what the kit then tells them.

#![expect(clippy::disallowed_methods, reason = "the kit must find a machine that reads the clock")]

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::time::UNIX_EPOCH;

use driver::{Json, Snapshot};
use quorate_raft_testkit::{Failure, Retries, Rng, Simulation, StateMachine, Workload};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
struct Transfer {
    id: u64,
    from: usize,
    to: usize,
    amount: i64,
}

#[derive(Default, Serialize, Deserialize)]
struct Bank {
    balances: [i64; 8],
    done: BTreeSet<u64>,
    audited_at: u128,
}

impl StateMachine for Bank {
    type Command = Transfer;
    type Output = ();
    type Encoding = Json;

    fn apply(&mut self, _: u64, Transfer { id, from, to, amount }: Transfer) -> io::Result<()> {
        if !self.done.insert(id) && !broken::is_active("IgnoresIds") {
            return Ok(());
        }
        assert!(amount != 7 || !broken::is_active("Panics"), "an unlucky amount");
        let before = self.balances[to];
        self.balances[from] -= amount;
        self.balances[to] += amount;
        if broken::is_active("CreatesMoney") {
            self.balances[to] = before + amount;
        }
        if self.done.len().is_multiple_of(100) {
            let now = UNIX_EPOCH.elapsed().unwrap();
            if broken::is_active("ReadsNanoseconds") {
                self.audited_at = now.as_nanos();
            } else if broken::is_active("ReadsSeconds") {
                self.audited_at = now.as_secs().into();
            }
        }
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Snapshot> {
        Ok(serde_json::to_vec(self)?.into())
    }

    fn restore(&mut self, _: u64, snapshot: &mut dyn Read) -> io::Result<()> {
        *self = serde_json::from_reader(snapshot)?;
        Ok(())
    }
}

impl Workload for Bank {
    fn command(rng: &mut Rng) -> Transfer {
        let amount = rng.within(1, 50).cast_signed();
        Transfer { id: rng.draw(), from: rng.index(8), to: rng.index(8), amount }
    }

    fn observe(&self) -> impl std::fmt::Debug {
        (self.balances, self.audited_at)
    }

    fn invariants(&self) -> Result<(), String> {
        let sum: i64 = self.balances.iter().sum();
        if sum == 0 { Ok(()) } else { Err(format!("the sum is {sum}")) }
    }
}

fn simulation() -> Simulation {
    Simulation::new(0..5)
}

fn failure(mistake: &'static str, simulation: &Simulation) -> Failure {
    let _active = broken::activate(Some(mistake));
    let failure = simulation.check::<Bank>().unwrap_err();
    println!("{failure:?}");
    failure
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_transfer_that_creates_money_is_found_and_shrunk() {
    let whole = failure("CreatesMoney", &simulation().shrink_events(0));
    let small = failure("CreatesMoney", &simulation());
    println!("{}", small.story);
    assert_eq!(small.rule, "invariants");
    assert!(small.steps.len() == 1 && whole.steps.len() > 1);
    assert!(small.steps[0].contains("Transfer {") && small.what.contains("the sum is"));
    for message in ["PreVote", "VoteResponse", "Append term", "AppendAccepted"] {
        assert!(small.story.contains(message), "{message}");
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_command_that_is_applied_twice_is_found() {
    let without_sessions = simulation().retries(Retries::WithoutSession);
    let twice = failure("IgnoresIds", &without_sessions);
    assert_eq!(twice.rule, "applied-once");
    // A further step can remain, because its removal changes all random delays.
    assert!(twice.steps.len() <= 3);

    // Both remedies work: ids in the commands, and sessions.
    assert!(without_sessions.check::<Bank>().unwrap().retries > 0);
    let _active = broken::activate(Some("IgnoresIds"));
    assert!(simulation().check::<Bank>().unwrap().retries > 0);
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_clock_in_every_hundredth_command_is_found() {
    for mistake in ["ReadsNanoseconds", "ReadsSeconds"] {
        assert_eq!(failure(mistake, &simulation()).rule, "deterministic");
    }
}

#[test]
#[ignore = "ci: slow without optimization"]
fn a_panic_is_found_and_shrunk() {
    let panic = failure("Panics", &simulation());
    assert_eq!((panic.rule.as_str(), panic.steps.len()), ("no-panic", 1));
}
