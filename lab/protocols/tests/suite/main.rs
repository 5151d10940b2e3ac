//! The tests of the lab: the guarantees of the engine, and the behaviour of each protocol.

#![cfg(test)]

mod benor;
mod commit_wait;
mod compare;
mod distance;
mod engine;
mod faults;
mod flp;
mod generals;
mod gossip;
mod isr;
mod kafka_log;
mod kraft;
mod limits;
mod lock;
mod lost;
mod multi_paxos;
mod multi_raft;
mod paxos;
mod pbft;
mod promises;
mod raft;
mod readable;
mod rng;
mod sentences;
mod slots;
mod stories;
mod support;
mod traitors;
mod words;
mod zab;
