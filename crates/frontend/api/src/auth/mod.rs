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
//! A token names the password of its login. A copy of a disk has the key for tokens and counts its own auth revisions, so only the
//! password tells whether a token from there has ended. The frontend compares it once, and lowers the token's auth revision to that of the
//! compared state. From then on, the state machine knows the end of the token by its auth revision.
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
use catalog::{Catalog as _, DEFAULT_KEYSPACE, KeyspaceId};
use keyspace::{Caller, Command, Error, Identity, Proof, Request};
use mvcc::View;
use prometheus_client::metrics::gauge::Gauge;
use quick_cache::sync::Cache;
use ring::rand::{SecureRandom as _, SystemRandom};

pub use keys::{Jwt, JwtError};
pub use passwords::Passwords;
pub(crate) use passwords::Sender;
pub(crate) use tokens::Subject;

use crate::config::ApiConfig;
use crate::failure::Failure;
use crate::keyspace::Keyspace;
use crate::read_index::{linearizable_view, view_unless_leaderless};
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
    /// False while its password cannot be compared.
    may_be_cached: bool,
}

/// A token that was signed for its keyspace.
struct Checked {
    claims: Claims,
    password: Password,
    /// Whether the token has claimed an auth revision that the keyspace has not reached.
    is_from_later_state: bool,
}

/// The result of comparing the password of a token with that of its user.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Password {
    Accepted,
    /// The user has another password, or does not exist.
    Refused,
    /// The catalog has only the administrators. The token permits nothing there, until its user becomes one.
    Unknown,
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
    connection.last_valid.replace(verified.filter(|verified| verified.may_be_cached));
    match caller {
        Some(caller) => Ok(caller),
        None if keyspace.is_auth_enabled()? => Err(Error::InvalidAuthToken.into()),
        None => Ok(Caller::Anonymous),
    }
}

/// Like [`identify`], for a stream that another node has begun to serve. Its token may have expired since.
pub(crate) async fn identify_continued(
    keyspace: &Rc<Keyspace>,
    token: &[u8],
) -> Result<Caller, Failure> {
    let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
    let verified = verify(keyspace, &ConnectionTokens::default(), token).await?;
    Ok(verified.map_or(Caller::Anonymous, |verified| Caller::User(Arc::clone(&verified.identity))))
}

/// Checks the signature of a token, and remembers a valid one.
async fn verify(
    keyspace: &Rc<Keyspace>,
    connection: &ConnectionTokens,
    token: &[u8],
) -> Result<Option<Arc<Verified>>, Failure> {
    let Ok(text) = str::from_utf8(token) else { return Ok(None) };
    let mut checked = check(keyspace, connection, text).await?;
    // The catalog gets a new password later than `default`, which has issued the token. Other keyspaces have caught up with the token.
    if keyspace.is_catalog()
        && checked
            .as_ref()
            .is_some_and(|one| one.is_from_later_state && one.password != Password::Accepted)
    {
        view_unless_leaderless(keyspace).await?;
        checked = check(keyspace, connection, text).await?;
    }
    let Some(Checked { claims, password, .. }) =
        checked.filter(|one| one.password != Password::Refused)
    else {
        return Ok(None);
    };
    let proof = if keyspace.config.auth.jwt.is_some() { Proof::Jwt } else { Proof::SimpleToken };
    let valid_until_s = match keyspace.authenticator.verified.get(token) {
        Some(known) => Arc::clone(&known.valid_until_s),
        None => Arc::new(AtomicU64::new(claims.valid_until_s())),
    };
    let identity = Identity { proof: proof(claims.revision()), name: claims.username };
    let token = token.into();
    let identity = Arc::new(identity);
    let may_be_cached = password == Password::Accepted;
    let verified = Arc::new(Verified {
        token,
        keyspace_id: keyspace.node.keyspace_id(),
        identity,
        valid_until_s,
        may_be_cached,
    });
    if may_be_cached {
        keyspace.authenticator.verified.insert(Arc::clone(&verified.token), Arc::clone(&verified));
    }
    Ok(Some(verified))
}

/// Checks the signature, the keyspace and the password of a token.
async fn check(
    keyspace: &Rc<Keyspace>,
    connection: &ConnectionTokens,
    token: &str,
) -> Result<Option<Checked>, Failure> {
    let jwt = keyspace.config.auth.jwt.as_ref();
    let (claims, view) = match jwt {
        Some(jwt) => (verify_jwt(keyspace, connection, jwt, token).await?, keyspace.node.view()),
        None => verify_simple(keyspace, token).await?,
    };
    let is_valid = |claims: &Claims| {
        let is_administrator = keyspace.is_catalog() && claims.is_for(Audience::DEFAULT);
        claims.has_begun(unix_time_s()) && (claims.is_for(audience(keyspace)) || is_administrator)
    };
    let Some(claims) = claims.filter(is_valid) else { return Ok(None) };
    if jwt.is_some() && !claims.is_bound() {
        // Another program has issued the token, and has chosen its auth revision.
        return Ok(Some(Checked {
            claims,
            password: Password::Accepted,
            is_from_later_state: false,
        }));
    }
    let password = compare_password(keyspace, &view, &claims)?;
    // With a future auth revision, the cached token would outlive the next password, and the next key.
    let revision = keyspace.permissions.borrow_mut().revision(&view)?;
    let is_from_later_state = claims.revision() > revision;
    Ok(Some(Checked { claims: claims.not_after(revision), password, is_from_later_state }))
}

fn compare_password(keyspace: &Keyspace, view: &View, claims: &Claims) -> Result<Password, Error> {
    if !claims.is_bound() {
        // During an upgrade, clients also log in at nodes that do not bind their tokens.
        let active = keyspace.node.catalog().view().version_record()?.active();
        let is_required = keyspace::binds_tokens_to_passwords(active);
        return Ok(if is_required { Password::Refused } else { Password::Accepted });
    }
    Ok(match keyspace::password_hash(view, &claims.username)? {
        Some(hash) if claims.is_bound_to(&hash) => Password::Accepted,
        None if keyspace.is_catalog() => Password::Unknown,
        _ => Password::Refused,
    })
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

/// Also returns the view whose key has checked the signature.
async fn verify_simple(
    keyspace: &Rc<Keyspace>,
    token: &str,
) -> Result<(Option<Claims>, View), Failure> {
    let (signed, suffix) = token.rsplit_once('.').unwrap_or_default();
    let Ok(index) = suffix.parse() else { return Ok((None, keyspace.node.view())) };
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
    let key = keyspace.permissions.borrow_mut().token_key(&view)?;
    let claims = key.and_then(|key| tokens::verify(&Jwt::of_secret(&key)?, signed));
    Ok((claims.filter(|claims| claims.has_index(suffix)), view))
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

/// Issues a token for a login.
///
/// # Errors
/// [`Error::VerifyOnly`] without a private key. Errors of a write, if the cluster has no key for simple tokens yet.
pub(crate) async fn issue(
    keyspace: &Rc<Keyspace>,
    subject: Subject<'_>,
) -> Result<String, Failure> {
    let config = &keyspace.config.auth;
    let expires_s = unix_time_s().saturating_add(config.token_ttl.as_secs());
    if let Some(jwt) = &config.jwt {
        return tokens::sign(jwt, audience(keyspace), subject, expires_s, None);
    }
    let key = token_key(keyspace).await?;
    let index = keyspace.node.view().applied().index;
    // Add one second to the expiry, because the current second may be nearly over.
    let signed = tokens::sign(
        &Jwt::of_secret(&key).ok_or_else(|| Failure::internal("the key for tokens is empty"))?,
        audience(keyspace),
        subject,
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
