//! Tests of the crate through its public interface.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod client;
mod dispatcher;
mod faults;
mod frontend;
mod http2;
mod metrics;
mod reads;
mod support;
