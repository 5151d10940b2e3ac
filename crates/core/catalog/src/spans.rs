//! The boundaries of a split keyspace, and the rules for its prefixes.
//!
//! A split keyspace has a *sequencer* without keys, and a *data range* before, between and after its boundaries:
//!
//! ```text
//!     boundaries             /eu/        /eu/m        /eu0
//!     data ranges    ---8---|-----9-----|-----10-----|---11---     sequencer: 7
//!     rules                 |--- of the prefix /eu/ -|             all others: those of the keyspace
//! ```
//!
//! INVARIANT: A prefix with rules begins and ends at a boundary, or the splits there are queued. So all keys of a range get the
//! same rules.

use bytes::Bytes;
use keyspace::Error;
use mvcc::shown_key;
use placement::Rules;
use prost::Message;

/// The maximum number of data ranges in one keyspace.
pub const KEYSPACE_RANGES_MAX: usize = 1024;

/// The maximum number of data ranges in all keyspaces together.
pub const CLUSTER_RANGES_MAX: u64 = 100_000;

/// The maximum length of a boundary. One request, and one entry of the catalog, contain all boundaries of a keyspace.
pub const BOUNDARY_BYTES_MAX: usize = 512;

/// The maximum number of prefixes with rules in one keyspace.
pub const PREFIX_RULES_MAX: usize = 32;

/// Where the keys with a prefix should be. These rules replace those of the keyspace, and of shorter prefixes.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PrefixRules {
    /// The prefix. It is not empty.
    #[prost(bytes = "bytes", tag = "1")]
    pub prefix: Bytes,
    /// The rules. They must be [valid](Rules::check). In a change, `None` removes the rules of the prefix.
    #[prost(message, optional, tag = "2")]
    pub rules: Option<Rules>,
}

impl PrefixRules {
    /// The boundaries that the prefix needs: itself, and the first key after all keys with it, if there is one.
    pub fn boundaries(&self) -> impl Iterator<Item = Bytes> + use<> {
        let end = self.prefix.iter().rposition(|&byte| byte < u8::MAX).map(|last| {
            let mut end = self.prefix[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        });
        std::iter::once(self.prefix.clone()).chain(end)
    }
}

/// Why a keyspace cannot have a list of boundaries.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BoundaryError {
    /// The list is too long.
    #[error("a keyspace can have at most {KEYSPACE_RANGES_MAX} data ranges")]
    TooMany,
    /// A boundary is empty or too long.
    #[error("a boundary or a prefix must have 1 to {BOUNDARY_BYTES_MAX} bytes")]
    Length,
    /// The second of these neighbours is not above the first.
    #[error("the boundaries must ascend, but {} follows {}", shown_key(.1), shown_key(.0))]
    Order(Bytes, Bytes),
}

impl From<BoundaryError> for Error {
    fn from(error: BoundaryError) -> Self {
        Self::Unsafe(error.to_string())
    }
}

/// Checks that boundaries ascend, are not empty, and keep the limits.
///
/// # Errors
/// The first problem.
pub fn check_boundaries(boundaries: &[Bytes]) -> Result<(), BoundaryError> {
    if boundaries.len() >= KEYSPACE_RANGES_MAX {
        return Err(BoundaryError::TooMany);
    }
    if boundaries.iter().any(|key| !(1..=BOUNDARY_BYTES_MAX).contains(&key.len())) {
        return Err(BoundaryError::Length);
    }
    match boundaries.windows(2).find(|pair| pair[0] >= pair[1]) {
        Some(pair) => Err(BoundaryError::Order(pair[0].clone(), pair[1].clone())),
        None => Ok(()),
    }
}

/// Adds, replaces and removes the rules of prefixes. `all` remains in the order of the prefixes.
pub(crate) fn change_prefix_rules(
    all: &mut Vec<PrefixRules>,
    changes: Vec<PrefixRules>,
) -> Result<(), Error> {
    for mut change in changes {
        let (prefix, before) = (shown_key(&change.prefix), all.len());
        all.retain(|old| old.prefix != change.prefix);
        match &mut change.rules {
            Some(rules) => rules.replicated_on_all_members = false,
            None if all.len() < before => continue,
            None => return Err(Error::Unsafe(format!("the prefix {prefix} has no rules"))),
        }
        if all.len() >= PREFIX_RULES_MAX {
            return Err(Error::Unsafe(format!(
                "at most {PREFIX_RULES_MAX} prefixes can have rules"
            )));
        }
        all.insert(all.partition_point(|old| old.prefix < change.prefix), change);
    }
    Ok(())
}
