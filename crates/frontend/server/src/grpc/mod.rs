//! The part of gRPC over HTTP/2 that a server needs.
//!
//! The protocol is simple. A call is a POST request, and its path is the name of the method. Each message has a prefix
//! of five bytes. The status is in the trailers, or in the headers if there is no message.
//!
//! We do not use a framework like tonic. Its additional layers (boxed services, extension maps) need more CPU than the
//! server needs for a call that is served from memory. They also hide details that etcd's clients depend on: the exact
//! status codes and messages. HTTP/2 itself is implemented in the crate `http2`, and `connection` connects it to the
//! socket.
//!
//! - [`frame`]: finds the messages of a request
//! - [`status`]: status codes and error messages
//! - [`metadata`]: the gRPC headers of requests
//!
//! Caveat: requests may be compressed with gzip, but responses are never compressed. The protocol allows this.
//!
//! Sources: "gRPC over HTTP2" of the gRPC project. The error messages for violations of the protocol are those of
//! grpc-go, which etcd uses.

pub(crate) mod frame;
pub(crate) mod metadata;
pub(crate) mod status;
