//! Read-write locks, semaphores, counts and elections shared between Curator and
//! `zk-recipes`, on `zk-server` and Apache ZooKeeper 3.8.0.

use std::sync::Arc;
use std::time::Duration;

use testkit::curator::Recipe;
use testkit::wait::{WAIT_TIMEOUT, with_timeout};
use tests::recipe::unless_timed_out;
use tokio::task::JoinSet;
use zk_recipes::locks::{InterProcessReadWriteLock, InterProcessSemaphoreV2};
use zk_recipes::shared::SharedCount;
use zk_recipes::{LeaderLatch, LeaderSelector};

use crate::support::{assert_times_out, client, hold, on_both_servers, until, with_both_clients};

const PATH: &str = "/interop/recipes";
/// How long a test waits to acquire a lock before concluding that another client holds it.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn read_write_lock_is_enforced_across_libraries() {
    with_both_clients(async |ours, theirs| {
        let lock = InterProcessReadWriteLock::new(&ours, PATH).unwrap();
        let (read, write) = (Recipe::ReadLock, Recipe::WriteLock);

        hold(&theirs, read, PATH).await;
        let reader = with_timeout(lock.read_lock().acquire()).await.unwrap();
        assert_times_out(lock.write_lock().try_acquire()).await;
        theirs.release(read, PATH).await;
        assert_eq!(theirs.acquire(write, PATH, SHORT_TIMEOUT).await, None);
        reader.release().await.unwrap();
        hold(&theirs, write, PATH).await;
        assert_times_out(lock.read_lock().try_acquire()).await;
        theirs.release(write, PATH).await;

        // Downgrading our write lock must keep Curator's queued writer waiting.
        let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
        let mut curator_acquire = std::pin::pin!(theirs.acquire(write, PATH, WAIT_TIMEOUT));
        let curator_queued = until("Curator's writer is queued", async || {
            lock.write_lock().participants().await.unwrap().len() == 2
        });
        tokio::select! {
            _ = &mut curator_acquire => panic!("Curator acquired the write lock while we held it"),
            () = curator_queued => {}
        }
        let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
        let waited = tokio::time::timeout(SHORT_TIMEOUT, &mut curator_acquire).await;
        assert!(
            waited.is_err(),
            "Curator acquired the write lock while we held the read lock"
        );
        reader.release().await.unwrap();
        curator_acquire.await.unwrap();
        theirs.release(write, PATH).await;

        // Curator's reader can share the lock with our downgraded writer.
        let writer = with_timeout(lock.write_lock().acquire()).await.unwrap();
        let reader = with_timeout(lock.downgrade(writer)).await.unwrap();
        hold(&theirs, read, PATH).await;
        reader.release().await.unwrap();
        theirs.release(read, PATH).await;
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn semaphore_counts_leases_from_both_libraries() {
    with_both_clients(async |ours, theirs| {
        let semaphore = InterProcessSemaphoreV2::new(&ours, PATH, 2).unwrap();
        let leases = Recipe::Semaphore(2);
        hold(&theirs, leases, PATH).await;
        let lease = with_timeout(semaphore.acquire()).await.unwrap();
        assert_times_out(semaphore.try_acquire()).await;
        assert_eq!(theirs.acquire(leases, PATH, SHORT_TIMEOUT).await, None);
        lease.release().await.unwrap();
        hold(&theirs, leases, PATH).await;
        let waiting = tokio::spawn({
            let semaphore = semaphore.clone();
            async move { semaphore.acquire_many(2).await }
        });
        until("our waiter is queued", async || {
            semaphore.participants().await.unwrap().len() == 4
        })
        .await;
        theirs.release(leases, PATH).await;
        assert_eq!(theirs.acquire(leases, PATH, SHORT_TIMEOUT).await, None);
        assert!(!waiting.is_finished());
        theirs.release(leases, PATH).await;
        let both = with_timeout(waiting).await.unwrap().unwrap();
        assert_eq!(theirs.acquire(leases, PATH, SHORT_TIMEOUT).await, None);
        both.release().await.unwrap();
        hold(&theirs, leases, PATH).await;
    });
}

/// Our calls skip the internal mutex whenever they may, and Curator's never do.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn curator_gets_leases_within_the_limit_beside_calls_that_skip_the_queue() {
    const LEASES: u32 = 4;
    on_both_servers(async |curator, target| {
        let slots = Arc::new(tokio::sync::Semaphore::new(LEASES as usize));
        let mut rivals = JoinSet::<()>::new();
        for waits in [true, false].repeat(3) {
            let (client, slots) = (client(&target).await, Arc::clone(&slots));
            let semaphore = InterProcessSemaphoreV2::new(&client, PATH, LEASES).unwrap();
            rivals.spawn(async move {
                loop {
                    let lease = match waits {
                        true => semaphore.acquire().await,
                        false => semaphore.try_acquire().await,
                    };
                    if let Some(_lease) = unless_timed_out(lease).unwrap() {
                        let _slot = slots.try_acquire().expect("too many leases");
                        client.sync(PATH).await.unwrap();
                    }
                }
            });
        }
        let theirs = curator.connect(target.addr()).await;
        for _ in 0..20 {
            hold(&theirs, Recipe::Semaphore(LEASES), PATH).await;
            let slot = slots.try_acquire().expect("too many leases");
            theirs.session().await;
            drop(slot);
            theirs.release(Recipe::Semaphore(LEASES), PATH).await;
        }
        assert!(rivals.try_join_next().is_none());
        rivals.shutdown().await;
    });
}

/// The lease limit is stored in a `SharedCount`. Curator raises the limit while our client is
/// waiting for a lease.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn waiter_acquires_lease_when_curator_raises_limit() {
    with_both_clients(async |ours, theirs| {
        let count = "/interop/count";
        theirs.set_count(count, 1).await;
        let leases = SharedCount::new(&ours, count, 9).unwrap();
        let semaphore = InterProcessSemaphoreV2::new(&ours, PATH, &leases).unwrap();
        hold(&theirs, Recipe::Semaphore(1), PATH).await;
        let waiting = tokio::spawn({
            let semaphore = semaphore.clone();
            async move { semaphore.acquire().await }
        });
        until("our waiter is queued", async || {
            semaphore.participants().await.unwrap().len() == 2
        })
        .await;
        assert!(!waiting.is_finished());
        theirs.set_count(count, 2).await;
        let lease = with_timeout(waiting).await.unwrap().unwrap();
        lease.release().await.unwrap();
    });
}

#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn shared_count_is_compatible_with_curator() {
    with_both_clients(async |ours, theirs| {
        let count = SharedCount::new(&ours, PATH, 42).unwrap();
        assert_eq!(count.get().await.unwrap().value, 42);
        assert_eq!(theirs.count(PATH).await, 42);
        theirs.set_count(PATH, -5).await;
        assert_eq!(count.get().await.unwrap().value, -5);
    });
}

/// Waits until the latch leads, and returns its fencing token.
async fn wait_leading(latch: &LeaderLatch) -> u64 {
    let term = with_timeout(latch.leadership()).await.unwrap();
    term.fencing_token().get()
}

async fn wait_position(latch: &LeaderLatch, position: usize) {
    until("the latch is at its position", async || {
        latch.position().await.unwrap() == Some(position)
    })
    .await;
}

/// Leadership changes hands when a session expires, a latch's node is deleted, or a latch is
/// closed. Both libraries must agree on a single leader throughout.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn latches_from_both_libraries_elect_single_leader() {
    on_both_servers(async |curator, target| {
        let (ours, watcher) = (client(&target).await, client(&target).await);
        let theirs = Arc::new(curator.connect(target.addr()).await);
        let recipe = Recipe::LeaderLatch;
        let spawn_curator_latch = || {
            let theirs = Arc::clone(&theirs);
            tokio::spawn(async move { hold(&theirs, recipe, PATH).await })
        };
        let latch = LeaderLatch::builder(&ours, PATH).id("ours").start();
        let latch = latch.unwrap();
        let mut last_token = wait_leading(&latch).await;
        for cause in ["session", "node", "close"] {
            let waiting = spawn_curator_latch();
            until("Curator's latch is queued", async || {
                latch.participants().await.unwrap().len() == 2
            })
            .await;
            let observer = curator.connect(target.addr()).await;
            let ids = [String::from("ours"), theirs.name().to_owned()];
            assert_eq!(observer.participants(recipe, PATH).await, ids);
            let participants = latch.participants().await.unwrap();
            assert!(participants.iter().map(|it| it.id().into_owned()).eq(ids));
            assert!(latch.is_leading() && !waiting.is_finished());
            let term = with_timeout(latch.leadership()).await.unwrap();
            match cause {
                "session" => target.kill_session(&ours).await,
                "node" => watcher.delete(term.path()).await.unwrap(),
                _ => {
                    drop(term);
                    with_timeout(latch.close()).await.unwrap();
                    let node = with_timeout(waiting).await.unwrap();
                    assert!(node.czxid.unsigned_abs() > last_token);
                    break;
                }
            }
            with_timeout(term.lost()).await;
            drop(term);
            let node = with_timeout(waiting).await.unwrap();
            assert!(node.czxid.unsigned_abs() > last_token);
            wait_position(&latch, 1).await;
            assert!(!latch.is_leading(), "both latches are leading");
            theirs.release(recipe, PATH).await;
            last_token = wait_leading(&latch).await;
            assert!(last_token > node.czxid.unsigned_abs());
        }
    });
}

/// A Rust selector and a Curator selector share one election. Each must wait for the other to give
/// up leadership, and Curator must list the ids of both participants.
#[test]
#[ignore = "needs Curator and Apache ZooKeeper"]
fn leader_selectors_from_both_libraries_take_turns() {
    on_both_servers(async |curator, target| {
        let ours = client(&target).await;
        let theirs = Arc::new(curator.connect(target.addr()).await);
        let (recipe, path) = (Recipe::LeaderSelector, "/interop/selector");
        let selector = LeaderSelector::builder(&ours, path).id("ours").build();
        let selector = selector.unwrap();
        let wait_participants = async |count: usize| {
            until("the participants are listed", async || {
                selector.participants().await.unwrap().len() == count
            })
            .await;
        };
        let mut last_token = 0;
        for _ in 0..5 {
            // Our selector leads while Curator's waits.
            let leading = selector.run(async |term| {
                let waiting = tokio::spawn({
                    let theirs = Arc::clone(&theirs);
                    async move { hold(&theirs, recipe, path).await }
                });
                wait_participants(2).await;
                let observer = curator.connect(target.addr()).await;
                let ids = [String::from("ours"), theirs.name().to_owned()];
                assert_eq!(observer.participants(recipe, path).await, ids);
                assert!(!waiting.is_finished());
                Ok::<_, String>((term.fencing_token().get(), waiting))
            });
            let (token, waiting) = with_timeout(leading).await.unwrap().unwrap();
            let node = with_timeout(waiting).await.unwrap();
            assert!(last_token < token && token < node.czxid.unsigned_abs());
            last_token = node.czxid.unsigned_abs();
            // Curator's selector leads while ours waits.
            let early = selector.run(async |_| Ok::<_, String>(()));
            let early = tokio::time::timeout(SHORT_TIMEOUT, early).await;
            assert!(early.is_err(), "both selectors are leading");
            theirs.release(recipe, path).await;
            wait_participants(0).await;
        }
    });
}
