//! The options for authentication.

use std::num::NonZeroUsize;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etcd::parse_duration;
use server::{AuthConfig, Jwt};

use super::flags::Flags;
use crate::error::{DaemonError, Result};

/// The costs that bcrypt defines.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;

/// The checked options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Auth {
    jwt: Option<JwtFiles>,
    token_ttl: Duration,
    bcrypt_cost: u32,
    pub(crate) bcrypt_cost_max: u32,
    token_cache_bytes: u64,
    trusts_common_names: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct JwtFiles {
    method: String,
    private: Option<PathBuf>,
    public: Option<PathBuf>,
    ttl: Option<Duration>,
}

impl Auth {
    /// Like etcd, this only warns about an invalid cost or an unknown setting for tokens.
    pub(crate) fn read(
        flags: &Flags,
        warnings: &mut Vec<String>,
    ) -> std::result::Result<Self, String> {
        let default = AuthConfig::default();
        let jwt = jwt(flags.auth_token.as_deref().unwrap_or_default(), warnings);
        let jwt = jwt.map_err(|problem| format!("--auth-token: {problem}"))?;
        let token_ttl = match &jwt {
            Some(jwt) => jwt.ttl,
            None => flags.auth_token_ttl.filter(|seconds| *seconds > 0).map(Duration::from_secs),
        };
        let mut bcrypt_cost = flags.bcrypt_cost.unwrap_or(default.bcrypt_cost);
        if !BCRYPT_COSTS.contains(&bcrypt_cost) {
            warnings
                .push(format!("--bcrypt-cost={bcrypt_cost} is ignored: it must be from 4 to 31"));
            bcrypt_cost = default.bcrypt_cost;
        }
        let usual_max = etcd::Limits::default().bcrypt_cost_max;
        let bcrypt_cost_max = flags.bcrypt_cost_max.unwrap_or(usual_max.max(bcrypt_cost));
        if bcrypt_cost_max < bcrypt_cost {
            return Err(format!("--bcrypt-cost-max must be at least --bcrypt-cost, {bcrypt_cost}"));
        }
        let token_cache_bytes =
            flags.token_cache_bytes.map_or(default.token_cache_bytes, u64::from);
        let trusts_common_names = flags.client_cert_auth.unwrap_or(false);
        let token_ttl = token_ttl.unwrap_or(default.token_ttl);
        Ok(Self {
            jwt,
            token_ttl,
            bcrypt_cost,
            bcrypt_cost_max,
            token_cache_bytes,
            trusts_common_names,
        })
    }

    /// Reads the keys.
    pub(crate) fn load(&self, bcrypt_threads: NonZeroUsize) -> Result<AuthConfig> {
        let jwt = self.jwt.as_ref().map(JwtFiles::load).transpose();
        Ok(AuthConfig {
            jwt: jwt.map_err(|problem| DaemonError::failed(format!("--auth-token: {problem}")))?,
            token_ttl: self.token_ttl,
            bcrypt_cost: self.bcrypt_cost,
            bcrypt_threads,
            trusts_common_names: self.trusts_common_names,
            token_cache_bytes: self.token_cache_bytes,
        })
    }
}

impl JwtFiles {
    fn load(&self) -> std::result::Result<Arc<Jwt>, String> {
        let read = |path: &PathBuf| {
            std::fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let private = self.private.as_ref().map(read).transpose()?;
        let public = self.public.as_ref().map(read).transpose()?;
        let jwt = Jwt::new(&self.method, private.as_deref(), public.as_deref());
        jwt.map(Arc::new).map_err(|error| error.to_string())
    }
}

/// Parses `simple`, or `jwt,NAME=VALUE,...`.
fn jwt(text: &str, warnings: &mut Vec<String>) -> std::result::Result<Option<JwtFiles>, String> {
    let mut parts = text.split(',');
    match parts.next() {
        None | Some("" | "simple") => return Ok(None),
        Some("jwt") => {}
        Some(other) => return Err(format!("the kind must be `simple` or `jwt`, not {other:?}")),
    }
    let mut jwt = JwtFiles::default();
    for part in parts {
        match part
            .split_once('=')
            .ok_or_else(|| format!("{part:?} is not of the form NAME=VALUE"))?
        {
            (_, "") => {}
            ("sign-method", method) => method.clone_into(&mut jwt.method),
            ("priv-key", path) => jwt.private = Some(path.into()),
            ("pub-key", path) => jwt.public = Some(path.into()),
            ("ttl", time) => jwt.ttl = Some(parse_duration(time).map_err(|e| format!("ttl: {e}"))?),
            (other, _) => warnings.push(format!("--auth-token: {other} is unknown, and ignored")),
        }
    }
    if jwt.ttl.is_some_and(|ttl| ttl.as_secs() == 0) {
        return Err("ttl must be at least 1s".to_owned());
    }
    Ok(Some(jwt))
}
