//! Reads the data ranges of a split keyspace.

use etcd::Error;
use etcd::split::{Answer, Query};
use multiraft::RangeId;

use super::Handle;
use crate::core::Input;
use crate::runtime::Reply;

impl Handle {
    /// Asks any replica of a range, on any node.
    ///
    /// # Errors
    /// Those of [`Query::answer`]. [`Error::TimeoutWaitAppliedIndex`] if no replica with the needed revision has answered in time;
    /// [`Error::TooManyRequests`]; [`Error::KeyspaceNotFound`].
    pub async fn query(&self, range: RangeId, query: Query) -> Result<Answer, Error> {
        self.ask(Reply::Answer, |token| Input::Query(range, token, query)).await
    }
}
