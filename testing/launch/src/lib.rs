//! Starts, stops and kills processes of Quorate or etcd, for all tests and measurements.
//!
//! A [`server::Server`] is one process of a [`server::Program`], and a [`cluster::Cluster`] has several on loopback.
//! [`http`] is the client for their HTTP endpoints. The measurements must compile quickly, so this crate uses no crate of the store.
//!
//! Caveat: the kernel kills a server when the *thread* that has started it ends. So no server outlives a killed test.

pub mod cluster;
pub mod http;
pub mod ports;
pub mod server;
