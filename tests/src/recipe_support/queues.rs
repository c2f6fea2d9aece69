//! Helpers for the queue tests.

use std::assert_matches;

use zk_client::{Client, ErrorKind};
use zk_recipes::DistributedQueue;
use zk_recipes::queues::{Delivery, QueueConsumer};

use super::{child_names, next_ok, ok, wait_for};
use crate::queue_workload::item_text;
use crate::recipe_fixture::RecipeFixture;

/// The at-least-once and the at-most-once way to consume a queue.
pub const CONSUME_MODES: [fn(&DistributedQueue) -> QueueConsumer; 2] = [
    DistributedQueue::consume,
    DistributedQueue::consume_at_most_once,
];

pub fn queue_at(client: &Client, path: &str) -> DistributedQueue {
    DistributedQueue::new(client, path).unwrap()
}

pub async fn next_delivery<T: Send + 'static>(from: &mut QueueConsumer<T>) -> Delivery<T> {
    next_ok(from.next()).await
}

/// Receives and acknowledges `count` items, and returns their text.
pub async fn drain(consumer: &mut QueueConsumer, count: usize) -> Vec<String> {
    let mut taken = Vec::new();
    for _ in 0..count {
        let delivery = next_delivery(consumer).await;
        taken.push(item_text(&delivery));
        ok(delivery.ack()).await;
    }
    taken
}

/// Waits until the queue holds exactly `items` items, and all claims, commit markers and watches
/// are gone.
pub async fn wait_remaining(fixture: &RecipeFixture, client: &Client, items: usize) {
    let locks = format!("{}-locks", fixture.path);
    wait_for(&format!("{items} items and nothing else"), async || {
        for name in child_names(client, &locks).await {
            // An expired session leaves an empty node, which a later consumer deletes.
            let node = format!("{locks}/{name}");
            if !name.starts_with("owner-") || !child_names(client, &node).await.is_empty() {
                return false;
            }
        }
        fixture.watches().await == 0 && fixture.children(client).await.len() == items
    })
    .await;
}

/// Waits until nothing remains under the lock path of the queue at `path`.
pub async fn wait_claims_released(client: &Client, path: &str) {
    wait_for("release of all claims", async || {
        let names = child_names(client, &format!("{path}-locks")).await;
        names.is_empty()
    })
    .await;
}

/// Asserts that `close` has reported `items` unconfirmed items.
#[track_caller]
pub fn assert_unconfirmed(error: &zk_client::Error, items: usize) {
    assert_matches!(
        error.kind(),
        ErrorKind::UnconfirmedItems { count, .. } if *count == items,
        "{error}"
    );
}
