//! The settings of keyspaces.

use catalog::KeyspaceAction::{Create, Update};
use catalog::{Keyspace, KeyspaceSettings};
use multiraft::RangePriority;

use super::*;

fn record(leader: &Leader, name: &str) -> Keyspace {
    leader.view().keyspace_named(name).unwrap().unwrap()
}

/// Sends settings, and returns the new record.
fn send(
    leader: &mut Leader,
    action: KeyspaceAction,
    name: &str,
    settings: KeyspaceSettings,
) -> Keyspace {
    leader.request(KeyspaceChange { settings, ..KeyspaceChange::new(action, name) }).unwrap();
    record(leader, name)
}

#[test]
fn an_update_changes_only_the_given_settings() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let first = KeyspaceSettings {
        quota_bytes: Some(1000),
        rate_limit: Some(50),
        port: Some(2479),
        ..Default::default()
    };
    assert_eq!(send(&mut leader, Create, "a", first.clone()).settings, first);
    let no_limit = KeyspaceSettings { rate_limit: Some(0), ..Default::default() };
    let updated = send(&mut leader, Update, "a", no_limit);
    assert_eq!(updated.settings, KeyspaceSettings { rate_limit: Some(0), ..first });
}

#[test]
fn no_request_changes_a_priority() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let of_default = record(&leader, "default").settings;
    for action in [Create, Update] {
        assert_eq!(
            send(&mut leader, action, "a", of_default.clone()).priority(),
            RangePriority::Normal
        );
    }
    let normal = KeyspaceSettings { has_high_priority: Some(false), ..Default::default() };
    assert_eq!(send(&mut leader, Update, "default", normal).priority(), RangePriority::High);
}

#[test]
fn the_quota_of_the_node_applies_only_with_the_high_priority() {
    let limits = keyspace::Limits { quota_bytes: Some(1000), ..keyspace::Limits::default() };
    let mut keyspace = Keyspace::default();
    assert_eq!(keyspace.effective_quota(&limits), 0);
    keyspace.settings.has_high_priority = Some(true);
    assert_eq!(keyspace.effective_quota(&limits), 1000);
    keyspace.settings.quota_bytes = Some(2000);
    assert_eq!(keyspace.effective_quota(&limits), 2000);
}

#[test]
fn a_replaced_default_keeps_its_priority_and_its_port() {
    let mut leader = cluster(&[LEADER], Limits::default());
    leader.facts.smallest_disk_bytes = 1 << 30;
    let with_port = KeyspaceSettings { port: Some(2479), ..Default::default() };
    let old = send(&mut leader, Update, "default", with_port);
    let mut lost = leader.range("default");
    lost.placement.replicas.clear();
    let key = format!("ranges/{:016x}", lost.id().0);
    let command = Request::from(Publish::default()).into();
    let value = prost::Message::encode_to_vec(&lost);
    let stored = leader.machine.transact(&command, |txn| txn.put(&key.into(), &value));
    leader.apply(&stored.unwrap().1.unwrap());

    let new = send(&mut leader, Create, "default", KeyspaceSettings::default());
    assert_eq!(new.settings, old.settings);
}

#[test]
fn a_keyspace_is_listed_for_discovery_while_it_has_one_of_the_settings() {
    let mut leader = cluster(&[LEADER], Limits::default());
    let listed = |leader: &Leader| leader.view().keyspaces_with_discovery().unwrap();
    let dns = |is_on| KeyspaceSettings { publish_dns: Some(is_on), ..Default::default() };
    let checks =
        |list: &str| KeyspaceSettings { check_networks: Some(list.into()), ..Default::default() };
    let published = send(&mut leader, Create, "a", dns(true));
    assert_eq!(listed(&leader), [published]);
    send(&mut leader, Update, "a", checks("10.0.0.0/8"));
    let checked = send(&mut leader, Update, "a", dns(false));
    assert_eq!(listed(&leader), [checked]);
    send(&mut leader, Update, "a", checks(""));
    assert_eq!(listed(&leader), []);

    send(&mut leader, Update, "a", dns(true));
    leader.request(KeyspaceChange::new(KeyspaceAction::Delete, "a")).unwrap();
    let of_system = KeyspaceChange { settings: dns(true), ..KeyspaceChange::new(Update, "system") };
    assert!(leader.request(of_system).is_err());
    assert_eq!(listed(&leader), []);
}
