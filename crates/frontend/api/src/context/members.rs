//! The list of members, which every keyspace takes from the catalog.

use catalog::Catalog as _;
use mvcc::Revision;
use proto::etcdserverpb as pb;

use super::Context;
use crate::failure::Failure;
use crate::read_index::linearizable_view;

impl Context {
    /// Returns the members of this cluster. Does not check the permissions of the caller.
    ///
    /// Some clients replace their endpoints by the URLs in this list. If the host name that a client has used selects its keyspace, the
    /// real URLs of the members would lead it to `default`. So such a client receives the URL that it has used for every member.
    pub(crate) async fn members(
        &self,
        request: pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, Failure> {
        let catalog = self.api.keyspaces.catalog();
        let view = if request.linearizable {
            linearizable_view(catalog).await?
        } else {
            catalog.node.view()
        };
        let mut members = view.members()?;
        if let Some(host) = &self.keyspace_host {
            let url = format!("{}://{host}", if self.client().tls { "https" } else { "http" });
            let started = members.iter_mut().filter(|member| !member.client_urls.is_empty());
            for member in started {
                member.client_urls = vec![url.clone()];
            }
        }
        Ok(pb::MemberListResponse { header: self.keyspace.header(Revision(0)), members })
    }
}
