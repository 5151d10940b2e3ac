//! Connections between processes: URLs, TCP and unix sockets, and TLS.
//!
//! - [`Url`] is the address of a server: `http`, `https`, `unix` or `unixs`.
//! - [`Reserved`] is an address on which this process can listen, [`Listener`] accepts connections there.
//! - [`Stream`] is a connection. Its users do not need to know whether it is encrypted.
//! - [`tls::Settings`] are the files and rules for TLS. They have the meaning of etcd's options. [`tls::Acceptor`] and
//!   [`tls::Connector`] use them, and read the files again when they change.
//! - [`tls::Authority`] creates certificates.
//! - [`dns::Resolver`] finds the servers of a service.

pub mod dns;
mod listen;
mod stream;
pub mod tls;
mod url;

pub use listen::{Accepted, Listener, Remote, Reserved};
pub use stream::{
    Socket, Stream, adopt, certificate_of, descriptor_of, dial, server_name_of, tcp_of,
};
pub use url::{Host, Url, UrlError};
