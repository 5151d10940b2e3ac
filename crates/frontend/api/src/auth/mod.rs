//! Authenticates the caller: verifies tokens and passwords, and issues tokens.
//!
//! The result is an [`keyspace::Caller`]. The state machine decides what this caller may do.
//!
//! - `tokens` signs and verifies both kinds of tokens, and `keys` reads the keys for JSON Web Tokens.
//! - `passwords` runs bcrypt on other threads.
//!
//! A node remembers the tokens that it has verified, so a call needs no cryptography. A connection also remembers
//! its last token, so most calls do not need the cache that all threads share.
//!
//! A token is only valid in the keyspace that issued it, although all keyspaces use the same keys for JSON Web Tokens. The catalog also
//! accepts the tokens of `default`, because it has a copy of the administrators and the token key of `default`.
//!
//! # Simple tokens
//!
//! A simple token is signed with a key from the replicated state. So every node can verify it, also after a restart,
//! and a login needs no log entry. It ends with the applied index of the node that has issued it. A node that has not
//! applied this index first catches up, because it may not know the key or the user yet. The signed part
//! repeats the index, so that a token has only one valid spelling.
//!
//! As in etcd, each use of a simple token extends its life on the node that receives it. A node that sees a token for
//! the first time counts from the time at which it was issued. This is the only use of another node's clock.

pub(crate) mod config;
mod es512;
mod keys;
mod passwords;
mod signatures;
mod tokens;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use catalog::{DEFAULT_KEYSPACE, KeyspaceId};
use keyspace::{Caller, Command, Error, Identity, Proof, Request};
use prometheus_client::metrics::gauge::Gauge;
use quick_cache::sync::Cache;
use ring::rand::{SecureRandom as _, SystemRandom};

pub use keys::{Jwt, JwtError};
pub use passwords::Passwords;
pub(crate) use passwords::Sender;

use crate::config::ApiConfig;
use crate::failure::Failure;
use crate::keyspace::Keyspace;
use crate::read_index::linearizable_view;
use tokens::{Audience, Claims};

/// The size of the key for simple tokens: that of the hash in HS256 (RFC 7518 §3.2).
const TOKEN_KEY_BYTES: usize = 32;

/// The memory of a cached token in addition to its text and its user, and the usual sum of all three.
const CACHE_ENTRY_BYTES: usize = 256;
const USUAL_TOKEN_BYTES: u64 = 512;

/// How long a connection waits after each forged token, so that the thread can serve other connections. Checking a signature takes up to
/// milliseconds, and anyone can send thousands of forged tokens.
const FORGED_TOKEN_PAUSE: Duration = Duration::from_millis(2);

/// What all frontend threads share for authentication.
pub(crate) struct Authenticator {
    verified: Cache<Arc<[u8]>, Arc<Verified>, TokenBytes>,
    pub(crate) passwords: Passwords,
}

/// Weighs the tokens in the cache by their memory.
#[derive(Clone)]
struct TokenBytes;

impl quick_cache::Weighter<Arc<[u8]>, Arc<Verified>> for TokenBytes {
    fn weight(&self, token: &Arc<[u8]>, verified: &Arc<Verified>) -> u64 {
        (token.len() + verified.identity.name.len() + CACHE_ENTRY_BYTES) as u64
    }
}

/// The state of token verification for one connection.
#[derive(Default)]
pub(crate) struct ConnectionTokens {
    last_valid: RefCell<Option<Arc<Verified>>>,
    /// Held while the signature of a JSON Web Token is checked.
    verifying: tokio::sync::Mutex<()>,
}

/// A token with a valid signature.
struct Verified {
    token: Arc<[u8]>,
    /// The id of the keyspace in which it is valid.
    keyspace_id: KeyspaceId,
    identity: Arc<Identity>,
    /// The last second in which the token is valid, since 1970. An administrator's token is verified separately for `default`
    /// and for the catalog, and a use in either extends it for both.
    valid_until_s: Arc<AtomicU64>,
}

impl Authenticator {
    pub(crate) fn new(ApiConfig { auth, limits, .. }: &ApiConfig, waiting_logins: Gauge) -> Self {
        let cost = auth.bcrypt_cost;
        let cost_max = limits.bcrypt_cost_max;
        let passwords = Passwords::new(cost, cost_max, auth.bcrypt_threads, waiting_logins);
        let count = u32::try_from(auth.token_cache_bytes / USUAL_TOKEN_BYTES).unwrap_or(u32::MAX);
        let verified = Cache::with_weighter(count as usize, auth.token_cache_bytes, TokenBytes);
        Self { verified, passwords }
    }
}

impl Verified {
    /// Returns the user unless the token has expired, and extends the life of a simple token.
    fn use_now(&self, ttl: Duration) -> Option<Caller> {
        let now = unix_time_s();
        let valid_until_s = self.valid_until_s.load(Ordering::Relaxed);
        if now > valid_until_s {
            return None;
        }
        let extended = now.saturating_add(ttl.as_secs());
        if extended > valid_until_s && matches!(self.identity.proof, Proof::SimpleToken(_)) {
            self.valid_until_s.store(extended, Ordering::Relaxed);
        }
        Some(Caller::User(Arc::clone(&self.identity)))
    }
}

fn unix_time_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

/// Verifies a token, and returns the caller that it identifies.
///
/// # Errors
/// [`Error::InvalidAuthToken`] if authentication is enabled, and the token is forged or has expired. Errors of a
/// linearizable read if the node must catch up.
pub(crate) async fn identify(
    keyspace: &Rc<Keyspace>,
    connection: &ConnectionTokens,
    token: &[u8],
) -> Result<Caller, Failure> {
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    let ttl = keyspace.config.auth.token_ttl;
    let id = keyspace.node.keyspace_id();
    if let Some(verified) = &*connection.last_valid.borrow()
        && *verified.token == *token
        && verified.keyspace_id == id
        && let Some(caller) = verified.use_now(ttl)
    {
        return Ok(caller);
    }
    let verified =
        match keyspace.authenticator.verified.get(token).filter(|known| known.keyspace_id == id) {
            Some(verified) => Some(verified),
            // Boxed, so that this rare case does not enlarge the future of every call.
            None => Box::pin(verify(keyspace, connection, token)).await?,
        };
    let caller = verified.as_ref().and_then(|verified| verified.use_now(ttl));
    connection.last_valid.replace(verified);
    match caller {
        Some(caller) => Ok(caller),
        None if keyspace.is_auth_enabled()? => Err(Error::InvalidAuthToken.into()),
        None => Ok(Caller::Anonymous),
    }
}

/// Checks the signature of a token, and remembers a valid one.
async fn verify(
    keyspace: &Rc<Keyspace>,
    connection: &ConnectionTokens,
    token: &[u8],
) -> Result<Option<Arc<Verified>>, Failure> {
    let Ok(text) = str::from_utf8(token) else { return Ok(None) };
    let (claims, proof): (_, fn(u64) -> Proof) = match &keyspace.config.auth.jwt {
        Some(jwt) => (verify_jwt(keyspace, connection, jwt, text).await?, Proof::Jwt),
        None => (verify_simple(keyspace, text).await?, Proof::SimpleToken),
    };
    let audience = audience(keyspace);
    let is_valid = |claims: &Claims| {
        let is_administrator = keyspace.is_catalog() && claims.is_for(Audience::DEFAULT);
        claims.has_begun(unix_time_s()) && (claims.is_for(audience) || is_administrator)
    };
    let Some(claims) = claims.filter(is_valid) else {
        return Ok(None);
    };
    let valid_until_s = match keyspace.authenticator.verified.get(token) {
        Some(known) => Arc::clone(&known.valid_until_s),
        None => Arc::new(AtomicU64::new(claims.valid_until_s())),
    };
    let identity = Identity { proof: proof(claims.revision()), name: claims.username };
    let token = token.into();
    let identity = Arc::new(identity);
    let verified = Arc::new(Verified { token, keyspace_id: audience.id, identity, valid_until_s });
    keyspace.authenticator.verified.insert(Arc::clone(&verified.token), Arc::clone(&verified));
    Ok(Some(verified))
}

fn audience(keyspace: &Keyspace) -> Audience<'_> {
    Audience { name: keyspace.node.keyspace_name(), id: keyspace.node.keyspace_id() }
}

async fn verify_jwt(
    keyspace: &Rc<Keyspace>,
    connection: &ConnectionTokens,
    jwt: &Jwt,
    token: &str,
) -> Result<Option<Claims>, Failure> {
    let turn = connection.verifying.lock().await;
    let with_accepted = || tokens::verify(keyspace.config.auth.accepted_jwt.as_deref()?, token);
    let Some(claims) = tokens::verify(jwt, token).or_else(with_accepted) else {
        tokio::time::sleep(FORGED_TOKEN_PAUSE).await;
        return Ok(None);
    };
    drop(turn);
    let known = keyspace.permissions.borrow_mut().revision(&keyspace.node.view())?;
    // A newer auth revision means that this replica is behind. The catalog is an exception: it only copies the administrators of `default`,
    // so its auth revision is usually lower than that of their tokens.
    if claims.revision() > known && !keyspace.is_catalog() {
        linearizable_view(keyspace).await?;
    }
    Ok(Some(claims))
}

async fn verify_simple(keyspace: &Rc<Keyspace>, token: &str) -> Result<Option<Claims>, Failure> {
    let Some((signed, suffix)) = token.rsplit_once('.') else { return Ok(None) };
    let Ok(index) = suffix.parse() else { return Ok(None) };
    let stored = || keyspace.permissions.borrow_mut().token_key(&keyspace.node.view());
    let is_behind = if keyspace.is_catalog() {
        // The index may refer to the log of `default`, so it cannot be compared with the catalog's. Catch up only if the key is missing.
        stored()?.is_none()
    } else {
        keyspace.node.view().applied().index < index
    };
    if is_behind {
        linearizable_view(keyspace).await?;
    }
    let view = keyspace.node.view();
    let mut permissions = keyspace.permissions.borrow_mut();
    let key = permissions.token_key(&view)?;
    let claims = key.and_then(|key| tokens::verify(&Jwt::of_secret(&key)?, signed));
    // An attacker with the key could claim a future auth revision. The cache would then keep that token valid after the key has changed.
    let revision = permissions.revision(&view)?;
    Ok(claims.filter(|claims| claims.has_index(suffix)).map(|claims| claims.not_after(revision)))
}

/// Whether this cluster issued a token to an administrator, even if it has expired. This must be fast enough for every call, so it
/// recognizes a JSON Web Token only if the token is in this node's cache.
pub(crate) fn is_of_administrator(catalog: &Keyspace, token: &[u8]) -> Result<bool, Error> {
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    if let Some(known) = catalog.authenticator.verified.get(token) {
        return Ok([KeyspaceId::SYSTEM, KeyspaceId::DEFAULT].contains(&known.keyspace_id));
    }
    let signed = str::from_utf8(token).ok().and_then(|text| text.rsplit_once('.'));
    let key = catalog.permissions.borrow_mut().token_key(&catalog.node.view())?;
    let jwt = key.and_then(|key| Jwt::of_secret(&key));
    Ok(jwt.zip(signed).is_some_and(|(jwt, (signed, _))| tokens::verify(&jwt, signed).is_some()))
}

/// Issues a token for a user whose password was correct at this auth revision.
///
/// # Errors
/// [`Error::VerifyOnly`] without a private key. Errors of a write, if the cluster has no key for simple tokens yet.
pub(crate) async fn issue(
    keyspace: &Rc<Keyspace>,
    user: String,
    revision: u64,
) -> Result<String, Failure> {
    let config = &keyspace.config.auth;
    let expires_s = unix_time_s().saturating_add(config.token_ttl.as_secs());
    if let Some(jwt) = &config.jwt {
        return tokens::sign(jwt, audience(keyspace), &user, revision, expires_s, None);
    }
    let key = token_key(keyspace).await?;
    let index = keyspace.node.view().applied().index;
    // Add one second to the expiry, because the current second may be nearly over.
    let signed = tokens::sign(
        &Jwt::of_secret(&key).ok_or_else(|| Failure::internal("the key for tokens is empty"))?,
        audience(keyspace),
        &user,
        revision,
        expires_s.saturating_add(1),
        Some(index),
    )?;
    Ok(format!("{signed}.{index}"))
}

/// Creates the key for simple tokens right after authentication was enabled. Creating it is a write, and the cluster may have no quorum
/// when an administrator first logs in.
pub(crate) async fn prepare_logins(keyspace: &Keyspace) {
    if keyspace.config.auth.jwt.is_none()
        && let Err(failure) = token_key(keyspace).await
    {
        tracing::warn!(
            keyspace = keyspace.node.keyspace_name(),
            error = %failure.message,
            "the next login needs a quorum to create the key for tokens"
        );
    }
}

/// The request that gives a keyspace a key for simple tokens, unless it has one.
pub fn new_token_key() -> Result<Request, Error> {
    random_token_key().map(Request::SetTokenKey)
}

/// Returns a new key for simple tokens.
pub fn random_token_key() -> Result<Bytes, Error> {
    let mut key = vec![0; TOKEN_KEY_BYTES];
    SystemRandom::new()
        .fill(&mut key)
        .map_err(|_| Error::Storage("no random numbers".to_owned()))?;
    Ok(key.into())
}

/// Returns the key for simple tokens, and creates it if there is none.
async fn token_key(keyspace: &Keyspace) -> Result<Bytes, Failure> {
    let stored = || keyspace.permissions.borrow_mut().token_key(&keyspace.node.view());
    if let Some(key) = stored()? {
        return Ok(key);
    }
    let request = new_token_key()?;
    let owner = if keyspace.is_catalog() {
        keyspace.node.keyspace(DEFAULT_KEYSPACE).await?
    } else {
        keyspace.node.clone()
    };
    owner.execute_as(Command::new(Caller::Node, request)).await?;
    // A node with a full disk receives the response without applying the entry.
    Ok(stored()?.ok_or(Error::TimeoutWaitAppliedIndex)?)
}
