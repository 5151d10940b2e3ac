//! Reads lists of revoked certificates (RFC 5280, §5.1).
//!
//! As in etcd, only the serial numbers count: not the issuer, the signature, the dates or the extensions. So a delta list revokes what
//! it names, and a list of version 1 works like any other.

use std::collections::BTreeSet;

use super::Certificate;
use super::der::{BIT_STRING, Elements, INTEGER, SEQUENCE, constructed};

/// The serial numbers of some lists, without leading zeros.
#[derive(Debug, Default)]
pub(crate) struct Revoked(BTreeSet<Vec<u8>>);

impl Revoked {
    /// Adds one or more lists in DER. Returns `None` if there is none, or if one is malformed.
    pub(crate) fn add(&mut self, encoded: &[u8]) -> Option<()> {
        let mut lists = Elements(encoded);
        loop {
            self.0.extend(serial_numbers(lists.enter(SEQUENCE)?)?);
            if lists.0.trim_ascii().is_empty() {
                return Some(());
            }
        }
    }

    pub(crate) fn contains(&self, certificate: &Certificate) -> bool {
        self.0.contains(without_zeros(certificate.serial_number()))
    }
}

fn serial_numbers(mut list: Elements<'_>) -> Option<Vec<Vec<u8>>> {
    let mut fields = list.enter(SEQUENCE)?;
    let _algorithm = list.element(SEQUENCE)?;
    let _signature = list.element(BIT_STRING)?;
    list.end()?;

    let _version = fields.optional(INTEGER)?;
    let _algorithm = fields.element(SEQUENCE)?;
    let _issuer = fields.element(SEQUENCE)?;
    let _this_update = fields.time()?;
    let mut after_next_update = fields;
    if after_next_update.time().is_some() {
        fields = after_next_update;
    }
    let entries = fields.optional(SEQUENCE)?.unwrap_or(Elements(&[]));
    let _extensions = fields.optional(constructed(0))?;
    fields.end()?;
    entries.all(|entries| {
        Some(without_zeros(entries.enter(SEQUENCE)?.element(INTEGER)?.content).to_vec())
    })
}

/// Some tools omit the zero that makes a number positive.
fn without_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|&&byte| byte == 0).count()..]
}
