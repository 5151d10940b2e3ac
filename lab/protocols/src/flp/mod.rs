//! A program that executes the impossibility proof of Fischer, Lynch and Paterson (*Impossibility of Distributed
//! Consensus with One Faulty Process*, JACM 1985).
//!
#![doc = include_str!("essay.md")]

mod adversary;
mod attack;
mod certificate;
mod configuration;
mod game;
mod wait_for_all;
mod witness;

pub use adversary::{Adversary, Bounds, Ending};
pub use attack::{Attack, TARGETS, attack};
pub use certificate::{Certificate, Fault, Stage, Verified, verify};
pub use configuration::{Configuration, Step, Subject};
pub use game::{Move, Position, play};
pub use wait_for_all::{Bit, WaitForAll, WaitForAllObserver};
pub use witness::{decides_without, fair, witnesses};
