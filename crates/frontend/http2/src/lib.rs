//! The server side of HTTP/2 (RFC 9113), without I/O.
//!
//! A [`Connection`] is a synchronous state machine. The caller passes it the bytes that it read from the socket and
//! gets [`Event`]s back. The caller sends responses through the connection and writes the resulting bytes to the
//! socket. This crate uses no sockets, clocks or tasks: the caller passes the time as an argument, and equal input
//! always produces equal events.
//!
//! ```text
//! socket --bytes--> next_event() --Request, Data, Reset--> caller
//! socket <--slices()/wrote()--- output <--send_head, send_data, send_trailers-- caller
//! ```
//!
//! We wrote our own implementation for speed. A serializable get costs a member 5 to 6 microseconds with it, and 13 to
//! 17 with the general-purpose libraries (`docs/design/frontends.md#http2`). They need tasks, locks, channels and header maps that a
//! server with one thread per connection can do without.
//!
//! # Protection against misbehaving clients
//!
//! Everything that a client can make the server store has a limit in [`Config`]. A client that exceeds a limit
//! gets the error that RFC 9113 defines for it, or ENHANCE_YOUR_CALM. There are limits for:
//!
//! - the size of frames
//! - request headers: encoded size, decoded size, number of CONTINUATION frames (CVE-2024-27316), and time
//! - concurrent streams
//! - bytes in flight, in both directions
//!
//! The rate of frames has no limit, because any rate can be honest: gRPC clients end each short stream with a reset.
//! Instead, a connection does a bounded amount of work in one [turn](Connection::begin_turn), and the caller then serves
//! other connections. So a flood of resets (CVE-2023-44487), or of PING, SETTINGS or empty frames (CVE-2019-9512,
//! CVE-2019-9515, CVE-2019-9518), gets no more time than any busy client. The caller must drop the work of a stream that
//! is [reset](Event::Reset).
//!
//! The caller must not read from the socket while the connection [is congested](Connection::is_congested). Otherwise a
//! client that sends requests but reads no responses could make the server queue data without limit (CVE-2019-9517).
//!
//! # Caveats
//!
//! - Stream priorities are ignored. Streams take turns instead.
//! - `:authority` is not validated, because some etcd clients send a whole URL in it.
//! - The trailers of a request end the request, and are otherwise ignored.
//! - Server push and CONNECT are not supported.
//! - The server never sends frames larger than 16,384 bytes, even if the client allows it. A larger frame would only
//!   delay the other streams.

mod config;
mod connection;
mod error;
mod frame;
#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
mod head;
mod hpack;
mod output;

#[cfg(test)]
mod tests;

pub use config::{Config, KNOWN_HEADERS_MAX};
pub use connection::{Connection, Event, Fields, StreamId, Tag};
pub use error::{Code, ConnectionError};
pub use head::{Head, Method};

/// The first bytes that an HTTP/2 client sends. No HTTP/1 request begins with them.
pub const PREFACE: &[u8] = frame::PREFACE;
