//! Steps with users: requests to the service Auth, and a caller for each request.
//!
//! An episode begins with a few users and roles, and with authentication enabled. The steps then change all of this.
//!
//! These cases are not generated (see docs/reference/compatibility.md):
//!
//! - A transaction that names no key. etcd executes it without credentials.
//! - A request within a few bytes of the size limit. etcd counts the name of the user as a part of it.
//! - A span that ends before its first key. Whether etcd allows it depends on the shape of its tree of permissions.
//! - A role with more than 12 permissions, some of which begin with the same key. Their order is undefined in etcd.
//! - A JSON Web Token from before its user's password or deletion. etcd accepts it for calls without keys.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;
use prost::Message;
use proto::authpb::{Permission, UserAddOptions};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;
use proto::method::{auth, kv, maintenance};

use super::normalize::ServerIds;
use super::{RequestStep, generate, services};
use crate::certificates::Files;
use crate::random::Rng;
use crate::rpc::{Client, RpcError};

/// `alice` also has a client certificate.
const USERS: [&str; 4] = ["root", "alice", "bert", "carol"];
const ROLES: [&str; 4] = ["a", "b", "c", TWINS];
pub(super) const PASSWORDS: [&str; 2] = ["one", "two"];

/// The only role whose permissions begin with the same key.
const TWINS: &str = "twins";
const TWIN_SPANS: [(&[u8], &[u8]); 2] = [(b"a", b"c"), (b"a", b"")];

/// Spans that overlap, touch each other, have no end, or are invalid.
const SPANS: [(&[u8], &[u8]); 11] = [
    (b"\x00", b"\x00"),
    (b"\x00\x01", b"a/2"),
    (b"a", b"b"),
    (b"a/", b"a0"),
    (b"a/2", b"d"),
    (b"b", b"c"),
    (b"c", b""),
    (b"d", b"\x00"),
    (b"of", b"og"),
    (b"z", b"a"),
    (b"", b""),
];

/// The limit for the size of a request, and the distance that steps keep from it.
const REQUEST_BYTES_MAX: usize = 3 << 19;
const MARGIN_BYTES: usize = 200;

/// The kind of tokens that both servers issue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tokens {
    /// Simple tokens.
    Simple,
    /// JSON Web Tokens.
    Jwt,
}

/// The credentials of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// None.
    Anonymous,
    /// A token that no server has issued.
    Forger,
    /// A token that was issued after the last change of users or roles, if the user can log in.
    Current(&'static str),
    /// The token that this user had before the current one.
    Earlier(&'static str),
}

/// A request that only steps with users contain.
#[derive(Clone, PartialEq)]
pub struct Request {
    path: &'static str,
    message: Bytes,
    description: String,
    /// The user and the password that a successful request sets.
    sets: Option<(&'static str, &'static str)>,
    /// The user that a successful request deletes.
    deletes: Option<&'static str>,
}

impl Debug for Request {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.method(), self.description)
    }
}

impl Request {
    fn new(path: &'static str, message: &(impl Message + Debug)) -> Self {
        let description = format!("{message:?}");
        Self {
            path,
            message: message.encode_to_vec().into(),
            description,
            sets: None,
            deletes: None,
        }
    }

    /// The name of the method.
    #[must_use]
    pub fn method(&self) -> &'static str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

impl Tokens {
    /// The flags of both servers. No token expires during an episode. Any file can be the secret for HMAC.
    pub(super) fn flags(self, files: &Files) -> Vec<String> {
        files.flags(match self {
            Self::Simple => "--bcrypt-cost=4 --auth-token-ttl=3600",
            Self::Jwt => {
                "--bcrypt-cost=4 --auth-token=jwt,sign-method=HS256,priv-key=@ca.key,ttl=1h"
            }
        })
    }
}

/// The requests that begin an episode.
pub(super) fn first_steps() -> Vec<RequestStep> {
    let mut requests: Vec<_> = USERS.map(|name| add_user(name, PASSWORDS[0], false)).into();
    requests.extend(ROLES.map(add_role));
    let roles = [("root", "root"), ("alice", "a"), ("bert", "b"), ("carol", "b"), ("carol", "c")];
    requests.extend(roles.map(|(user, role)| grant_role(user, role)));
    let permissions = [("a", 0), ("b", 2), ("b", 8), ("c", 4), ("c", 7)];
    requests.extend(permissions.map(|(role, span)| grant(role, SPANS[span], 2)));
    requests.push(Request::new(auth::ENABLE, &()));
    requests.into_iter().map(RequestStep::Auth).collect()
}

/// Returns a step of a seed by its number.
#[must_use]
pub fn step(seed: u64, number: u64) -> RequestStep {
    let rng = &mut Rng::new(!seed, number);
    let (step, root_percent) = match rng.below(100) {
        0..8 => (RequestStep::Auth(auth_request(rng)), 75),
        8 if rng.one_in(4) => (RequestStep::Auth(other_request(rng)), 30),
        _ => (without_known_differences(generate::step(seed, number)), 15),
    };
    let caller = match rng.below(100) {
        percent if percent < root_percent => Caller::Current("root"),
        90..96 => Caller::Earlier(rng.choose(&USERS)),
        96..99 => Caller::Anonymous,
        99 => Caller::Forger,
        _ => Caller::Current(rng.choose(&USERS[1..])),
    };
    RequestStep::As(caller, Box::new(step))
}

fn without_known_differences(step: RequestStep) -> RequestStep {
    let is_near_limit = |bytes: usize| bytes.abs_diff(REQUEST_BYTES_MAX) < MARGIN_BYTES;
    match step {
        RequestStep::Json(inner) => RequestStep::Json(Box::new(without_known_differences(*inner))),
        RequestStep::Put(put) if is_near_limit(put.encoded_len()) => {
            RequestStep::Put(pb::PutRequest { value: Bytes::new(), ..put })
        }
        RequestStep::Txn(txn) if is_near_limit(txn.encoded_len()) => {
            without_known_differences(RequestStep::Txn(pb::TxnRequest::default()))
        }
        RequestStep::Txn(mut txn) => {
            if txn.compare.is_empty() && !generate::any_operation(&mut txn, &mut |_| true) {
                txn.compare.push(pb::Compare { key: "a".into(), ..Default::default() });
            }
            txn_not_backwards(&mut txn);
            RequestStep::Txn(txn)
        }
        mut other => {
            match &mut other {
                RequestStep::Range(one) => not_backwards(&one.key, &mut one.range_end),
                RequestStep::DeleteRange(one) => not_backwards(&one.key, &mut one.range_end),
                RequestStep::Other(services::Request::Watch(one)) => {
                    not_backwards(&one.key, &mut one.range_end)
                }
                _ => {}
            }
            other
        }
    }
}

/// The span remains empty.
fn not_backwards(key: &Bytes, range_end: &mut Bytes) {
    if !matches!(range_end[..], [] | [0]) && *range_end < *key {
        range_end.clone_from(key);
    }
}

fn txn_not_backwards(txn: &mut pb::TxnRequest) {
    txn.compare.iter_mut().for_each(|one| not_backwards(&one.key, &mut one.range_end));
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Op::RequestRange(one)) => not_backwards(&one.key, &mut one.range_end),
            Some(Op::RequestDeleteRange(one)) => not_backwards(&one.key, &mut one.range_end),
            Some(Op::RequestTxn(inner)) => txn_not_backwards(inner),
            _ => {}
        }
    }
}

fn add_user(name: &'static str, password: &'static str, no_password: bool) -> Request {
    let add = pb::AuthUserAddRequest {
        name: name.into(),
        password: password.into(),
        options: no_password.then_some(UserAddOptions { no_password }),
        ..Default::default()
    };
    Request { sets: Some((name, password)), ..Request::new(auth::USER_ADD, &add) }
}

fn change_password(name: &'static str, password: &'static str) -> Request {
    let change = pb::AuthUserChangePasswordRequest {
        name: name.into(),
        password: password.into(),
        ..Default::default()
    };
    Request { sets: Some((name, password)), ..Request::new(auth::USER_CHANGE_PASSWORD, &change) }
}

fn add_role(name: &str) -> Request {
    Request::new(auth::ROLE_ADD, &pb::AuthRoleAddRequest { name: name.into() })
}

fn grant_role(user: &str, role: &str) -> Request {
    let grant = pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() };
    Request::new(auth::USER_GRANT_ROLE, &grant)
}

fn grant(role: &str, (key, end): (&'static [u8], &'static [u8]), perm_type: i32) -> Request {
    let perm = Some(Permission { perm_type, key: key.into(), range_end: end.into() });
    let grant = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm };
    Request::new(auth::ROLE_GRANT_PERMISSION, &grant)
}

fn revoke(role: &str, (key, end): (&'static [u8], &'static [u8])) -> Request {
    let (role, key, range_end) = (role.into(), key.into(), end.into());
    let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    Request::new(auth::ROLE_REVOKE_PERMISSION, &revoke)
}

/// Chooses one of the 17 calls. Additions are more frequent than removals, so that most users have permissions.
fn auth_request(rng: &mut Rng) -> Request {
    let user = if rng.one_in(20) { "nobody" } else { rng.choose(&USERS) };
    let role = if rng.one_in(20) { rng.choose(&["root", "none"]) } else { rng.choose(&ROLES) };
    let span = if role == TWINS { rng.choose(&TWIN_SPANS) } else { rng.choose(&SPANS) };
    let (password, name) = (rng.choose(&PASSWORDS), user.to_owned());
    match rng.below(100) {
        0..8 => Request::new(auth::ENABLE, &()),
        8 => Request::new(auth::DISABLE, &()),
        9..12 => Request::new(auth::STATUS, &()),
        12..18 => {
            let login = pb::AuthenticateRequest { name, password: password.into() };
            Request::new(auth::AUTHENTICATE, &login)
        }
        18 => add_user("", password, false),
        19..28 => add_user(user, password, user != "root" && rng.one_in(6)),
        28..32 => Request::new(auth::USER_GET, &pb::AuthUserGetRequest { name }),
        32..34 => Request::new(auth::USER_LIST, &()),
        34 => Request {
            deletes: Some(user),
            ..Request::new(auth::USER_DELETE, &pb::AuthUserDeleteRequest { name })
        },
        35..38 => change_password(user, password),
        38 | 39 => grant_role("root", "root"),
        40..52 => grant_role(user, role),
        52..56 => {
            let revoke = pb::AuthUserRevokeRoleRequest { name, role: role.into() };
            Request::new(auth::USER_REVOKE_ROLE, &revoke)
        }
        56 => add_role(""),
        57..63 => add_role(role),
        63..69 => Request::new(auth::ROLE_GET, &pb::AuthRoleGetRequest { role: role.into() }),
        69 => Request::new(auth::ROLE_LIST, &()),
        70 => Request::new(auth::ROLE_DELETE, &pb::AuthRoleDeleteRequest { role: role.into() }),
        71 => Request::new(auth::ROLE_GRANT_PERMISSION, &()),
        72..79 => revoke(role, span),
        79..92 if role == TWINS => revoke(role, span),
        _ => grant(role, span, rng.choose(&[0, 1, 2, 2, 2, 3])),
    }
}

/// Chooses a call whose responses differ between correct servers. Only their errors are compared.
fn other_request(rng: &mut Rng) -> Request {
    if rng.one_in(3) {
        let (key, end) = rng.choose(&SPANS);
        let mut range =
            pb::RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
        not_backwards(&range.key, &mut range.range_end);
        return Request::new(kv::RANGE_STREAM, &range);
    }
    use maintenance::{DEFRAGMENT, DOWNGRADE, HASH, HASH_KV, MOVE_LEADER, SNAPSHOT, STATUS};
    let paths = [STATUS, HASH, HASH_KV, DEFRAGMENT, SNAPSHOT, MOVE_LEADER, DOWNGRADE];
    Request::new(rng.choose(&paths), &())
}

/// The passwords that are set on one server, and the tokens that it has issued.
#[derive(Debug, Default)]
pub(super) struct Logins(BTreeMap<&'static str, Login>);

#[derive(Debug, Default)]
struct Login {
    password: &'static str,
    /// Whether the user has tried to log in since the last change.
    is_current: bool,
    token: Option<String>,
    earlier: Option<String>,
}

/// A simple token has two parts in etcd, and four in Quorate.
fn is_jwt(token: &str) -> bool {
    token.split('.').count() == 3
}

impl Logins {
    /// Returns the token of a caller. `client` must have none.
    pub(super) async fn token(&mut self, client: &Client, caller: Caller) -> Option<String> {
        let name = match caller {
            Caller::Anonymous => return None,
            Caller::Forger => return Some("forged.1".to_owned()),
            Caller::Earlier(name) => return self.0.get(name)?.earlier.clone(),
            Caller::Current(name) => name,
        };
        let login = self.0.get_mut(name)?;
        if !std::mem::replace(&mut login.is_current, true)
            && let Ok(token) = client.authenticate(name, login.password).await
        {
            login.earlier = login.token.replace(token);
        }
        login.token.clone()
    }

    /// Sends a request, and describes the response.
    pub(super) async fn send(
        &mut self,
        client: &Client,
        ids: ServerIds,
        request: &Request,
    ) -> Result<String, RpcError> {
        if !request.path.starts_with("/etcdserverpb.Auth/") {
            let mut responses =
                client.raw_server_stream(request.path, request.message.clone()).await?;
            while responses.message().await?.is_some() {}
            return Ok("success".to_owned());
        }
        let response = client.raw(request.path, request.message.clone()).await?;
        self.0.values_mut().for_each(|login| login.is_current = false);
        if let Some((name, password)) = request.sets {
            self.0.entry(name).or_default().password = password;
        }
        if let Some(name) = request.deletes.or(request.sets.map(|(name, _)| name))
            && let Some(login) = self.0.get_mut(name)
        {
            login.token.take_if(|token| is_jwt(token));
            login.earlier.take_if(|token| is_jwt(token));
        }
        // Each response begins with the header. This type of response has nothing else.
        let first = pb::AuthEnableResponse::decode(response.clone()).unwrap_or_default();
        let rest = match request.path {
            auth::AUTHENTICATE => &[],
            _ => response.get(first.encoded_len()..).unwrap_or(&response),
        };
        Ok(format!("{:?} {}", ids.replaced(first.header), rest.escape_ascii()))
    }
}
