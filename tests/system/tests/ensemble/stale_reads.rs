//! Tests that a client of a lagging member does not proceed because of a stale read.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tests::recipe_support::{create, ok};
use tokio::time::{sleep, timeout};
use zk_client::Client;
use zk_recipes::queues::DistributedIdQueue;
use zk_recipes::two_phase_commit::TransactionCoordinator;
use zk_recipes::{DistributedBarrier, DistributedQueue};
use zk_server_lite::ZkEnsemble;

use crate::support::{connect_to, ensemble_builder};

const PATH: &str = "/recipe";
const LAG: Duration = Duration::from_millis(20);
/// Long enough for the lagging member to catch up, and too short for it to lose its leader.
const SETTLE: Duration = Duration::from_secs(2);

/// An ensemble in which one follower lags.
struct Lagging {
    ensemble: ZkEnsemble,
    follower: usize,
    /// A client of the leader.
    writer: Client,
    /// A client of the lagging follower.
    reader: Client,
}

impl Lagging {
    async fn start() -> Self {
        let builder = ensemble_builder().tick_time(Duration::from_secs(2));
        let ensemble = builder.start().await.unwrap();
        let leader = ensemble.wait_for_leader().await;
        let follower = (leader + 1) % ensemble.len();
        let writer = connect_to(&ensemble, leader).await;
        let reader = connect_to(&ensemble, follower).await;
        ensemble.set_latency(leader, follower, LAG);
        Self {
            ensemble,
            follower,
            writer,
            reader,
        }
    }

    /// Returns the writer's and the reader's handles to one barrier.
    fn barriers(&self) -> [DistributedBarrier; 2] {
        [&self.writer, &self.reader].map(|client| DistributedBarrier::new(client, PATH).unwrap())
    }
}

/// Asserts that `waiter` blocks until `owner` removes the barrier.
async fn assert_blocks_until_removed(waiter: &DistributedBarrier, owner: &DistributedBarrier) {
    let mut wait = pin!(waiter.wait());
    assert!(timeout(SETTLE, &mut wait).await.is_err());
    ok(owner.remove()).await;
    ok(wait).await;
}

#[tokio::test(start_paused = true)]
async fn wait_blocks_if_lagging_member_has_no_barrier_yet() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    ok(owner.set()).await;
    assert_eq!(ok(lagging.reader.exists(PATH)).await, None);
    assert_blocks_until_removed(&waiter, &owner).await;
}

/// The wait finds a node, so it would not be enough to sync only after finding none.
#[tokio::test(start_paused = true)]
async fn wait_blocks_if_lagging_member_still_has_previous_barrier() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    ok(owner.set()).await;
    ok(lagging.reader.sync(PATH)).await;
    ok(owner.remove()).await;
    ok(owner.set()).await;
    assert_ne!(
        ok(lagging.reader.exists(PATH)).await,
        ok(lagging.writer.exists(PATH)).await
    );
    assert_blocks_until_removed(&waiter, &owner).await;
}

#[tokio::test(start_paused = true)]
async fn wait_blocks_if_member_is_partitioned() {
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    let majority: Vec<_> = (0..3)
        .filter(|member| *member != lagging.follower)
        .collect();
    lagging.ensemble.partition(&[&majority]);
    sleep(SETTLE).await;
    ok(owner.set()).await;
    let mut wait = pin!(waiter.wait());
    assert!(timeout(SETTLE, &mut wait).await.is_err());
    lagging.ensemble.heal();
    assert!(timeout(SETTLE, &mut wait).await.is_err());
    ok(owner.remove()).await;
    ok(wait).await;
}

#[tokio::test(start_paused = true)]
async fn briefly_polled_wait_blocks_if_member_lags() {
    const POLL_INTERVAL: Duration = Duration::from_millis(1);
    const POLLS: usize = 200;
    let lagging = Lagging::start().await;
    let [owner, waiter] = lagging.barriers();
    let passes = async || {
        for _ in 0..POLLS {
            if let Some(result) = waiter.wait().now_or_never() {
                result.unwrap();
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    };
    ok(owner.set()).await;
    assert!(!passes().await);
    ok(owner.remove()).await;
    sleep(SETTLE).await;
    assert!(passes().await);
}

#[tokio::test(start_paused = true)]
async fn queue_is_not_empty_after_put_through_other_member() {
    let lagging = Lagging::start().await;
    let [producer, observer] = [&lagging.writer, &lagging.reader]
        .map(|client| DistributedQueue::new(client, PATH).unwrap());
    ok(producer.put("job")).await;
    assert_eq!(ok(observer.len()).await, 0);
    assert!(!ok(observer.is_empty()).await);
}

#[tokio::test(start_paused = true)]
async fn id_queue_removes_item_that_was_put_through_other_member() {
    let lagging = Lagging::start().await;
    let [producer, remover] = [&lagging.writer, &lagging.reader]
        .map(|client| DistributedIdQueue::new(client, PATH).unwrap());
    ok(producer.put("job", "17")).await;
    assert_eq!(ok(remover.remove("17")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn coordinator_finds_transaction_that_was_started_through_other_member() {
    let lagging = Lagging::start().await;
    let [starter, finder] = [&lagging.writer, &lagging.reader]
        .map(|client| TransactionCoordinator::new(client, PATH).unwrap());
    // A coordinator's first call writes, which hides the lag.
    assert!(ok(finder.unfinished()).await.is_empty());
    ok(starter.begin("1").participant("stock", "").start()).await;
    assert!(ok(finder.resume("1")).await.is_some());
    ok(starter.begin("2").participant("stock", "").start()).await;
    assert_eq!(ok(finder.unfinished()).await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn recursive_delete_removes_tree_that_was_created_through_other_member() {
    let lagging = Lagging::start().await;
    create(&lagging.writer, format!("{PATH}/child"), "").await;
    ok(lagging.reader.delete(PATH).with_children().quietly()).await;
    assert_eq!(ok(lagging.writer.exists(PATH)).await, None);
}
