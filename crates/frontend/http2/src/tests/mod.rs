//! Tests of the connection with a client that may violate the protocol.
//!
//! - `client`: the test client
//! - `rules`: one test for each rule of the protocol and each limit
//! - `random`: random input, a model of flow control, and the broken variants that this model must reveal

mod client;
mod random;
mod rules;
