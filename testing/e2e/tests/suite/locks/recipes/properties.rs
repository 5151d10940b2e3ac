//! The actors of each recipe, and the property that they must observe.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use bytes::Bytes;
use client::kv::version;
use client::{Delete, Get, Lock, Put, Txn};
use e2e::server::{POLL, wait_for};
use e2e::shell::TIMEOUT;

use super::examples::retry::retry;
use super::examples::{barrier, configuration, election, lock, membership, queue, sequence};
use super::{Trial, Verdict};

pub(super) type Property = fn(&Trial) -> Verdict<()>;

pub(super) const ALL: [(&str, Property); 7] = [
    ("membership", |trial| trial.block_on(all_see_the_running_members(trial))),
    ("sequence", |trial| trial.block_on(numbers_are_unique_and_ordered(trial))),
    ("election", |trial| trial.block_on(one_candidate_leads_at_a_time(trial))),
    ("lock", each_update_counts_once),
    ("barrier", |trial| trial.block_on(no_participant_passes_early(trial))),
    ("queue", |trial| trial.block_on(each_item_is_taken_once_and_in_order(trial))),
    ("configuration", |trial| trial.block_on(copies_are_whole_and_become_current(trial))),
];

const NAMES: [&str; 3] = ["a", "b", "c"];
const TTL: i64 = 3;

async fn three<T>(actor: impl AsyncFn(usize) -> Verdict<T>) -> Verdict<[T; 3]> {
    Ok(tokio::try_join!(actor(0), actor(1), actor(2))?.into())
}

/// Runs `work` while `endless` runs.
async fn beside<T>(
    endless: impl Future<Output = Verdict<T>>,
    work: impl Future<Output = Verdict<()>>,
) -> Verdict<()> {
    tokio::select! {
        verdict = endless => verdict.and(Err("an endless actor has ended".into())),
        verdict = work => verdict,
    }
}

async fn until(condition: impl Fn() -> bool) -> Verdict<()> {
    while !condition() {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// A guest joins and leaves again and again. Each time, all members must see exactly those that run.
async fn all_see_the_running_members(trial: &Trial) -> Verdict<()> {
    let views: [RefCell<BTreeSet<Bytes>>; 3] = Default::default();
    let members = three(async |actor| {
        let client = trial.client(actor);
        let observe =
            membership::observe(&client, "/members", |all| *views[actor].borrow_mut() = all);
        beside(membership::join(&client, "/members", NAMES[actor], TTL), observe).await
    });
    let all_see = |names: &[&str]| views.iter().all(|view| view.borrow().iter().eq(names));
    beside(members, async {
        let client = trial.client(1);
        while trial.continues().await {
            let guest = membership::join(&client, "/members", "guest", TTL);
            beside(guest, until(|| all_see(&["a", "b", "c", "guest"]))).await?;
            until(|| all_see(&NAMES)).await?;
            trial.advance();
        }
        Ok(())
    })
    .await
}

async fn numbers_are_unique_and_ordered(trial: &Trial) -> Verdict<()> {
    let highest = Cell::new(0);
    let appenders = three(async |actor| {
        let client = trial.client(actor);
        let mut appended = Vec::new();
        while trial.continues().await {
            let id = format!("{actor}-{}", appended.len());
            let before = highest.get();
            let number = sequence::append(&client, "/log", &id, &id).await?;
            assert!(number > before, "{id} has {number}, but began after {before}");
            highest.set(highest.get().max(number));
            appended.push((number, Bytes::from(id)));
            trial.advance();
        }
        Ok(appended)
    });
    let mut appended = appenders.await?.concat();
    appended.sort();
    assert!(appended.is_sorted_by(|one, next| one.0 < next.0), "a number is used twice");
    assert!(sequence::list(&trial.client(0), "/log").await? == appended, "the list differs");
    Ok(())
}

/// The direct candidate resigns soon, so the partition hits a leader.
async fn one_candidate_leads_at_a_time(trial: &Trial) -> Verdict<()> {
    let newest_token = Cell::new(0);
    let takeovers = Cell::new(0);
    let is_occupied = Cell::new(false);
    three(async |actor| {
        let lead = async |leadership: &Lock| {
            let token = leadership.fencing_token();
            assert!(newest_token.replace(token) < token, "the fencing tokens do not grow");
            takeovers.set(takeovers.get() + u32::from(is_occupied.replace(true)));
            while trial.continues().await && actor != 0 {
                assert_eq!(newest_token.get(), token, "a leader works after the next has begun");
                trial.advance();
            }
            is_occupied.set(false);
            Ok(())
        };
        let client = trial.client(actor);
        while trial.continues().await {
            election::serve(&client, "/primary", NAMES[actor], TTL, &lead).await?;
        }
        Ok(())
    })
    .await?;
    assert!(takeovers.get() > 0, "no leader has failed");
    Ok(())
}

/// One worker pauses between its read and its write, until its lease has expired and others have changed the balance.
fn each_update_counts_once(trial: &Trial) -> Verdict<()> {
    trial.block_on(lock::protect(&trial.client(0), "/account"))?;
    let pauses = AtomicU64::new(0);
    let work = async |actor: usize| {
        let client = trial.client(actor);
        let mut updates = 0;
        while trial.continues().await {
            let increment = |balance: u64| {
                if actor == 0 && updates == 5 && pauses.fetch_add(1, SeqCst) == 0 {
                    let is_overtaken = || trial.progress.load(SeqCst) > balance + 1;
                    wait_for("the next holder", TIMEOUT, || is_overtaken().then_some(())).unwrap();
                }
                balance + 1
            };
            lock::update(&client, "/account", &format!("{actor}-{updates}"), TTL, increment)
                .await?;
            updates += 1;
            trial.advance();
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let work = &work;
        let workers = [0, 1, 2].map(|actor| scope.spawn(move || trial.block_on(work(actor))));
        workers.into_iter().try_for_each(|worker| worker.join().unwrap())
    })?;
    let balance = trial.block_on(lock::balance(&trial.client(0), "/account"))?;
    assert_eq!(balance, trial.progress.load(SeqCst), "the balance is not the number of updates");
    assert!(pauses.load(SeqCst) >= 2, "the paused worker has not retried its update");
    Ok(())
}

async fn no_participant_passes_early(trial: &Trial) -> Verdict<()> {
    let clients = [0, 1, 2].map(|actor| trial.client(actor));
    let mut round = 0;
    while trial.continues().await {
        let arrived = Cell::new(0);
        let name = format!("/barrier/{round}");
        three(async |actor| {
            if actor == round % 3 {
                // This participant is late. The others have a chance to pass without it.
                let count = || clients[0].get(Get::prefix(format!("{name}/")).count_only());
                while retry(count).await?.count < 2 {}
                tokio::time::sleep(2 * POLL).await;
            }
            arrived.set(arrived.get() + 1);
            barrier::arrive(&clients[actor], &name, NAMES[actor], 3).await?;
            assert_eq!(arrived.get(), 3, "{actor} has passed {name} early");
            Ok(())
        })
        .await?;
        round += 1;
        trial.advance();
    }
    Ok(())
}

async fn each_item_is_taken_once_and_in_order(trial: &Trial) -> Verdict<()> {
    let taken = RefCell::new(Vec::new());
    let consumers = three::<()>(async |actor| {
        let client = trial.client(actor);
        loop {
            let item = queue::take(&client, "/queue", NAMES[actor]).await?;
            if item.mod_revision % 8 == 0 {
                let after_crash = queue::take(&client, "/queue", NAMES[actor]).await?;
                assert_eq!(after_crash, item, "a consumer has lost its unfinished item");
            }
            queue::finish(&client, &item).await?;
            taken.borrow_mut().push((item.mod_revision, String::from_utf8(item.value.into())?));
            trial.advance();
        }
    });
    let pushed = Cell::new(0);
    let producers = three(async |actor| {
        let client = trial.client(actor);
        let mut values = Vec::new();
        while trial.continues().await {
            if pushed.get() < taken.borrow().len() + 10 {
                let value = format!("{}{}", NAMES[actor], values.len());
                queue::push(&client, "/queue", NAMES[actor], &value).await?;
                values.push(value);
                pushed.set(pushed.get() + 1);
            }
        }
        Ok(values)
    });
    beside(consumers, async {
        let values = producers.await?;
        until(|| taken.borrow().len() >= pushed.get()).await?;
        let client = trial.client(0);
        let rest = retry(|| client.get(Get::range("/queue/claims/", "/queue/producers/"))).await?;
        assert_eq!(rest.count, 0, "the queue has more items than were pushed");
        let mut taken = taken.take();
        taken.sort();
        for (name, values) in NAMES.iter().zip(values) {
            let own = taken.iter().map(|(_, value)| value).filter(|value| value.starts_with(name));
            assert!(own.eq(&values), "items of {name} are lost, repeated or reordered");
        }
        Ok(())
    })
    .await
}

/// Each edition changes one key, creates one, and deletes one.
async fn copies_are_whole_and_become_current(trial: &Trial) -> Verdict<()> {
    let seen: [Cell<i64>; 3] = Default::default();
    let oldest = || seen.iter().map(Cell::get).min();
    let followers = three(async |actor| {
        let apply = |settings: &configuration::Settings| {
            let Some(first) = settings.values().next() else { return };
            let edition: i64 = str::from_utf8(first).unwrap().parse().unwrap();
            let keys = ["/config/a".to_owned(), format!("/config/b{edition}")];
            assert!(settings.keys().eq(&keys), "a mixture of editions: {settings:?}");
            let before = oldest();
            assert!(seen[actor].replace(edition) <= edition, "a copy has gone back");
            if oldest() > before {
                trial.advance();
            }
        };
        configuration::follow(&trial.client(actor), "/config/", apply).await
    });
    beside(followers, async {
        let client = trial.client(0);
        let mut edition = 0;
        while trial.continues().await {
            let next = (edition + 1).to_string();
            let publish = Txn::new()
                .when([version("/config/a").equals(edition)])
                .then([
                    Put::new(format!("/config/b{next}"), next.clone()),
                    Put::new("/config/a", next),
                ])
                .then([Delete::key(format!("/config/b{edition}"))]);
            retry(|| client.txn(publish.clone())).await?;
            edition += 1;
        }
        until(|| oldest() == Some(edition)).await
    })
    .await
}
