//! End-to-end tests: real server processes, and a real etcd as the reference.
//!
//! The server under test is any program that accepts etcd's flags ([`tools::subject`]). These tests do not depend on
//! its implementation. Where etcd's behaviour is the contract, they send the same requests to a real etcd and compare
//! the responses. Only values that may differ, such as IDs, times and addresses, are normalized first. To check the
//! tests themselves, run them with a real etcd as the server under test.
//!
//! - [`server`], [`cluster`]: start, kill, pause and restart server processes; from the crate `launch`.
//! - [`ctl`], [`transcript`]: run etcdctl, and compare its output.
//! - [`rpc`]: gRPC calls with arbitrary bytes, so that tests can also send malformed messages.
//! - [`differential`]: compares the responses to random requests.
//! - [`consul`]: a cluster with service discovery, a real Consul, and the comparison of their answers.
//! - [`chains`]: unusual certificates, to compare which ones a server or a client accepts.
//! - [`blackbox`]: injects faults into networks, disks, processes and clocks, and checks what clients observe.
//! - [`hostile`]: a tenant that tries to stop the nodes and the other tenants.
//! - [`counts`]: workloads whose allocations and instructions can be counted.
//! - [`follow`]: a keyspace that follows an etcd or another cluster, and a proxy that delays its freeze.
//! - [`lives`]: one accident after the other, with backups, recoveries and standbys.
//! - [`shell`], [`tenants`]: the commands of an operator, and a writer and a watcher in each of many keyspaces.
//! - [`kubernetes`], [`counter`]: a real API server with clients, and workers that write under a lock.
//! - [`traffic`]: clients that stay with one node, and notice every failure.
//! - [`disk`], [`network`]: a small file system that tests can fill, slow syncs, wrong data, and links that tests can cut.
//! - [`namespaces`]: runs a test in its own network, and creates hosts there.
//! - [`proxy`]: the TCP proxy, which delays, holds or discards bytes.
//! - [`relay`]: uses it to lose the responses to clients, or to lock the clients out.
//! - [`pods`]: runs the pods of the Helm chart without Kubernetes.
//! - [`seaweed`], [`provider`]: a real S3 server, and a bucket in memory with the latency and the errors of a cloud.
//! - [`tools`], [`ports`], [`random`]: programs, free ports, random numbers.
//!
//! Every wait has a timeout. Caveat: a port is checked before a server uses it. If another program takes it in the
//! meantime, the server fails to start.

pub mod advice;
pub mod blackbox;
pub mod certificates;
pub mod chains;
pub mod consul;
pub mod counter;
pub mod counts;
pub mod ctl;
pub mod differential;
pub mod disk;
pub mod follow;
pub mod hostile;
pub mod kubernetes;
pub mod lives;
pub mod namespaces;
pub mod network;
pub mod pods;
pub mod provider;
pub mod proxy;
pub mod random;
pub mod relay;
pub mod rpc;
pub mod seaweed;
pub mod shell;
pub mod tenants;
pub mod tools;
pub mod traffic;
pub mod transcript;

pub use launch::{cluster, ports, server};
