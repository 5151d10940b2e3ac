//! Creates certificates.

use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SerialNumber,
};

use super::Certificate;

/// Servers need a new list after this time. Quorate itself also accepts older ones, like etcd.
const CRL_VALID_FOR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Creating a certificate failed.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// A name or a key is invalid.
    #[error("cannot create a certificate: {0}")]
    Invalid(#[from] rcgen::Error),
    /// The certificate of the authority is not one that [`Authority::create`] has created.
    #[error("this is not the certificate of an authority that Quorate has created")]
    OtherAuthority,
}

/// What a certificate may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Members use the same certificate as servers and as clients of each other.
    Member,
    /// Only clients.
    Client,
}

/// A certificate and its private key, in PEM.
#[derive(Clone, PartialEq, Eq)]
pub struct Issued {
    /// The certificate.
    pub certificate: String,
    /// The private key (PKCS #8).
    pub key: String,
}

/// A certificate authority.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    not_after: SystemTime,
    /// Whether its certificate has the key identifier that we compute. Another program may have chosen a different one.
    has_our_key_id: bool,
}

impl Authority {
    /// Creates an authority with a new key.
    ///
    /// # Errors
    /// If the name contains invalid characters.
    pub fn create(name: &str, valid_for: Duration) -> Result<(Self, Issued), IssueError> {
        let params = authority(name, valid_for)?;
        let key = new_key()?;
        let certificate = params.self_signed(&key)?;
        let issued = Issued { certificate: certificate.pem(), key: key.serialize_pem() };
        let not_after = params.not_after.into();
        Ok((Self { issuer: Issuer::new(params, key), not_after, has_our_key_id: true }, issued))
    }

    /// Reads an authority that [`Authority::create`] has created.
    ///
    /// # Errors
    /// If the key is invalid, or if the authority was created by another program.
    pub fn read(files: &Issued) -> Result<Self, IssueError> {
        let key = KeyPair::from_pem(&files.key)?;
        let certificate = parse(&files.certificate).ok_or(IssueError::OtherAuthority)?;
        let name = certificate.only_common_name().ok_or(IssueError::OtherAuthority)?;
        let params = authority(name, Duration::ZERO)?;
        let id = params.key_identifier(&key);
        Ok(Self {
            issuer: Issuer::new(params, key),
            not_after: certificate.not_after(),
            has_our_key_id: certificate.encoded().windows(id.len()).any(|bytes| bytes == id),
        })
    }

    /// The last moment at which the authority is valid, and with it the certificates that it has issued.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// Issues a certificate for these host names and IP addresses.
    ///
    /// # Errors
    /// If a name contains invalid characters.
    pub fn issue(
        &self,
        common_name: &str,
        hosts: &[String],
        purpose: Purpose,
        valid_for: Duration,
    ) -> Result<Issued, IssueError> {
        let mut params = params(common_name, hosts, valid_for)?;
        params.extended_key_usages = match purpose {
            Purpose::Member => {
                vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
            }
            Purpose::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        };
        self.sign(params)
    }

    /// Issues the certificate of a client that may only use these keyspaces. Without any, it is unscoped. The
    /// common name may be empty.
    ///
    /// # Errors
    /// If a name contains invalid characters.
    pub fn issue_for_keyspaces(
        &self,
        common_name: &str,
        keyspaces: &[String],
        valid_for: Duration,
    ) -> Result<Issued, IssueError> {
        let mut params = params(common_name, &[], valid_for)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if common_name.is_empty() {
            params.distinguished_name.remove(DnType::CommonName);
            params.distinguished_name.push(DnType::OrganizationName, "client without a user");
        }
        if !keyspaces.is_empty() {
            let unit = format!("{}{}", super::x509::KEYSPACES_PREFIX, keyspaces.join(","));
            params.distinguished_name.push(rcgen::DnType::OrganizationalUnitName, unit);
        }
        self.sign(params)
    }

    fn sign(&self, mut params: CertificateParams) -> Result<Issued, IssueError> {
        // RFC 5280, 4.2.1.1, requires this identifier, and Python's clients check that. But OpenSSL refuses a wrong one.
        params.use_authority_key_identifier_extension = self.has_our_key_id;
        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Creates a list of revoked certificates (CRL) in DER, the format that etcd expects. It is valid until the next list replaces it.
    ///
    /// # Errors
    /// If a certificate is no valid PEM.
    pub fn revoke(&self, certificates: &[String]) -> Result<Vec<u8>, IssueError> {
        let revoked = certificates.iter().map(|pem| {
            let certificate = parse(pem).ok_or(rcgen::Error::CouldNotParseCertificate)?;
            Ok(RevokedCertParams {
                serial_number: SerialNumber::from(certificate.serial_number().to_vec()),
                revocation_time: SystemTime::now().into(),
                reason_code: None,
                invalidity_date: None,
            })
        });
        let params = CertificateRevocationListParams {
            this_update: SystemTime::now().into(),
            next_update: (SystemTime::now() + CRL_VALID_FOR).into(),
            crl_number: SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect::<Result<_, IssueError>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(params.signed_by(&self.issuer)?.der().to_vec())
    }
}

/// Creates a certificate that is its own authority, for `--auto-tls`.
///
/// # Errors
/// If a host name contains invalid characters.
pub fn self_signed(hosts: &[String], valid_for: Duration) -> Result<Issued, IssueError> {
    let mut params = params("quorate", hosts, valid_for)?;
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = new_key()?;
    Ok(Issued { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

/// P-256 is secure enough, and a handshake with it takes a fifth of the time of one with P-384.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn parse(pem: &str) -> Option<Certificate> {
    Certificate::parse(pem::parse(pem).ok()?.contents()).ok()
}

fn authority(name: &str, valid_for: Duration) -> Result<CertificateParams, IssueError> {
    let mut params = params(name, &[], valid_for)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(
    common_name: &str,
    hosts: &[String],
    valid_for: Duration,
) -> Result<CertificateParams, IssueError> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, common_name);
    // Clocks differ, so the certificate is valid since five minutes ago.
    let begin = SystemTime::now() - Duration::from_secs(5 * 60);
    params.not_before = begin.into();
    params.not_after = (begin + valid_for).into();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    Ok(params)
}
