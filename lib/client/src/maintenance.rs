//! Maintenance of members: status, alarms, hashes, defragmentation, leadership and snapshots.
//!
//! Most of these requests concern a single member. Use [`Client::only`] to select it.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use proto::etcdserverpb as pb;
use proto::method::maintenance as method;
use sha2::{Digest, Sha256};

use crate::error::Error;
use crate::grpc::Responses;
use crate::pool::{Client, Safety, call_error};

/// A member rewrites its whole database during defragmentation, and etcd responds only after that.
const DEFRAGMENT_TIMEOUT: Duration = Duration::from_secs(3600);

/// The size of the SHA-256 at the end of a snapshot.
const CHECKSUM_BYTES: usize = 32;

/// The size of a snapshot without its checksum is a multiple of this.
const SECTOR_BYTES: u64 = 512;

impl Client {
    /// Returns the status of the member.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn status(&self) -> crate::Result<pb::StatusResponse> {
        self.call(Safety::Read, method::STATUS, &pb::StatusRequest {}).await
    }

    /// Returns the hash of the member's keys up to `revision` (0: the newest). The hash is equal on all members with
    /// the same revision and compact revision.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn hash_kv(&self, revision: i64) -> crate::Result<pb::HashKvResponse> {
        self.call(Safety::Read, method::HASH_KV, &pb::HashKvRequest { revision }).await
    }

    /// Lists the active alarms.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn alarms(&self) -> crate::Result<pb::AlarmResponse> {
        self.call(Safety::Read, method::ALARM, &alarm(pb::alarm_request::AlarmAction::Get)).await
    }

    /// Clears an alarm of a member. Member 0 and [`pb::AlarmType::None`] mean all.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn disarm(
        &self,
        member_id: u64,
        kind: pb::AlarmType,
    ) -> crate::Result<pb::AlarmResponse> {
        let request = pb::AlarmRequest {
            member_id,
            alarm: kind.into(),
            ..alarm(pb::alarm_request::AlarmAction::Deactivate)
        };
        self.call(Safety::Write, method::ALARM, &request).await
    }

    /// Defragments the member's database, which returns unused space to the file system.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn defragment(&self) -> crate::Result<pb::DefragmentResponse> {
        let request = pb::DefragmentRequest {};
        self.call_within(Safety::Write, method::DEFRAGMENT, &request, DEFRAGMENT_TIMEOUT).await
    }

    /// Transfers the leadership to another voter. Only the leader accepts this request, so the client searches for it
    /// first.
    ///
    /// # Errors
    /// The errors of a write.
    pub async fn move_leader(&self, target_id: u64) -> crate::Result<pb::MoveLeaderResponse> {
        let leader = self.find_leader().await?;
        let request = pb::MoveLeaderRequest { target_id };
        self.only(&leader).call(Safety::Write, method::MOVE_LEADER, &request).await
    }

    /// Downloads a snapshot of the member's database.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn snapshot(&self) -> crate::Result<Snapshot> {
        let responses = self.server_stream(method::SNAPSHOT, &pb::SnapshotRequest {}).await?;
        Ok(Snapshot::new(responses))
    }
}

fn alarm(action: pb::alarm_request::AlarmAction) -> pb::AlarmRequest {
    pb::AlarmRequest { action: action.into(), member_id: 0, alarm: pb::AlarmType::None.into() }
}

/// A snapshot that is being downloaded. The file consists of all chunks in order, including the SHA-256 at its end. It
/// is valid only if the last call of [`Snapshot::chunk`] returned `None` without an error.
#[derive(Debug)]
pub struct Snapshot {
    responses: Responses<pb::SnapshotResponse>,
    check: Check,
    remaining_bytes: Option<u64>,
}

impl Snapshot {
    pub(crate) fn new(responses: Responses<pb::SnapshotResponse>) -> Self {
        Self { responses, check: Check::default(), remaining_bytes: None }
    }

    /// Returns the next chunk, or `None` if the snapshot is complete and its checksum is correct.
    ///
    /// # Errors
    /// [`Error::Malformed`] if the snapshot is incomplete or corrupt, and the errors of a read.
    pub async fn chunk(&mut self) -> crate::Result<Option<Bytes>> {
        let next = self.responses.message().await;
        let Some(response) = next.map_err(|failure| call_error(failure, Safety::Read))? else {
            let check = std::mem::take(&mut self.check);
            return check.finish().map(|()| None).map_err(Error::Malformed);
        };
        self.check.add(&response.blob);
        self.remaining_bytes = Some(response.remaining_bytes);
        Ok(Some(response.blob))
    }

    /// The number of bytes received so far.
    pub fn received_bytes(&self) -> u64 {
        self.check.bytes
    }

    /// The number of remaining bytes, if the server has reported it.
    pub fn remaining_bytes(&self) -> Option<u64> {
        self.remaining_bytes
    }
}

/// Computes the SHA-256 of everything except the last 32 bytes, and compares it with these bytes.
#[derive(Debug, Default)]
struct Check {
    hasher: Sha256,
    tail: BytesMut,
    bytes: u64,
}

impl Check {
    fn add(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len() as u64;
        // Hash all bytes that cannot belong to the checksum any more.
        let body_bytes = (self.tail.len() + chunk.len()).saturating_sub(CHECKSUM_BYTES);
        let from_tail = body_bytes.min(self.tail.len());
        self.hasher.update(self.tail.split_to(from_tail));
        let (body, rest) = chunk.split_at(body_bytes - from_tail);
        self.hasher.update(body);
        self.tail.extend_from_slice(rest);
        debug_assert!(self.tail.len() <= CHECKSUM_BYTES);
    }

    fn finish(self) -> Result<(), String> {
        let body_bytes = self.bytes.saturating_sub(CHECKSUM_BYTES as u64);
        if self.tail.len() < CHECKSUM_BYTES || !body_bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(format!("the snapshot is incomplete: received {} bytes", self.bytes));
        }
        if self.hasher.finalize()[..] != self.tail[..] {
            return Err("the snapshot is corrupt: its checksum is wrong".into());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot_file() -> Vec<u8> {
        let mut file = vec![7; 1024];
        let hash = Sha256::digest(&file);
        file.extend_from_slice(&hash);
        file
    }

    fn checked(file: &[u8], chunk_bytes: usize) -> Result<(), String> {
        let mut check = Check::default();
        file.chunks(chunk_bytes).for_each(|chunk| check.add(chunk));
        check.finish()
    }

    #[test]
    fn a_snapshot_may_arrive_in_chunks_of_any_size() {
        for chunk_bytes in [1, 31, 32, 33, 500, 1024, 1056, 9999] {
            assert_eq!(checked(&snapshot_file(), chunk_bytes), Ok(()), "{chunk_bytes}");
        }
    }

    #[test]
    fn corrupt_and_incomplete_snapshots_are_rejected() {
        let mut corrupt = snapshot_file();
        corrupt[100] ^= 1;
        assert!(checked(&corrupt, 100).unwrap_err().contains("checksum"));
        let whole = snapshot_file();
        assert!(checked(&whole[..1024], 100).unwrap_err().contains("incomplete"));
        assert!(checked(&whole[..512], 100).unwrap_err().contains("incomplete"));
        assert!(checked(&[], 1).unwrap_err().contains("incomplete"));
    }
}
