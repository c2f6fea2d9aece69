//! Runs every pattern that the guide recommends against a rival, under cancellation at each await
//! point, shutdown and session loss, and checks that their work never overlaps.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use testkit::cancel::{DropPoint, drop_at};
use tests::recipe_support::locks::{LOCK_PATH, new_mutex, proxied, simulated_server};
use tests::recipe_support::{next_ok, ok};
use tokio::runtime::Handle;
use tokio::time::{advance, sleep};
use zk_client::Client;
use zk_recipes::leader::LeaderTerm;
use zk_recipes::{DistributedQueue, Error, Guard, LeaderLatch, LeaderSelector};

const SESSION: Duration = Duration::from_secs(2);
const STEP: Duration = Duration::from_millis(400);
/// The work lasts long enough for its session to expire.
const STEPS: usize = 10;

#[derive(Clone, Copy, Debug)]
enum Recipe {
    Mutex,
    Latch,
    Selector,
    Queue,
}

#[derive(Clone, Copy, Debug)]
enum Pattern {
    Run,
    Spawn,
    SpawnBlocking,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Cancel(DropPoint),
    Close,
    Partition,
}

/// The protected resource. Each user holds a clone of `users`.
#[derive(Default)]
struct Resource {
    users: Arc<()>,
    steps: AtomicUsize,
}

impl Resource {
    fn enter(&self) -> Arc<()> {
        self.steps.fetch_add(1, Ordering::SeqCst);
        Arc::clone(&self.users)
    }

    async fn work(self: Arc<Self>) {
        for _ in 0..STEPS {
            let _user = self.enter();
            sleep(STEP).await;
        }
    }

    fn blocking_work(&self, safe_for: impl Fn() -> Duration) {
        for _ in (0..STEPS).take_while(|_| safe_for() > STEP) {
            let (_user, runtime) = (self.enter(), Handle::current());
            // Paused time does not advance during blocking work, so the step advances it.
            let clock = runtime.spawn(async {
                for _ in 0..100 {
                    advance(STEP / 100).await;
                }
            });
            runtime.block_on(clock).unwrap();
        }
    }
}

async fn work_under(guard: &Guard, pattern: Pattern, resource: Arc<Resource>) -> Result<(), Error> {
    match pattern {
        Pattern::Run => guard.run(resource.work()).await,
        Pattern::Spawn => guard.spawn(resource.work()).await,
        Pattern::SpawnBlocking => {
            let work = move |guard: &Guard| resource.blocking_work(|| guard.safe_for());
            guard.spawn_blocking(work).await
        }
    }
}

async fn lead(term: LeaderTerm, pattern: Pattern, resource: Arc<Resource>) -> Result<(), Error> {
    match pattern {
        Pattern::Run => resource.work().await,
        Pattern::Spawn => term.spawn(resource.work()).await?,
        Pattern::SpawnBlocking => {
            let work = move |guard: &Guard| resource.blocking_work(|| guard.safe_for());
            term.spawn_blocking(work).await?;
        }
    }
    Ok(())
}

impl Recipe {
    async fn hold(self, client: &Client, pattern: Pattern, it: Arc<Resource>) -> Result<(), Error> {
        match self {
            Self::Mutex => {
                let work = async |guard| work_under(&guard, pattern, it).await;
                new_mutex(client).with_lock(work).await?
            }
            Self::Latch => {
                let latch = LeaderLatch::start(client, LOCK_PATH)?;
                work_under(&latch.leadership().await?, pattern, it).await
            }
            Self::Selector => {
                let selector = LeaderSelector::builder(client, LOCK_PATH).build()?;
                let job = |term| lead(term, pattern, Arc::clone(&it));
                selector.run(job).await.map(drop)
            }
            Self::Queue => {
                let mut consumer = DistributedQueue::new(client, LOCK_PATH)?.consume();
                let job = consumer.next().await.unwrap()?;
                match pattern {
                    Pattern::Run => job.run(it.work()).await,
                    Pattern::Spawn => job.spawn(|_| it.work()).await,
                    Pattern::SpawnBlocking => {
                        let task = job.spawn_blocking(move |job| {
                            it.blocking_work(|| job.safe_for());
                        });
                        task.await
                    }
                }
            }
        }
    }

    /// Waits to succeed the holder, and asserts that the holder's work has stopped for good.
    async fn succeed(self, client: &Client, resource: &Resource, case: &str) {
        let assert_idle = async {
            let steps = resource.steps.load(Ordering::SeqCst);
            assert_eq!(Arc::strong_count(&resource.users), 1, "{case}: overlap");
            sleep(STEP * 2).await;
            assert_eq!(resource.steps.load(Ordering::SeqCst), steps, "{case}");
        };
        match self {
            Self::Mutex | Self::Selector => ok(new_mutex(client).with_lock(|_| assert_idle)).await,
            Self::Latch => {
                let latch = LeaderLatch::start(client, LOCK_PATH).unwrap();
                ok(ok(latch.leadership()).await.run(assert_idle)).await;
            }
            Self::Queue => {
                let mut consumer = DistributedQueue::new(client, LOCK_PATH).unwrap().consume();
                ok(next_ok(consumer.next()).await.run(assert_idle)).await;
            }
        }
    }
}

/// Returns whether the holder's work had started before the fault.
async fn check(recipe: Recipe, pattern: Pattern, fault: Fault) -> bool {
    let (server, resource) = (simulated_server(), Arc::<Resource>::default());
    let ((client, proxy), rival) = (
        proxied(&server, SESSION).await,
        server.client(SESSION).await,
    );
    if let Recipe::Queue = recipe {
        ok(DistributedQueue::new(&rival, LOCK_PATH).unwrap().put("job")).await;
    }
    let case = format!("{recipe:?}, {pattern:?}, {fault:?}");
    let has_started = || resource.steps.load(Ordering::SeqCst) > 0;
    let hold = Box::pin(recipe.hold(&client, pattern, Arc::clone(&resource)));
    let succeed = Box::pin(recipe.succeed(&rival, &resource, &case));
    if let Fault::Cancel(point) = fault {
        drop_at(hold, point).await;
        succeed.await;
        return has_started();
    }
    let disrupt = async {
        while !has_started() {
            sleep(STEP / 3).await;
        }
        match fault {
            Fault::Close => drop(tokio::join!(client.close(), succeed)),
            _ => {
                proxy.blackhole(true);
                succeed.await;
            }
        }
    };
    drop(tokio::join!(hold, disrupt));
    let steps = resource.steps.load(Ordering::SeqCst);
    assert!(steps < STEPS, "{case}: the work was not stopped");
    true
}

async fn check_all(recipe: Recipe) {
    for pattern in [Pattern::Run, Pattern::Spawn, Pattern::SpawnBlocking] {
        // Cover the whole acquisition, and then the first few await points of the work.
        let (mut polls, mut started) = (0, 0);
        while started < 6 {
            for point in [DropPoint::AfterPoll(polls), DropPoint::OnWake(polls)] {
                started += u32::from(check(recipe, pattern, Fault::Cancel(point)).await);
            }
            polls += 1;
        }
        check(recipe, pattern, Fault::Close).await;
        check(recipe, pattern, Fault::Partition).await;
    }
}

#[tokio::test(start_paused = true)]
async fn mutex() {
    check_all(Recipe::Mutex).await;
}

#[tokio::test(start_paused = true)]
async fn latch() {
    check_all(Recipe::Latch).await;
}

#[tokio::test(start_paused = true)]
async fn selector() {
    check_all(Recipe::Selector).await;
}

#[tokio::test(start_paused = true)]
async fn queue() {
    check_all(Recipe::Queue).await;
}
