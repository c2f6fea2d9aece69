//! Helpers for the election tests.

use std::time::Duration;

use zk_client::Client;
use zk_recipes::guard::FencingToken;
use zk_recipes::inspect::Participant;
use zk_recipes::{LeaderLatch, LeaderSelector};

use super::{ok, wait_for};
use crate::recipe_fixture::RecipeFixture;

/// How long the proxy delays replies, so that a test can act while a request is in flight.
pub const REPLY_DELAY: Duration = Duration::from_millis(20);

pub fn start_latch(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderLatch {
    let builder = LeaderLatch::builder(client, &fixture.path).id(id);
    builder.start().unwrap()
}

pub async fn wait_position(latch: &LeaderLatch, position: usize) {
    let is_there = async || latch.position().await.unwrap() == Some(position);
    wait_for("the latch reaches its queue position", is_there).await;
}

/// Starts a latch and waits until it is at `position` in the queue.
pub async fn join_at(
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
pub async fn leading_token(latch: &LeaderLatch) -> FencingToken {
    ok(latch.leadership()).await.fencing_token()
}

pub fn ids(participants: &[Participant]) -> Vec<String> {
    let ids = participants.iter().map(|other| other.id().into_owned());
    ids.collect()
}

pub fn new_selector(client: &Client, fixture: &RecipeFixture, id: &str) -> LeaderSelector {
    let builder = LeaderSelector::builder(client, &fixture.path).id(id);
    builder.grace_period(Duration::ZERO).build().unwrap()
}
