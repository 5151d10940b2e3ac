//! Reads certificates, keys and revocation lists from files, as etcd does.

use std::path::Path;

use pem::Pem;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::x509::{Certificate, Revoked, Trusted};
use super::{Identity, TlsError, armor};

fn blocks(file: &Path) -> Result<Vec<Pem>, TlsError> {
    let text = text::file::read(file).map_err(|error| TlsError::file(file, error))?;
    armor::blocks(&text).map_err(|problem| TlsError::file(file, problem))
}

/// Reads revocation lists, in DER or PEM. A file without a list is an error, because it must not mean that nothing is revoked.
pub(super) fn revoked(file: &Path) -> Result<Revoked, TlsError> {
    let bytes = std::fs::read(file).map_err(|error| TlsError::file(file, error))?;
    let mut revoked = Revoked::default();
    if revoked.add(&bytes).is_some() {
        return Ok(revoked);
    }
    let no_list = || TlsError::file(file, "it contains no complete revocation list in DER or PEM");
    let text = text::file::read_from(&bytes[..]).map_err(|_| no_list())?;
    let mut lists = armor::blocks(&text).map_err(|problem| TlsError::file(file, problem))?;
    // The file may also contain the authority.
    lists.retain(|block| block.tag() != "CERTIFICATE");
    if lists.is_empty() {
        return Err(no_list());
    }
    for list in lists {
        revoked.add(list.contents()).ok_or_else(|| {
            TlsError::file(
                file,
                format!("its {} is no revocation list", text::printable(list.tag())),
            )
        })?;
    }
    Ok(revoked)
}

/// There must be at least one block, and all must be certificates.
fn certificates(file: &Path, blocks: &[Pem]) -> Result<Vec<Certificate>, TlsError> {
    if blocks.is_empty() {
        return Err(TlsError::file(file, "it contains no certificate in PEM format"));
    }
    let parse = |block: &Pem| {
        Certificate::parse(block.contents()).map_err(|refusal| match block.tag() {
            "CERTIFICATE" => TlsError::file(file, refusal),
            label => {
                TlsError::file(file, format!("its {label} is no plain certificate. Remove it"))
            }
        })
    };
    blocks.iter().map(parse).collect()
}

/// Reads a trust bundle, or else the authorities of the operating system.
pub(super) fn trusted(file: Option<&Path>) -> Result<Trusted, TlsError> {
    if let Some(file) = file {
        return certificates(file, &blocks(file)?).map(Trusted);
    }
    let native = rustls_native_certs::load_native_certs().certs;
    let usable: Vec<_> = native.iter().filter_map(|one| Certificate::parse(one).ok()).collect();
    if usable.is_empty() { Err(TlsError::NoAuthorities) } else { Ok(Trusted(usable)) }
}

/// An ECDSA key need not contain its public key (RFC 5915, §3), but ring requires it. Encoding the key again adds it.
fn with_public_key(key: PrivateKeyDer<'static>) -> PrivateKeyDer<'static> {
    use p256::pkcs8::EncodePrivateKey as _;
    let encoded = key.secret_der();
    let complete = match (p256::SecretKey::from_der(encoded), p384::SecretKey::from_der(encoded)) {
        (Ok(secret), _) => secret.to_pkcs8_der(),
        (_, Ok(secret)) => secret.to_pkcs8_der(),
        _ => return key,
    };
    complete.map_or(key, |complete| PrivateKeyDer::Pkcs8(complete.as_bytes().to_vec().into()))
}

impl Identity {
    /// Returns what rustls presents, and the certificates in it.
    pub(super) fn read(
        &self,
        provider: &CryptoProvider,
    ) -> Result<(SingleCertAndKey, Vec<Certificate>), TlsError> {
        let mut blocks = blocks(&self.cert_file)?;
        // The file may also contain the key.
        blocks.retain(|block| block.tag() == "CERTIFICATE");
        let chain = certificates(&self.cert_file, &blocks)?;
        let key = provider.key_provider.load_private_key(with_public_key(self.key()?)).map_err(|_| {
            let reason = format!(
                "the key of the certificate {} is weak or unsupported. Use ECDSA (P-256 or P-384), Ed25519, or \
                 RSA of 2048 to 4096 bits",
                chain[0]
            );
            TlsError::file(&self.key_file, reason)
        })?;
        if key.public_key().is_some_and(|public| *public != *chain[0].key().encoded) {
            let (certificate, file) = (&chain[0], self.cert_file.display());
            let reason = format!(
                "the key does not belong to the certificate {certificate}, the first one in {file}"
            );
            return Err(TlsError::file(&self.key_file, reason));
        }
        let encoded = chain.iter().map(|one| CertificateDer::from(one.encoded().to_vec()));
        Ok((CertifiedKey::new(encoded.collect(), key).into(), chain))
    }

    /// The content of a key determines its format, not its label.
    fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let wrong = |reason| TlsError::file(&self.key_file, reason);
        let block =
            blocks(&self.key_file)?.into_iter().find(|block| block.tag().ends_with("PRIVATE KEY"));
        let block = block.ok_or_else(|| wrong("it contains no private key in PEM format"))?;
        PrivateKeyDer::try_from(block.into_contents()).map_err(|_| {
            wrong("the key is encrypted, or not in PKCS #8, PKCS #1 or SEC1. Convert it with `openssl pkey`")
        })
    }
}
