//! The contents of a certificate that rules refer to.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};
use yasna::models::ObjectIdentifier;

/// The attribute `commonName` (X.520).
const COMMON_NAME: [u64; 4] = [2, 5, 4, 3];

/// The attribute `organizationalUnitName` (X.520).
const UNIT: [u64; 4] = [2, 5, 4, 11];

/// An organizational unit with this prefix restricts a certificate to the keyspaces that follow, separated by commas.
pub(super) const KEYSPACES_PREFIX: &str = "keyspace:";

/// A certificate that the other process has presented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate(CertificateDer<'static>);

impl Certificate {
    pub(crate) fn new(der: CertificateDer<'static>) -> Self {
        Self(der)
    }

    /// The common name of the subject, or an empty string if it has none.
    #[must_use]
    pub fn common_name(&self) -> String {
        let attributes = self.subject().into_iter();
        attributes
            .filter(|(kind, _)| is_common_name(kind))
            .map(|(_, text)| text)
            .next_back()
            .unwrap_or_default()
    }

    /// The keyspaces that the organizational units of the subject name, as in `OU=keyspace:events,leases`. Empty if the
    /// certificate is not restricted.
    #[must_use]
    pub fn keyspaces(&self) -> Vec<String> {
        let subject = self.subject();
        let units = subject.iter().filter(|(kind, _)| kind.components()[..] == UNIT);
        let lists = units.filter_map(|(_, text)| text.strip_prefix(KEYSPACES_PREFIX));
        lists.flat_map(|list| list.split(',')).map(|name| name.trim().to_owned()).collect()
    }

    /// The common name of the subject, if the subject has no other attributes.
    pub(super) fn only_common_name(&self) -> Option<String> {
        match &self.subject()[..] {
            [(kind, text)] if is_common_name(kind) => Some(text.clone()),
            _ => None,
        }
    }

    /// Whether the certificate names this host name or IP address. The common name does not count.
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        self.check_host(host).is_ok()
    }

    fn check_host(&self, host: &str) -> Result<(), Error> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| Error::InvalidCertificate(CertificateError::NotValidForName))?;
        verify_server_name(&ParsedCertificate::try_from(&self.0)?, &name)
    }

    /// The serial number, as it is encoded in the certificate.
    pub(super) fn serial_number(&self) -> Option<Vec<u8>> {
        Some(webpki::EndEntityCert::try_from(&self.0).ok()?.serial().to_vec())
    }

    /// The attributes of the subject, such as its common name and organization.
    fn subject(&self) -> Vec<(ObjectIdentifier, String)> {
        let Ok(parsed) = webpki::EndEntityCert::try_from(&self.0) else { return Vec::new() };
        let attributes = yasna::parse_der(&sequence(parsed.subject()), |reader| {
            reader.collect_sequence_of(|reader| {
                reader.collect_set_of(|reader| {
                    reader.read_sequence(|reader| {
                        let kind = reader.next().read_oid()?;
                        let value = reader.next().read_tagged_der()?;
                        Ok((kind, String::from_utf8_lossy(value.value()).into_owned()))
                    })
                })
            })
        });
        attributes.unwrap_or_default().into_iter().flatten().collect()
    }
}

fn is_common_name(kind: &ObjectIdentifier) -> bool {
    kind.components()[..] == COMMON_NAME
}

/// Encodes a sequence (DER) with this content.
fn sequence(content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let length = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    let mut encoded = vec![0x30];
    if content.len() >= 0x80 {
        encoded.push(0x80 | u8::try_from(length.len()).unwrap_or_default());
    }
    encoded.extend(if content.is_empty() { &[0] } else { length });
    encoded.extend(content);
    encoded
}
