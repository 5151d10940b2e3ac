//! Checks of permissions that a comparison with etcd cannot make, or that must reveal a broken variant.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::{Caller, Command, Error, Evaluated, Identity, Proof, Request};
use proto::authpb::{Permission, permission};
use proto::etcdserverpb as pb;
use proto::etcdserverpb::request_op::Request as Op;

use super::{Leader, op, put, put_op, then};

fn by_member(request: Request) -> Command {
    Command::new(Caller::Node, request)
}

/// A request with a simple token of `alice` that was issued at this auth revision.
pub fn by_alice(issued: u64, request: Request) -> Command {
    let identity = Identity { name: "alice".into(), proof: Proof::SimpleToken(issued) };
    Command::new(Caller::User(Arc::new(identity)), request)
}

/// Returns a leader on which `alice` may use the key `a`, and the auth revision.
pub fn with_alice() -> (Leader, u64) {
    let add = |name: &str| pb::AuthUserAddRequest { name: name.into(), ..Default::default() };
    let grant = |user: &str| pb::AuthUserGrantRoleRequest { user: user.into(), role: user.into() };
    let perm_type = permission::Type::Readwrite.into();
    let perm = Some(Permission { perm_type, key: "a".into(), range_end: Bytes::new() });
    let mut leader = Leader::new();
    for request in [
        Request::UserAdd(add("root")),
        Request::UserGrantRole(grant("root")),
        Request::UserAdd(add("alice")),
        Request::RoleAdd(pb::AuthRoleAddRequest { name: "alice".into() }),
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest {
            name: "alice".into(),
            perm,
        }),
        Request::UserGrantRole(grant("alice")),
        Request::AuthEnable(pb::AuthEnableRequest {}),
    ] {
        leader.request(request).unwrap();
    }
    let revision = keyspace::login(&leader.machine.view(), "alice").unwrap().revision;
    leader.request(by_alice(revision, Request::Put(put("a", "1")))).unwrap();
    (leader, revision)
}

/// A write behind a revocation in the log is refused, although the revocation is not applied yet. If Raft rejects the
/// revocation, the permission counts again.
pub fn a_revocation_in_flight_counts() {
    let (mut leader, issued) = with_alice();
    let write = || by_alice(issued, Request::Put(put("a", "2")));
    let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".into(), role: "alice".into() };
    let evaluated = leader.machine.evaluate(leader.now, by_member(Request::UserRevokeRole(revoke)));
    assert!(matches!(evaluated, Evaluated::Propose { .. }));
    // The refusal must not be sent before the revocation is committed.
    let refusal = leader.machine.evaluate(leader.now, write());
    let Evaluated::Read(outcome) = refusal else { panic!("{refusal:?}") };
    assert_eq!(*outcome, Err(Error::PermissionDenied));
    leader.machine.retract(1);
    leader.request(write()).unwrap();
}

pub fn a_new_password_ends_simple_tokens() {
    let (mut leader, issued) = with_alice();
    let change = pb::AuthUserChangePasswordRequest { name: "alice".into(), ..Default::default() };
    leader.request(by_member(Request::UserChangePassword(change))).unwrap();
    let write = |issued| by_alice(issued, Request::Put(put("a", "2")));
    assert_eq!(leader.request(write(issued)), Err(Error::InvalidAuthToken));
    leader.request(write(issued + 1)).unwrap();
}

pub fn inner_transactions_need_permissions() {
    let (mut leader, issued) = with_alice();
    let nested = |key| {
        let inner = pb::TxnRequest { failure: vec![put_op(key, "2")], ..Default::default() };
        by_alice(issued, Request::Txn(then(vec![op(Op::RequestTxn(inner))])))
    };
    leader.request(nested("a")).unwrap();
    assert_eq!(leader.request(nested("b")), Err(Error::PermissionDenied));
}
