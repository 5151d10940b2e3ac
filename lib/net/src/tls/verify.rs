//! Checks the other end of a connection for rustls: its chain, etcd's additional rules, and its signature of the handshake.

use std::cell::Cell;
use std::io;
use std::sync::{Arc, Once};
use std::time::{Duration, SystemTime};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error,
    SignatureScheme,
};

use super::Allowed;
use super::reload::Reloaded;
use super::x509::{Certificate, Reason, Refusal, Revoked, Trusted, Usage, algorithms};

tokio::task_local! {
    /// Why the current handshake has failed. An error of rustls can either select an alert or carry a text, and we need both.
    static REFUSAL: Cell<Option<Refusal>>;
}

/// Runs a handshake. If we refuse the certificate of the other end, the error explains why.
pub(super) async fn explained<T>(handshake: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let explain = |error| match REFUSAL.with(Cell::take) {
        Some(refusal) => io::Error::new(io::ErrorKind::InvalidData, refusal),
        None => error,
    };
    REFUSAL.scope(Cell::new(None), async { handshake.await.map_err(explain) }).await
}

/// Which end of a connection has refused the certificate of the other one, and why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rejection {
    /// This process has refused it.
    Here(String),
    /// The other end has refused it.
    There(String),
}

impl Rejection {
    /// Examines an error of a handshake, or of the first read: with TLS 1.3, a client only learns then that it was refused. Returns `None`
    /// if no certificate is the cause.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<Self> {
        let cause = error.get_ref()?;
        if let Some(refusal) = cause.downcast_ref::<Refusal>() {
            return Some(Self::Here(refusal.to_string()));
        }
        let Error::AlertReceived(alert) = cause.downcast_ref::<Error>()? else { return None };
        let reason = match alert {
            AlertDescription::UnknownCA => "its authority is not trusted there",
            AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
            AlertDescription::CertificateRevoked => "it is revoked",
            AlertDescription::AccessDenied => "its name is not allowed there",
            AlertDescription::UnsupportedCertificate => "it is not issued for this use",
            AlertDescription::BadCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::DecodeError => "the log there has the reason",
            _ => return None,
        };
        Some(Self::There(reason.to_owned()))
    }
}

fn refused(refusal: Refusal) -> Error {
    let alert = refusal.alert();
    let _only_in_handshakes = REFUSAL.try_with(|current| current.set(Some(refusal)));
    alert.into()
}

/// The lists in [`Settings::crl_file`](super::Settings::crl_file). They are reloaded on their own, so that a revocation counts even while
/// another file is invalid.
pub(super) type RevocationLists = Option<Arc<Reloaded<Revoked>>>;

/// Checks the certificates of clients or of servers.
#[derive(Debug)]
pub(super) struct Verifier {
    /// `None` accepts every certificate.
    rules: Option<Rules>,
    subjects: Vec<DistinguishedName>,
}

#[derive(Debug)]
struct Rules {
    trusted: Trusted,
    revoked: RevocationLists,
    allowed: Allowed,
    warned_of_authority: Once,
}

impl Verifier {
    pub(super) fn new(trusted: Trusted, revoked: RevocationLists, allowed: Allowed) -> Self {
        let subjects = trusted.subjects().map(|subject| subject.to_vec().into()).collect();
        let rules = Rules { trusted, revoked, allowed, warned_of_authority: Once::new() };
        Self { rules: Some(rules), subjects }
    }

    pub(super) fn accept_all() -> Self {
        Self { rules: None, subjects: Vec::new() }
    }
}

impl Rules {
    /// Returns the certificate of the other end.
    fn check(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<Certificate, Refusal> {
        let own = Certificate::parse(own)?;
        let intermediates = intermediates.iter().map(|one| Certificate::parse(one));
        let intermediates = intermediates.collect::<Result<Vec<_>, _>>()?;
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
        self.trusted.verify(&own, &intermediates, usage, now)?;
        if let Some(lists) = self.revoked.as_deref().map(Reloaded::get)
            && let Some(revoked) =
                [&own].into_iter().chain(&intermediates).find(|one| lists.contains(one))
        {
            return Err(revoked.refuse(Reason::Revoked));
        }
        let Allowed { common_names, host_names } = &self.allowed;
        let is_allowed = (common_names.is_empty() || common_names.contains(&own.common_name()))
            && (host_names.is_empty() || host_names.iter().any(|host| own.is_valid_for(host)));
        if is_allowed { Ok(own) } else { Err(own.refuse(Reason::NotAllowed)) }
    }
}

/// Checks that the other end has the key of its certificate.
fn verify_handshake(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    is_tls13: bool,
) -> Result<HandshakeSignatureValid, Error> {
    let certificate = Certificate::parse(certificate).map_err(refused)?;
    let (key, algorithms) = (certificate.key(), algorithms());
    if is_tls13 {
        let key = key.encoded[..].into();
        return rustls::crypto::verify_tls13_signature_with_raw_key(
            message,
            &key,
            signed,
            &algorithms,
        );
    }
    // In TLS 1.2, a scheme does not determine the curve.
    let of_scheme = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    match key.has_signed(
        of_scheme.flat_map(|(_, all)| all.iter().copied()),
        message,
        signed.signature(),
    ) {
        Some(true) => Ok(HandshakeSignatureValid::assertion()),
        _ => Err(CertificateError::BadSignature.into()),
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let rules = self.rules.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        let certificate = rules.check(own, intermediates, Usage::Client, now).map_err(refused)?;
        if certificate.is_authority() {
            rules.warned_of_authority.call_once(|| {
                tracing::warn!(
                    %certificate,
                    "a client presents the certificate of an authority, so it can issue one for any user, such as \
                     root. Give it a certificate with CA:FALSE"
                );
            });
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(rules) = &self.rules {
            let certificate =
                rules.check(own, intermediates, Usage::Server, now).map_err(refused)?;
            let host = name.to_str();
            if !certificate.is_valid_for(&host) {
                return Err(refused(certificate.refuse(Reason::WrongHost(host.into_owned()))));
            }
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_handshake(message, certificate, signed, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        algorithms().supported_schemes()
    }
}
