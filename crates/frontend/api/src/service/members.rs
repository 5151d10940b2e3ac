//! Cluster.MemberList, which every keyspace answers from the catalog.

use std::rc::Rc;

use catalog::Catalog as _;
use keyspace::Need;
use mvcc::Revision;
use proto::etcdserverpb as pb;

use crate::context::Context;
use crate::failure::Failure;
use crate::read_index::linearizable_view;

pub(crate) async fn list(
    context: Rc<Context>,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Failure> {
    context.require(Need::User).await?;
    of_catalog(&context, request).await
}

/// Some clients replace their endpoints by the URLs in this list. If the address selects the keyspace, the URLs of the
/// members would lead them to `default`. So they receive the URL that they have used instead.
pub(crate) async fn of_catalog(
    context: &Context,
    request: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Failure> {
    let catalog = context.api.keyspaces.catalog();
    let view =
        if request.linearizable { linearizable_view(catalog).await? } else { catalog.node.view() };
    let mut members = view.members()?;
    if let Some(host) = &context.keyspace_host {
        let url = format!("{}://{host}", if context.client().tls { "https" } else { "http" });
        let started = members.iter_mut().filter(|member| !member.client_urls.is_empty());
        for member in started {
            member.client_urls = vec![url.clone()];
        }
    }
    Ok(pb::MemberListResponse { header: context.keyspace.header(Revision(0)), members })
}
