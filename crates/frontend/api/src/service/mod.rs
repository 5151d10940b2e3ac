//! The handlers of the methods. `requests` executes requests to the state machine, and `reading` drives all reads.
//! `session` contains the queues of locks and elections. The other modules implement one service or method each.

pub(crate) mod activity;
pub(crate) mod auth;
pub(crate) mod backups;
pub(crate) mod bundle;
pub(crate) mod clients;
pub(crate) mod clocks;
mod cost;
pub(crate) mod election;
mod gaps;
pub(crate) mod guards;
pub(crate) mod health;
pub(crate) mod import;
pub(crate) mod jobs;
pub(crate) mod keyspaces;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod maintenance;
pub(crate) mod members;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod peer;
pub(crate) mod prefixes;
pub(crate) mod preview;
pub(crate) mod range_stream;
pub(crate) mod ranges;
mod reading;
pub(crate) mod recovery;
pub(crate) mod requests;
mod session;
pub(crate) mod status;
pub(crate) mod times;
mod watch;
pub(crate) mod watch_route;
mod watch_source;
