//! Tests of single stores. `tests/suite/liveness.rs` simulates several.

use raft::Synced;

use super::*;

/// A store does not support a node that is not its peer. After a restart, a replica that supports a leader there
/// could not find out which node the leader is on.
#[test]
fn an_unknown_store_gets_a_response_but_no_support() {
    let mut liveness = Liveness::new(Duration::ZERO, LivenessConfig::default(), None).unwrap();
    let duration = LivenessConfig::default().support_duration;
    let heartbeat =
        Message::Heartbeat { epoch: Epoch(3), stamp: Duration::ZERO, duration, may_wait: false };
    liveness.step(Duration::ZERO, Input::Receive(NodeId(2), heartbeat));
    let write = liveness.ready().and_then(|ready| ready.write).expect("it responds");
    let refusal = (NodeId(2), Message::Refusal { epoch: Epoch(0) });
    assert_eq!(write.then, AfterSync::new(vec![refusal]));
    assert!(write.record.supported.is_empty());
}

/// A heartbeat leaves when the write before it is durable. If the disk is slow, it is late.
#[test]
fn late_heartbeats_are_counted() {
    let interval = LivenessConfig::default().heartbeat_interval;
    let mut liveness = Liveness::new(Duration::ZERO, LivenessConfig::default(), None).unwrap();
    // A store without peers sends none, so none is late.
    let mut now = 100 * interval;
    liveness.step(now, Input::Peers([NodeId(2)].into()));
    for (write_duration, late) in [(interval / 2, 0), (interval, 0), (interval * 2, 1)] {
        let write = liveness.ready().and_then(|ready| ready.write).expect("a heartbeat");
        liveness.step(now + write_duration, Input::Written(write.token));
        assert_eq!(liveness.late_heartbeats(), late, "after {write_duration:?}");
        if liveness.next_deadline() > Some(now + write_duration) {
            now = liveness.next_deadline().unwrap();
            liveness.step(now, Input::Timeout);
        } else {
            now += write_duration;
        }
    }
}

/// Returns how often a store with four peers writes its record in 100 intervals.
fn writes_in_100_intervals(has_other_writes: bool) -> u64 {
    let LivenessConfig { heartbeat_interval, support_duration: duration, .. } =
        LivenessConfig::default();
    let mut liveness = Liveness::new(Duration::ZERO, LivenessConfig::default(), None).unwrap();
    liveness.step(Duration::ZERO, Input::Peers((1..=4).map(NodeId).collect()));
    let (mut writes, mut sent) = (0, 0);
    for step in 0..400 {
        let now = heartbeat_interval / 4 * step;
        if has_other_writes {
            liveness.disk_has_written(now);
        }
        let heartbeat =
            Message::Heartbeat { epoch: Epoch(1), stamp: now, duration, may_wait: false };
        liveness.step(now, Input::Receive(NodeId(u64::from(step % 4) + 1), heartbeat));
        liveness.step(now, Input::Timeout);
        while let Some(Ready { write, messages, .. }) = liveness.ready() {
            sent += messages.len();
            let Some(write) = write else { continue };
            writes += 1;
            sent += write.then.release(&Synced::in_memory()).len();
            liveness.step(now, Input::Written(write.token));
        }
    }
    assert_eq!(sent, 800, "a heartbeat and a response for each peer and interval");
    writes
}

#[test]
fn only_new_promises_and_an_idle_disk_need_writes() {
    assert_eq!(writes_in_100_intervals(true), 4);
    assert_eq!(writes_in_100_intervals(false), 4 + 99);
}

/// The store ignores a heartbeat with an impossible epoch, and still accepts correct ones afterwards.
#[test]
fn an_impossible_epoch_is_ignored() {
    let peer = NodeId(2);
    let mut liveness = Liveness::new(Duration::ZERO, LivenessConfig::default(), None).unwrap();
    liveness.step(Duration::ZERO, Input::Peers([peer].into()));
    let stamp = Duration::ZERO;
    let duration = LivenessConfig::default().support_duration;
    let mut answers = Vec::new();
    for epoch in [Epoch(1), Epoch(u64::MAX), Epoch(1 << 40), Epoch(2)] {
        let heartbeat = Message::Heartbeat { epoch, stamp, duration, may_wait: false };
        liveness.step(Duration::ZERO, Input::Receive(peer, heartbeat));
        liveness.step(Duration::ZERO, Input::Receive(peer, Message::Refusal { epoch }));
        while let Some(Ready { write, mut messages, .. }) = liveness.ready() {
            if let Some(write) = write {
                liveness.step(Duration::ZERO, Input::Written(write.token));
                messages.extend(write.then.release(&Synced::in_memory()));
            }
            let answer = |(_, message)| match message {
                Message::Support { epoch, .. } => Some(epoch),
                Message::Heartbeat { epoch, .. } => {
                    assert!(epoch <= Epoch(2), "asks under {epoch:?}");
                    None
                }
                Message::Refusal { .. } => None,
            };
            answers.extend(messages.into_iter().filter_map(answer));
        }
    }
    assert_eq!(answers, [Epoch(1), Epoch(2)]);
}

/// Two stores with the intervals of a node, whose messages arrive at once. Returns how often a store has sent something in ten
/// seconds, and the shortest support that the first one has had meanwhile.
fn exchange(support_ms: u64, are_distant: bool) -> (u64, Option<Duration>) {
    let ms = Duration::from_millis;
    let config = LivenessConfig {
        heartbeat_interval: ms(100),
        support_duration: ms(support_ms),
        ..LivenessConfig::default()
    };
    let mut stores = [(); 2].map(|()| Liveness::new(ms(0), config.clone(), None).unwrap());
    let mut frames = 0;
    let mut shortest = Some(Duration::MAX);
    for now in (0..12_000).map(ms) {
        for (own, other, begins_ms) in [(0, 1, 0), (1, 0, 30)] {
            let peer = NodeId(other as u64);
            if now == ms(begins_ms) {
                stores[own].step(now, Input::Peers([peer].into()));
            }
            if now == ms(1000) && are_distant {
                stores[own].step(now, Input::Distant([peer].into()));
            }
            stores[own].step(now, Input::Timeout);
            while let Some(Ready { write, mut messages, .. }) = stores[own].ready() {
                if let Some(write) = write {
                    stores[own].step(now, Input::Written(write.token));
                    messages.extend(write.then.release(&Synced::in_memory()));
                }
                frames += u64::from(now >= ms(2000) && !messages.is_empty());
                for (_, message) in messages {
                    stores[other].step(now, Input::Receive(NodeId(own as u64), message));
                }
            }
        }
        if now >= ms(2000) {
            let support = stores[0].support_from(NodeId(1));
            shortest = shortest.min(support.map(|support| support.until.saturating_sub(now)));
        }
    }
    assert!(stores[0].round_trip() <= ms(2), "waiting is no part of the round trip");
    (frames, shortest)
}

#[test]
fn answers_share_the_frames_of_heartbeats_only_while_the_support_lasts_long_enough() {
    let (frames, shortest) = exchange(700, false);
    assert_eq!(frames, 200);
    assert!(shortest >= Some(Duration::from_millis(490)), "{shortest:?}");
    assert_eq!(exchange(350, false).0, 400);
}

#[test]
fn distant_stores_only_show_that_they_are_up() {
    assert_eq!(exchange(700, true), (14, None));
}
