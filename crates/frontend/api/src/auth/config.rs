//! The settings for authentication.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use super::keys::Jwt;

/// The settings for authentication. The defaults are those of etcd.
#[derive(Clone, Debug)]
pub struct AuthConfig {
    /// The keys for JSON Web Tokens. Without them, the node issues simple tokens.
    pub jwt: Option<Arc<Jwt>>,
    /// A further key whose JSON Web Tokens the node accepts. So the nodes can change their key one after the other.
    pub accepted_jwt: Option<Arc<Jwt>>,
    /// A simple token expires if it is not used for this time. A JSON Web Token expires this long after it was issued.
    pub token_ttl: Duration,
    /// The memory for verified tokens. A node verifies the others again.
    pub token_cache_bytes: u64,
    /// The cost of new password hashes, from 4 to 31. Each step doubles the time of a login.
    pub bcrypt_cost: u32,
    /// The number of passwords that are hashed at the same time.
    pub bcrypt_threads: NonZeroUsize,
    /// Whether the common name of a client's certificate is its user, if it sends no token.
    pub trusts_common_names: bool,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            jwt: None,
            accepted_jwt: None,
            token_ttl: Duration::from_secs(300),
            token_cache_bytes: 32 << 20,
            bcrypt_cost: 10,
            bcrypt_threads: NonZeroUsize::MIN,
            trusts_common_names: false,
        }
    }
}
