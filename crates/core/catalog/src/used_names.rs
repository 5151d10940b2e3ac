//! Remembers the names of deleted keyspaces, because certificates and ports still refer to them.
//!
//! The record is a Bloom filter of at most 1 MiB, in which each name sets some bits of one row. So it never forgets a name, but it has
//! false positives: one in a billion after 50,000 deletions, and one in 50 after a million. A false positive only makes the administrator
//! pass an extra option, whereas a forgotten name could expose the data of a tenant.

use bytes::Bytes;
use keyspace::{Error, Transaction};
use xxhash_rust::xxh3::xxh3_128;

use crate::{Catalog, keys};

const ROWS: u16 = 4096;
const ROW_BYTES: usize = 256;
const BITS_PER_NAME: usize = 8;

/// The number of the row of a name.
fn row_of(name: &str) -> u64 {
    let [low, high, ..] = xxh3_128(name.as_bytes()).to_le_bytes();
    (u16::from_le_bytes([low, high]) % ROWS).into()
}

/// The key of the row of a name, and the index and the mask of each of its bits.
fn position(name: &str) -> (Bytes, [(usize, u8); BITS_PER_NAME]) {
    let [_, _, rest @ ..] = xxh3_128(name.as_bytes()).to_le_bytes();
    let bit = |number: usize| {
        let place = rest[BITS_PER_NAME + number / 2] >> (number % 2 * 4) & 7;
        (usize::from(rest[number]), 1 << place)
    };
    (keys::numbered(keys::USED_NAMES, row_of(name)), std::array::from_fn(bit))
}

fn row(state: &(impl Catalog + ?Sized), key: &[u8]) -> Result<[u8; ROW_BYTES], Error> {
    let Some(row) = state.value(key)? else { return Ok([0; ROW_BYTES]) };
    row[..].try_into().map_err(|_| Error::Storage("invalid row of used names".to_owned()))
}

pub(crate) fn contains(state: &(impl Catalog + ?Sized), name: &str) -> Result<bool, Error> {
    let (key, bits) = position(name);
    let row = row(state, &key)?;
    Ok(bits.iter().all(|(index, mask)| row[*index] & mask != 0))
}

pub(crate) fn add(txn: &mut Transaction<'_>, name: &str) -> Result<(), Error> {
    let (key, bits) = position(name);
    let mut row = row(txn, &key)?;
    bits.iter().for_each(|(index, mask)| row[*index] |= mask);
    txn.put(&key, &row)
}
