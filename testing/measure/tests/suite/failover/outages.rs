//! Measures how long a client waits for a new leader.
//!
//! Three members run on loopback. A client with all their endpoints starts a put and a get every few milliseconds,
//! even if earlier requests are still pending, so a slow cluster does not reduce the load. In each round, the leader
//! is killed by SIGKILL. The outage lasts until the first response to a request that was sent after the kill. The
//! next round starts when the killed member has caught up.
//!
//! The two other members are polled to find out where the time goes. A higher term shows that a member has detected
//! the failure and started an election. Then a member reports the new leader. The rest of the time is that of the
//! request itself: the retries of the client, forwarding to the leader, and the disk.
//!
//! Caveat: on a busy machine, elections also wait for the processor. Therefore the load of the machine is printed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use client::{Config, Get, Prefer, Put};
use e2e::cluster::Cluster;
use e2e::rpc::Client;
use e2e::tools::Program;
use proto::etcdserverpb as pb;
use proto::method;

/// The maximum time until the cluster has a new leader, and until a member has caught up.
const RECOVERY: Duration = Duration::from_secs(30);
/// The interval at which the other members are polled.
const POLL: Duration = Duration::from_millis(5);
/// The interval at which all members are polled between two rounds.
const POLL_RECOVERY: Duration = Duration::from_millis(50);

/// The options of a measurement.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    /// How often the leader is killed.
    pub(super) rounds: u32,
    /// The time between two puts, and between two gets.
    pub(super) interval: Duration,
    /// Which member the client prefers.
    pub(super) prefer: Prefer,
}

/// The times of one outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Outage {
    /// From the kill to the response to the first successful put that was sent after the kill.
    pub(super) put: Duration,
    /// From the kill to the response to the first linearizable get that was sent after the kill.
    pub(super) get: Duration,
    /// From the kill until a member has a higher term.
    pub(super) detected: Duration,
    /// From then until a member reports a new leader.
    pub(super) elected: Duration,
    /// From then until the response to the put.
    pub(super) response: Duration,
    /// The longest duration of a successful put that was sent during the outage.
    pub(super) slowest_put: Duration,
}

/// When a successful request was sent, and when its response arrived.
#[derive(Debug, Clone, Copy)]
struct Response {
    began: Instant,
    ended: Instant,
}

#[derive(Debug, Default)]
struct Requests {
    responses: Mutex<Vec<Response>>,
}

impl Requests {
    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Response>> {
        self.responses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the first response to a request that was sent after `after`.
    fn first_after(&self, after: Instant) -> Option<Response> {
        let responses = self.lock();
        responses.iter().filter(|one| one.began > after).min_by_key(|one| one.ended).copied()
    }
}

/// Sends requests until it is dropped.
struct Load {
    puts: Arc<Requests>,
    gets: Arc<Requests>,
    stop: Arc<AtomicBool>,
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}

impl Load {
    fn start(client: &client::Client, interval: Duration) -> Load {
        let load = Load { puts: Arc::default(), gets: Arc::default(), stop: Arc::default() };
        let (puts, gets, stop) =
            (Arc::clone(&load.puts), Arc::clone(&load.gets), Arc::clone(&load.stop));
        let client = client.clone();
        tokio::spawn(async move {
            let mut tick = tokio::time::interval(interval);
            let mut number = 0_u64;
            while !stop.load(Ordering::SeqCst) {
                tick.tick().await;
                number += 1;
                let key = format!("failover/{:03}", number % 1000);
                let put = Put::new(key.clone(), number.to_string());
                let (one, two) = (client.clone(), client.clone());
                send(&puts, async move { one.put(put).await.is_ok() });
                send(&gets, async move { two.get(Get::key(key)).await.is_ok() });
            }
        });
        load
    }
}

/// Sends a request and adds its times if it succeeds.
fn send(requests: &Arc<Requests>, request: impl Future<Output = bool> + Send + 'static) {
    let requests = Arc::clone(requests);
    let began = Instant::now();
    tokio::spawn(async move {
        if request.await {
            requests.lock().push(Response { began, ended: Instant::now() });
        }
    });
}

/// Executes the measurement. Fails if the cluster does not recover from a kill.
pub(super) async fn run(program: &Program, plan: &Plan) -> Result<Vec<Outage>> {
    let mut cluster = Cluster::start(program, 3)?;
    let endpoints: Vec<String> =
        cluster.servers.iter().map(|server| server.settings.endpoint()).collect();
    let members = endpoints.iter().map(|one| Client::new(one)).collect::<Result<Vec<_>>>()?;
    let config = Config { prefer: plan.prefer, ..Config::new(&endpoints)? };
    let load = Load::start(&client::Client::new(config), plan.interval);
    let mut outages = Vec::new();
    for round in 1..=plan.rounds {
        recover(&mut cluster, &members, &load).await.with_context(|| format!("round {round}"))?;
        let outage =
            kill(&mut cluster, &members, &load).await.with_context(|| format!("round {round}"))?;
        println!(
            "failover: round {round} of {}: put {} ms, get {} ms (detected {}, elected {}, response {})",
            plan.rounds,
            outage.put.as_millis(),
            outage.get.as_millis(),
            outage.detected.as_millis(),
            outage.elected.as_millis(),
            outage.response.as_millis(),
        );
        outages.push(outage);
    }
    Ok(outages)
}

async fn status(member: &Client) -> Option<pb::StatusResponse> {
    let call = member.call(method::maintenance::STATUS, &pb::StatusRequest {});
    tokio::time::timeout(Duration::from_millis(500), call).await.ok()?.ok()
}

/// Restarts the killed member. Waits until all members report the same leader and nearly the same applied index for
/// half a second, and clients can write.
async fn recover(cluster: &mut Cluster, members: &[Client], load: &Load) -> Result<()> {
    for server in &mut cluster.servers {
        if !server.is_running() {
            server.restart()?;
        }
        server.wait_ready()?;
    }
    let end = Instant::now() + RECOVERY;
    let mut stable_since = None;
    loop {
        let mut all = Vec::new();
        for member in members {
            all.extend(status(member).await);
        }
        let agree = all.len() == members.len()
            && all.iter().all(|one| one.leader != 0 && one.leader == all[0].leader);
        let applied = all.iter().map(|one| one.raft_applied_index);
        // Clients write between the responses of the members.
        let near = applied.clone().max().zip(applied.min()).is_some_and(|(a, b)| a - b < 500);
        let since = *stable_since.get_or_insert_with(Instant::now);
        if !(agree && near) {
            stable_since = None;
        } else if since.elapsed() > Duration::from_millis(500)
            && load.puts.first_after(since).is_some()
        {
            return Ok(());
        }
        ensure!(Instant::now() < end, "no recovery within {} s", RECOVERY.as_secs());
        tokio::time::sleep(POLL_RECOVERY).await;
    }
}

/// Kills the leader and measures the outage.
async fn kill(cluster: &mut Cluster, members: &[Client], load: &Load) -> Result<Outage> {
    let (leader, term, leader_id) = leader(members).await?;
    load.puts.lock().clear();
    load.gets.lock().clear();
    let killed = Instant::now();
    cluster.servers[leader].kill()?;
    let (mut detected, mut elected) = (None, None);
    let end = killed + RECOVERY;
    while elected.is_none() {
        for (index, member) in members.iter().enumerate() {
            if index == leader {
                continue;
            }
            let Some(now) = status(member).await else { continue };
            if now.raft_term > term {
                detected.get_or_insert_with(|| killed.elapsed());
                if now.leader != 0 && now.leader != leader_id {
                    elected.get_or_insert_with(|| killed.elapsed());
                }
            }
        }
        ensure!(Instant::now() < end, "no new leader within {} s", RECOVERY.as_secs());
        tokio::time::sleep(POLL).await;
    }
    let (Some(detected), Some(elected)) = (detected, elected) else {
        bail!("the loop ends after an election")
    };
    let (put, get) = loop {
        if let (Some(put), Some(get)) =
            (load.puts.first_after(killed), load.gets.first_after(killed))
        {
            break (put, get);
        }
        ensure!(Instant::now() < end, "no response within {} s", RECOVERY.as_secs());
        tokio::time::sleep(POLL).await;
    };
    // Wait for the responses to the other requests that were sent during the outage.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let slowest_put = {
        let responses = load.puts.lock();
        let during = responses.iter().filter(|one| one.began > killed && one.began < put.ended);
        during.map(|one| one.ended - one.began).max().unwrap_or_default()
    };
    let put = put.ended - killed;
    Ok(Outage {
        put,
        get: get.ended - killed,
        detected,
        elected: elected.saturating_sub(detected),
        response: put.saturating_sub(elected),
        slowest_put,
    })
}

/// Returns the index, the term and the ID of the member that reports itself as leader.
async fn leader(members: &[Client]) -> Result<(usize, u64, u64)> {
    for (index, member) in members.iter().enumerate() {
        if let Some(now) = status(member).await
            && now.leader != 0
            && now.header.is_some_and(|header| header.member_id == now.leader)
        {
            return Ok((index, now.raft_term, now.leader));
        }
    }
    bail!("no member reports that it leads")
}

/// Returns the median, the 99th percentile and the maximum in milliseconds.
#[must_use]
pub(super) fn percentiles(mut of: Vec<Duration>) -> [u128; 3] {
    of.sort();
    let at = |percent: usize| {
        // The nearest rank. With less than 100 values, the 99th percentile is the maximum.
        let rank = (of.len() * percent).div_ceil(100).max(1);
        of.get(rank - 1).map_or(0, Duration::as_millis)
    };
    [at(50), at(99), at(100)]
}

/// The name of a row, and its value for an outage.
type Column = (&'static str, fn(&Outage) -> Duration);

/// Returns a table, or a JSON object.
#[must_use]
pub(super) fn report(title: &str, outages: &[Outage], json: bool) -> String {
    let columns: [Column; 6] = [
        ("put", |one| one.put),
        ("get", |one| one.get),
        ("detected", |one| one.detected),
        ("elected", |one| one.elected),
        ("response", |one| one.response),
        ("slowest_put", |one| one.slowest_put),
    ];
    let rows: Vec<(&str, [u128; 3])> = columns
        .iter()
        .map(|(name, of)| (*name, percentiles(outages.iter().map(of).collect())))
        .collect();
    if json {
        let fields: Vec<String> = rows
            .iter()
            .map(|(name, [p50, p99, max])| {
                format!("\"{name}_ms\":{{\"p50\":{p50},\"p99\":{p99},\"max\":{max}}}")
            })
            .collect();
        let rounds = outages.len();
        return format!("{{\"server\":\"{title}\",\"rounds\":{rounds},{}}}", fields.join(","));
    }
    let mut text = format!("{title}: {} kills of the leader, ms\n", outages.len());
    text += &format!("{:>12} {:>7} {:>7} {:>7}\n", "", "p50", "p99", "max");
    for (name, [p50, p99, max]) in rows {
        text += &format!("{name:>12} {p50:>7} {p99:>7} {max:>7}\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let ms = |numbers: &[u64]| numbers.iter().map(|n| Duration::from_millis(*n)).collect();
        assert_eq!(percentiles(ms(&[])), [0, 0, 0]);
        assert_eq!(percentiles(ms(&[7])), [7, 7, 7]);
        assert_eq!(percentiles(ms(&[4, 1, 3, 2])), [2, 4, 4]);
        assert_eq!(percentiles(ms(&(1..=200).collect::<Vec<_>>())), [100, 198, 200]);
    }

    #[test]
    fn only_requests_after_the_kill_count() {
        let requests = Requests::default();
        let killed = Instant::now();
        let at = |ms| killed + Duration::from_millis(ms);
        let before = killed.checked_sub(Duration::from_millis(5)).unwrap();
        requests.lock().push(Response { began: before, ended: at(1) });
        assert!(requests.first_after(killed).is_none());
        requests.lock().push(Response { began: at(2), ended: at(90) });
        requests.lock().push(Response { began: at(40), ended: at(70) });
        assert_eq!(requests.first_after(killed).unwrap().ended, at(70));
    }
}
