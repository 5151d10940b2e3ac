//! The handshake at the beginning of a peer connection.

use std::io;

use catalog::PeerAddress;
use cluster_version::{ClusterVersion, Supported};
use control::{Objection, Process};
use prost::Message as _;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::bootstrap::Signed;
use super::frame;
use crate::NodeId;

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum Purpose {
    /// Consensus messages and forwarded requests.
    Messages = 0,
    /// A single snapshot.
    Snapshot = 1,
    /// A new member requests the member list.
    Describe = 2,
    /// A new node asks to become a member.
    Join = 3,
    /// The calls that one frontend thread forwards for its clients.
    Calls = 4,
    /// A node of a set has no data, and asks whether a cluster exists.
    Bootstrap = 5,
    /// A member asks which process has a listed address, and for its list. It need not be verified itself.
    Identify = 6,
}

/// The first message, sent by the member that has opened the connection.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Hello {
    #[prost(fixed64, tag = "1")]
    pub(crate) cluster_id: u64,
    /// All fields are 0 if the caller is no member yet.
    #[prost(message, required, tag = "2")]
    pub(crate) from: Process,
    #[prost(fixed64, tag = "3")]
    pub(crate) to: u64,
    #[prost(enumeration = "Purpose", tag = "4")]
    pub(crate) purpose: i32,
    /// The range of cluster versions that the release of the caller supports.
    #[prost(uint32, tag = "5")]
    pub(crate) oldest_version: u32,
    #[prost(uint32, tag = "6")]
    pub(crate) newest_version: u32,
    /// Asks the peer to answer each empty frame with one byte.
    #[prost(bool, tag = "7")]
    pub(crate) wants_answers: bool,
    /// The peer URLs in the settings of the caller. No member connects to them unless they are listed.
    #[prost(string, repeated, tag = "8")]
    pub(crate) peer_urls: Vec<String>,
    /// For [`Purpose::Join`].
    #[prost(string, tag = "9")]
    pub(crate) token: String,
    /// Asks the peer to relay the connection to this node. Only for snapshots and calls.
    #[prost(fixed64, tag = "11")]
    pub(crate) pass_to: u64,
    /// The node for which the caller relays the connection.
    #[prost(fixed64, tag = "12")]
    pub(crate) passed_from: u64,
    /// The id of the called member's process, if the caller has found that its disk was rolled back. That disk may be so old that the
    /// process knows no peer to call.
    #[prost(fixed64, optional, tag = "13")]
    pub(crate) accused: Option<u64>,
    /// For [`Purpose::Bootstrap`].
    #[prost(message, optional, tag = "14")]
    pub(crate) question: Option<Signed>,
    /// The id of the called member's process, if the caller knows that member with another data directory.
    #[prost(fixed64, optional, tag = "15")]
    pub(crate) has_new_directory: Option<u64>,
}

/// The response to [`Hello`]. The connection is accepted if `refusal` is empty.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Welcome {
    #[prost(string, tag = "1")]
    pub(crate) refusal: String,
    #[prost(fixed64, tag = "2")]
    pub(crate) cluster_id: u64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) members: Vec<DescribedMember>,
    /// The calling member was removed from the cluster, so the refusal is permanent.
    #[prost(bool, tag = "4")]
    pub(crate) removed: bool,
    /// The peer has done what [`Purpose::Join`] or [`Purpose::Calls`] asks for. If this is false without a refusal, it is
    /// not ready.
    #[prost(bool, tag = "5")]
    pub(crate) is_done: bool,
    /// The process that answers, also with a refusal.
    #[prost(message, required, tag = "6")]
    pub(crate) from: Process,
    /// Set if the caller is refused because it is not accepted as the member that it claims to be.
    #[prost(enumeration = "Objection", optional, tag = "7")]
    pub(crate) objection: Option<i32>,
    /// For [`Purpose::Identify`].
    #[prost(message, repeated, tag = "9")]
    pub(crate) addresses: Vec<PeerAddress>,
    /// For [`Purpose::Bootstrap`].
    #[prost(message, optional, tag = "8")]
    pub(crate) answer: Option<Signed>,
    /// Whether the certificate of the caller is the reason for the refusal.
    #[prost(bool, tag = "10")]
    pub(crate) refuses_certificate: bool,
    /// For [`Purpose::Describe`]: the cluster version that each member must support.
    #[prost(uint32, tag = "11")]
    pub(crate) cluster_version: u32,
    /// Whether the release of the caller is the reason for the refusal.
    #[prost(bool, tag = "12")]
    pub(crate) refuses_release: bool,
    /// For [`Purpose::Describe`]: whether the member knows a leader of the catalog.
    #[prost(bool, optional, tag = "13")]
    pub(crate) has_leader: Option<bool>,
}

/// An entry of the member list for a new member.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct DescribedMember {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "3")]
    pub(crate) peer_urls: Vec<String>,
    #[prost(bool, tag = "4")]
    pub(crate) is_learner: bool,
    /// Whether the member has served clients, because the cluster has its client URLs.
    #[prost(bool, tag = "5")]
    pub(crate) started: bool,
}

/// A reason why a peer has refused the connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("refused by the peer: {0}")]
    Refused(String),
    #[error("{reason}")]
    Version { reason: String, cluster_id: u64 },
    #[error("this member was removed from the cluster")]
    Removed,
    #[error("{}: see `quorate status`", why.describe(&format!("{:x}", member.0)))]
    Objected { member: NodeId, witness: NodeId, why: Objection },
}

pub(crate) const MAGIC: &[u8; 8] = b"quorate1";

/// The maximum size of a [`Hello`]. Its sender is not identified yet.
const HELLO_BYTES_MAX: usize = 8 << 10;

/// The longest reason for a refusal that is logged. An unknown process could send 256 MiB.
const REFUSAL_CHARS_MAX: usize = 1000;

/// Sends `hello` and waits for the answer.
pub(crate) async fn call(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    hello: &Hello,
) -> io::Result<Welcome> {
    stream.write_all(MAGIC).await?;
    frame::write(stream, &hello.encode_to_vec()).await?;
    stream.flush().await?;
    let answer =
        frame::read(stream).await?.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    Welcome::decode(answer).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

impl Welcome {
    /// Fails unless the peer has accepted the connection.
    pub(super) fn check(&self) -> Result<(), HelloError> {
        if self.removed {
            Err(HelloError::Removed)
        } else if self.refusal.is_empty() {
            Ok(())
        } else {
            let reason = self.refusal.chars().take(REFUSAL_CHARS_MAX).collect();
            Err(if self.refuses_release {
                HelloError::Version { reason, cluster_id: self.cluster_id }
            } else {
                HelloError::Refused(reason)
            })
        }
    }
}

/// Reads the hello of an accepted connection.
pub(crate) async fn accept(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Hello> {
    use tokio::io::AsyncReadExt;
    let mut magic = [0; 8];
    stream.read_exact(&mut magic).await?;
    if &magic != MAGIC {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "not a Quorate peer (is a client using the peer port?)",
        ));
    }
    let bytes = frame::read_at_most(stream, HELLO_BYTES_MAX).await?;
    let bytes = bytes.ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    Hello::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Responds to a hello.
pub(crate) async fn answer(
    stream: &mut (impl AsyncWrite + Unpin),
    welcome: &Welcome,
) -> io::Result<()> {
    frame::write(stream, &welcome.encode_to_vec()).await?;
    stream.flush().await
}

impl Hello {
    /// The refusal for a caller whose release lacks the cluster version `needed`. The caller shows this text.
    pub(crate) fn refusal_of_release(&self, needed: ClusterVersion) -> Option<String> {
        let [oldest, newest] = [self.oldest_version, self.newest_version].map(ClusterVersion::new);
        let checked = Supported { oldest, newest }.check(needed, cluster_version::release());
        checked.err().map(|error| format!("the cluster {error}"))
    }

    /// Refuses a purpose of a later release, which would otherwise count as [`Purpose::Messages`].
    fn has_known_purpose(&self) -> bool {
        Purpose::try_from(self.purpose).is_ok()
    }
}

/// The reason for refusing a hello, or `None` if it is accepted.
pub(crate) fn refusal(hello: &Hello, cluster_id: u64, node: NodeId) -> Option<String> {
    if !hello.has_known_purpose() {
        return Some(format!("this release does not know connections of kind {}", hello.purpose));
    }
    if matches!(hello.purpose(), Purpose::Describe | Purpose::Join | Purpose::Bootstrap) {
        return None;
    }
    if hello.cluster_id != cluster_id {
        return Some(format!(
            "the peer belongs to another cluster, {:x} instead of {cluster_id:x}: check --initial-cluster \
             and --initial-cluster-token, or remove a data directory that belongs \
             to another cluster. After a restore, all members need the data of the same snapshot",
            hello.cluster_id
        ));
    }
    if hello.to != node.0 && hello.purpose() != Purpose::Identify {
        return Some(format!(
            "this address belongs to member {1:x}, not to {0:x}: check the peer URLs",
            hello.to, node.0
        ));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_long_hello_is_refused_before_it_arrives() {
        let header = frame::header(&vec![0; HELLO_BYTES_MAX + 1]).unwrap();
        let error = accept(&mut &[&MAGIC[..], &header].concat()[..]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
    }
}
