//! Gives `jsonwebtoken` the signatures of ring (RFC 7518 §3, RFC 8037 §3.1). Its own providers would add a second cryptographic library.

use jsonwebtoken::Algorithm;
use jsonwebtoken::crypto::{CryptoProvider, JwtSigner, JwtVerifier, KeyUtils};
use jsonwebtoken::signature::{Error, Signer, Verifier};
use ring::error::Unspecified;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, RsaEncoding, RsaKeyPair,
    UnparsedPublicKey, VerificationAlgorithm,
};

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |method, key| {
        Ok(Box::new(Key { method: *method, bytes: key.as_bytes().to_vec() }))
    },
    verifier_factory: |method, key| {
        Ok(Box::new(Key { method: *method, bytes: key.try_get_as_bytes()?.to_vec() }))
    },
    // Only the conversions to and from JSON Web Keys call these, and we use none.
    key_utils: KeyUtils::new_unimplemented(),
};

/// Must be called before `jsonwebtoken` signs or verifies.
pub(super) fn install() {
    // Each call but the first fails, and has no effect.
    let _or_installed_before = RING.install_default();
}

/// A private key, a public key or a secret, in the format into which `keys` has converted it.
struct Key {
    method: Algorithm,
    bytes: Vec<u8>,
}

enum Scheme {
    Hmac(hmac::Algorithm),
    Rsa(&'static dyn RsaEncoding, &'static dyn VerificationAlgorithm),
    Ecdsa(&'static EcdsaSigningAlgorithm, &'static dyn VerificationAlgorithm),
    Ed25519,
}

impl Key {
    fn scheme(&self) -> Result<Scheme, Unspecified> {
        use signature::*;
        Ok(match self.method {
            Algorithm::HS256 => Scheme::Hmac(hmac::HMAC_SHA256),
            Algorithm::HS384 => Scheme::Hmac(hmac::HMAC_SHA384),
            Algorithm::HS512 => Scheme::Hmac(hmac::HMAC_SHA512),
            Algorithm::RS256 => Scheme::Rsa(&RSA_PKCS1_SHA256, &RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => Scheme::Rsa(&RSA_PKCS1_SHA384, &RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => Scheme::Rsa(&RSA_PKCS1_SHA512, &RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => Scheme::Rsa(&RSA_PSS_SHA256, &RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => Scheme::Rsa(&RSA_PSS_SHA384, &RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => Scheme::Rsa(&RSA_PSS_SHA512, &RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => {
                Scheme::Ecdsa(&ECDSA_P256_SHA256_FIXED_SIGNING, &ECDSA_P256_SHA256_FIXED)
            }
            Algorithm::ES384 => {
                Scheme::Ecdsa(&ECDSA_P384_SHA384_FIXED_SIGNING, &ECDSA_P384_SHA384_FIXED)
            }
            Algorithm::EdDSA => Scheme::Ed25519,
            _ => return Err(Unspecified),
        })
    }

    fn signature_of(&self, message: &[u8]) -> Result<Vec<u8>, Unspecified> {
        let random = SystemRandom::new();
        Ok(match self.scheme()? {
            Scheme::Hmac(hash) => {
                hmac::sign(&hmac::Key::new(hash, &self.bytes), message).as_ref().to_vec()
            }
            Scheme::Rsa(padding, _) => {
                let pair = RsaKeyPair::from_der(&self.bytes)?;
                let mut signature = vec![0; pair.public().modulus_len()];
                pair.sign(padding, &random, message, &mut signature)?;
                signature
            }
            Scheme::Ecdsa(curve, _) => {
                let pair = EcdsaKeyPair::from_pkcs8(curve, &self.bytes, &random)?;
                pair.sign(&random, message)?.as_ref().to_vec()
            }
            Scheme::Ed25519 => {
                let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&self.bytes)?;
                pair.sign(message).as_ref().to_vec()
            }
        })
    }

    fn check(&self, message: &[u8], claimed: &[u8]) -> Result<(), Unspecified> {
        let algorithm = match self.scheme()? {
            Scheme::Hmac(hash) => {
                return hmac::verify(&hmac::Key::new(hash, &self.bytes), message, claimed);
            }
            Scheme::Rsa(_, algorithm) | Scheme::Ecdsa(_, algorithm) => algorithm,
            Scheme::Ed25519 => &signature::ED25519,
        };
        UnparsedPublicKey::new(algorithm, &self.bytes).verify(message, claimed)
    }
}

impl Signer<Vec<u8>> for Key {
    fn try_sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signature_of(message).map_err(|Unspecified| Error::new())
    }
}

impl Verifier<Vec<u8>> for Key {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        self.check(message, signature).map_err(|Unspecified| Error::new())
    }
}

impl JwtSigner for Key {
    fn algorithm(&self) -> Algorithm {
        self.method
    }
}

impl JwtVerifier for Key {
    fn algorithm(&self) -> Algorithm {
        self.method
    }
}
