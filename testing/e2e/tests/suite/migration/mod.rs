//! Migrations from etcd and between clusters, live or with snapshots.

mod follow;
mod follow_freeze;
mod follow_history;
mod follow_kubernetes;
mod follow_standby;
mod round_trip;
mod snapshot_files;
