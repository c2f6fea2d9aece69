//! Helpers for the election tests.

use std::time::Duration;

use tests::recipe_fixture::RecipeFixture;
use zk_client::Client;
use zk_recipes::guard::FencingToken;
use zk_recipes::inspect::Participant;
use zk_recipes::{LeaderLatch, LeaderSelector};

use crate::support::{ok, wait_for};

/// How long the proxy delays replies, so that a test can act while a request is in flight.
pub(super) const REPLY_DELAY: Duration = Duration::from_millis(20);

pub(super) fn start_latch(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderLatch {
    let builder = LeaderLatch::builder(client, &fixture.path).id(id);
    builder.start().unwrap()
}

pub(super) async fn wait_position(latch: &LeaderLatch, position: usize) {
    let is_there = async || latch.position().await.unwrap() == Some(position);
    wait_for("the latch reaches its queue position", is_there).await;
}

/// Starts a latch and waits until it is at `position` in the queue.
pub(super) async fn join_at(
    client: &Client,
    fixture: &RecipeFixture,
    id: &str,
    position: usize,
) -> LeaderLatch {
    let latch = start_latch(client, fixture, id);
    wait_position(&latch, position).await;
    latch
}

/// Waits for leadership, and returns the term's fencing token.
pub(super) async fn leading_token(latch: &LeaderLatch) -> FencingToken {
    ok(latch.leadership()).await.fencing_token()
}

pub(super) fn ids(participants: &[Participant]) -> Vec<String> {
    let ids = participants.iter().map(|other| other.id().into_owned());
    ids.collect()
}

pub(super) fn new_selector(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderSelector {
    let builder = LeaderSelector::builder(client, &fixture.path).id(id);
    builder.grace_period(Duration::ZERO).build().unwrap()
}
