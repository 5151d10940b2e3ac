//! Unmodified programs and clients that were written for etcd.

mod clients;
mod kubernetes;
mod patroni;
mod proxies;
