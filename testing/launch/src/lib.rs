//! Starts, stops and kills processes of Quorate or etcd, for all tests and measurements.
//!
//! A [`server::Server`] is one process of a [`server::Program`], and a [`cluster::Cluster`] has several on loopback.
//! The measurements use this crate and must compile quickly, so its only dependency is anyhow.
//!
//! Caveat: the kernel kills a server when the *thread* that has started it ends. So no server outlives a killed test.

pub mod cluster;
pub mod ports;
pub mod server;
