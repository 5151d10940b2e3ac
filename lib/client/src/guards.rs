//! Guarded prefixes and fencing tokens. Only Quorate has these calls.
//!
//! A guard binds a prefix to a lock or an election ([`crate::lock`]). A write to a key with the prefix then needs the
//! fencing token of the current holder. Any other write fails with [`crate::Reason::Fenced`], and has no effect.

use bytes::Bytes;
use proto::method::guards as method;
use proto::quorate::v1 as pb;

use crate::pool::{Client, Safety};

impl Client {
    /// Binds `prefix` to the lock or election `lock`, and returns all guards. This needs the role `root`.
    ///
    /// # Errors
    /// The errors of a write. Calling this function again is harmless. The call is rejected if the prefix overlaps that
    /// of another guard, or the keys of the lock of any guard.
    pub async fn guard_add(
        &self,
        prefix: impl Into<Bytes>,
        lock: impl Into<Bytes>,
    ) -> crate::Result<pb::GuardsResponse> {
        let request = pb::Guard { prefix: prefix.into(), lock: lock.into() };
        self.call(Safety::Write, method::ADD, &request).await
    }

    /// Removes the guard of exactly this prefix, and returns the other guards. This needs the role `root`.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected with [`crate::Code::NotFound`] if there is no such guard.
    pub async fn guard_remove(
        &self,
        prefix: impl Into<Bytes>,
    ) -> crate::Result<pb::GuardsResponse> {
        let request = pb::GuardRemoveRequest { prefix: prefix.into() };
        self.call(Safety::Write, method::REMOVE, &request).await
    }

    /// Lists the guards of the keyspace, in the order of their prefixes.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn guards(&self) -> crate::Result<pb::GuardsResponse> {
        self.call(Safety::Read, method::LIST, &pb::GuardListRequest {}).await
    }

    /// Asks whether `token` is that of the current holder of `lock`, for a resource outside the store. The lock needs no
    /// guard. It can change hands right after the call, so the resource should also refuse each token that is lower than
    /// one that it has accepted.
    ///
    /// # Errors
    /// The errors of a read of the lock's keys.
    pub async fn check_fencing_token(
        &self,
        lock: impl Into<Bytes>,
        token: i64,
    ) -> crate::Result<pb::FencingTokenCheckResponse> {
        let request = pb::FencingTokenCheckRequest { lock: lock.into(), token };
        self.call(Safety::Read, method::CHECK, &request).await
    }
}
