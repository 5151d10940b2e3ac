//! Tests of the crate through its public interface.

mod bbolt;
mod database;
mod etcd;
