//! Memory for the responses of large reads.
//!
//! The size of a response is unknown before it is read. So a [`Meter`] reserves memory while the read proceeds. If no memory is free, the
//! read continues without keeping the keys, only to find the size. It then waits for this amount, and starts again. So no read waits while
//! it holds memory or a thread.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::Code;

use super::{Account, Reservation, Use};
use crate::failure::Failure;

/// A read may use this much without a reservation. Its reservation grows in such steps, too.
const STEP_BYTES: usize = 2 << 20;

/// A read may keep this much without a reservation while it waits for other nodes.
const WAITING_BYTES_MAX: usize = 16 << 10;

/// The memory for a key of a response, in addition to its content.
const KEY_BYTES: usize = 128;

/// Measures the keys that a read keeps, and reserves memory for them and for their encoding.
#[derive(Default)]
pub(crate) struct Meter {
    needed_bytes: usize,
    is_refused: bool,
    reservation: Option<Reservation>,
}

impl Meter {
    /// Whether the read may keep a key of this size. After the first refusal, the response is incomplete.
    pub(crate) fn keep(&mut self, account: &Arc<Account>, bytes: usize) -> bool {
        self.needed_bytes += 2 * bytes + KEY_BYTES;
        let reserved = self.reservation.as_ref().map_or(0, Reservation::bytes);
        let missing = self.needed_bytes.saturating_sub(reserved + STEP_BYTES);
        if missing > 0 && !self.is_refused {
            let all =
                self.reservation.get_or_insert_with(|| Reservation::empty(account, Use::Responses));
            self.is_refused = !all.try_grow(missing.next_multiple_of(STEP_BYTES));
        }
        !self.is_refused
    }

    /// Reserves memory for all keys that the read has kept so far. Call it before the read waits. If it returns false, the read must drop
    /// its keys.
    pub(crate) fn reserve_kept(&mut self, account: &Arc<Account>) -> bool {
        let reserved = self.reservation.as_ref().map_or(0, Reservation::bytes);
        let missing = self.needed_bytes.saturating_sub(reserved);
        if missing > WAITING_BYTES_MAX && !self.is_refused {
            let all =
                self.reservation.get_or_insert_with(|| Reservation::empty(account, Use::Responses));
            self.is_refused = !all.try_grow(missing);
        }
        if self.is_refused {
            self.reservation = None;
        }
        !self.is_refused
    }

    /// Whether the read has kept so much that it has a reservation.
    pub(crate) fn is_large(&self) -> bool {
        self.needed_bytes > STEP_BYTES
    }

    /// Whether the read had to drop keys for lack of memory. It must then [wait](Meter::wait), and start again.
    pub(crate) fn is_refused(&self) -> bool {
        self.is_refused
    }

    /// Attaches the reservation of a finished read to its encoded response, so that the memory counts until the response is sent.
    pub(crate) fn hold(self, response: Bytes) -> Bytes {
        match self.reservation {
            Some(reservation) => reservation.hold(response),
            None => response,
        }
    }

    /// Waits for the memory that a refused read needs. Returns the meter for its next attempt.
    ///
    /// # Errors
    /// If the response can never fit, or if there is no memory within `timeout`.
    pub(crate) async fn wait(
        self,
        account: &Arc<Account>,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let bytes = self.needed_bytes;
        drop(self);
        Self::reserved(account, bytes, timeout).await
    }

    /// Waits for the memory of a response of about this size and of its encoding, unless it is small.
    ///
    /// # Errors
    /// If there is no memory within `timeout`.
    pub(crate) async fn expecting(
        account: &Arc<Account>,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        match bytes.saturating_mul(2).min(account.reservation_bytes_max(Use::Responses)) {
            ..=STEP_BYTES => Ok(Self::default()),
            bytes => Self::reserved(account, bytes, timeout).await,
        }
    }

    /// Waits for the memory to encode a response of about this size, unless it is small. A buffer that must grow or shrink exists twice
    /// for a moment. The reservation covers that too, as far as it fits beside the data that the account already pays for.
    ///
    /// # Errors
    /// If there is no memory within `timeout`.
    pub(crate) async fn encoding(
        account: &Arc<Account>,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        let held = usize::try_from(account.open_bytes()).unwrap_or(usize::MAX);
        let room = account.reservation_bytes_max(Use::Responses).saturating_sub(held);
        Self::expecting(account, (room / 2).clamp(bytes / 2, bytes), timeout).await
    }

    /// Waits for the memory of a response whose size is known.
    ///
    /// # Errors
    /// See [`Meter::wait`].
    pub(crate) async fn reserved(
        account: &Arc<Account>,
        bytes: usize,
        timeout: Duration,
    ) -> Result<Self, Failure> {
        if bytes > account.reservation_bytes_max(Use::Responses) {
            return Err(too_large(bytes, account.budget.limit_bytes));
        }
        let reservation = account.reserve_within(Use::Responses, bytes, timeout).await?;
        Ok(Self { reservation: Some(reservation), ..Self::default() })
    }
}

fn too_large(bytes: usize, limit_bytes: i64) -> Failure {
    let message = format!(
        "quorate: this response needs {} MiB of memory, but all clients together may use {} MiB: read the \
         keys in pages with a limit, or raise --client-memory-bytes to at least {}",
        bytes >> 20,
        limit_bytes >> 20,
        bytes.div_ceil(3) * 4
    );
    Failure { is_without_effect: true, ..Failure::new(Code::ResourceExhausted, message) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{MIB, budget, host};
    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    fn read(account: &Arc<Account>, mib: usize) -> Meter {
        let mut meter = Meter::default();
        for _ in 0..mib {
            meter.keep(account, MIB);
        }
        meter
    }

    fn respond(account: &Arc<Account>, mib: usize) -> Bytes {
        read(account, mib).hold(vec![0; mib * MIB].into())
    }

    #[tokio::test]
    async fn the_address_with_the_least_memory_is_next() {
        let budget = budget(64 * MIB);
        let (greedy, modest) = (budget.open(host(1)), budget.open(host(2)));
        let (first, _second) = (respond(&greedy, 16), respond(&greedy, 16));
        let again = read(&greedy, 10);
        assert!(again.is_refused());
        let mut again = Box::pin(again.wait(&greedy, LONG));
        assert!(tokio::time::timeout(Duration::ZERO, &mut again).await.is_err());
        let mut larger = Box::pin(read(&modest, 12).wait(&modest, LONG));
        assert!(tokio::time::timeout(Duration::ZERO, &mut larger).await.is_err());
        drop(first);
        let _granted = larger.await.unwrap();
        assert_eq!(budget.pool(Use::Responses).waiting.get(), 1);
    }

    #[tokio::test]
    async fn the_encoding_of_the_largest_response_fits_beside_its_data() {
        for (data_mib, reserved_mib) in [(6, 16), (24, 32)] {
            let account = budget(64 * MIB).open(host(1));
            let _data = account.charge(data_mib * MIB);
            let meter = Meter::encoding(&account, data_mib / 3 * 4 * MIB, LONG).await.unwrap();
            assert!(!account.is_closed());
            assert_eq!(meter.reservation.unwrap().bytes(), reserved_mib * MIB);
        }
    }

    #[tokio::test]
    async fn a_response_that_can_never_fit_fails_at_once() {
        let account = budget(64 * MIB).open(host(1));
        let error = read(&account, 30).wait(&account, LONG).await.err().unwrap();
        assert!(error.message.contains("needs 60 MiB"), "{}", error.message);
        assert_eq!(account.budget.used.get(), 0);
    }
}
