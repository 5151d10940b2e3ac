//! Names the handler of each administrative method.

use std::sync::Arc;

use api::{AdminCall, Administration, Handler};

use crate::archives::Inspection;
use crate::follow::sources;
use crate::state::Admin;
use crate::{
    activity, backups, bundle, clients, clocks, commit_wait, import, jobs, keyspaces, locks,
    maintenance, nodes, overview, peer, ports, preview, ranges, recovery, status, tenants, upgrade,
};

impl Administration for Admin {
    #[expect(clippy::too_many_lines, reason = "one line for each method")]
    fn handler(self: Arc<Self>, call: AdminCall) -> Handler {
        match call {
            AdminCall::Defragment => Handler::unary(maintenance::defragment),
            AdminCall::Snapshot => Handler::server_stream(maintenance::snapshot),
            AdminCall::MoveLeader => Handler::unary(maintenance::move_leader),
            AdminCall::Downgrade => Handler::unary(maintenance::downgrade),
            AdminCall::KeyspaceCreate => Handler::unary(keyspaces::create),
            AdminCall::KeyspaceImport => Handler::both_stream(import::import),
            AdminCall::KeyspaceGet => Handler::unary(keyspaces::get),
            AdminCall::KeyspaceList => Handler::unary(keyspaces::list),
            AdminCall::KeyspaceUpdate => Handler::unary(keyspaces::update),
            AdminCall::KeyspaceDelete => Handler::unary(keyspaces::delete),
            AdminCall::KeyspaceRetry => Handler::unary(keyspaces::retry),
            AdminCall::KeyspaceSnapshot => Handler::server_stream(keyspaces::snapshot),
            AdminCall::RangeList => Handler::unary(ranges::list),
            AdminCall::RangeMove => Handler::unary(ranges::begin_move),
            AdminCall::RangeSplit => Handler::unary(ranges::split_or_merge::<false>),
            AdminCall::RangeMerge => Handler::unary(ranges::split_or_merge::<true>),
            AdminCall::RangeRefill => Handler::unary(ranges::refill),
            AdminCall::KeyspaceDefaults => Handler::unary(keyspaces::defaults),
            AdminCall::KeyspaceCompact => Handler::unary(tenants::compact),
            AdminCall::KeyspaceDisarm => Handler::unary(tenants::disarm),
            AdminCall::KeyspaceLocks => Handler::unary(locks::list),
            AdminCall::KeyspaceResetRoot => Handler::unary(tenants::reset_root),
            AdminCall::KeyspaceRotateTokenKey => Handler::unary(tenants::rotate_token_key),
            AdminCall::BackupConfigure => Handler::unary(backups::configure),
            AdminCall::BackupTargetList => Handler::unary(backups::targets),
            AdminCall::BackupList => backups::inspection(Inspection::List),
            AdminCall::BackupVerify => backups::inspection(Inspection::Verify),
            AdminCall::BackupDelete => backups::inspection(Inspection::Delete),
            AdminCall::BackupRestore => backups::restore(),
            AdminCall::BackupWriteBack => backups::write_back(),
            AdminCall::Follow => Handler::unary(sources::follow),
            AdminCall::Promote => Handler::unary(sources::promote),
            AdminCall::Unfollow => Handler::unary(sources::unfollow),
            AdminCall::PeerProbe => Handler::unary(sources::probe_for_peer),
            AdminCall::NodeList => Handler::unary(nodes::list),
            AdminCall::NodeDrain => Handler::unary(nodes::drain),
            AdminCall::NodeToken => Handler::unary(nodes::token),
            AdminCall::Recover => Handler::unary(recovery::recover),
            AdminCall::UpgradeStatus => Handler::unary(upgrade::status),
            AdminCall::UpgradeFinalize => Handler::unary(upgrade::finalize),
            AdminCall::UpgradeCancel => Handler::unary(upgrade::cancel),
            AdminCall::JobList => Handler::unary(jobs::list),
            AdminCall::JobCancel => Handler::unary(jobs::cancel),
            AdminCall::Replace => Handler::unary(jobs::replace),
            AdminCall::NodeDecommission => Handler::unary(nodes::decommission),
            AdminCall::NodeCanStop => Handler::unary(status::can_stop),
            AdminCall::EventList => Handler::unary(status::events),
            AdminCall::Placement => Handler::unary(nodes::placement),
            AdminCall::Overview => {
                Handler::unary(|context, request| overview::overview(self, context, request))
            }
            AdminCall::RangeSearch => {
                Handler::unary(|context, request| overview::search(self, context, request))
            }
            AdminCall::Preview => {
                Handler::unary(|context, request| preview::preview(self, context, request))
            }
            AdminCall::Bundle => {
                Handler::unary(|context, request| bundle::bundle(self, context, request))
            }
            AdminCall::LogLevel => Handler::unary(crate::debug::log_level),
            AdminCall::Profile => Handler::unary(crate::debug::profile),
            AdminCall::PeerLogLevel => Handler::unary(crate::debug::own_log_level),
            AdminCall::PeerProfile => Handler::unary(crate::debug::own_profile),
            AdminCall::PeerCensus => {
                Handler::unary(|context, request| overview::report(self, context, request))
            }
            AdminCall::PeerSamples => Handler::unary(activity::own_samples),
            AdminCall::ClientClose => Handler::unary(clients::close),
            AdminCall::PeerLags => Handler::unary(clients::own_lags),
            AdminCall::PeerConnections => Handler::unary(clients::own_connections),
            AdminCall::PeerClose => Handler::unary(clients::close_own),
            AdminCall::PeerSlowCalls => Handler::unary(clients::own_slow_calls),
            AdminCall::PeerRenewals => Handler::unary(clients::own_renewals),
            AdminCall::PeerDump => Handler::unary(bundle::dump),
            AdminCall::PeerReplicas => Handler::unary(peer::replicas),
            AdminCall::PeerReport => Handler::unary(peer::report),
            AdminCall::PeerRecover => Handler::unary(peer::recover),
            AdminCall::PeerPort => Handler::unary(|context, request| async move {
                ports::report(&self.ports, context, request).await
            }),
            AdminCall::PeerStore => Handler::unary(backups::probe_for_peer),
            AdminCall::PeerClock => Handler::unary(clocks::report),
            AdminCall::PeerCommitWait => Handler::unary(commit_wait::store_commit_wait),
            AdminCall::PeerRootLogin => Handler::unary(tenants::check_root_login),
            AdminCall::PeerRotateTokenKey => Handler::unary(tenants::replace_token_key),
            AdminCall::Activity => {
                Handler::unary(|context, request| activity::activity(self, context, request))
            }
            AdminCall::ClientList => Handler::unary(clients::list),
            AdminCall::SlowCallList => Handler::unary(clients::slow_calls),
            AdminCall::RenewalList => Handler::unary(clients::renewals),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_handler_has_the_kind_of_its_method() {
        let admin = Admin::new(api::ApiConfig::default());
        for &(own, call) in AdminCall::ALL {
            assert_eq!(Arc::clone(&admin).handler(own).kind(), call.kind(), "{call:?}");
        }
    }
}
