//! Signs and verifies JSON Web Tokens (RFC 7519) with the claims of etcd. So etcd and Quorate accept each other's tokens,
//! and those of other programs that have the key.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use catalog::{DEFAULT_KEYSPACE, KeyspaceId};
use jsonwebtoken::{Header, Validation};
use keyspace::Error;
use ring::digest::{SHA256, digest};
use serde::Deserialize;

use super::keys::{Jwt, Keys};
use super::{es512, signatures};
use crate::failure::Failure;

/// The content of a token. Numbers may have fractions, and times are seconds since 1970.
#[derive(Debug, Deserialize)]
pub(super) struct Claims {
    /// Tokens of other keyspaces than `default` use the alias. So a verifier that ignores the keyspace, such as etcd, finds no user in
    /// them, and does not accept them for `default`.
    #[serde(alias = "keyspace_username")]
    pub(super) username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
    /// Absent for `default`, as in the tokens of etcd.
    keyspace: Option<String>,
    /// Distinguishes the keyspace from a deleted one with the same name. Other issuers may leave it out.
    keyspace_id: Option<f64>,
    /// The text after the last dot of a simple token.
    quorate_index: Option<String>,
    /// The [`fingerprint`] of the password with which the user has logged in. Other issuers leave it out.
    quorate_login: Option<String>,
    /// A limit for `revision` that the verifier has set.
    #[serde(skip)]
    revision_max: Option<u64>,
}

/// The keyspace for which a token is valid.
#[derive(Clone, Copy)]
pub(super) struct Audience<'a> {
    pub(super) name: &'a str,
    pub(super) id: KeyspaceId,
}

impl Audience<'_> {
    pub(super) const DEFAULT: Self = Self { name: DEFAULT_KEYSPACE, id: KeyspaceId::DEFAULT };
}

/// A successful login, for which a token is issued.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub(crate) user: &'a str,
    /// The hash that the password has matched.
    pub(crate) hash: &'a [u8],
    /// The auth revision at which the user had that hash.
    pub(crate) revision: u64,
}

impl Subject<'_> {
    /// For a token that only tests its key.
    pub(super) const NOBODY: Self = Self { user: "nobody", hash: &[], revision: 1 };
}

/// Identifies the hash of a password. The hash has a random salt, so its fingerprint neither helps to guess the password, nor can it be
/// predicted.
fn fingerprint(hash: &[u8]) -> String {
    const BYTES: usize = 16;
    BASE64_URL_SAFE_NO_PAD.encode(&digest(&SHA256, hash).as_ref()[..BYTES])
}

#[expect(clippy::cast_possible_truncation, reason = "rounds down, and saturates")]
fn whole(number: f64) -> u64 {
    number as u64
}

impl Claims {
    /// The auth revision at which the token was issued.
    pub(super) fn revision(&self) -> u64 {
        whole(self.revision).min(self.revision_max.unwrap_or(u64::MAX))
    }

    /// The same claims, as if the token was issued no later than at this auth revision.
    pub(super) fn not_after(self, revision: u64) -> Self {
        Self { revision_max: Some(revision), ..self }
    }

    pub(super) fn is_for(&self, keyspace: Audience<'_>) -> bool {
        self.keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE) == keyspace.name
            && self.keyspace_id.is_none_or(|id| whole(id) == keyspace.id.0)
    }

    /// Whether a simple token was issued with this text at its end.
    pub(super) fn has_index(&self, text: &str) -> bool {
        self.quorate_index.as_deref() == Some(text)
    }

    /// Whether the token names the password of its login.
    pub(super) fn is_bound(&self) -> bool {
        self.quorate_login.is_some()
    }

    /// Whether the token is from a login with this hash. No login has an empty one.
    pub(super) fn is_bound_to(&self, hash: &[u8]) -> bool {
        !hash.is_empty() && self.quorate_login == Some(fingerprint(hash))
    }

    pub(super) fn has_begun(&self, now_s: u64) -> bool {
        self.nbf.is_none_or(|first| whole(first) <= now_s)
    }

    /// The last second in which the token is valid.
    pub(super) fn valid_until_s(&self) -> u64 {
        self.exp.map_or(u64::MAX, |end| whole(end).saturating_sub(1))
    }
}

/// Creates a token that is valid before the second `expires_s`. A simple token has an `index`.
pub(super) fn sign(
    jwt: &Jwt,
    keyspace: Audience<'_>,
    Subject { user, hash, revision }: Subject<'_>,
    expires_s: u64,
    index: Option<u64>,
) -> Result<String, Failure> {
    let mut claims = serde_json::json!({ "revision": revision, "exp": expires_s });
    claims["quorate_login"] = fingerprint(hash).into();
    if keyspace.name == DEFAULT_KEYSPACE {
        claims["username"] = user.into();
    } else {
        claims["keyspace_username"] = user.into();
        claims["keyspace"] = keyspace.name.into();
        claims["keyspace_id"] = keyspace.id.0.into();
    }
    if let Some(index) = index {
        claims["quorate_index"] = index.to_string().into();
    }
    match &jwt.0 {
        Keys::Common { method, private: Some(key), .. } => {
            signatures::install();
            jsonwebtoken::encode(&Header::new(*method), &claims, key)
                .map_err(|error| Failure::internal(format!("cannot sign a token: {error}")))
        }
        Keys::Es512 { private: Some(key), .. } => Ok(es512::sign(key, &claims)),
        _ => Err(Error::VerifyOnly.into()),
    }
}

/// Returns the claims if the token was signed with this key and method. The caller must check their times.
pub(super) fn verify(jwt: &Jwt, token: &str) -> Option<Claims> {
    let (method, public) = match &jwt.0 {
        Keys::Common { method, public, .. } => (*method, public),
        Keys::Es512 { public, .. } => return es512::verify(public, token),
    };
    signatures::install();
    // `decode` parses the header before it checks the signature, and a stranger could send one that takes megabytes as a tree.
    let (signed, signature) = token.rsplit_once('.')?;
    if !jsonwebtoken::crypto::verify(signature, signed.as_bytes(), public, method).ok()? {
        return None;
    }
    let mut rules = Validation::new(method);
    rules.required_spec_claims.clear();
    rules.validate_exp = false;
    rules.validate_aud = false;
    jsonwebtoken::decode(token, public, &rules).ok().map(|token| token.claims)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_bound_to_one_hash_and_never_to_a_missing_password() {
        let jwt = Jwt::of_secret(&[7; 32]).unwrap();
        let claims = |hash| {
            let subject = Subject { hash, ..Subject::NOBODY };
            verify(&jwt, &sign(&jwt, Audience::DEFAULT, subject, 1, None).unwrap()).unwrap()
        };
        assert!(claims(b"one").is_bound_to(b"one"));
        assert!(!claims(b"one").is_bound_to(b"two"));
        assert!(!claims(b"").is_bound_to(b""));
    }

    #[test]
    fn the_header_of_a_forged_token_is_not_parsed() {
        let jwt = Jwt::of_secret(&[7; 32]).unwrap();
        let token = sign(&jwt, Audience::DEFAULT, Subject::NOBODY, u64::MAX, None).unwrap();
        assert_eq!(verify(&jwt, &token).unwrap().username, "nobody");
        let header = format!(r#"{{"alg":"HS256","a":[{}0]}}"#, r#"{"":0},"#.repeat(6_000));
        let forged = format!(
            "{}.{}",
            BASE64_URL_SAFE_NO_PAD.encode(header),
            token.split_once('.').unwrap().1
        );
        let (claims, usage) = bounded::measure(|| verify(&jwt, &forged));
        assert!(claims.is_none());
        assert!(usage.peak_bytes < 1024, "{} bytes", usage.peak_bytes);
    }
}
