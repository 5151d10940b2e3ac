//! How a member answers a [joining node](control::bootstrap) that knows the secret of its node set.

use std::time::Duration;

use catalog::{Catalog as _, NodeAction, NodeChange};
use control::bootstrap::{Admission, Cluster, MemberState};
use keyspace::Error;

use crate::Handle;
use crate::transport::bootstrap::Question;

/// How long a member waits for the catalog's leader. The joining node waits longer than this, and then asks again.
const PATIENCE: Duration = Duration::from_secs(1);

pub(super) async fn answer(
    catalog: Handle,
    initial_members: Vec<u64>,
    question: Question,
) -> MemberState {
    let (admission, obstacle) = match admit(&catalog, question).await {
        Ok(admission) => (admission, String::new()),
        Err(error) => (Admission::Pending, error.to_string()),
    };
    // Read the version after the admission, so that it is not older than the catalog which lists the node.
    let version = catalog.shared.needed_version().get();
    MemberState {
        cluster: Cluster { id: catalog.cluster_id(), initial_members, version },
        admission: admission.into(),
        obstacle,
    }
}

async fn admit(
    catalog: &Handle,
    Question { id, url, joins, .. }: Question,
) -> Result<Admission, Error> {
    if let Some(record) = catalog.view().node_record(id)? {
        return Ok(if record.is_removed { Admission::Removed } else { Admission::Admitted });
    }
    if catalog.range_status().leader.is_none() {
        return Ok(Admission::NoQuorum);
    }
    if joins == Some(catalog.cluster_id()) {
        let change = NodeChange { peer_urls: vec![url], ..NodeChange::new(NodeAction::Admit, id) };
        tokio::time::timeout(PATIENCE, catalog.execute(change.into()))
            .await
            .unwrap_or(Err(Error::Timeout))?;
    }
    Ok(Admission::Pending)
}
