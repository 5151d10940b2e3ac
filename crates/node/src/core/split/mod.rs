//! What the core does for keyspaces with many ranges. [`etcd::split`] describes the protocol.

mod answers;
mod held_watches;
pub(super) mod inquiries;
pub(super) mod queries;
