//! TLS, users, permissions, and the pages of other sites.

mod access;
mod browsers;
mod rotation;
mod tls;
mod users;
