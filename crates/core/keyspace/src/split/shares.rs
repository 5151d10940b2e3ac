//! Divides the limits of one request among its ranges, before they work (T7).
//!
//! A request may return and write the same amount in a split keyspace as in a single-range one. Take a limit of 90 MB for the response, and
//! a deletion that returns its keys from three ranges:
//!
//! | ranges have | first attempt | second attempt |
//! |---|---|---|
//! | 10, 20 and 20 MB | each gets 30 MB, and commits its intent | |
//! | 10, 20 and 45 MB | the third range refuses | after a *trial*, they get 15, 25 and 50 MB |
//! | 10, 45 and 45 MB | two ranges refuse | after a trial, the request fails, and all intents are empty |
//!
//! In a trial, a range evaluates its intent, keeps nothing, and reports its [`IntentSize`].
//!
//! INVARIANT: A range commits an intent only within its share. So no request is refused for its size after its decision.

use prost::Message;

use crate::error::Error;

/// The sizes of an intent that can far exceed the size of its request, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct IntentSize {
    /// The keys and values of the response.
    #[prost(uint64, tag = "1")]
    pub(super) returned_bytes: u64,
    /// The values that puts with `ignore_value` write again.
    #[prost(uint64, tag = "2")]
    pub(super) kept_bytes: u64,
}

impl IntentSize {
    pub(super) fn fits_into(self, share: Self) -> bool {
        self.returned_bytes <= share.returned_bytes && self.kept_bytes <= share.kept_bytes
    }
}

/// The limits of a request, minus the known sizes of its ranges.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shares {
    /// What each range gets in addition to its size.
    spare: IntentSize,
}

impl Shares {
    /// Divides what `sizes` leave of the limits equally. `sizes` has an item for each range. Without a trial, all of them are 0.
    ///
    /// # Errors
    /// Those of a keyspace with one range, if the sizes exceed the limits.
    #[cfg_attr(feature = "broken", broken::variants)]
    pub(super) fn divide(
        limits: IntentSize,
        sizes: impl ExactSizeIterator<Item = IntentSize>,
    ) -> Result<Self, Error> {
        let ranges = sizes.len().max(1) as u64;
        // broken GivesEachRangeWholeLimit: let ranges = 1;
        let mut left = limits;
        for IntentSize { returned_bytes, kept_bytes } in sizes {
            left.kept_bytes =
                left.kept_bytes.checked_sub(kept_bytes).ok_or(Error::RequestTooLarge)?;
            left.returned_bytes = left
                .returned_bytes
                .checked_sub(returned_bytes)
                .ok_or(Error::WriteReturnsTooMuch)?;
        }
        let returned_bytes = left.returned_bytes / ranges;
        let kept_bytes = left.kept_bytes / ranges;
        Ok(Self { spare: IntentSize { returned_bytes, kept_bytes } })
    }

    /// The share of the range with this size, which must be one of those that were passed to `divide`.
    pub(super) fn of(self, size: IntentSize) -> IntentSize {
        IntentSize {
            returned_bytes: size.returned_bytes + self.spare.returned_bytes,
            kept_bytes: size.kept_bytes + self.spare.kept_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares(sizes: [u64; 3]) -> Result<[u64; 3], Error> {
        let sizes = sizes.map(|returned_bytes| IntentSize { returned_bytes, kept_bytes: 0 });
        let shares =
            Shares::divide(IntentSize { returned_bytes: 90, kept_bytes: 0 }, sizes.into_iter())?;
        Ok(sizes.map(|size| shares.of(size).returned_bytes))
    }

    #[test]
    fn the_shares_cover_the_sizes_and_add_up_to_the_limit() {
        assert_eq!(shares([0, 0, 0]), Ok([30, 30, 30]));
        assert_eq!(shares([10, 20, 45]), Ok([15, 25, 50]));
        assert_eq!(shares([0, 90, 0]), Ok([0, 90, 0]));
        assert_eq!(shares([10, 45, 45]), Err(Error::WriteReturnsTooMuch));
        assert_eq!(shares([u64::MAX; 3]), Err(Error::WriteReturnsTooMuch));
    }
}
