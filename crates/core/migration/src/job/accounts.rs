//! Finds out whether the users and roles of the source have changed. Only a snapshot has the hashes of their passwords.

use futures_util::future::try_join_all;
use keyspace::replay::Accounts;
use keyspace::{Code, Permissions};
use mvcc::View;
use proto::authpb;
use proto::etcdserverpb as pb;
use proto::method::auth;

use super::Stop;
use super::member::Member;
use crate::source::Credentials;
use crate::time::Clock;

/// The number of calls for users or roles in flight.
const CALLS_AT_ONCE: usize = 100;

/// How the accounts of the copy compare to those of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Likeness {
    Equal,
    /// etcd 3.4 does not show its auth revision, so a password may differ.
    LooksEqual,
    Different,
}

pub(super) async fn compare(member: &Member<'_, impl Clock>, copy: View) -> Result<Likeness, Stop> {
    match member.call::<pb::AuthStatusResponse>(auth::STATUS, &pb::AuthStatusRequest {}).await {
        Ok(status) => {
            let mut own = Permissions::default();
            let is_equal = own.is_enabled(&copy)? == status.enabled
                && own.revision(&copy)? == status.auth_revision.max(1);
            Ok(if is_equal { Likeness::Equal } else { Likeness::Different })
        }
        Err(error) if error.has_code(Code::Unimplemented) => {
            let own = Accounts::of(&copy)?;
            Ok(if !has_same_names(member, &own).await? || !has_same_grants(member, &own).await? {
                Likeness::Different
            } else if own.users.is_empty() {
                Likeness::Equal
            } else {
                Likeness::LooksEqual
            })
        }
        Err(error) => Err(error.into()),
    }
}

async fn has_same_names(member: &Member<'_, impl Clock>, own: &Accounts) -> Result<bool, Stop> {
    let users: pb::AuthUserListResponse =
        member.call(auth::USER_LIST, &pb::AuthUserListRequest {}).await?;
    let roles: pb::AuthRoleListResponse =
        member.call(auth::ROLE_LIST, &pb::AuthRoleListRequest {}).await?;
    Ok(own.users.iter().map(|user| &user.name).eq(&users.users)
        && own.roles.iter().map(|role| &role.name).eq(&roles.roles)
        && own.is_enabled == member.lacks_user(Credentials::Anonymous).await?)
}

async fn has_same_grants(member: &Member<'_, impl Clock>, own: &Accounts) -> Result<bool, Stop> {
    let same_user = async |user: &authpb::User| {
        let request = pb::AuthUserGetRequest { name: String::from_utf8_lossy(&user.name).into() };
        let found: pb::AuthUserGetResponse = member.call(auth::USER_GET, &request).await?;
        Ok::<_, Stop>(found.roles == user.roles)
    };
    let same_role = async |role: &authpb::Role| {
        let request = pb::AuthRoleGetRequest { role: String::from_utf8_lossy(&role.name).into() };
        let found: pb::AuthRoleGetResponse = member.call(auth::ROLE_GET, &request).await?;
        // Some versions of etcd report a permission for `root` that is not stored.
        Ok::<_, Stop>(found.perm == role.key_permission || role.name == "root")
    };
    let mut verdicts = Vec::new();
    for some in own.users.chunks(CALLS_AT_ONCE) {
        verdicts.extend(try_join_all(some.iter().map(same_user)).await?);
    }
    for some in own.roles.chunks(CALLS_AT_ONCE) {
        verdicts.extend(try_join_all(some.iter().map(same_role)).await?);
    }
    Ok(!verdicts.contains(&false))
}
