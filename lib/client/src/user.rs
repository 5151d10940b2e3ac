//! Authentication with the name and password of a user.
//!
//! The client requests a token for its first call, and sends it with all calls. etcd forgets tokens that are not used
//! for five minutes, and rejects older ones when users or roles change. The client then requests a new token.

use std::fmt;

use http::HeaderValue;
use proto::etcdserverpb as pb;

use crate::config::Config;
use crate::error::{Code, Failure, Status};
use crate::grpc::{CallOptions, Connection, Method, decode, frame};

/// A user of a cluster with authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct User {
    /// The name.
    pub name: String,
    /// The password. The debug output does not contain it.
    pub password: String,
}

impl fmt::Debug for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Rejections of a token. The call had no effect, and succeeds with a new token.
pub(crate) const TOKEN_REJECTED: [&str; 2] =
    ["etcdserver: invalid auth token", "etcdserver: revision of auth store is old"];

/// Like the Go client, this client also works with clusters without authentication.
const NOT_ENABLED: &str = "etcdserver: authentication is not enabled";

/// The current token of the client. The lock is held during the request for a token, so that concurrent calls send only
/// one.
#[derive(Debug, Default)]
pub(crate) struct Token(tokio::sync::Mutex<Option<HeaderValue>>);

impl Token {
    /// Returns the token for a call, or `None` if the client has no user or the cluster has no authentication.
    pub(crate) async fn get(
        &self,
        config: &Config,
        keyspace: Option<&HeaderValue>,
        connection: &Connection,
    ) -> Result<Option<HeaderValue>, Failure> {
        let Some(user) = &config.user else { return Ok(None) };
        let mut token = self.0.lock().await;
        if token.is_none() {
            *token = request(user, keyspace, connection).await?;
        }
        Ok(token.clone())
    }

    /// Forgets the token if the server has rejected it. `used` is the token of the call, if it is known.
    pub(crate) async fn check(&self, failure: &Failure, used: Option<&HeaderValue>) {
        if let Failure::Status(status) = failure
            && TOKEN_REJECTED.contains(&status.message.as_str())
        {
            let mut token = self.0.lock().await;
            // Another call may have replaced it already.
            token.take_if(|current| used.is_none_or(|used| used == current));
        }
    }
}

/// The failure of a watch that was cancelled for this reason, if a new token would help.
pub(crate) fn rejected_token(cancel_reason: &str) -> Option<Failure> {
    let message = TOKEN_REJECTED.into_iter().find(|text| cancel_reason.ends_with(text))?.to_owned();
    Some(Failure::Status(Status { code: Code::Unauthenticated, message, is_without_effect: true }))
}

async fn request(
    user: &User,
    keyspace: Option<&HeaderValue>,
    connection: &Connection,
) -> Result<Option<HeaderValue>, Failure> {
    let request =
        pb::AuthenticateRequest { name: user.name.clone(), password: user.password.clone() };
    let method = Method(proto::method::auth::AUTHENTICATE);
    let options = CallOptions { keyspace: keyspace.cloned(), ..CallOptions::default() };
    let response = match connection.unary(method, frame(&request), options).await {
        Ok(response) => decode::<pb::AuthenticateResponse>(response.message)?,
        Err(Failure::Status(status)) if status.message == NOT_ENABLED => return Ok(None),
        // The call that needs the token was not sent.
        Err(Failure::Status(status)) => {
            return Err(Failure::Status(Status { is_without_effect: true, ..status }));
        }
        Err(failure) => return Err(Failure::NotSent(format!("no token: {failure}"))),
    };
    let token = HeaderValue::try_from(response.token);
    token.map(Some).map_err(|error| Failure::NotSent(format!("invalid token: {error}")))
}
