//! A split keyspace on three nodes with three shards each, with stalled shards and broken links.

use std::collections::VecDeque;

use super::*;
use crate::{ShardCount, ShardId};

/// The sequencer and the first data range are in shard 1. The second data range is in shard 2.
const KEYSPACE: catalog::KeyspaceId = catalog::KeyspaceId(2);
const SEQUENCER: RangeId = RangeId(3);
const RIGHT_HAND: RangeId = RangeId(5);

/// A node, and one of its shards.
type Place = (u64, usize);

#[derive(Default)]
struct Site {
    now: Duration,
    shards: BTreeMap<Place, Shard<MemEngine>>,
    inputs: VecDeque<(Place, Input<MemEngine>)>,
    stalled: Option<Place>,
    /// The frames from the first node of a pair to the second are lost.
    cuts: Vec<(u64, u64)>,
    /// The inputs of the stalled shard.
    held: VecDeque<(Place, Input<MemEngine>)>,
    replies: Vec<Result<Response, Error>>,
    /// The partitions that shards have offered for snapshots.
    imports: Vec<ImportTarget<MemEngine>>,
}

fn three() -> ShardCount {
    ShardCount::new(3).unwrap()
}

impl Site {
    /// Only nodes with heartbeats notice a broken link.
    fn start(has_heartbeats: bool) -> Self {
        let mut site = Self::default();
        for node in NODES {
            let mut config = config(node, keyspace::Limits::default());
            config.settings.shards = three();
            config.settings.range_hibernate_after = Duration::from_secs(10);
            config.memtable_flushes.interval = Duration::from_secs(1);
            config.replica.fortify = has_heartbeats;
            let raft = config.replica.clone();
            let store = if has_heartbeats {
                hung_disk::store_with_liveness(node)
            } else {
                Store::new(config.node)
            };
            for (at, mut shard) in shards_on(store, config, &raft, 1).into_iter().enumerate() {
                shard.begin(site.now).unwrap();
                site.shards.insert((node, at), shard);
            }
        }
        site.run_for(3);
        site
    }

    /// The catalog has got the request for a split.
    fn splitting() -> Self {
        let mut site = Self::start(false);

        let split = catalog::SplitMergeRequest {
            keyspace: KEYSPACE.0,
            key: "m".into(),
            ..Default::default()
        };
        site.ask((1, 0), Input::Client(SYSTEM_RANGE.into(), Token(0), Request::from(split).into()));
        site
    }

    fn split() -> Self {
        let mut site = Self::splitting();
        site.run_until(|site| site.leader().is_some());
        site.run_for(1);
        site
    }

    /// The node that leads the right-hand range.
    fn leader(&self) -> Option<u64> {
        NODES.into_iter().find(|&node| self.shards[&(node, 2)].ranges_led().contains(&RIGHT_HAND))
    }

    fn ask(&mut self, place: Place, input: Input<MemEngine>) {
        self.inputs.push_back((place, input));
        self.run_until(|site| !site.replies.is_empty());
        self.replies.pop().unwrap().unwrap();
    }

    fn put(&mut self, node: u64) {
        let put = Request::Put(ep::PutRequest { key: "z".into(), ..Default::default() });
        self.ask((node, 2), Input::Write(KEYSPACE, SEQUENCER.into(), Token(0), put.into()));
    }

    /// Waits until a shard wants to send a snapshot.
    fn next_snapshot(&mut self, place: Place) -> (SnapshotOut, mvcc::View) {
        let next = (0..30).find_map(|_| {
            self.run_for(1);
            self.shards.get_mut(&place).unwrap().next_snapshot(self.now).unwrap()
        });
        next.expect("the shard sends no snapshot")
    }

    fn run_for(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        self.run_until(|site| site.now >= end);
    }

    #[track_caller]
    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let deadline = self.now + Duration::from_secs(30);
        while !is_done(self) {
            assert!(self.now < deadline, "the condition never holds");
            match self.inputs.pop_front() {
                Some((place, input)) if Some(place) == self.stalled => {
                    self.held.push_back((place, input))
                }
                Some((place, input)) => self.turn(place, input),
                None => {
                    self.now += Duration::from_millis(50);
                    self.inputs.extend(self.shards.keys().map(|&place| (place, Input::Tick)));
                }
            }
        }
    }

    /// Disks and tasks take no time. The placement controller moves nothing.
    fn turn(&mut self, place @ (node, own): Place, input: Input<MemEngine>) {
        let shard = self.shards.get_mut(&place).unwrap();
        shard.step(self.now, input).unwrap();
        let mut output = shard.flush(self.now).unwrap();
        self.replies.extend(output.replies.into_iter().map(|(_, reply)| reply));
        self.imports.extend(output.imports.into_iter().filter_map(|(_, target)| target));
        for write in output.writes {
            output.send.extend(write.then.release(&Synced::in_memory()));
            self.inputs.push_back((place, Input::LogWritten(write.id)));
        }
        for (to, message) in output.messages {
            self.inputs.push_back(((node, to.0), Input::Message(ShardId(own), message)));
        }
        output.send.retain(|frame| !self.cuts.contains(&(node, frame.to.0)));
        for frame in output.send {
            for to in three().recipients(&frame.bytes) {
                self.inputs.push_back((
                    (frame.to.0, to.0),
                    Input::Frame(NodeId(node), frame.bytes.clone()),
                ));
            }
        }
        for task in output.tasks.into_iter().filter(|task| task.kind != TaskKind::Plan) {
            self.inputs.push_back((place, run(task)));
        }
        if output.measure {
            self.inputs.push_back((place, disk_with(1 << 40)));
        }
        assert!(output.redirects.is_empty(), "no put passes the shard of its sequencer");
    }
}

#[test]
fn a_sequencer_hibernates_only_after_its_data_ranges_in_other_shards() {
    let mut site = Site::split();
    let is_hibernating =
        |site: &Site, node| site.shards[&(node, 1)].machine_of(SEQUENCER).is_none();
    site.shards.get_mut(&(1, 2)).unwrap().keep_open(RIGHT_HAND, true).unwrap();
    site.run_until(|site| is_hibernating(site, 2));
    site.run_for(2);
    assert!(!is_hibernating(&site, 1));
    site.put(2);
}

#[test]
fn a_shard_whose_data_ranges_hibernate_pins_no_view_of_their_sequencer() {
    let mut site = Site::split();
    site.run_until(|site| !site.shards[&(1, 2)].shared.writes.has_views());
}

#[test]
fn a_shard_that_was_silent_gets_the_latest_state_of_its_sequencer() {
    let mut site = Site::split();
    let leader = site.leader().unwrap();
    let follower = leader % 3 + 1;
    let is_silent =
        |site: &Site| site.shards[&(follower, 1)].shared.writes.exchange.is_silent(ShardId(2));
    site.stalled = Some((follower, 2));
    site.put(leader);
    site.run_until(is_silent);
    site.put(leader);
    site.run_for(4);
    site.stalled = None;
    site.inputs.append(&mut site.held);
    site.run_until(|site| !is_silent(site));
    // No further turn of the sequencer follows, because a reload would also cause a sequencer update.
    let is_for_right_hand = |(place, _): &(Place, _)| *place == (follower, 2);
    for (place, input) in std::mem::take(&mut site.inputs).into_iter().filter(is_for_right_hand) {
        site.turn(place, input);
    }
    let known = site.shards[&(follower, 2)].shared.writes.sequencer_view(SEQUENCER).unwrap();
    assert_eq!(known.revision().0, 3);
}

#[test]
fn a_leader_leaves_a_node_whose_sequencer_is_stalled() {
    let mut site = Site::split();
    let first = site.leader().unwrap();
    site.stalled = Some((first, 1));
    site.run_until(|site| site.leader().is_some_and(|leader| leader != first));
    site.put(site.leader().unwrap());
}

#[test]
fn a_leader_leaves_a_node_whose_first_shard_is_stalled() {
    // Without heartbeats of the node, its followers notice nothing.
    let mut site = Site::start(false);
    let leads = |site: &Site, node| site.shards[&(node, 1)].ranges_led().contains(&SEQUENCER);
    let old = NODES.into_iter().find(|&node| leads(&site, node)).unwrap();
    site.run_until(|site| site.shards[&(old, 1)].machine_of(SEQUENCER).is_none());
    site.stalled = Some((old, 0));
    site.run_until(|site| NODES.into_iter().any(|node| node != old && leads(site, node)));
}

#[test]
fn a_leader_that_gets_its_range_back_during_a_stall_pauses_between_transfers() {
    let mut site = Site::start(false);
    let leads = |site: &Site, node| site.shards[&(node, 1)].ranges_led().contains(&SEQUENCER);
    let old = NODES.into_iter().find(|&node| leads(&site, node)).unwrap();
    let successor = |site: &Site| NODES.into_iter().find(|&node| node != old && leads(site, node));
    site.stalled = Some((old, 0));
    site.run_until(|site| successor(site).is_some());
    let first_at = site.now;
    site.ask((successor(&site).unwrap(), 1), Input::MoveLeader(SEQUENCER, Token(0), NodeId(old)));
    site.run_until(|site| leads(site, old));
    site.run_until(|site| successor(site).is_some());
    let request_timeout = site.shards[&(old, 1)].shared.config.settings.request_timeout;
    assert!(site.now >= first_at + request_timeout, "{:?}", site.now - first_at);
}

#[test]
fn a_pause_of_the_process_wakes_no_range() {
    let mut site = Site::start(false);
    let leads = |site: &Site, node| site.shards[&(node, 1)].ranges_led().contains(&SEQUENCER);
    let place = (NODES.into_iter().find(|&node| leads(&site, node)).unwrap(), 1);
    site.run_until(|site| site.shards[&place].machine_of(SEQUENCER).is_none());
    let shard = site.shards.get_mut(&place).unwrap();
    shard.watch_first_shard(site.now + Duration::from_secs(60)).unwrap();
    assert!(shard.machine_of(SEQUENCER).is_none());
}

#[test]
fn a_router_notices_an_election_in_a_hibernating_range() {
    let (mut site, range) = (Site::split(), RangeId(4));
    let leads = |site: &Site, node| site.shards[&(node, 1)].ranges_led().contains(&range);
    let old = NODES.into_iter().find(|&node| leads(&site, node)).unwrap();
    let (new, router) = (old % 3 + 1, ((old + 1) % 3 + 1, 1));
    let put = || {
        let put = Request::Put(ep::PutRequest { key: "a".into(), ..Default::default() });
        Input::Client(SEQUENCER.into(), Token(0), put.into())
    };
    site.shards.get_mut(&router).unwrap().keep_open(SEQUENCER, true).unwrap();
    site.ask(router, put());
    site.run_until(|site| site.shards[&router].machine_of(range).is_none());
    site.ask((old, 1), Input::MoveLeader(range, Token(0), NodeId(new)));
    site.run_until(|site| leads(site, new));
    site.run_until(|site| site.inputs.is_empty());
    assert!(site.shards[&router].machine_of(range).is_none());
    site.stalled = Some((old, 1));
    site.ask(router, put());
}

#[test]
fn a_split_waits_while_its_right_hand_imports_a_snapshot() {
    let mut site = Site::splitting();
    site.run_until(|site| site.shards[&(1, 2)].store().replica(RIGHT_HAND).is_some());
    let late =
        NODES.into_iter().find(|&node| !site.shards[&(node, 1)].ranges_led().contains(&RangeId(4)));
    let place = (late.unwrap(), 2);
    site.run_until(|site| site.shards[&place].store().replica(RIGHT_HAND).is_some());
    site.turn(place, Input::SnapshotOffered(RIGHT_HAND, Token(0)));
    site.run_until(|site| site.leader().is_some());
    site.run_for(1);
    let has_keys = |site: &Site| site.shards[&place].sound_view(RIGHT_HAND).is_some();
    assert!(!has_keys(&site));
    site.turn(place, Input::ImportFailed(RIGHT_HAND));
    site.run_until(has_keys);
}

/// The stalled shard of the old range applies the split only after the right-hand range has received a snapshot (P4).
#[test]
fn a_late_split_keeps_the_snapshot_of_its_right_hand() {
    let mut site = Site::splitting();
    site.run_until(|site| site.shards[&(1, 2)].store().replica(RIGHT_HAND).is_some());
    let is_follower = |node: &u64| !site.shards[&(*node, 1)].ranges_led().contains(&RangeId(4));
    let late = NODES.into_iter().find(is_follower).unwrap();
    site.stalled = Some((late, 1));
    site.run_until(|site| site.leader().is_some());
    let leader = site.leader().unwrap();
    site.put(leader);

    let (out, sent) = site.next_snapshot((leader, 2));
    assert_eq!((out.range, out.node), (RIGHT_HAND, NodeId(late)));
    let (position, envelope) = snapshot_message(&out, &sent).unwrap();
    site.turn((late, 2), Input::SnapshotOffered(RIGHT_HAND, Token(0)));
    site.run_until(|site| !site.imports.is_empty());
    let state = range_snapshots::import(&sent, site.imports.pop().unwrap());
    site.turn((late, 2), Input::SnapshotStaged(NodeId(leader), envelope, state));
    let outcome = raft::SnapshotOutcome::Delivered(position.index);
    site.turn((leader, 2), Input::SnapshotSent(out, outcome));
    site.run_for(1);

    let applied = |site: &Site, node| {
        site.shards[&(node, 1)].sound_view(RangeId(4)).map(|view| view.applied().index)
    };
    assert!(applied(&site, late) < applied(&site, leader), "the split is not late");
    site.stalled = None;
    site.inputs.append(&mut site.held);
    site.run_until(|site| applied(site, late) == applied(site, leader));
    site.run_for(1);
    let kept = site.shards[&(late, 2)].sound_view(RIGHT_HAND).unwrap();
    assert_eq!(kept.hash().unwrap(), sent.hash().unwrap());
}

#[test]
fn requests_survive_a_broken_link_that_their_leader_notices_last() {
    let read = Request::LeaseKeepAlive(ep::LeaseKeepAliveRequest { id: 1 });
    let write = Request::LeaseGrant(ep::LeaseGrantRequest { id: 1, ttl: 60 });
    for request in [read, write] {
        let mut site = Site::start(true);
        site.run_for(3);
        let leads = |node: &u64| site.shards[&(*node, 1)].ranges_led().contains(&SEQUENCER);
        let leader = NODES.into_iter().find(leads).unwrap();
        let follower = leader % 3 + 1;
        site.cuts.push((leader, follower));
        let later = site.now + Duration::from_millis(200);
        site.run_until(|site| site.now >= later);
        site.cuts.push((follower, leader));
        site.ask((follower, 1), Input::Client(SEQUENCER.into(), Token(0), request.into()));
        assert_eq!(
            site.shards[&(leader, 1)].relay_to(NodeId(follower)),
            Some(NodeId(follower % 3 + 1))
        );
    }
}

#[test]
fn a_shard_takes_no_range_for_lost_before_its_first_turn() {
    let mut config = config(1, keyspace::Limits::default());
    config.settings.shards = three();
    let raft = config.replica.clone();
    for shard in shards_on(Store::new(config.node), config, &raft, 1) {
        let placed = catalog::Catalog::all_placed(&shard.catalog()).unwrap().remove(0);
        assert!(!placed.range.placement.is_lost(&shard.shared.node.nodes.all), "a lost range");
    }
}

#[test]
#[ignore = "night: runs each test twice"]
fn every_variant_is_caught() {
    let mut search = broken::Search::new("spread");
    for (name, test) in [
        (
            "FollowedSequencerHibernates",
            a_sequencer_hibernates_only_after_its_data_ranges_in_other_shards as fn(),
        ),
        (
            "KeepsViewOfIdleSequencer",
            a_shard_whose_data_ranges_hibernate_pins_no_view_of_their_sequencer,
        ),
        ("LeavesSilentShardBehind", a_shard_that_was_silent_gets_the_latest_state_of_its_sequencer),
        ("LeadsBesideStalledSequencer", a_leader_leaves_a_node_whose_sequencer_is_stalled),
        ("LeadsWithoutFirstShard", a_leader_leaves_a_node_whose_first_shard_is_stalled),
        ("RouterHibernatesThroughElection", a_router_notices_an_election_in_a_hibernating_range),
        ("LendsPartitionInUse", a_split_waits_while_its_right_hand_imports_a_snapshot),
        ("OverwritesNewerRightHand", a_late_split_keeps_the_snapshot_of_its_right_hand),
        ("StartsWithoutNodes", a_shard_takes_no_range_for_lost_before_its_first_turn),
        ("AnswersFenceOnce", requests_survive_a_broken_link_that_their_leader_notices_last),
        (
            "AwaitsResponseOnBrokenLink",
            requests_survive_a_broken_link_that_their_leader_notices_last,
        ),
    ] {
        search.variant(name, None, [0], |_| {
            test();
            Ok(())
        });
    }
    search.end();
}
