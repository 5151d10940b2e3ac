//! Checks of the certificate at the other end of a connection.
//!
//! rustls checks the chain up to a trusted authority, and the name of a server. [`OtherEnd`] adds etcd's rules.

use std::path::Path;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use webpki::{CertRevocationList, OwnedCertRevocationList};

use super::{Allowed, Certificate, TlsError};

/// The rules for certificates, in addition to the check of their authority.
#[derive(Debug, Default)]
pub(super) struct OtherEnd {
    /// The lists of revoked certificates.
    revoked: Vec<CertRevocationList<'static>>,
    allowed: Allowed,
}

impl OtherEnd {
    pub(super) fn new(crl_file: Option<&Path>, allowed: Allowed) -> Result<Self, TlsError> {
        let revoked = crl_file.map(read_lists).transpose()?.unwrap_or_default();
        Ok(Self { revoked, allowed })
    }

    fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let of = |der: &CertificateDer<'_>| Certificate::new(der.clone().into_owned());
        let certificate = of(end_entity);
        if !self.revoked.is_empty() {
            let chain = std::iter::once(certificate.clone()).chain(intermediates.iter().map(of));
            for certificate in chain {
                let serial = certificate.serial_number().ok_or(CertificateError::BadEncoding)?;
                // Like etcd, ignore who has issued the list.
                let is_revoked = |list: &CertRevocationList<'_>| {
                    list.find_serial(&serial).is_ok_and(|found| found.is_some())
                };
                if self.revoked.iter().any(is_revoked) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        let Allowed { common_names, host_names } = &self.allowed;
        let is_allowed = (common_names.is_empty()
            || common_names.contains(&certificate.common_name()))
            && (host_names.is_empty()
                || host_names.iter().any(|host| certificate.is_valid_for(host)));
        if is_allowed {
            Ok(())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }
}

/// Reads revocation lists, in DER or PEM.
fn read_lists(file: &Path) -> Result<Vec<CertRevocationList<'static>>, TlsError> {
    let bytes = std::fs::read(file).map_err(|error| TlsError::file(file, error))?;
    let lists = match bytes.starts_with(b"-----") {
        true => CertificateRevocationListDer::pem_slice_iter(&bytes)
            .map(|list| list.map(|list| list.to_vec()))
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| TlsError::file(file, error))?,
        false => vec![bytes],
    };
    let parse = |list: &Vec<u8>| {
        let list = OwnedCertRevocationList::from_der(list);
        list.map(CertRevocationList::Owned).map_err(|error| {
            let advice = "OpenSSL writes one if its configuration contains `crlnumber`";
            TlsError::file(file, format!("not a revocation list of version 2 ({error}). {advice}"))
        })
    };
    lists.iter().map(parse).collect()
}

/// Checks the certificates of clients.
#[derive(Debug)]
pub(super) struct ClientCheck {
    pub(super) inner: Arc<dyn ClientCertVerifier>,
    pub(super) rules: OtherEnd,
}

impl ClientCertVerifier for ClientCheck {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(end_entity, intermediates, now)?;
        self.rules.check(end_entity, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Checks the certificates of servers.
#[derive(Debug)]
pub(super) struct ServerCheck {
    /// `None` accepts every certificate.
    inner: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
    rules: OtherEnd,
}

impl ServerCheck {
    pub(super) fn new(
        authorities: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
        rules: OtherEnd,
    ) -> Result<Self, TlsError> {
        let builder =
            WebPkiServerVerifier::builder_with_provider(authorities, Arc::clone(&provider));
        let inner = builder.build().map_err(|error| TlsError::Authorities(error.to_string()))?;
        Ok(Self { inner: Some(inner), provider, rules })
    }

    pub(super) fn accept_all(provider: Arc<CryptoProvider>) -> Self {
        Self { inner: None, provider, rules: OtherEnd::default() }
    }
}

impl ServerCertVerifier for ServerCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(inner) = &self.inner {
            inner.verify_server_cert(end_entity, intermediates, name, ocsp, now)?;
        }
        self.rules.check(end_entity, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
