//! The model tests must reveal every broken variant within a few seeds.

use crate::support::cluster::{Cluster, Profile};
use crate::support::{leases, limits, users};
use broken::Search;
use keyspace::Limits;

#[test]
fn every_variant_is_caught() {
    let mut search = Search::new("etcd");
    search.variant("ExpiresLeasesOnLeaderChange", Some(10), 0..10, |seed| {
        leases::run(seed);
        Ok(())
    });
    search.variant("IgnoresProposalsInFlight", None, 0..10, |seed| {
        let profile = Profile { in_flight_max: 8, failures: true };
        Cluster::with(Limits::default()).run(seed, 250, &profile);
        Ok(())
    });
    for (name, check) in [
        ("KeepsRevokedPermissions", users::a_revocation_in_flight_counts as fn()),
        ("KeepsTokensOfOldPassword", users::a_new_password_ends_simple_tokens),
        ("TrustsInnerTransactions", users::inner_transactions_need_permissions),
        ("EstimatesKeptValuesAsEmpty", limits::kept_values_count_for_the_quota),
        ("CountsOnlyRows", limits::comparisons_of_large_values_are_long_running),
    ] {
        search.variant(name, None, [0], |_| {
            check();
            Ok(())
        });
    }
    search.end();
}
