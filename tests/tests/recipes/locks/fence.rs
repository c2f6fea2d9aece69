//! Tests of the errors and the warning of a fenced multi.

use testkit::log::LogCapture;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, wait_state};
use tests::recipe_support::{ok, setup};
use tracing::Level;
use zk_client::{ErrorCode, Outcome};
use zk_recipes::error::ErrorKind;
use zk_recipes::guard::LossReason;
use zk_recipes::{DistributedQueue, Error, InterProcessMutex};

#[tokio::test]
async fn rejected_fence_is_a_loss_and_not_a_missing_node() {
    let (fixture, client) = setup("fence-rejected").await;
    let mutex = InterProcessMutex::new(&client, &fixture.path).unwrap();
    let guard = ok(mutex.acquire()).await;
    let delete_missing = async || {
        let mut multi = guard.fenced_multi();
        multi.delete(format!("{}/missing", fixture.path));
        multi.commit().await.unwrap_err()
    };
    let own = delete_missing().await;
    assert!(own.is_no_node() && !own.is_fenced(), "{own}");
    assert!(!Error::from(own).is_lost());

    client.delete(guard.path()).await.unwrap();
    let rejected = delete_missing().await;
    assert!(rejected.is_fenced() && !rejected.is_no_node(), "{rejected}");
    assert_eq!(rejected.codes()[0], ErrorCode::NO_NODE);
    // The loss survives a detour through the client's error.
    let error = Error::from(zk_client::Error::from(rejected));
    let is_deleted = matches!(error.kind(), ErrorKind::Lost(LossReason::NodeDeleted));
    assert!(is_deleted && !error.is_no_node(), "{error}");
    assert_eq!(error.path(), guard.path().as_str());
    assert_eq!(error.outcome(), Outcome::NotDone);
}

#[tokio::test]
async fn expired_session_fences_only_a_fenced_multi() {
    let (fixture, _) = setup("fence-expired").await;
    let (client, _proxy) = fixture.proxied(LONG_SESSION).await;
    let mutex = InterProcessMutex::new(&client, &fixture.path).unwrap();
    let guard = ok(mutex.acquire()).await;
    let pinned = client.with_session(guard.session_id());
    fixture.kill_session(&client).await;
    let is_replaced = |session| session != guard.session_id();
    wait_state(&client, |state| state.session_id().is_some_and(is_replaced)).await;

    let rejected = guard.fenced_multi().commit().await.unwrap_err();
    assert!(rejected.is_fenced(), "{rejected}");
    let error = Error::from(rejected);
    let has_ended = matches!(error.kind(), ErrorKind::Lost(LossReason::SessionEnded));
    assert!(has_ended, "{error}");
    assert_eq!(error.path(), guard.path().as_str());
    assert!(!pinned.multi().commit().await.unwrap_err().is_fenced());
}

#[tokio::test]
async fn finished_claim_fences_its_multi() {
    let (fixture, client) = setup("fence-claim").await;
    let queue: DistributedQueue = DistributedQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put("item")).await;
    let mut consumer = queue.consume();
    let delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
    let claim = delivery.watcher().unwrap();
    claim.fenced_multi().commit().await.unwrap();
    ok(delivery.ack()).await;
    let rejected = claim.fenced_multi().commit().await.unwrap_err();
    assert!(rejected.is_fenced(), "{rejected}");
}

#[tokio::test]
async fn deleted_item_fences_the_multi_of_its_claim() {
    let (fixture, client) = setup("fence-item").await;
    let queue: DistributedQueue = DistributedQueue::new(&client, &fixture.path).unwrap();
    ok(queue.put("item")).await;
    let mut consumer = queue.consume();
    let delivery = with_timeout(consumer.next()).await.unwrap().unwrap();
    ok(client.delete(format!("{}/{}", fixture.path, delivery.node()))).await;
    let claim = delivery.watcher().unwrap();
    let rejected = claim.fenced_multi().commit().await.unwrap_err();
    assert!(rejected.is_fenced(), "{rejected}");
}

#[tokio::test]
async fn multi_with_writes_warns_if_it_is_never_committed() {
    let (fixture, client) = setup("fence-uncommitted").await;
    let mutex = InterProcessMutex::new(&client, &fixture.path).unwrap();
    let guard = ok(mutex.acquire()).await;
    let (log, _capturing) = LogCapture::start(Level::WARN);
    drop(guard.fenced_multi());
    let mut multi = guard.fenced_multi();
    multi.delete("/fence-missing");
    multi.commit().await.unwrap_err();
    assert_eq!(log.lines_with("without being committed").len(), 0);

    guard.fenced_multi().create("/forgotten", "");
    let warnings = log.lines_with("without being committed");
    assert_eq!(warnings.len(), 1);
    assert!(warnings[0].contains("/forgotten"), "{warnings:?}");
}
