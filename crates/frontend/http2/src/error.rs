//! Error codes, and errors that end a connection.

use std::fmt;

/// An error code (RFC 9113 §7). It may be one that this crate does not define.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Code(pub u32);

impl Code {
    /// No error.
    pub const NO_ERROR: Code = Code(0);
    /// The peer violated the protocol.
    pub const PROTOCOL_ERROR: Code = Code(1);
    /// An internal error of the sender.
    pub const INTERNAL_ERROR: Code = Code(2);
    /// The peer sent more data than the flow-control window allows.
    pub const FLOW_CONTROL_ERROR: Code = Code(3);
    /// The peer sent a frame on a stream that it had already closed.
    pub const STREAM_CLOSED: Code = Code(5);
    /// The frame has an invalid size.
    pub const FRAME_SIZE_ERROR: Code = Code(6);
    /// The stream was refused before any processing. The client can safely retry the request.
    pub const REFUSED_STREAM: Code = Code(7);
    /// The sender no longer needs the stream.
    pub const CANCEL: Code = Code(8);
    /// A header block could not be decompressed, so the HPACK tables of both sides may differ.
    pub const COMPRESSION_ERROR: Code = Code(9);
    /// The peer causes too much load.
    pub const ENHANCE_YOUR_CALM: Code = Code(11);
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = match self.0 {
            0 => "NO_ERROR",
            1 => "PROTOCOL_ERROR",
            2 => "INTERNAL_ERROR",
            3 => "FLOW_CONTROL_ERROR",
            4 => "SETTINGS_TIMEOUT",
            5 => "STREAM_CLOSED",
            6 => "FRAME_SIZE_ERROR",
            7 => "REFUSED_STREAM",
            8 => "CANCEL",
            9 => "COMPRESSION_ERROR",
            10 => "CONNECT_ERROR",
            11 => "ENHANCE_YOUR_CALM",
            12 => "INADEQUATE_SECURITY",
            13 => "HTTP_1_1_REQUIRED",
            other => return write!(f, "{other:#x}"),
        };
        f.write_str(name)
    }
}

/// An error that ends the connection (RFC 9113 §5.4.1). The server reports it to the client in a GOAWAY frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionError {
    /// The error code, for programs.
    pub code: Code,
    /// The reason, for people. Clients based on grpc-go match one of these texts: `too_many_pings`.
    pub reason: &'static str,
}

impl fmt::Display for ConnectionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code, self.reason)
    }
}

impl std::error::Error for ConnectionError {}

pub(crate) fn connection_error(code: Code, reason: &'static str) -> ConnectionError {
    ConnectionError { code, reason }
}

pub(crate) fn protocol_error(reason: &'static str) -> ConnectionError {
    connection_error(Code::PROTOCOL_ERROR, reason)
}
