//! Tests for `LockHandle` and its acquisitions.

use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use testkit::wait::with_timeout;
use tests::recipe_support::{assert_times_out, fails, ok};
use tokio::sync::oneshot;
use zk_client::Client;
use zk_recipes::Error;
use zk_recipes::locks::{LockAcquisition, LockHandle};

use super::reentrancy::{is_blocked, setup};

/// Acquires the lock `depth` times, as recursive Java code does, and calls `innermost` under the
/// last acquisition.
async fn recurse(
    lock: &mut LockHandle,
    depth: u64,
    innermost: impl AsyncFnOnce(&mut LockAcquisition<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut held = lock.acquire().await?;
    if depth > 1 {
        Box::pin(recurse(&mut held, depth - 1, innermost)).await?;
    } else {
        innermost(&mut held).await?;
    }
    held.release().await
}

#[tokio::test]
async fn handle_counts_acquisitions_like_a_java_thread() {
    let (fixture, client, mutex) = setup("counted").await;
    let work = async || {
        let mut lock = mutex.handle();
        let mut first = ok(lock.acquire()).await;
        let node = first.guard().path().to_owned();
        let mut second = ok(first.acquire_timeout(Duration::ZERO)).await;
        let third = ok(second.try_acquire()).await;
        assert_eq!(third.count(), 3);
        assert_eq!(third.guard().path(), node.as_path());

        // Helpers reenter through the guard at any depth, and so does another handle.
        ok(third.guard().run(ok(mutex.with_lock(async |_| ())))).await;
        let mut other = mutex.handle();
        let helper = recurse(&mut other, 2, async |_| Ok(()));
        ok(third.guard().run(ok(helper))).await;

        ok(third.release()).await;
        assert_eq!(second.count(), 2);
        assert_times_out(other.try_acquire()).await;
        drop(second);
        assert_eq!(first.count(), 1);
        assert_times_out(other.try_acquire()).await;
        ok(first.release()).await;
        assert_eq!(lock.count(), 0);
        assert!(!is_blocked(&mutex).await);
    };
    with_timeout(work()).await;
    ok(mutex.with_lock(|_| work())).await;
    fixture.wait_clean(&client).await;
}

/// The ways to leave a critical section without reaching its `release`.
#[derive(Clone, Copy, Debug)]
enum Exit {
    Error,
    Panic,
    Cancellation,
}

/// Acquires the lock `depth` times, and leaves all of these acquisitions through `exit`.
async fn leave_early(lock: &mut LockHandle, client: &Client, depth: u64, exit: Exit) {
    let (entered_tx, entered) = oneshot::channel();
    let call = recurse(lock, depth, async |_| match exit {
        Exit::Error => Ok(client.delete("/missing/node").await?),
        Exit::Panic => panic!("intentional panic under the lock"),
        Exit::Cancellation => {
            entered_tx.send(()).unwrap();
            pending().await
        }
    });
    match exit {
        Exit::Error => assert!(fails(call).await.is_no_node()),
        Exit::Panic => drop(fails(AssertUnwindSafe(call).catch_unwind()).await),
        Exit::Cancellation => tokio::select! {
            result = call => panic!("the call returned {result:?}"),
            () = ok(entered) => {}
        },
    }
}

#[tokio::test]
async fn early_exit_releases_exactly_its_own_acquisitions() {
    let (fixture, client, mutex) = setup("early-exit").await;
    // The handle outlives every call, as one in a field does.
    let mut lock = mutex.handle();
    for exit in [Exit::Error, Exit::Panic, Exit::Cancellation] {
        for depth in 1..=3 {
            leave_early(&mut lock, &client, depth, exit).await;
            assert_eq!(lock.count(), 0);
            fixture.wait_clean(&client).await;

            let mut outer = ok(lock.acquire()).await;
            leave_early(&mut outer, &client, depth, exit).await;
            assert_eq!(outer.count(), 1);
            ok(outer.guard().verify()).await;
            ok(outer.release()).await;
            assert!(!is_blocked(&mutex).await, "{exit:?} at depth {depth}");
        }
    }
}

#[tokio::test]
async fn handle_acquires_again_after_a_loss_at_any_depth() {
    let (fixture, client, mutex) = setup("lost-at-depth").await;
    let mut lock = mutex.handle();
    for depth in 1..=3 {
        let lose = recurse(&mut lock, depth, async |held| {
            ok(client.delete(held.guard().path())).await;
            held.guard().lost().await;
            // A new node would hide the gap from the outer critical sections.
            assert!(fails(held.acquire()).await.is_lost());
            assert_eq!(held.count(), depth);
            Ok(())
        });
        assert!(fails(lose).await.is_lost());
        ok(recurse(&mut lock, depth, async |_| Ok(()))).await;
    }
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn handle_recurses_in_a_spawned_task() {
    async fn count_down(lock: &mut LockHandle, depth: u64) -> Result<(), Error> {
        let mut held = lock.try_acquire().await?;
        if depth > 0 {
            Box::pin(count_down(&mut held, depth - 1)).await?;
        }
        held.release().await
    }

    let (fixture, client, mutex) = setup("spawned-handle").await;
    let mut lock = mutex.handle();
    let task = tokio::spawn(async move { count_down(&mut lock, 20).await });
    ok(task).await.unwrap();
    fixture.wait_clean(&client).await;
}

/// The output of `try_acquire` borrows, which can keep rustc from proving that a task is `Send`.
#[tokio::test]
async fn try_acquire_works_in_combinators_in_a_spawned_task() {
    let (fixture, client, mutex) = setup("spawned-join").await;
    let task = tokio::spawn(async move {
        let mut lock = mutex.handle();
        let (held, ()) = tokio::join!(lock.try_acquire(), async {});
        held?.release().await?;
        let held = mutex.with_lock(|_| lock.try_acquire()).await??;
        held.release().await
    });
    ok(task).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn task_keeps_the_lock_after_its_acquisition_is_dropped() {
    let (fixture, client, mutex) = setup("dropped").await;
    let (finish, finished) = oneshot::channel();
    let mut lock = mutex.handle();
    let held = ok(lock.acquire()).await;
    let task = held.guard().spawn(finished);
    drop(held);
    assert_times_out(lock.try_acquire()).await;
    finish.send(()).unwrap();
    ok(task).await.unwrap();
    fixture.wait_clean(&client).await;
}

#[tokio::test]
async fn acquisition_keeps_the_lock_if_its_handle_is_replaced() {
    let (fixture, client, mutex) = setup("replaced").await;
    let mut lock = mutex.handle();
    let mut held = ok(lock.acquire()).await;
    *held = mutex.handle();
    ok(held.guard().verify()).await;
    assert!(is_blocked(&mutex).await);
    ok(held.release()).await;
    fixture.wait_clean(&client).await;
}
