//! Limits the cost of password hashes. A hash contains its own cost, and with the highest one a login takes days.

use bytes::Bytes;
use mvcc::View;

use super::decode;
use crate::error::Error;
use crate::kv::draft::Draft;
use crate::meta::{self, UserRow};

/// Checks a bcrypt hash, which has the form `$2a$COST$...`. Like etcd, this accepts a malformed one, which no password has.
///
/// # Errors
/// [`Error::PasswordCostTooHigh`].
pub fn check_password_cost(hash: &[u8], cost_max: u32) -> Result<(), Error> {
    let cost = hash.split(|&byte| byte == b'$').filter(|part| !part.is_empty()).nth(1);
    match cost.and_then(|cost| str::from_utf8(cost).ok()?.parse::<u32>().ok()) {
        Some(cost) if cost > cost_max => Err(Error::PasswordCostTooHigh),
        _ => Ok(()),
    }
}

/// The name of a user of an imported state whose hash has a higher cost, if there is one.
///
/// # Errors
/// If the state cannot be read.
pub fn user_with_costly_password(view: &View, cost_max: u32) -> Result<Option<Bytes>, Error> {
    for row in Draft::new(view, None).meta_rows(meta::USERS)? {
        let user: UserRow = decode(row?.1)?;
        if check_password_cost(&user.password, cost_max).is_err() {
            return Ok(Some(user.name));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_high_cost_is_refused() {
        for hash in ["$2a$15$x", "$2y$31$x", "$2b$+31$x", "$2a$0031$x", "2a$$31$x"] {
            assert!(check_password_cost(hash.as_bytes(), 14).is_err(), "{hash}");
        }
        for hash in ["$2a$14$x", "$2a$04$x", "", "$2a$x$31"] {
            assert!(check_password_cost(hash.as_bytes(), 14).is_ok(), "{hash}");
        }
    }
}
