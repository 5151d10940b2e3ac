//! Why a certificate is refused, and what the operator can do about it.

use std::time::SystemTime;

use rustls::CertificateError;

use super::chain::{CANDIDATES_MAX, COMPARISONS_MAX};
use super::date;

/// A sentence for the log that names the certificate, the reason and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the certificate {certificate} {reason}")]
pub(crate) struct Refusal {
    pub(super) certificate: String,
    pub(super) reason: Reason,
}

#[derive(Clone, Debug, thiserror::Error)]
pub(in crate::tls) enum Reason {
    #[error(
        "has an invalid or unsupported {0}. Look at it with `openssl x509 -text`, and issue it again"
    )]
    Malformed(&'static str),
    #[error("has expired at {}. Renew it", date(*.0))]
    Expired(SystemTime),
    #[error("is not valid before {}. Check the clocks of this machine and of the issuer", date(*.0))]
    NotYetValid(SystemTime),
    #[error(
        "was issued by {0}, which leads to no trusted authority. Add the authority to the trust bundle \
         (--trusted-ca-file, --peer-trusted-ca-file or --cacert), and intermediate ones to the file of the certificate"
    )]
    UnknownIssuer(String),
    #[error(
        "was not signed by the authority {0}, but maybe by another one with this name. Add that one to the trust \
         file (--trusted-ca-file, --peer-trusted-ca-file or --cacert), or issue the certificate again"
    )]
    WrongSignature(String),
    #[error(
        "has more than {CANDIDATES_MAX} possible issuers. Remove the certificates that its chain does not need"
    )]
    TooManyCandidates,
    #[error(
        "has a weak or unsupported signature, such as one with SHA-1. Issue it again with SHA-256"
    )]
    UnsupportedSignature,
    #[error(
        "has a weak or unsupported key. Issue it again with ECDSA (P-256 or P-384), Ed25519, or RSA of 2048 to 8192 bits"
    )]
    UnsupportedKey,
    #[error(
        "has the critical extension {0}, which Quorate does not understand. Issue it again without it"
    )]
    UnknownCritical(String),
    #[error("lacks {0} in its extendedKeyUsage. Issue it again with this usage")]
    WrongUsage(&'static str),
    #[error(
        "is no authority, because it lacks CA:TRUE. Use a certificate that an authority has issued"
    )]
    NoAuthority,
    #[error("lacks keyCertSign in its keyUsage. Issue the authority again with this usage")]
    MustNotSign,
    #[error("allows only {0} authorities below itself (pathlen). Use a shorter chain")]
    PathTooLong(usize),
    #[error(
        "does not allow the name {0} (nameConstraints). Issue the certificate without this name"
    )]
    ForbiddenName(String),
    #[error(
        "needs more than {COMPARISONS_MAX} comparisons for its nameConstraints. Use fewer names"
    )]
    TooManyComparisons,
    #[error(
        "has nameConstraints for directory names, which Quorate cannot enforce. Use an authority without them"
    )]
    RestrictsSubjects,
    #[error(
        "has requireExplicitPolicy, or maps anyPolicy, which Quorate cannot enforce. Issue it again without these"
    )]
    DemandsPolicy,
    #[error(
        "is restricted to some keyspaces. Restrict the certificate to these, too (OU=keyspace:NAME)"
    )]
    OtherKeyspaces,
    #[error("is revoked. Issue a new one")]
    Revoked,
    #[error(
        "has none of the allowed names. Use another one, or change --peer-cert-allowed-cn, \
         --peer-cert-allowed-hostname or --client-cert-allowed-hostname"
    )]
    NotAllowed,
    #[error(
        "is not valid for the host {0}. Add the host to its subjectAltName, or use one of those in the URL"
    )]
    WrongHost(String),
}

impl Refusal {
    /// The error from which rustls selects the alert for the other end.
    pub(in crate::tls) fn alert(&self) -> CertificateError {
        match self.reason {
            Reason::Expired(_) => CertificateError::Expired,
            Reason::NotYetValid(_) => CertificateError::NotValidYet,
            Reason::UnknownIssuer(_) | Reason::WrongSignature(_) => CertificateError::UnknownIssuer,
            Reason::WrongUsage(_) => CertificateError::InvalidPurpose,
            Reason::Revoked => CertificateError::Revoked,
            Reason::NotAllowed => CertificateError::ApplicationVerificationFailure,
            // The alert `bad_certificate`.
            _ => CertificateError::BadEncoding,
        }
    }
}
