//! The configuration of a connection. Most settings limit what a client can make the server store or do.

use std::time::Duration;

/// The configuration of a connection.
#[derive(Clone, Debug)]
pub struct Config {
    /// The flow-control window of each stream: how many bytes a client may send before the caller releases them.
    pub stream_window_bytes: u32,
    /// The flow-control window of the connection, for all its streams together. At least 65,535; lower values count as
    /// that.
    pub connection_window_bytes: u32,
    /// The largest frame that the server accepts, in bytes: 16,384 to 16,777,215.
    pub frame_bytes_max: u32,
    /// The number of concurrent streams. Further streams are refused.
    pub streams_max: u32,
    /// The size of the HPACK table for request headers.
    pub header_table_bytes: u32,
    /// The decoded size of a request's headers. A request with larger headers is answered with status 431.
    pub header_list_bytes_max: u32,
    /// The encoded size of a request's headers. Larger headers end the connection.
    pub header_block_bytes_max: usize,
    /// The number of CONTINUATION frames in a request. More frames end the connection.
    pub continuations_max: u32,
    /// The time within which a client must send its preface and first SETTINGS frame, and complete each header block
    /// that it has begun.
    pub header_timeout: Duration,
    /// The work of one [turn](crate::Connection::begin_turn). A frame counts as 1, and as more if it has long headers or
    /// concerns many streams.
    pub turn_work_max: usize,
    /// The minimum time between two PING frames of a client, whether or not streams are open. Sending headers or data
    /// to the client resets it. (grpc-go: `MinTime`, with `PermitWithoutStream`.) Zero allows any rate.
    pub ping_interval_min: Duration,
    /// How many PING frames may arrive too early before the connection ends.
    pub ping_strikes_max: u32,
    /// The server sends a PING to a client from which it has received nothing for this time.
    pub keepalive_interval: Duration,
    /// The connection ends if the client does not respond to that PING within this time.
    pub keepalive_timeout: Duration,
    /// [`Connection::poll_writable`] returns false while a stream has at least this many bytes queued.
    ///
    /// [`Connection::poll_writable`]: crate::Connection::poll_writable
    pub stream_queue_bytes_max: usize,
    /// New streams are refused while all streams together have at least this many bytes queued.
    pub queued_bytes_max: usize,
    /// Data stays queued in its stream while the output buffer contains at least this many bytes. At twice this size
    /// the connection is congested: see [`Connection::is_congested`].
    ///
    /// [`Connection::is_congested`]: crate::Connection::is_congested
    pub output_bytes_max: usize,
    /// Chunks of data of at least this size are written to the socket without copying them. Smaller chunks are copied
    /// into the output buffer.
    pub share_bytes_min: usize,
    /// The names of request headers that the caller reads by their index in this list: see [`Head::known_header`]. At
    /// most [`KNOWN_HEADERS_MAX`].
    ///
    /// [`Head::known_header`]: crate::Head::known_header
    pub known_headers: &'static [&'static str],
    /// Whether to store headers that are not in `known_headers`.
    pub keep_other_headers: bool,
    /// Response headers and trailers that the server sends often. They are stored in the client's HPACK table when they
    /// are first sent, and then take one byte each.
    pub indexed_fields: &'static [(&'static str, &'static str)],
}

/// The maximum length of [`Config::known_headers`].
pub const KNOWN_HEADERS_MAX: usize = 21;

impl Default for Config {
    fn default() -> Config {
        Config {
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 1 << 20,
            frame_bytes_max: 16_384,
            streams_max: u32::MAX,
            header_table_bytes: 4096,
            header_list_bytes_max: 64 << 10,
            header_block_bytes_max: 64 << 10,
            continuations_max: 16,
            header_timeout: Duration::from_secs(30),
            turn_work_max: 1024,
            ping_interval_min: Duration::ZERO,
            ping_strikes_max: 2,
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            stream_queue_bytes_max: 1 << 20,
            queued_bytes_max: 64 << 20,
            output_bytes_max: 128 << 10,
            share_bytes_min: 4096,
            known_headers: &[],
            keep_other_headers: true,
            indexed_fields: &[],
        }
    }
}
