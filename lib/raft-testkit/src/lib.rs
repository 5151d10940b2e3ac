#![doc = include_str!("../README.md")]

mod clients;
mod failure;
mod log;
mod observed;
mod process;
mod replay;
mod rules;
mod simulation;

use std::fmt::Debug;

pub use driver::{self, StateMachine};
pub use failure::Failure;
pub use lab_engine::rng::Rng;
pub use log::check_log;
pub use simulation::{Report, Retries, Simulation};
pub use vfs::{Disk, DiskFile, RealDisk, SimDisk};

/// A state machine with what the simulation needs to test it. [`Default`] is its first state, on a new disk if it needs one.
pub trait Workload: StateMachine<Command: Debug, Output: Debug> + Default {
    /// Draws a command. Use few keys, so that commands affect each other.
    fn command(rng: &mut Rng) -> Self::Command;

    /// Everything that a read can see. Equal states must print the same text, so sort the contents of a `HashMap`.
    fn observe(&self) -> impl Debug;

    /// Checks what must hold after every command, such as a constant sum of all accounts.
    ///
    /// # Errors
    /// What is wrong.
    fn invariants(&self) -> Result<(), String> {
        Ok(())
    }

    /// The state machine that the next process finds. One on disk returns what its disk has kept, and may draw how much of the
    /// work since its last sync that is.
    #[must_use]
    fn crash(self, _rng: &mut Rng) -> Self {
        Self::default()
    }
}
