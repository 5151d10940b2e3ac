//! JSON Web Tokens with the method `ES512` (RFC 7518 §3.4). `jsonwebtoken` lacks it, and ring lacks its curve, P-521.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use p521::ecdsa::signature::{Signer as _, Verifier as _};
use p521::ecdsa::{Signature, SigningKey, VerifyingKey};
use serde_json::{Value, json};

use super::tokens::Claims;

pub(super) const METHOD: &str = "ES512";

pub(super) fn sign(key: &SigningKey, claims: &Value) -> String {
    let header = json!({ "alg": METHOD, "typ": "JWT" });
    let signed = [&header, claims].map(|part| BASE64.encode(part.to_string())).join(".");
    let signature: Signature = key.sign(signed.as_bytes());
    format!("{signed}.{}", BASE64.encode(signature.to_bytes()))
}

/// Returns the claims if the token was signed with this key and method.
pub(super) fn verify(key: &VerifyingKey, token: &str) -> Option<Claims> {
    let (signed, signature) = token.rsplit_once('.')?;
    let (header, claims) = signed.split_once('.')?;
    let signature = Signature::from_slice(&BASE64.decode(signature).ok()?).ok()?;
    key.verify(signed.as_bytes(), &signature).ok()?;
    let header: Value = serde_json::from_slice(&BASE64.decode(header).ok()?).ok()?;
    let claims = serde_json::from_slice(&BASE64.decode(claims).ok()?).ok()?;
    (header["alg"] == METHOD).then_some(claims)
}
