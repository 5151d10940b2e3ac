//! Requests that a follower forwards to the leader.

use super::*;
use crate::wire::OUTBOUND_BYTES_MAX;

const VALUE_BYTES: usize = 1 << 20;

/// Twice as many large puts as the queue to the leader can contain.
const PUTS: u64 = 2 * (OUTBOUND_BYTES_MAX / VALUE_BYTES) as u64;

impl Cluster {
    /// A cluster in which node 1 leads, and node 2 has received all these puts.
    fn with_large_puts() -> Cluster {
        let mut cluster = Cluster::new();
        cluster.elect(1, &NODES);
        cluster.deliver_all(&NODES);
        for token in 1..=PUTS {
            let put = ep::PutRequest {
                key: Bytes::from(format!("k{token}")),
                value: Bytes::from(vec![b'x'; VALUE_BYTES]),
                ..Default::default()
            };
            cluster.step(2, Input::Client(DEFAULT.into(), Token(token), Request::Put(put).into()));
        }
        cluster.flush(2);
        cluster
    }

    /// Delivers all frames. Node 2 answers some puts only when the next heartbeat tells it that they are committed.
    fn deliver_and_beat(&mut self, leader: u64, nodes: &[u64]) {
        self.deliver_all(nodes);
        self.now += Duration::from_millis(100);
        self.handle(leader, Input::Tick);
        self.deliver_all(nodes);
    }

    fn puts_done(&self) -> u64 {
        (1..=PUTS).map(|token| u64::from(is_put(self.replies.get(&token)))).sum()
    }
}

/// The transport drops frames silently if its queue is full. So the core must not send more than fits.
#[test]
fn forwarded_requests_fit_into_the_queue() {
    let mut cluster = Cluster::with_large_puts();
    let under_way: usize = cluster.frames.iter().map(|(_, _, frame)| frame.len()).sum();
    assert!((VALUE_BYTES..=OUTBOUND_BYTES_MAX).contains(&under_way), "{under_way} bytes");
    cluster.deliver_and_beat(1, &NODES);
    assert_eq!(cluster.puts_done(), PUTS);
}

/// A lease keep-alive that waited for large requests could arrive after the lease has expired.
#[test]
fn a_short_request_does_not_wait_for_large_ones() {
    let mut cluster = Cluster::with_large_puts();
    let before = cluster.frames.len();
    cluster.put(2, PUTS + 1, "short");
    assert_eq!(cluster.frames.len(), before + 1);
}

/// On a slow link, forwarded requests can time out before the leader receives them. The follower must not add others to
/// them, because those would time out, too.
#[test]
fn requests_wait_until_the_leader_answers_late_ones() {
    let mut cluster = Cluster::with_large_puts();
    let forwards = |frame: &Bytes| {
        sections_of(frame.clone()).iter().flat_map(|section| &section.forwards).count()
    };
    let slow: Vec<_> = cluster.frames.extract_if(.., |(.., frame)| forwards(frame) > 0).collect();
    let later = PUTS + 1;
    for step in 0..80 {
        if step == 40 {
            let value = vec![b'x'; VALUE_BYTES].into();
            let put = ep::PutRequest { key: Bytes::from("later"), value, ..Default::default() };
            cluster
                .handle(2, Input::Client(DEFAULT.into(), Token(later), Request::Put(put).into()));
        }
        assert!(cluster.frames.iter().all(|(.., frame)| forwards(frame) == 0), "step {step}");
        cluster.deliver_all(&NODES);
        cluster.now += Duration::from_millis(100);
        NODES.into_iter().for_each(|node| cluster.handle(node, Input::Tick));
    }
    assert_eq!(cluster.replies.len() as u64, PUTS);
    assert!(cluster.replies.values().all(|reply| *reply == Err(Error::Timeout)));
    cluster.frames.extend(slow);
    cluster.deliver_and_beat(1, &NODES);
    assert!(is_put(cluster.replies.get(&later)));
}

/// Only the requests that were under way when the leader failed may be lost. All others wait for the next leader.
#[test]
fn waiting_requests_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::with_large_puts();
    for _ in 0..5 {
        cluster.frames.clear();
        cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
    }
    let lost = cluster.replies.len() as u64;
    assert!(lost <= PUTS / 4, "{lost} of {PUTS}");
    cluster.elect(3, &[2, 3]);
    cluster.deliver_and_beat(3, &[2, 3]);
    assert_eq!(cluster.puts_done(), PUTS - lost);
}

/// The transport returns frames that it could not send. Their requests have had no effect, so they are sent again: to
/// the next leader, or to the old one if it can be reached again.
#[test]
fn requests_that_were_not_sent_are_sent_again() {
    for next in [1, 3] {
        let mut cluster = Cluster::new();
        cluster.elect(1, &NODES);
        cluster.deliver_all(&NODES);
        cluster.put(2, 1, "k");
        for frame in cluster.take_frames(2, 1) {
            cluster.handle(2, Input::Undelivered(NodeId(1), frame));
        }
        cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
        cluster.put(2, 2, "k");
        assert!(cluster.replies.is_empty() && cluster.take_frames(2, 1).is_empty());
        let nodes = if next == 1 { &NODES[..] } else { &[2, 3] };
        if next != 1 {
            cluster.elect(next, nodes);
        }
        cluster.deliver_and_beat(next, nodes);
        cluster.deliver_and_beat(next, nodes);
        assert!(is_put(cluster.replies.get(&1)) && is_put(cluster.replies.get(&2)), "{next}");
    }
}

/// A keep-alive may be executed twice, so it survives the failure of the leader.
#[test]
fn a_lost_keep_alive_is_retried() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    let keep_alive = Request::LeaseKeepAlive(ep::LeaseKeepAliveRequest { id: 7 });
    cluster.handle(2, Input::Client(DEFAULT.into(), Token(1), keep_alive.into()));
    cluster.frames.clear();
    cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
    assert!(cluster.replies.is_empty());
    cluster.elect(3, &[2, 3]);
    cluster.deliver_and_beat(3, &[2, 3]);
    assert!(matches!(cluster.replies.get(&1), Some(Ok(Response::LeaseKeepAlive(_)))));
}

/// The last message of a member that stops names the last request that it has received. Later ones were not executed,
/// so the next leader gets them.
#[test]
fn a_planned_stop_fails_no_request() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.put(2, 1, "received");
    cluster.deliver_and_beat(1, &NODES);
    assert!(is_put(cluster.replies.get(&1)));
    cluster.put(2, 2, "not received");
    cluster.take_frames(2, 1);
    let last = cluster.cores.get_mut(&1).unwrap().close();
    for frame in last.into_iter().filter(|frame| frame.to == NodeId(2)) {
        cluster.handle(2, Input::Frame(NodeId(1), frame.bytes));
    }
    cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
    assert!(!cluster.replies.contains_key(&2));
    cluster.elect(3, &[2, 3]);
    cluster.deliver_and_beat(3, &[2, 3]);
    assert!(is_put(cluster.replies.get(&2)));
}

/// A process of the leader has received a request, and may have executed it. Another process of the same member stops.
/// Its last message must not cause the request to be retried.
#[test]
fn a_stopped_process_answers_only_for_itself() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.put(2, 1, "k");
    cluster.take_frames(2, 1);
    let last = cluster.cores.get_mut(&1).unwrap().close();
    for frame in last.into_iter().filter(|frame| frame.to == NodeId(2)) {
        let frame = pb::Frame::decode(frame.bytes).unwrap();
        let later = pb::Frame { process: frame.process + 1, ..frame };
        cluster.handle(2, Input::Frame(NodeId(1), later.encode_to_vec().into()));
    }
    cluster.handle(2, Input::Unreachable(NodeId(1), Duration::MAX));
    assert_eq!(cluster.replies.get(&1), Some(&Err(Error::TimeoutDueToConnectionLost)));
}

/// A request for an earlier process of the leader arrives at its successor. The earlier process may have reported that
/// it was not received, and it may have been retried already.
#[test]
fn a_process_refuses_requests_for_its_predecessor() {
    let mut cluster = Cluster::new();
    cluster.elect(1, &NODES);
    cluster.deliver_all(&NODES);
    cluster.put(2, 1, "k");
    let frames = cluster.take_frames(2, 1);
    assert!(frames.iter().any(|frame| crate::FrameContents::of(frame).has_requests));
    for frame in frames {
        let mut frame = pb::Frame::decode(frame).unwrap();
        frame.sections[0].forwards.iter_mut().for_each(|forward| forward.process += 1);
        cluster.handle(1, Input::Frame(NodeId(2), frame.encode_to_vec().into()));
    }
    let refused = |reply: pb::ForwardReply| reply.error.is_some();
    let replies = cluster.take_frames(1, 2).into_iter();
    let mut replies = replies.flat_map(sections_of).flat_map(|section| section.forward_replies);
    assert!(replies.next().is_some_and(refused));
}
