//! What distinguishes the first shard from the others. Each role owns its state, so code must name the role to reach that state.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use catalog::SYSTEM_RANGE;
use control::{Control, Leadership, NodeView};
use multiraft::RangeMap;
use mvcc::engine::Engine;

use super::Common;
use super::siblings::Siblings;
use super::slots::Arbiter;
use super::uplink::Uplink;
use crate::range::Group;
use crate::{CoreConfig, ShardCount};

/// The maximum time that a removed member waits for responses of the leader. The leader keeps the connection for longer (`FAREWELL`).
const REMOVED_WAIT: Duration = Duration::from_secs(1);

/// The role of a shard in its node. Both roles dereference to the view of the node, which only control can change.
pub(crate) enum ShardRole {
    First(Box<First>),
    Other {
        /// The view of the node in the last node state update.
        view: Arc<NodeView>,
        uplink: Box<Uplink>,
    },
}

/// What only the first shard has.
pub(crate) struct First {
    pub(crate) control: Control,
    pub(crate) siblings: Siblings,
    pub(super) arbiter: Arbiter,
    /// When this member was removed from the cluster: the time at which it stops waiting for responses.
    pub(super) removed_until: Option<Duration>,
}

impl Deref for ShardRole {
    type Target = NodeView;

    #[inline]
    fn deref(&self) -> &NodeView {
        match self {
            Self::First(first) => first.control.view(),
            Self::Other { view, .. } => view,
        }
    }
}

impl ShardRole {
    pub(crate) fn new_first(control: Control, shards: ShardCount) -> Self {
        Self::First(Box::new(First {
            control,
            siblings: Siblings::new(shards),
            arbiter: Arbiter::default(),
            removed_until: None,
        }))
    }

    /// The role of a shard whose first node state update has this part.
    pub(crate) fn new_other(config: &CoreConfig, common: &Common) -> Self {
        Self::Other {
            view: Arc::clone(&common.node),
            uplink: Box::new(Uplink::new(config, common.catalog.clone())),
        }
    }

    pub(crate) fn first(&self) -> Option<&First> {
        match self {
            Self::First(first) => Some(first),
            Self::Other { .. } => None,
        }
    }

    pub(crate) fn first_mut(&mut self) -> Option<&mut First> {
        match self {
            Self::First(first) => Some(first),
            Self::Other { .. } => None,
        }
    }

    /// For a duty of the first shard that needs nothing of [`First`].
    pub(crate) fn is_first(&self) -> bool {
        matches!(self, Self::First(_))
    }
}

impl First {
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        [self.removed_until, self.control.next_deadline()].into_iter().flatten().min()
    }

    /// Control, with the current leadership of the catalog. `groups` are those of the first shard.
    pub(crate) fn informed_control<E: Engine>(
        &mut self,
        now: Duration,
        groups: &RangeMap<Group<E>>,
    ) -> &mut Control {
        let system = &groups[SYSTEM_RANGE];
        let leadership = Leadership {
            leader: system.leader,
            is_serving: system.serving,
            may_propose: system.may_propose(),
        };
        self.control.set_leadership(now, leadership);
        &mut self.control
    }

    /// This member has applied its removal from the cluster, or a peer has reported it.
    pub(super) fn set_removed(&mut self, now: Duration) {
        self.removed_until.get_or_insert(now + REMOVED_WAIT);
        self.control.set_removed();
    }
}
