//! Logs in the clients of Consul, which send the same secret with each request: `NAME:PASSWORD`.
//!
//! The check of a password takes tens of milliseconds. So the frontend keeps the token of each login. The keyspace still checks that
//! token with each call, so a new password or a removed role applies at once.

use std::cell::RefCell;
use std::rc::Rc;

use discovery::Error;
use quick_cache::unsync::Cache;
use ring::digest;
use tokio::sync::OnceCell;

/// The memory of a usual token in the cache.
const TOKEN_BYTES: usize = 1 << 10;

/// The token of a login. `None` if the keyspace had no authentication.
pub(crate) type Token = Option<Rc<str>>;

/// A hash of the keyspace and the secret, so that no password stays in memory.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct LoginId([u8; digest::SHA256_OUTPUT_LEN]);

impl LoginId {
    pub(crate) fn new(keyspace: &str, secret: &str) -> Self {
        // The name of a keyspace has no colon.
        let hash = digest::digest(&digest::SHA256, [keyspace, ":", secret].concat().as_bytes());
        Self(hash.as_ref().try_into().expect("a hash has a fixed size"))
    }
}

pub(crate) struct Tokens(RefCell<Cache<LoginId, Rc<OnceCell<Token>>>>);

impl Tokens {
    pub(crate) fn new(bytes: usize) -> Self {
        Self(RefCell::new(Cache::new(bytes.div_ceil(TOKEN_BYTES))))
    }

    /// Returns the cached token, or that of `log_in`. Concurrent requests share one login.
    pub(crate) async fn get<F: Future<Output = Result<Token, Error>>>(
        &self,
        id: LoginId,
        log_in: impl FnOnce() -> F,
    ) -> Result<Token, Error> {
        let known = self.0.borrow().get(&id).cloned();
        let login = known.unwrap_or_else(|| {
            let new = Rc::default();
            self.0.borrow_mut().insert(id, Rc::clone(&new));
            new
        });
        let token = login.get_or_try_init(log_in).await.cloned();
        if token.is_err() {
            self.0.borrow_mut().remove(&id);
        }
        token
    }

    /// Forgets a token that the keyspace has refused, unless another request has replaced it already.
    pub(crate) fn forget(&self, id: LoginId, refused: &Token) {
        let mut cache = self.0.borrow_mut();
        if cache.peek(&id).is_some_and(|login| login.get() == Some(refused)) {
            cache.remove(&id);
        }
    }
}
