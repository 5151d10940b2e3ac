//! Certificates (X.509, RFC 5280), with the rules of Go's `crypto/x509`, which etcd uses.
//!
//! - This module reads a [`Certificate`], with the help of `der` and `extensions`.
//! - `chain` decides whether a certificate leads to a trusted one, and `refusal` explains why it does not.
//! - `crl` reads the lists of revoked certificates.
//! - `names` compares host names, and checks the name constraints of authorities.
//! - `signature` selects the algorithm for a signature. Libraries do the cryptography.
//!
//! INVARIANT: We accept no chain that etcd refuses. Where Go's rules are complex and rarely used, we refuse.
//! `testing/e2e/src/chains` compares both. `docs/design/security.md#certificates` explains why we do not use the verifier of rustls.

mod chain;
mod crl;
mod der;
mod extensions;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod names;
mod refusal;
mod signature;

use std::fmt;
use std::time::SystemTime;

use self::der::{Elements, INTEGER, SEQUENCE, SET, constructed, primitive};
use extensions::Extensions;

pub use self::der::date;
pub(super) use chain::{Trusted, Usage};
pub(super) use crl::Revoked;
pub(super) use refusal::{Reason, Refusal};
pub(super) use signature::{PublicKey, algorithms};

/// The attributes `commonName` and `organizationalUnitName` (X.520).
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const UNIT: &[u8] = &[0x55, 4, 11];

/// An organizational unit with this prefix restricts a certificate to the keyspaces that follow, separated by commas.
pub(super) const KEYSPACES_PREFIX: &str = "keyspace:";

/// An unauthenticated peer chooses the names in the log, so each has at most this many characters there.
const SHOWN_CHARS_MAX: usize = 100;

/// A certificate. It is well-formed, but not necessarily valid.
#[derive(Clone)]
pub struct Certificate {
    encoded: Vec<u8>,
    /// The part that the issuer has signed, the identifier of the algorithm, and the signature.
    signed: Vec<u8>,
    algorithm: Vec<u8>,
    signature: Vec<u8>,
    serial: Vec<u8>,
    issuer: Name,
    subject: Name,
    not_before: SystemTime,
    not_after: SystemTime,
    key: PublicKey,
    /// `None` before version 3.
    extensions: Option<Extensions>,
}

/// The name of a subject or an issuer. Two names are equal only if their encodings are.
#[derive(Clone, PartialEq, Eq)]
struct Name {
    encoded: Vec<u8>,
    /// The type and the value of each attribute.
    attributes: Vec<(Vec<u8>, String)>,
}

impl Certificate {
    /// Reads a certificate in DER.
    pub(crate) fn parse(encoded: &[u8]) -> Result<Self, Refusal> {
        let mut progress = Progress { part: "structure", subject: None };
        Self::read(encoded, &mut progress).ok_or_else(|| Refusal {
            certificate: progress.subject.unwrap_or_else(|| "with an unknown name".to_owned()),
            reason: Reason::Malformed(progress.part),
        })
    }

    fn read(encoded: &[u8], progress: &mut Progress) -> Option<Self> {
        let mut outer = Elements(encoded).last(SEQUENCE)?;
        let (signed, algorithm) = (outer.element(SEQUENCE)?, outer.element(SEQUENCE)?.content);
        let signature = outer.bytes()?.to_vec();
        outer.end()?;
        let mut fields = Elements(signed.content);
        let version = match fields.optional(constructed(0))? {
            Some(Elements([INTEGER, 1, version @ 0..=2])) => version + 1,
            Some(_) => return None,
            None => 1,
        };
        let mut serial = Elements(fields.element(INTEGER)?.encoded);
        let signed_algorithm = fields.element(SEQUENCE)?.content;
        progress.part = "issuer";
        let issuer = Name::read(&mut fields)?;
        let mut validity = fields.enter(SEQUENCE)?;
        progress.part = "subject";
        let subject = Name::read(&mut fields)?;
        progress.subject = Some(subject.to_string());
        progress.part = "serial number";
        let serial = serial.unsigned(INTEGER)?.to_vec();
        progress.part = "signature algorithm";
        signature::algorithm_id(algorithm).filter(|_| signed_algorithm == algorithm)?;
        progress.part = "validity";
        let (not_before, not_after) = (validity.time()?, validity.time()?);
        validity.end()?;
        progress.part = "public key";
        let key = PublicKey::read(&mut fields)?;
        progress.part = "list of extensions";
        if version > 1 {
            // The unique identifiers of the issuer and of the subject.
            fields.optional(primitive(1))?;
            fields.optional(primitive(2))?;
        }
        let extensions = match (version, fields.optional(constructed(3))?) {
            (3, Some(list)) => Some(Extensions::read(list.last(SEQUENCE)?, &mut progress.part)?),
            (3, None) => Some(Extensions::default()),
            (_, Some(_)) => return None,
            (_, None) => None,
        };
        fields.end()?;
        Some(Self {
            encoded: encoded.to_vec(),
            signed: signed.encoded.to_vec(),
            algorithm: algorithm.to_vec(),
            signature,
            serial,
            issuer,
            subject,
            not_before,
            not_after,
            key,
            extensions,
        })
    }

    /// The common name of the subject, or an empty string if it has none.
    #[must_use]
    pub fn common_name(&self) -> String {
        self.subject.values(COMMON_NAME).last().unwrap_or_default().to_owned()
    }

    /// The name of the issuer, such as `CN=Example CA/O=Example`. It is shortened and escaped, as in the log.
    #[must_use]
    pub fn issuer(&self) -> String {
        let quoted = self.issuer.to_string();
        quoted[1..quoted.len() - 1].to_owned()
    }

    /// The keyspaces that the organizational units of the subject name, as in `OU=keyspace:events,leases`. Empty if the
    /// certificate is not restricted.
    #[must_use]
    pub fn keyspaces(&self) -> Vec<String> {
        // A likely slip must not leave the certificate valid everywhere.
        let is_prefix = |label: &str| {
            ["keyspace", "keyspaces"].iter().any(|one| label.trim().eq_ignore_ascii_case(one))
        };
        let units = self.subject.values(UNIT).filter_map(|unit| unit.split_once([':', '=']));
        let lists = units.filter(|(label, _)| is_prefix(label));
        lists.flat_map(|(_, list)| list.split(',')).map(|name| name.trim().to_owned()).collect()
    }

    /// Whether the certificate names this host name or IP address. The common name does not count.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.names().iter().any(|name| name.matches_host(host))
    }

    /// The first moment at which the certificate is valid.
    #[must_use]
    pub fn not_before(&self) -> SystemTime {
        self.not_before
    }

    /// The last moment at which the certificate is valid.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// The common name of the subject, if the subject has no other attributes.
    pub(super) fn only_common_name(&self) -> Option<&str> {
        self.subject.values(COMMON_NAME).next().filter(|_| self.subject.attributes.len() == 1)
    }

    /// The serial number, as it is encoded in the certificate.
    pub(super) fn serial_number(&self) -> &[u8] {
        &self.serial
    }

    pub(super) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    pub(super) fn key(&self) -> &PublicKey {
        &self.key
    }

    /// Whether it has `CA:TRUE`.
    pub(super) fn is_authority(&self) -> bool {
        self.extensions.as_ref().is_some_and(|extensions| extensions.is_authority)
    }

    pub(super) fn refuse(&self, reason: Reason) -> Refusal {
        Refusal { certificate: self.to_string(), reason }
    }

    fn names(&self) -> &[names::AltName] {
        self.extensions.as_ref().map_or(&[], |extensions| &extensions.names)
    }
}

/// What an error can say about a malformed certificate.
struct Progress {
    part: &'static str,
    subject: Option<String>,
}

impl Name {
    fn read(fields: &mut Elements<'_>) -> Option<Self> {
        let name = fields.element(SEQUENCE)?;
        let sets = Elements(name.content).all(|sets| {
            sets.enter(SET)?.all(|set| {
                let mut attribute = set.enter(SEQUENCE)?;
                let read = (attribute.oid()?.to_vec(), attribute.text()?);
                attribute.end().map(|()| read)
            })
        })?;
        Some(Self { encoded: name.encoded.to_vec(), attributes: sets.concat() })
    }

    fn values(&self, kind: &[u8]) -> impl Iterator<Item = &str> {
        self.attributes.iter().filter(move |(one, _)| one == kind).map(|(_, text)| &text[..])
    }
}

/// Quotes a text from a certificate for the log.
fn shown(text: impl Iterator<Item = char>) -> String {
    format!("'{}'", text.take(SHOWN_CHARS_MAX).flat_map(char::escape_debug).collect::<String>())
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attributes = self.attributes.iter().flat_map(|(kind, text)| {
            let label = match &kind[..] {
                COMMON_NAME => "/CN=",
                UNIT => "/OU=",
                [0x55, 4, 10] => "/O=",
                _ => "/",
            };
            label.chars().chain(text.chars())
        });
        f.write_str(&shown(attributes.skip(1)))
    }
}

/// Shows the subject and the serial number.
impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (serial ", self.subject)?;
        let serial = self.serial.strip_prefix(&[0]).filter(|rest| !rest.is_empty());
        let mut bytes = serial.unwrap_or(&self.serial).iter().take(20);
        bytes.try_for_each(|byte| write!(f, "{byte:02X}"))?;
        f.write_str(")")
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
