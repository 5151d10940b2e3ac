//! Keyspaces with several ranges.

mod default_keyspace;
mod limits;
mod ranges;
mod reads;
mod splits_and_merges;
