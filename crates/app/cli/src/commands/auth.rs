//! `auth`, `user` and `role`.

use bytes::Bytes;
use client::{Client, Safety};
use daemon::go_bool;
use proto::authpb::{Permission, UserAddOptions, permission::Type};
use proto::etcdserverpb as pb;
use proto::method::auth as method;

use super::argument::ByteArg;
use super::{Cluster, password};
use crate::exit::{Exit, Result};
use crate::print::auth::{Reply, Role, describe_keys};
use crate::print::json::{self, Object};
use crate::print::print;

const ROOT: &str = "root";

/// Switch authentication on and off
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Without authentication, every client may do everything. Use TLS as well, because clients send their
passwords and tokens.

Example:
  quorate user add root                          asks for a password
  quorate auth enable
  quorate --user root role add app
  quorate --user root role grant-permission app readwrite /app/ --prefix
  quorate --user root user add alice
  quorate --user root user grant-role alice app
  quorate --user alice put /app/colour red")]
pub(crate) enum AuthCommand {
    /// Require credentials from all clients; the user root must exist, and gets the role root
    Enable,
    /// Allow every client to do everything; users and roles remain
    Disable,
    /// Show whether authentication is enabled
    Status,
}

/// Add, list and delete users, and change their passwords and roles
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Examples:
  quorate user add alice                         asks for a password
  quorate user add alice < password.txt
  quorate user add api-server --no-password      for a client certificate with this common name
  quorate user grant-role alice app")]
pub(crate) enum UserCommand {
    /// Add a user without roles
    Add {
        /// NAME, or NAME:PASSWORD
        name: String,
        /// The password; other users of this machine can see it
        #[arg(long, value_name = "TEXT")]
        new_user_password: Option<String>,
        /// The user can only authenticate with a client certificate
        #[arg(long, conflicts_with = "new_user_password")]
        no_password: bool,
        #[command(flatten)]
        input: Input,
    },
    /// Delete a user
    Delete {
        /// The name of the user
        name: String,
    },
    /// Show the roles of a user
    Get {
        /// The name of the user
        name: String,
    },
    /// List all users
    List,
    /// Change the password of a user; this ends the user's sessions
    Passwd {
        /// The name of the user
        name: String,
        #[command(flatten)]
        input: Input,
    },
    /// Give a role to a user
    GrantRole {
        /// The name of the user
        name: String,
        /// The name of the role
        role: String,
    },
    /// Take a role from a user
    RevokeRole {
        /// The name of the user
        name: String,
        /// The name of the role
        role: String,
    },
}

/// Scripts for etcdctl pass this option. It is not needed, because the commands notice that stdin is no terminal.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Input {
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = go_bool)]
    interactive: Option<bool>,
}

/// Add, list and delete roles, and change their permissions
#[derive(Debug, Clone, clap::Subcommand)]
#[command(after_help = "\
Examples:
  quorate role grant-permission app read /config             one key
  quorate role grant-permission app readwrite /app/ --prefix
  quorate role grant-permission app write a c                from a, up to but without c
  quorate role revoke-permission app /app/ --prefix")]
pub(crate) enum RoleCommand {
    /// Add a role without permissions
    Add {
        /// The name of the role
        role: String,
    },
    /// Delete a role, and take it from all users
    Delete {
        /// The name of the role
        role: String,
    },
    /// Show the permissions of a role
    Get {
        /// The name of the role
        role: String,
    },
    /// List all roles
    List,
    /// Allow a role to read or write keys
    GrantPermission {
        /// The name of the role
        role: String,
        /// read, write or readwrite
        #[arg(value_parser = permission_type)]
        kind: Type,
        #[command(flatten)]
        keys: Keys,
    },
    /// Remove the permission that was granted for exactly these keys
    RevokePermission {
        /// The name of the role
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

/// The keys of a permission.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Keys {
    /// The first key
    #[arg(id = "first_key", value_name = "KEY")]
    key: ByteArg,
    /// The key after the last one
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    end: Option<ByteArg>,
    /// All keys that begin with KEY
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    /// All keys from KEY on
    #[arg(long)]
    from_key: bool,
}

fn permission_type(text: &str) -> std::result::Result<Type, &'static str> {
    Type::from_str_name(&text.to_uppercase()).ok_or("use read, write or readwrite")
}

impl Keys {
    /// `key` and `range_end`.
    fn span(self) -> (Bytes, Bytes) {
        let (key, all) = (Bytes::from(self.key), Bytes::from_static(&[0]));
        match (self.prefix, self.from_key) {
            (false, false) => (key, self.end.unwrap_or_default().into()),
            _ if key.is_empty() => (all.clone(), all),
            (true, _) => (key.clone(), client::kv::prefix_end(&key)),
            (false, true) => (key, all),
        }
    }
}

/// Sends a request whose response contains only a header. All of them have the same encoding.
async fn change(
    client: &Client,
    path: &'static str,
    request: impl prost::Message,
    done: impl AsRef<[u8]>,
) -> Result<Reply> {
    let response: pb::AuthEnableResponse = client.call(Safety::Write, path, &request).await?;
    let text = [done.as_ref(), b"\n"].concat();
    Ok(Reply { header: response.header, text, fields: Object::default() })
}

fn names(field: &'static str, names: &[String]) -> Object {
    Object::default().with_nonzero(field, json::list(names.iter().cloned()))
}

impl AuthCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails.
    pub(crate) async fn run(self, Cluster { client, style }: Cluster) -> Result<()> {
        let reply = match self {
            Self::Enable => {
                // This changes nothing if root has the role already.
                let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
                match change(&client, method::USER_GRANT_ROLE, grant, "").await {
                    Err(error)
                        if error.to_string() == keyspace::Error::UserNotFound.to_string() =>
                    {
                        let missing = keyspace::Error::RootUserNotExist;
                        return Err(Exit::failed(format!(
                            "{missing}. Run `quorate user add root` first"
                        )));
                    }
                    granted => granted?,
                };
                let done = "Authentication Enabled".to_owned();
                change(&client, method::ENABLE, pb::AuthEnableRequest {}, done).await?
            }
            Self::Disable => {
                let done = "Authentication Disabled".to_owned();
                change(&client, method::DISABLE, pb::AuthDisableRequest {}, done).await?
            }
            Self::Status => {
                let pb::AuthStatusResponse { header, enabled, auth_revision } =
                    client.call(Safety::Read, method::STATUS, &pb::AuthStatusRequest {}).await?;
                let text =
                    format!("Authentication Status: {enabled}\nAuthRevision: {auth_revision}\n")
                        .into();
                let fields = Object::default().with_nonzero("enabled", enabled);
                Reply { header, text, fields: fields.with_nonzero("authRevision", auth_revision) }
            }
        };
        print(&reply, style)
    }
}

impl UserCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a password is missing, or a request fails.
    pub(crate) async fn run(self, Cluster { client, style }: Cluster) -> Result<()> {
        let reply = match self {
            Self::Add { name, new_user_password, no_password, .. } => {
                // An empty option counts as absent, as in etcdctl.
                let given = new_user_password.filter(|password| !password.is_empty());
                let (name, password) = match (given, name.split_once(':')) {
                    _ if no_password => (name, String::new()),
                    (Some(password), _) => (name, password),
                    (None, Some((name, password))) => {
                        (name.to_owned(), password::check_new(password.to_owned())?)
                    }
                    (None, None) => (name.clone(), password::read_new(&name)?),
                };
                let (done, options) =
                    (format!("User {name} created"), Some(UserAddOptions { no_password }));
                let request =
                    pb::AuthUserAddRequest { name, password, options, ..Default::default() };
                change(&client, method::USER_ADD, request, done).await?
            }
            Self::Delete { name } => {
                let done = format!("User {name} deleted");
                change(&client, method::USER_DELETE, pb::AuthUserDeleteRequest { name }, done)
                    .await?
            }
            Self::Get { name } => {
                let request = pb::AuthUserGetRequest { name: name.clone() };
                let pb::AuthUserGetResponse { header, roles } =
                    client.call(Safety::Read, method::USER_GET, &request).await?;
                let all: String = roles.iter().map(|role| format!(" {role}")).collect();
                Reply {
                    header,
                    text: format!("User: {name}\nRoles:{all}\n").into(),
                    fields: names("roles", &roles),
                }
            }
            Self::List => {
                let pb::AuthUserListResponse { header, users } = client
                    .call(Safety::Read, method::USER_LIST, &pb::AuthUserListRequest {})
                    .await?;
                let text: String = users.iter().map(|name| format!("{name}\n")).collect();
                Reply { header, text: text.into(), fields: names("users", &users) }
            }
            Self::Passwd { name, .. } => {
                let password = password::read_new(&name)?;
                let request =
                    pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                change(&client, method::USER_CHANGE_PASSWORD, request, "Password updated").await?
            }
            Self::GrantRole { name: user, role } => {
                let done = format!("Role {role} is granted to user {user}");
                let request = pb::AuthUserGrantRoleRequest { user, role };
                change(&client, method::USER_GRANT_ROLE, request, done).await?
            }
            Self::RevokeRole { name, role } => {
                let done = format!("Role {role} is revoked from user {name}");
                let request = pb::AuthUserRevokeRoleRequest { name, role };
                change(&client, method::USER_REVOKE_ROLE, request, done).await?
            }
        };
        print(&reply, style)
    }
}

impl RoleCommand {
    /// Runs the command.
    ///
    /// # Errors
    /// If a request fails.
    pub(crate) async fn run(self, Cluster { client, style }: Cluster) -> Result<()> {
        let reply = match self {
            Self::Add { role: name } => {
                let done = format!("Role {name} created");
                change(&client, method::ROLE_ADD, pb::AuthRoleAddRequest { name }, done).await?
            }
            Self::Delete { role } => {
                let done = format!("Role {role} deleted");
                change(&client, method::ROLE_DELETE, pb::AuthRoleDeleteRequest { role }, done)
                    .await?
            }
            Self::Get { role } => {
                let request = pb::AuthRoleGetRequest { role: role.clone() };
                let response = client.call(Safety::Read, method::ROLE_GET, &request).await?;
                return print(&Role { name: role, response }, style);
            }
            Self::List => {
                let response: pb::AuthRoleListResponse = client
                    .call(Safety::Read, method::ROLE_LIST, &pb::AuthRoleListRequest {})
                    .await?;
                return print(&response, style);
            }
            Self::GrantPermission { role: name, kind, keys } => {
                let (done, (key, range_end)) = (format!("Role {name} updated"), keys.span());
                let perm = Some(Permission { perm_type: kind.into(), key, range_end });
                let request = pb::AuthRoleGrantPermissionRequest { name, perm };
                change(&client, method::ROLE_GRANT_PERMISSION, request, done).await?
            }
            Self::RevokePermission { role, keys } => {
                let typed = keys.key.clone();
                let (key, range_end) = keys.span();
                let what = if range_end.is_empty() { "key" } else { "range" };
                let done = [
                    format!("Permission of {what} ").into_bytes(),
                    describe_keys(&typed, &range_end),
                    format!(" is revoked from role {role}").into_bytes(),
                ]
                .concat();
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                change(&client, method::ROLE_REVOKE_PERMISSION, request, done).await?
            }
        };
        print(&reply, style)
    }
}
