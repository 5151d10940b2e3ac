//! The handlers of the methods for applications. `requests` executes requests to the state machine, and `reading` drives all reads.
//! `session` contains the queues of locks and elections. The other modules implement one service or method each.

pub(crate) mod auth;
mod cost;
mod election;
mod gaps;
mod guards;
mod health;
mod lease;
mod lock;
mod maintenance;
mod prefixes;
mod range_stream;
mod reading;
pub(crate) mod requests;
mod sampling;
mod session;
pub(crate) mod times;
mod watch;
pub(crate) mod watch_route;
mod watch_source;

use crate::call::{AdminCall, Call, Method, ServiceCall};
use crate::client::Client;
use crate::handler::{Form, Handler, UnaryForm};

/// The handler for a call of this client. `admin` finds those of administrative methods.
#[inline]
pub(crate) fn handler(
    call: Call,
    client: &Client,
    admin: impl FnOnce(AdminCall) -> Handler,
) -> Handler {
    match call.method() {
        Method::State(call) => Handler(Form::Unary(UnaryForm::State(call))),
        Method::Service(call) => service_handler(call, client.is_forwarded),
        Method::Admin(call) => admin(call),
    }
}

fn service_handler(call: ServiceCall, is_forwarded: bool) -> Handler {
    match call {
        ServiceCall::RangeStream => {
            Handler::checked_server_stream(keyspace::RangeStream::check, range_stream::run)
        }
        ServiceCall::Watch => Handler(Form::Watch),
        // The forwarding node sends each renewal as a separate unary call.
        ServiceCall::LeaseKeepAlive if is_forwarded => Handler::unary(lease::renew),
        ServiceCall::LeaseKeepAlive => {
            Handler(Form::BothStream(Box::new(|context, requests, open| {
                Box::pin(lease::keep_alive(context, open(), requests))
            })))
        }
        ServiceCall::MemberList => Handler::unary(maintenance::members),
        ServiceCall::Alarm => Handler::unary(maintenance::alarm),
        ServiceCall::Status => Handler::unary(maintenance::status),
        ServiceCall::Authenticate => Handler::unary(auth::authenticate),
        ServiceCall::UserAdd => Handler::unary(auth::user_add),
        ServiceCall::UserChangePassword => Handler::unary(auth::user_change_password),
        ServiceCall::Lock => Handler::unary(lock::lock),
        ServiceCall::Unlock => Handler::unary(lock::unlock),
        ServiceCall::Campaign => Handler::unary(election::campaign),
        ServiceCall::Proclaim => Handler::unary(election::proclaim),
        ServiceCall::Leader => Handler::unary(election::leader),
        ServiceCall::Observe => Handler::server_stream(election::observe),
        ServiceCall::Resign => Handler::unary(election::resign),
        ServiceCall::PrefixList => Handler::unary(prefixes::list),
        ServiceCall::RevisionAt => Handler::unary(times::revision_at),
        ServiceCall::CommitTimes => Handler::unary(times::commit_times),
        ServiceCall::Timelines => Handler::unary(times::timelines),
        ServiceCall::FencingTokenCheck => Handler::unary(guards::check_token),
        ServiceCall::HealthCheck => Handler::unary(health::check),
        ServiceCall::HealthWatch => Handler::server_stream(health::watch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_handler_has_the_kind_of_its_method() {
        for &call in Call::ALL {
            match call.method() {
                Method::State(_) => assert_eq!(call.kind(), crate::Kind::Unary, "{call:?}"),
                Method::Service(own) => {
                    assert_eq!(service_handler(own, false).kind(), call.kind(), "{call:?}");
                }
                Method::Admin(_) => {}
            }
        }
    }
}
