//! TLS, users, permissions, and the pages of other sites.

mod access;
mod browsers;
mod revocation;
mod rotation;
mod secrets;
mod tls;
mod tokens;
mod users;
