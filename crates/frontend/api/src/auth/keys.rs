//! The keys for JSON Web Tokens, in the file formats that etcd accepts.
//!
//! | method | private key | public key |
//! |---|---|---|
//! | `HS256`, `HS384`, `HS512` | any bytes | - |
//! | `RS256` to `RS512`, `PS256` to `PS512` | PKCS #1 or PKCS #8; 2048 to 4096 bits | PKIX, PKCS #1 or a certificate |
//! | `ES256` to `ES512` | SEC 1 or PKCS #8 | PKIX or a certificate |
//! | `EdDSA` | PKCS #8 | PKIX or a certificate |
//!
//! `jsonwebtoken` needs one of these formats for each method, and cannot derive a public key. This module converts them.

use std::fmt;

use jsonwebtoken::{Algorithm, AlgorithmFamily as Family, DecodingKey, EncodingKey};
use p521::ecdsa::{SigningKey, VerifyingKey};
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use rustls_pki_types::pem::{PemObject as _, SectionKind};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use yasna::models::ObjectIdentifier;

use super::{es512, tokens};

/// `id-ecPublicKey`, and the curves P-256 and P-384 (RFC 5480 §2.1.1).
const EC_KEY: &[u64] = &[1, 2, 840, 10045, 2, 1];
const P_256: &[u64] = &[1, 2, 840, 10045, 3, 1, 7];
const P_384: &[u64] = &[1, 3, 132, 0, 34];

/// A signature method with its keys.
pub struct Jwt(pub(super) Keys);

/// Without a private key, the node only verifies the tokens of others.
pub(super) enum Keys {
    /// For a method that `jsonwebtoken` implements.
    Common {
        method: Algorithm,
        private: Option<EncodingKey>,
        public: DecodingKey,
    },
    Es512 {
        private: Option<Box<SigningKey>>,
        public: Box<VerifyingKey>,
    },
}

/// Why the keys for JSON Web Tokens cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// The method is unknown.
    #[error(
        "sign-method={0} is not supported: use RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, \
         ES512, EdDSA, HS256, HS384 or HS512"
    )]
    Method(String),
    /// There is no key.
    #[error("a key is missing: add priv-key=FILE")]
    NoKey,
    /// The private key is malformed, encrypted, or for another method.
    #[error("priv-key is not an unencrypted private key for this sign-method in PEM format: {0}")]
    Private(String),
    /// The public key is malformed, or for another method.
    #[error("pub-key is not a public key for this sign-method in PEM format")]
    Public,
    /// The keys do not belong together.
    #[error("pub-key does not belong to priv-key")]
    Mismatch,
}

impl JwtError {
    /// Three libraries parse private keys, each with its own type of error.
    fn private(error: impl fmt::Display) -> Self {
        Self::Private(error.to_string())
    }
}

impl Jwt {
    /// Reads the contents of the key files. With only a public key, a node accepts tokens but issues none.
    ///
    /// # Errors
    /// See [`JwtError`].
    pub fn new(
        method: &str,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Self, JwtError> {
        let jwt = Self(if method == es512::METHOD {
            Keys::es512(private, public)?
        } else {
            let method = method.parse().map_err(|_| JwtError::Method(method.to_owned()))?;
            Keys::common(method, private, public)?
        });
        match tokens::sign(&jwt, tokens::Audience::DEFAULT, tokens::Subject::NOBODY, 1, None) {
            Ok(token) if tokens::verify(&jwt, &token).is_none() => Err(JwtError::Mismatch),
            _ => Ok(jwt),
        }
    }

    /// `HS256` with this secret, unless it is empty.
    pub(super) fn of_secret(secret: &[u8]) -> Option<Self> {
        Keys::of_secret(Algorithm::HS256, secret).map(Self)
    }
}

impl Keys {
    fn of_secret(method: Algorithm, secret: &[u8]) -> Option<Self> {
        let private = Some(EncodingKey::from_secret(secret).ok()?);
        Some(Self::Common { method, private, public: DecodingKey::from_secret(secret).ok()? })
    }

    fn common(
        method: Algorithm,
        private: Option<&[u8]>,
        public: Option<&[u8]>,
    ) -> Result<Self, JwtError> {
        if method.family() == Family::Hmac {
            return private
                .and_then(|secret| Self::of_secret(method, secret))
                .ok_or(JwtError::NoKey);
        }
        let pair = private.map(|pem| key_pair(method, pem)).transpose()?;
        let (private, derived) = pair.unzip();
        let read = |pem| public_key(pem).filter(|key| fits(method, key)).ok_or(JwtError::Public);
        let public = public.map(read).transpose()?.or(derived).ok_or(JwtError::NoKey)?;
        let public = match method.family() {
            Family::Ec => DecodingKey::from_ec_der(&public),
            Family::Ed => DecodingKey::from_ed_der(&public),
            Family::Rsa | Family::Hmac => DecodingKey::from_rsa_der(&public),
        };
        Ok(Self::Common { method, private, public })
    }

    fn es512(private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, JwtError> {
        let read_private = |pem| {
            let key = PrivateKeyDer::from_pem_slice(pem).map_err(JwtError::private)?;
            let key = p521::SecretKey::from_der(key.secret_der());
            key.map(|key| Box::new(SigningKey::from(key))).map_err(JwtError::private)
        };
        let read_public = |pem| VerifyingKey::from_sec1_bytes(&public_key(pem)?).ok();
        let private = private.map(read_private).transpose()?;
        let given = public.map(|pem| read_public(pem).ok_or(JwtError::Public)).transpose()?;
        let derived = private.as_ref().map(|key| *key.verifying_key());
        Ok(Self::Es512 { private, public: Box::new(given.or(derived).ok_or(JwtError::NoKey)?) })
    }
}

impl fmt::Debug for Jwt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let method: &dyn fmt::Debug = match &self.0 {
            Keys::Common { method, .. } => method,
            Keys::Es512 { .. } => &es512::METHOD,
        };
        f.debug_struct("Jwt").field("method", method).finish_non_exhaustive()
    }
}

/// Returns the private key, and its public key without a description of the algorithm.
fn key_pair(method: Algorithm, pem: &[u8]) -> Result<(EncodingKey, Vec<u8>), JwtError> {
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(JwtError::private)?;
    let der = key.secret_der();
    match method.family() {
        Family::Ec => {
            let (curve, algorithm) = match method {
                Algorithm::ES256 => (P_256, &signature::ECDSA_P256_SHA256_FIXED_SIGNING),
                _ => (P_384, &signature::ECDSA_P384_SHA384_FIXED_SIGNING),
            };
            let is_sec1 = matches!(key, PrivateKeyDer::Sec1(_));
            let der = if is_sec1 { into_pkcs8(curve, der) } else { der.to_vec() };
            let pair = EcdsaKeyPair::from_pkcs8(algorithm, &der, &SystemRandom::new());
            Ok((
                EncodingKey::from_ec_der(&der),
                pair.map_err(JwtError::private)?.public_key().as_ref().into(),
            ))
        }
        Family::Ed => {
            let pair =
                Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map_err(JwtError::private)?;
            Ok((EncodingKey::from_ed_der(der), pair.public_key().as_ref().into()))
        }
        Family::Rsa | Family::Hmac => {
            let der = out_of_pkcs8(der).unwrap_or_else(|| der.to_vec());
            let pair = RsaKeyPair::from_der(&der).map_err(JwtError::private)?;
            Ok((EncodingKey::from_rsa_der(&der), pair.public_key().as_ref().into()))
        }
    }
}

/// Wraps an elliptic-curve key into a `PrivateKeyInfo` (RFC 5208 §5).
fn into_pkcs8(curve: &[u64], key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|info| {
            info.next().write_u8(0);
            info.next().write_sequence(|algorithm| {
                algorithm.next().write_oid(&ObjectIdentifier::from_slice(EC_KEY));
                algorithm.next().write_oid(&ObjectIdentifier::from_slice(curve));
            });
            info.next().write_bytes(key);
        });
    })
}

/// The key inside a `PrivateKeyInfo`; `None` for other formats.
fn out_of_pkcs8(der: &[u8]) -> Option<Vec<u8>> {
    let key = yasna::parse_der(der, |reader| {
        reader.read_sequence(|info| {
            info.next().read_u8()?;
            info.next().read_der()?;
            info.next().read_bytes()
        })
    });
    key.ok()
}

/// The public key in a file, without a description of the algorithm.
fn public_key(pem: &[u8]) -> Option<Vec<u8>> {
    // The parser only knows the more common label. Both formats are accepted below.
    let pem = String::from_utf8_lossy(pem).replace("RSA PUBLIC KEY", "PUBLIC KEY");
    let der = match <(SectionKind, Vec<u8>)>::from_pem_slice(pem.as_bytes()).ok()? {
        (SectionKind::PublicKey, der) => der,
        (SectionKind::Certificate, der) => {
            let der = CertificateDer::from(der);
            webpki::EndEntityCert::try_from(&der).ok()?.subject_public_key_info().to_vec()
        }
        _ => return None,
    };
    // A `SubjectPublicKeyInfo` (RFC 5280 §4.1), or else PKCS #1.
    let inner = yasna::parse_der(&der, |reader| {
        reader.read_sequence(|info| {
            info.next().read_der()?;
            info.next().read_bitvec_bytes()
        })
    });
    Some(inner.map_or(der, |(key, _bits)| key))
}

/// Whether a public key has the length that this method needs.
fn fits(method: Algorithm, key: &[u8]) -> bool {
    match method {
        Algorithm::ES256 => key.len() == 65,
        Algorithm::ES384 => key.len() == 97,
        Algorithm::EdDSA => key.len() == 32,
        _ => key.len() > 2048 / 8,
    }
}
