//! Two real API servers of Kubernetes move from three members of etcd to Quorate, with TLS and under load.
//!
//! The clients and the checks are those of the module `kubernetes`. A new process replaces each API server, as in a rolling update
//! behind a load balancer, and its watch continues there. No call may fail, and the promotion may rebuild no cache.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};

use anyhow::{Context, Result, ensure};
use e2e::certificates::Files;
use e2e::follow::{KEYSPACE, Migration, Side, eventually, fails};
use e2e::kubernetes::{
    ApiServer, Event, NAMESPACES, Seen, Watch, judge, new_pod, revision, write_and_list,
};
use e2e::server::wait_for;
use e2e::shell::TIMEOUT;
use e2e::tools::Version;
use serde_json::json;

const WRITES_PER_STEP: usize = 60;

struct ControlPlane {
    files: Arc<Files>,
    /// Only the first has a cache. Each call of a client holds the lock, so a replacement waits for it.
    servers: RwLock<[ApiServer; 2]>,
    seen: Mutex<Seen>,
    is_over: AtomicBool,
}

/// A watch that moves with its API server.
struct MovingWatch {
    /// The events from the former process.
    earlier: Vec<Event>,
    current: Watch,
}

impl ControlPlane {
    fn work(&self, namespace: &str) {
        for step in (0..).take_while(|_| !self.is_over.load(Ordering::Relaxed)) {
            write_and_list(&*self.servers.read().unwrap(), namespace, step, &self.seen);
        }
    }

    fn progress(&self, when: &str) -> Result<()> {
        let count = || self.seen.lock().unwrap().writes.len();
        let goal = count() + WRITES_PER_STEP;
        let reached = wait_for(when, TIMEOUT, || (count() >= goal).then_some(()));
        let seen = self.seen.lock().unwrap();
        ensure!(seen.failures.is_empty(), "{when}: {:#?}", seen.failures);
        println!("{when}: {} writes", seen.writes.len());
        reached
    }

    fn move_server(&self, index: usize, target: &Side, watch: &mut MovingWatch) -> Result<()> {
        let urls = format!("https://{}", target.endpoints.join(",https://"));
        let server = ApiServer::start(&self.files, &urls, index == 0)?;
        // A new cache has no earlier events.
        let (first, _) = server.list(0)?;
        let former = std::mem::replace(&mut watch.current, Watch::start(&server, first)?);
        watch.earlier = former.events_up_to(first)?;
        watch.earlier.retain(|event| event.revision <= first);
        self.servers.write().unwrap()[index] = server;
        self.progress("after the move of an API server")
    }

    fn migrate(&self, migration: &mut Migration, watches: &mut [MovingWatch]) -> Result<()> {
        self.progress("on etcd")?;
        migration.follow(
            "--source-cacert=@ca.crt --source-cert=@apiserver.crt --source-key=@apiserver.key",
        )?;
        for (index, watch) in watches.iter_mut().enumerate() {
            self.move_server(index, &migration.target, watch)?;
        }
        let caches = self.servers.read().unwrap()[0].cache_initializations()?;
        // Most caches get no events. After this compaction, their watches cannot begin again where they began first.
        let direct = migration.source.connect(0, None)?;
        let moved_at = direct.revision()?;
        eventually("a compaction by an API server", || {
            fails(direct.read_all(moved_at).map(drop), "compacted")
        })?;
        self.progress("after a compaction")?;

        migration.promote("")?;
        self.progress("after the promotion")?;
        migration.source.kill()?;
        self.progress("without etcd")?;
        let cached = &self.servers.read().unwrap()[0];
        // The event shows that an idle cache is alive. If its watch had ended, it has been rebuilt by then.
        let secret = json!({ "metadata": { "name": "idle" } });
        let written = revision(&cached.send("POST", "/api/v1/namespaces/a/secrets", &secret)?)?;
        let path = format!("/api/v1/namespaces/a/secrets/idle?resourceVersion={written}");
        eventually("an idle cache", || cached.send("GET", &path, &json!({})))?;
        let rebuilt = cached.caches_rebuilt_since(&caches)?;
        ensure!(!caches.is_empty() && rebuilt.is_empty(), "{rebuilt:#?}\n{}", cached.log());
        Ok(())
    }
}

fn move_under_load(migration: &mut Migration, files: Arc<Files>) -> Result<()> {
    let start = |has_cache| ApiServer::start(&files, &migration.source.urls(), has_cache);
    let servers = [start(true)?, start(false)?];
    servers[0].create_namespaces()?;
    let (first, _) = servers[0].list(0)?;
    let mut watches = Vec::new();
    for server in &servers {
        watches.push(MovingWatch { earlier: Vec::new(), current: Watch::start(server, first)? });
    }
    let plane = ControlPlane {
        files,
        servers: RwLock::new(servers),
        seen: Mutex::default(),
        is_over: AtomicBool::new(false),
    };
    std::thread::scope(|scope| {
        for namespace in NAMESPACES {
            scope.spawn(|| plane.work(namespace));
        }
        let outcome = plane.migrate(migration, &mut watches);
        plane.is_over.store(true, Ordering::Relaxed);
        outcome
    })?;

    let servers = plane.servers.read().unwrap();
    let last =
        revision(&servers[0].send("POST", "/api/v1/namespaces/a/pods", &new_pod("last"))?)?;
    for (watch, server) in watches.iter_mut().zip(&*servers) {
        watch.earlier.extend(watch.current.events_up_to(last).with_context(|| server.log())?);
    }
    ensure!(watches[0].earlier == watches[1].earlier, "the API servers have sent different events");
    let seen = plane.seen.lock().unwrap();
    ensure!(seen.failures.is_empty(), "{:#?}", seen.failures);
    judge(&seen, &watches[0].earlier)
}

#[test]
#[ignore = "night: needs kube-apiserver"]
fn a_control_plane_moves_without_a_failed_call_or_a_lost_event() -> Result<()> {
    let files = Arc::new(Files::new()?);
    files.issue_for_keyspace("apiserver", KEYSPACE)?;
    std::fs::write(files.path("tokens"), "admin,admin,1,system:masters\n")?;
    let source = Side::etcd(Version::V37, 3, Some(&files))?;
    let target = Side::quorate(3, Some(&files))?;
    Migration { source, target }.test(|migration| move_under_load(migration, files))
}
