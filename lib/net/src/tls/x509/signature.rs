//! Public keys, and the algorithms that verify their signatures.
//!
//! ring implements most of them. It lacks the curve P-521 and ECDSA with SHA-512, so RustCrypto provides these.

use std::sync::LazyLock;

use p521::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::digest;
use rustls::SignatureScheme;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::alg_id::{self, AlgorithmIdentifier};
use rustls::pki_types::{InvalidSignature, SignatureVerificationAlgorithm};

use super::der::{Elements, INTEGER, SEQUENCE};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;

/// A key of any algorithm.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::tls) struct PublicKey {
    /// The whole `SubjectPublicKeyInfo`.
    pub(in crate::tls) encoded: Vec<u8>,
    algorithm: Vec<u8>,
    bytes: Vec<u8>,
    /// See [`PublicKey::is_supported`].
    is_supported: bool,
}

/// Checks the content of an `AlgorithmIdentifier`, and returns its object identifier.
pub(super) fn algorithm_id(content: &[u8]) -> Option<&[u8]> {
    let mut fields = Elements(content);
    fields.oid().filter(|_| fields.all(Elements::any).is_some())
}

impl PublicKey {
    pub(super) fn read(fields: &mut Elements<'_>) -> Option<Self> {
        let info = fields.element(SEQUENCE)?;
        let mut fields = Elements(info.content);
        let (algorithm, bytes) = (fields.element(SEQUENCE)?.content, fields.bytes()?);
        fields.end()?;
        let is = |known: AlgorithmIdentifier| *known == *algorithm;
        let is_supported = if is(alg_id::RSA_ENCRYPTION) {
            let mut numbers = Elements(bytes).last(SEQUENCE)?;
            let modulus = numbers.unsigned(INTEGER).filter(|modulus| *modulus != [0])?;
            numbers.number(INTEGER).filter(|exponent| *exponent > 0)?;
            // 2048 to 8192 bits, after a byte for the sign.
            (257..=1025).contains(&modulus.len())
        } else if is(alg_id::ED25519) {
            (bytes.len() == 32).then_some(true)?
        } else if let Some(curve) = Curve::ALL.into_iter().find(|curve| is(curve.id())) {
            curve.has_point(bytes).then_some(true)?
        } else {
            // Go refuses these algorithms with other parameters, but ignores keys of other algorithms.
            let (id, known) = (
                algorithm_id(algorithm)?,
                [alg_id::RSA_ENCRYPTION, alg_id::ED25519, alg_id::ECDSA_P256],
            );
            known.iter().all(|known| algorithm_id(known) != Some(id)).then_some(false)?
        };
        let (encoded, algorithm) = (info.encoded.to_vec(), algorithm.to_vec());
        Some(Self { encoded, algorithm, bytes: bytes.to_vec(), is_supported })
    }

    /// Whether we can verify signatures of this key.
    pub(super) fn is_supported(&self) -> bool {
        self.is_supported
    }

    /// Whether this key has made a signature with one of these algorithms. `None` if none of them is for this key.
    pub(in crate::tls) fn has_signed(
        &self,
        algorithms: impl IntoIterator<Item = Algorithm>,
        message: &[u8],
        signature: &[u8],
    ) -> Option<bool> {
        let algorithm =
            algorithms.into_iter().find(|one| *one.public_key_alg_id() == *self.algorithm)?;
        Some(algorithm.verify_signature(&self.bytes, message, signature).is_ok())
    }
}

/// The algorithms for certificates, and those for each scheme of TLS.
pub(in crate::tls) fn algorithms() -> WebPkiSupportedAlgorithms {
    static SHA512: [Algorithm; 3] = [
        &Ecdsa(Curve::P521, &digest::SHA512, alg_id::ECDSA_SHA512),
        &Ecdsa(Curve::P384, &digest::SHA512, alg_id::ECDSA_SHA512),
        &Ecdsa(Curve::P256, &digest::SHA512, alg_id::ECDSA_SHA512),
    ];
    static SHORTER: [Algorithm; 2] = [
        &Ecdsa(Curve::P521, &digest::SHA384, alg_id::ECDSA_SHA384),
        &Ecdsa(Curve::P521, &digest::SHA256, alg_id::ECDSA_SHA256),
    ];
    fn of_ring() -> WebPkiSupportedAlgorithms {
        crate::tls::ring_provider().signature_verification_algorithms
    }
    static ALL: LazyLock<Vec<Algorithm>> =
        LazyLock::new(|| [of_ring().all, &SHA512, &SHORTER].concat());
    static MAPPING: LazyLock<Vec<(SignatureScheme, &[Algorithm])>> = LazyLock::new(|| {
        [of_ring().mapping, &[(SignatureScheme::ECDSA_NISTP521_SHA512, &SHA512[..])]].concat()
    });
    WebPkiSupportedAlgorithms { all: &ALL, mapping: &MAPPING }
}

#[derive(Clone, Copy, Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

impl Curve {
    const ALL: [Self; 3] = [Self::P256, Self::P384, Self::P521];

    fn id(self) -> AlgorithmIdentifier {
        match self {
            Self::P256 => alg_id::ECDSA_P256,
            Self::P384 => alg_id::ECDSA_P384,
            Self::P521 => alg_id::ECDSA_P521,
        }
    }

    /// Whether this is a point of the curve, without compression.
    fn has_point(self, point: &[u8]) -> bool {
        point.first() == Some(&4)
            && match self {
                Self::P256 => p256::PublicKey::from_sec1_bytes(point).is_ok(),
                Self::P384 => p384::PublicKey::from_sec1_bytes(point).is_ok(),
                Self::P521 => p521::PublicKey::from_sec1_bytes(point).is_ok(),
            }
    }
}

/// A curve, a hash, and the identifier of ECDSA with this hash.
#[derive(Debug)]
struct Ecdsa(Curve, &'static digest::Algorithm, AlgorithmIdentifier);

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = digest::digest(self.1, message);
        macro_rules! verify {
            ($curve:ident) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(key).and_then(|key| {
                    key.verify_prehash(
                        hash.as_ref(),
                        &$curve::ecdsa::Signature::from_der(signature)?,
                    )
                })
            };
        }
        let verified = match self.0 {
            Curve::P256 => verify!(p256),
            Curve::P384 => verify!(p384),
            Curve::P521 => verify!(p521),
        };
        verified.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.0.id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.2
    }
}
