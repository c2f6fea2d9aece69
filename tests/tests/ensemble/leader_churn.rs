//! Tests the lock and election recipes on an ensemble whose leader is repeatedly killed and
//! restarted.
//!
//! Each recipe must respect its limit on concurrent holders, and must not starve contenders or leak
//! nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe::LockKind;
use tokio::task::JoinSet;
use zk_client::Client;

use crate::support::start_ensemble;

const CONTENDERS: usize = 4;

macro_rules! check {
    ($($test:ident: $kind:ident, $max_holders:expr;)*) => {
        $(#[tokio::test]
        async fn $test() {
            contend_under_leader_churn(LockKind::$kind, $max_holders).await;
        })*
    };
}

// Each entry gives the test name, the recipe and its maximum number of concurrent holders.
check! {
    mutex_survives_leader_restarts: Mutex, 1;
    write_lock_survives_leader_restarts: WriteLock, 1;
    semaphore_mutex_survives_leader_restarts: SemaphoreMutex, 1;
    multi_lock_survives_leader_restarts: MultiLock, 1;
    latch_survives_leader_restarts: Latch, 1;
    selector_survives_leader_restarts: Selector, 1;
    semaphore_survives_leader_restarts: Semaphore, 3;
    read_lock_survives_leader_restarts: ReadLock, CONTENDERS;
}

async fn contend_under_leader_churn(kind: LockKind, max_holders: usize) {
    let mut ensemble = start_ensemble(3).await;
    let holders = Arc::new(AtomicUsize::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for _ in 0..CONTENDERS {
        let client = Client::connect(ensemble.connect_string()).await.unwrap();
        let (holders, stop) = (Arc::clone(&holders), Arc::clone(&stop));
        tasks.spawn(async move {
            let recipe = kind.on(&client, "/recipe");
            let mut acquisitions = 0;
            while !stop.load(Ordering::Acquire) {
                let held = with_timeout(recipe.hold()).await.unwrap();
                let others = holders.fetch_add(1, Ordering::SeqCst);
                assert!(
                    others < max_holders,
                    "too many concurrent holders: {}",
                    others + 1
                );
                tokio::task::yield_now().await;
                holders.fetch_sub(1, Ordering::SeqCst);
                with_timeout(held.release()).await.unwrap();
                acquisitions += 1;
            }
            acquisitions
        });
    }
    for _ in 0..testkit::scaled(3, 5) {
        let leader = with_timeout(ensemble.wait_for_leader()).await;
        with_timeout(ensemble.kill(leader)).await;
        with_timeout(ensemble.wait_for_leader()).await;
        ensemble.restart(leader).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
    }
    stop.store(true, Ordering::Release);
    let acquisitions = tasks.join_all().await;
    assert!(
        acquisitions.iter().all(|count| *count > 0),
        "{acquisitions:?}"
    );
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    eventually("all nodes are removed", WAIT_TIMEOUT, async || {
        (kind.node_count(&client, "/recipe").await == 0).then_some(())
    })
    .await;
}
