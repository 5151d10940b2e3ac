//! Asks who uses a Quorate cluster. A client of the keyspace `default` needs a cluster administrator, and learns about all keyspaces.
//! A client of another keyspace needs its role `root`, and learns about that one. No call needs a quorum.

use proto::method::clients as method;
use proto::quorate::v1 as pb;

use crate::pool::{Client, Safety};

impl Client {
    /// Lists the open connections of all nodes, and ranks the clients of the recent past.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn clients(
        &self,
        request: &pb::ClientListRequest,
    ) -> crate::Result<pb::ClientListResponse> {
        self.survey(method::LIST, request).await
    }

    /// Closes a connection of any client, and returns its address. Only a cluster administrator may do that.
    ///
    /// # Errors
    /// The errors of a write. The call is rejected if no node has the connection.
    pub async fn client_close(&self, id: u64) -> crate::Result<String> {
        let closed: pb::ClientCloseResponse =
            self.call(Safety::Write, method::CLOSE, &pb::ClientCloseRequest { id }).await?;
        Ok(closed.address)
    }

    /// Lists the last slow calls of all nodes.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn slow_calls(
        &self,
        request: &pb::SlowCallListRequest,
    ) -> crate::Result<pb::SlowCallListResponse> {
        self.survey(method::SLOW_CALLS, request).await
    }

    /// Who has last granted or renewed some leases of this client's keyspace, at most 1,000.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn renewals(&self, leases: Vec<i64>) -> crate::Result<pb::RenewalListResponse> {
        self.renewals_in("", leases).await
    }

    /// Like [`Client::renewals`], for the leases of any keyspace. Only a cluster administrator may name another one.
    ///
    /// # Errors
    /// The errors of a read.
    pub async fn renewals_in(
        &self,
        keyspace: &str,
        leases: Vec<i64>,
    ) -> crate::Result<pb::RenewalListResponse> {
        let request = pb::RenewalListRequest { keyspace: keyspace.to_owned(), leases };
        self.survey(method::RENEWALS, &request).await
    }

    /// Attempts of a read have a short time limit, but the member may have to wait for a node that has just failed.
    async fn survey<A: prost::Message + Default>(
        &self,
        path: &'static str,
        request: &impl prost::Message,
    ) -> crate::Result<A> {
        self.call(Safety::Write, path, request).await
    }
}
