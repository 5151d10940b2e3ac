//! Header compression (HPACK, RFC 7541).
//!
//! Each direction of a connection has a table of fields that were sent before. The sender refers to them by index. Both
//! sides must keep equal copies of the table.
//!
//! After the first request of a gRPC client, nearly every field is a one-byte index into the table of the [`Decoder`].
//! To make these cheap, the decoder determines the [`Meaning`] of a field only once, when it stores the field, and
//! shares the stored values without copying them.
//!
//! The [`Encoder`] can be simpler, because a gRPC server sends the same few fields with every response. The caller
//! configures these fields in advance, and only they are stored in the client's table. All other fields are sent as
//! plain text. So no entry is ever evicted, and compression cannot reveal secrets (RFC 7541 §7.1).

mod decode;
mod encode;
pub(crate) mod huffman;
mod integer;
mod table;

pub(crate) use decode::{Decoder, Field};
pub(crate) use encode::Encoder;
pub(crate) use table::Meaning;
