//! The messages of the etcd v3 API.
//!
//! The `.proto` files in `proto/` define the wire format. Names, field numbers and types are those of etcd 3.8-alpha;
//! we wrote the comments. The Rust code in `src/gen` is generated from these files and committed, so a build needs no
//! protobuf compiler. A test generates the code again and compares it. This updates it:
//! `QUORATE_UPDATE=1 cargo test -p quorate-proto --features generate`.
//!
//! Each module has the name of its protobuf package. `bytes` fields are [`bytes::Bytes`], so a decoded request shares
//! the buffer that it was read from.
//!
//! [`wire`] contains variants of the response messages in which key-value pairs are already encoded. The store keeps
//! them encoded, so the server can respond to a list request without decoding anything.
//!
//! [`method`] contains the gRPC paths of all methods. This crate does not depend on a gRPC library: `server` and
//! `client` implement the transport.

#[expect(clippy::doc_markdown, reason = "generated from the comments in the .proto files")]
mod generated {
    /// Key-value pairs and events.
    pub mod mvccpb {
        include!("gen/mvccpb.rs");
    }
    /// Users, roles, permissions.
    pub mod authpb {
        include!("gen/authpb.rs");
    }
    /// Requests and responses of etcd's own services.
    pub mod etcdserverpb {
        include!("gen/etcdserverpb.rs");
    }
    /// Requests and responses of the lock service.
    pub mod v3lockpb {
        include!("gen/v3lockpb.rs");
    }
    /// Requests and responses of the election service.
    pub mod v3electionpb {
        include!("gen/v3electionpb.rs");
    }
    /// Requests and responses of Quorate's own services.
    #[expect(
        clippy::disallowed_types,
        reason = "prost generates hash maps for the maps of status messages"
    )]
    pub mod quorate {
        /// The calls of clients and administrators.
        pub mod v1 {
            include!("gen/quorate.v1.rs");
        }
        /// The calls between nodes, which may change in any release.
        pub mod peer {
            include!("gen/quorate.peer.rs");
        }
    }
    /// Requests and responses of gRPC's health service.
    pub mod health {
        include!("gen/grpc.health.v1.rs");
    }
}

/// The descriptors of all messages and services (`google.protobuf.FileDescriptorSet`), for conversions between formats.
pub const DESCRIPTORS: &[u8] = include_bytes!("gen/descriptors.bin");

pub mod method;
mod settings;
pub mod wire;

pub use generated::{authpb, etcdserverpb, health, mvccpb, quorate, v3electionpb, v3lockpb};
