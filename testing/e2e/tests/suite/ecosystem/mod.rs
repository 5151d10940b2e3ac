//! Unmodified programs and clients that were written for etcd.

mod clients;
pub(crate) mod kubernetes;
mod patroni;
mod proxies;
