//! The options for authentication.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyspace::parse_duration;
use server::{AuthConfig, Jwt};

use super::config::set;
use super::flags::Flags;
use super::list;
use crate::error::{DaemonError, Result};

/// The costs that bcrypt defines.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;

/// The options for JSON Web Tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JwtFiles {
    method: String,
    private: Option<PathBuf>,
    public: Option<PathBuf>,
    accepted: Option<PathBuf>,
    ttl: Option<Duration>,
}

/// Overwrites the settings whose options are given, and returns the files with the keys for tokens.
/// Like etcd, this only warns about a cost that is too low, because the default is safer.
pub(crate) fn read(
    flags: &Flags,
    auth: &mut AuthConfig,
    limits: &mut keyspace::Limits,
    warnings: &mut Vec<String>,
) -> std::result::Result<Option<JwtFiles>, String> {
    let jwt = jwt(flags.auth_token.as_deref().unwrap_or_default());
    let jwt = jwt.map_err(|problem| format!("--auth-token: {problem}"))?;
    if jwt.is_some() && flags.auth_token_ttl.is_some() {
        warnings
            .push("--auth-token-ttl is only for simple tokens: use ttl= in --auth-token".into());
    }
    let token_ttl = match &jwt {
        Some(jwt) => jwt.ttl,
        None => flags.auth_token_ttl.filter(|seconds| *seconds > 0).map(Duration::from_secs),
    };
    set(&mut auth.token_ttl, token_ttl);
    set(&mut auth.trusts_common_names, flags.client_cert_auth);
    match flags.bcrypt_cost {
        Some(cost) if cost > *BCRYPT_COSTS.end() => {
            return Err(format!("--bcrypt-cost={cost}: it must be from 4 to 31"));
        }
        Some(cost) if !BCRYPT_COSTS.contains(&cost) => {
            warnings.push(format!("--bcrypt-cost={cost} is ignored: it must be from 4 to 31"));
        }
        cost => set(&mut auth.bcrypt_cost, cost),
    }
    let cost = auth.bcrypt_cost;
    limits.bcrypt_cost_max = flags.bcrypt_cost_max.unwrap_or(limits.bcrypt_cost_max.max(cost));
    if limits.bcrypt_cost_max < cost {
        return Err(format!("--bcrypt-cost-max must be at least --bcrypt-cost, {cost}"));
    }
    Ok(jwt)
}

impl JwtFiles {
    /// Reads the keys.
    pub(crate) fn load(&self) -> Result<Arc<Jwt>> {
        self.keys().map_err(|problem| DaemonError::failed(format!("--auth-token: {problem}")))
    }

    /// Reads the key whose tokens the node accepts besides its own. The file may have a private or a public key.
    pub(crate) fn load_accepted(&self) -> Result<Option<Arc<Jwt>>> {
        let Some(path) = &self.accepted else { return Ok(None) };
        let failed = |problem: String| {
            DaemonError::failed(format!("--auth-token: accept-key={}: {problem}", path.display()))
        };
        let key = self.read_key(path).map_err(|error| failed(error.to_string()))?;
        let jwt = Jwt::new(&self.method, Some(&key), None)
            .or_else(|_| Jwt::new(&self.method, None, Some(&key)))
            .map_err(|_| failed(format!("this is no key for {}", self.method)))?;
        Ok(Some(Arc::new(jwt)))
    }

    /// The key for HMAC consists of all bytes of its file, as in etcd. Other keys are text.
    fn read_key(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        if self.method.starts_with("HS") {
            std::fs::read(path)
        } else {
            text::file::read(path).map(String::into_bytes)
        }
    }

    fn keys(&self) -> std::result::Result<Arc<Jwt>, String> {
        let read = |path: &PathBuf| {
            self.read_key(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
        };
        let private = self.private.as_ref().map(read).transpose()?;
        let public = self.public.as_ref().map(read).transpose()?;
        let jwt = Jwt::new(&self.method, private.as_deref(), public.as_deref());
        jwt.map(Arc::new).map_err(|error| error.to_string())
    }
}

/// Parses `simple`, or `jwt,NAME=VALUE,...`.
fn jwt(text: &str) -> std::result::Result<Option<JwtFiles>, String> {
    let mut parts = list::items(Some(text));
    match parts.next() {
        None | Some("simple") => {
            return match parts.next() {
                None => Ok(None),
                Some(part) => {
                    Err(format!("{part:?} is only for jwt. Simple tokens have --auth-token-ttl"))
                }
            };
        }
        Some("jwt") => {}
        Some(other) => return Err(format!("the kind must be `simple` or `jwt`, not {other:?}")),
    }
    let mut jwt = JwtFiles::default();
    for part in parts {
        let (name, value) = part
            .split_once('=')
            .ok_or_else(|| format!("{part:?} is not of the form NAME=VALUE"))?;
        match (name.trim(), value.trim()) {
            (_, "") => {}
            ("sign-method", method) => method.clone_into(&mut jwt.method),
            ("priv-key", path) => jwt.private = Some(path.into()),
            ("pub-key", path) => jwt.public = Some(path.into()),
            ("accept-key", path) => jwt.accepted = Some(path.into()),
            ("ttl", time) => jwt.ttl = Some(parse_duration(time).map_err(|e| format!("ttl: {e}"))?),
            (other, _) => {
                return Err(format!(
                    "there is no setting {other:?}: use sign-method, priv-key, pub-key, accept-key or ttl"
                ));
            }
        }
    }
    if jwt.ttl.is_some_and(|ttl| ttl.as_secs() == 0) {
        return Err("ttl must be at least 1s".to_owned());
    }
    Ok(Some(jwt))
}
