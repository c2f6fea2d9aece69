//! What every recipe with a queue promises, on an ensemble whose leaders are killed and started again: nobody who holds is joined by others,
//! everybody gets a turn, and nothing is left.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::{Held as _, LatchRecipe, LockRecipe, SelectorRecipe, node_count};
use tokio::task::JoinSet;
use zk_client::Client;
use zk_recipes::{
    InterProcessMultiLock, InterProcessMutex, InterProcessReadWriteLock,
    InterProcessSemaphoreMutex, InterProcessSemaphoreV2, ReadLock,
};
use zk_server_lite::ZkEnsemble;

/// Clients that contend.
const CLIENTS: usize = 4;

macro_rules! check {
    ($($test:ident: $recipe:ty, $at_once:expr;)*) => {
        $(#[tokio::test]
        async fn $test() {
            leaders_are_killed::<$recipe>($at_once).await;
        })*
    };
}

// How many may hold at a time.
check! {
    mutex: InterProcessMutex, 1;
    write_lock: InterProcessReadWriteLock, 1;
    semaphore_mutex: InterProcessSemaphoreMutex, 1;
    multi_lock: InterProcessMultiLock, 1;
    latch: LatchRecipe, 1;
    selector: SelectorRecipe, 1;
    semaphore: InterProcessSemaphoreV2, 3;
    read_lock: ReadLock, CLIENTS;
}

async fn leaders_are_killed<R: LockRecipe>(at_once: usize) {
    let mut ensemble = with_timeout(ZkEnsemble::start(3)).await.unwrap();
    let inside = Arc::new(AtomicUsize::new(0));
    let is_over = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for _ in 0..CLIENTS {
        let client = Client::connect(ensemble.connect_string()).await.unwrap();
        let (inside, is_over) = (Arc::clone(&inside), Arc::clone(&is_over));
        tasks.spawn(async move {
            let recipe = R::on(&client, "/recipe");
            let mut turns = 0;
            while !is_over.load(Ordering::Acquire) {
                let held = with_timeout(recipe.acquire()).await.unwrap();
                let others = inside.fetch_add(1, Ordering::SeqCst);
                assert!(others < at_once, "{} hold", others + 1);
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                with_timeout(held.release()).await.unwrap();
                turns += 1;
            }
            turns
        });
    }
    for _ in 0..3 {
        let leader = with_timeout(ensemble.wait_for_leader()).await;
        with_timeout(ensemble.kill(leader)).await;
        with_timeout(ensemble.wait_for_leader()).await;
        ensemble.restart(leader).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
    }
    is_over.store(true, Ordering::Release);
    let turns = tasks.join_all().await;
    assert!(turns.iter().all(|turns| *turns > 0), "{turns:?}");
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    eventually("no nodes", WAIT_TIMEOUT, async || {
        (node_count::<R>(&client, "/recipe").await == 0).then_some(())
    })
    .await;
}
