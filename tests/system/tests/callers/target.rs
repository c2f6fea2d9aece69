//! One client's instance of a row's recipe, and a single call of it.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};
use zk_client::Client;
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2};
use zk_recipes::{DistributedQueue, Error, Guard, InterProcessMutex};

use crate::mix::{Call, Recipe, Timeout};

pub(crate) const PATH: &str = "/recipe";

/// More than any row has readers.
const READER_SLOTS: u32 = 1 << 20;

/// Returns what the recipe protects. A holder that finds too few slots is one too many.
pub(crate) fn new_resource(recipe: Recipe) -> Arc<Semaphore> {
    let slots = match recipe {
        Recipe::Mutex | Recipe::Queue { .. } => 1,
        Recipe::ReadWriteLock => READER_SLOTS,
        Recipe::Semaphore { limit } => limit,
    };
    Arc::new(Semaphore::new(slots as usize))
}

#[derive(Clone)]
pub(crate) enum Target {
    Mutex(InterProcessMutex),
    ReadWriteLock(InterProcessReadWriteLock),
    Semaphore(InterProcessSemaphoreV2),
    Queue(DistributedQueue),
}

/// The locks have the same methods, but no trait for them.
macro_rules! acquire {
    ($lock:expr, $timeout:expr) => {
        match $timeout {
            Timeout::None | Timeout::Outer(_) => $lock.acquire().await,
            Timeout::Own(limit) => $lock.acquire_timeout(limit).await,
            Timeout::Try => $lock.try_acquire().await,
        }
    };
}

impl Target {
    pub(crate) fn new(client: &Client, recipe: Recipe, own_limit: Option<u32>) -> Self {
        match recipe {
            Recipe::Mutex => Self::Mutex(InterProcessMutex::new(client, PATH).unwrap()),
            Recipe::ReadWriteLock => {
                Self::ReadWriteLock(InterProcessReadWriteLock::new(client, PATH).unwrap())
            }
            Recipe::Semaphore { limit } => {
                let limit = own_limit.unwrap_or(limit);
                Self::Semaphore(InterProcessSemaphoreV2::new(client, PATH, limit).unwrap())
            }
            Recipe::Queue { max_items, .. } => {
                let builder = DistributedQueue::builder(client, PATH);
                let limit = own_limit.unwrap_or(max_items);
                Self::Queue(builder.max_items(limit).build().unwrap())
            }
        }
    }

    /// Makes one call. Returns how long it has waited, or `None` if it has timed out.
    pub(crate) async fn call(
        &self,
        call: Call,
        timeout: Timeout,
        hold: Duration,
        resource: &Semaphore,
    ) -> Option<Duration> {
        let started = Instant::now();
        let served = async {
            let slots = match call {
                Call::Lock | Call::Read => 1,
                Call::Write => READER_SLOTS,
                Call::Leases(leases) => leases,
                Call::Puts(items) => {
                    self.put(items).await;
                    return Some((started.elapsed(), None));
                }
            };
            let guard = match self.acquire(call, timeout).await {
                Err(error) if error.is_timed_out() => return None,
                guard => guard.unwrap(),
            };
            let wait = started.elapsed();
            let work = async {
                let _slots = resource.try_acquire_many(slots).expect("too many holders");
                sleep(hold).await;
            };
            guard.run(work).await.unwrap();
            Some((wait, Some(guard)))
        };
        let (wait, guard) = match timeout {
            Timeout::Outer(limit) => tokio::time::timeout(limit, served).await.ok()??,
            _ => served.await?,
        };
        if let Some(guard) = guard {
            guard.release().await.unwrap();
        }
        Some(wait)
    }

    async fn acquire(&self, call: Call, timeout: Timeout) -> Result<Guard, Error> {
        match (self, call) {
            (Self::Mutex(mutex), Call::Lock) => acquire!(mutex, timeout),
            (Self::ReadWriteLock(lock), Call::Read) => acquire!(lock.read_lock(), timeout),
            (Self::ReadWriteLock(lock), Call::Write) => acquire!(lock.write_lock(), timeout),
            (Self::Semaphore(semaphore), Call::Leases(1)) => acquire!(semaphore, timeout),
            (Self::Semaphore(semaphore), Call::Leases(leases)) => match timeout {
                Timeout::None | Timeout::Outer(_) => semaphore.acquire_many(leases).await,
                Timeout::Own(limit) => semaphore.acquire_many_timeout(leases, limit).await,
                Timeout::Try => semaphore.acquire_many_timeout(leases, Duration::ZERO).await,
            },
            _ => panic!("the row's recipe cannot serve {call:?}"),
        }
    }

    async fn put(&self, items: u32) {
        let Self::Queue(queue) = self else {
            panic!("the row's recipe is not a queue");
        };
        for _ in 0..items {
            queue.put("item").buffered().await.unwrap();
        }
        queue.flush().await.unwrap();
    }
}
