//! Runs futures in simulated time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use migration::Clock;
use migration::source::LocalBoxFuture;

pub(crate) const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

#[derive(Default)]
pub(crate) struct Executor {
    now: Cell<Duration>,
    timers: RefCell<BTreeMap<Duration, Vec<Waker>>>,
    spawned: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
}

impl Clock for Executor {
    fn now(&self) -> Duration {
        self.now.get()
    }

    async fn sleep(&self, time: Duration) {
        let deadline = self.now() + time;
        let mut is_registered = false;
        let poll = |context: &mut Context<'_>| {
            if self.now() >= deadline {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut is_registered, true) {
                self.timers.borrow_mut().entry(deadline).or_default().push(context.waker().clone());
            }
            Poll::Pending
        };
        poll_fn(poll).await;
    }
}

impl Executor {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(task));
    }

    /// Waits until `find` returns a value.
    pub(crate) async fn wait_for<T>(&self, mut find: impl FnMut() -> Option<T>) -> T {
        let mut pause = ms(2);
        loop {
            if let Some(found) = find() {
                return found;
            }
            self.sleep(pause).await;
            pause = ms(64).min(2 * pause);
        }
    }

    /// Runs all tasks until `main` ends.
    pub(crate) fn run(&self, main: impl Future<Output = ()>) {
        let is_over = Cell::new(false);
        let main: LocalBoxFuture<'_, ()> = Box::pin(async {
            main.await;
            is_over.set(true);
        });
        let woken = || Arc::new(Woken(true.into()));
        let mut tasks = vec![(main, woken())];
        while !is_over.get() {
            for task in self.spawned.take() {
                tasks.push((task, woken()));
            }
            let mut is_idle = true;
            tasks.retain_mut(|(task, woken)| {
                if !woken.0.swap(false, Relaxed) {
                    return true;
                }
                is_idle = false;
                task.as_mut().poll(&mut Context::from_waker(&Arc::clone(woken).into())).is_pending()
            });
            if is_idle {
                let (deadline, wakers) =
                    self.timers.borrow_mut().pop_first().expect("a task waits for a time");
                self.now.set(deadline);
                for waker in wakers {
                    waker.wake();
                }
            }
        }
        self.spawned.take();
    }
}
