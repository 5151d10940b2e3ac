//! The protocols. Each module follows one paper and uses its terms.

pub mod benor;
pub mod commit_wait;
pub mod generals;
pub mod gossip;
pub mod kafka;
pub mod lock;
pub mod multi_paxos;
pub mod multi_raft;
pub mod paxos;
pub mod pbft;
pub mod raft;
pub mod zab;
