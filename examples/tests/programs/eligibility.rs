//! The election among eligible members in `docs/recipes/leader-election.md`.

use std::pin::pin;
use std::time::Duration;

use testkit::proxy::Proxy;
use tests::recipe_support::{TICK, child_names, create, ok, simulate};
use tests::server::{Connect as _, TestServer};
use tokio::time::timeout;
use zk_recipes::zk_client::{Client, OpCode};
use zk_recipes::{Error, Guard, LeaderLatch};

/// The ids of the replicas that have every commit, one on each line.
const IN_SYNC: &str = "/db/in-sync";

/// Waits until the replica `id` leads. Release the guard to end its term.
async fn lead_when_in_sync(client: &Client, id: &str) -> Result<Guard, Error> {
    let is_listed = |data: &[u8]| String::from_utf8_lossy(data).lines().any(|line| line == id);
    loop {
        let (in_sync, changed) = client.get_data(IN_SYNC).watch().await?;
        if !is_listed(&in_sync.data) {
            changed.await;
            continue;
        }
        // Dropping the latch leaves the election, but a guard keeps its term.
        let latch = LeaderLatch::builder(client, "/db/leader").id(id).start()?;
        let term = tokio::select! {
            term = latch.leadership() => term?,
            _ = changed => continue,
        };
        // After a commit, this client's server cannot return an older list.
        let mut no_op = client.multi();
        no_op.check(IN_SYNC);
        no_op.commit().await?;
        if is_listed(&client.get_data(IN_SYNC).await?.data) {
            return Ok(term);
        }
    }
}

const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

async fn setup(in_sync: &'static str) -> (TestServer, Proxy, Client, Client) {
    let (server, proxy, client) = simulate(TICK, SESSION_TIMEOUT).await;
    let other = server.proxy().client(SESSION_TIMEOUT).await;
    create(&other, IN_SYNC, in_sync).await;
    (server, proxy, client, other)
}

#[tokio::test(start_paused = true)]
async fn replica_contends_only_while_it_is_eligible() {
    let (_server, _proxy, client, other) = setup("db-1").await;
    let first = ok(lead_when_in_sync(&other, "db-1")).await;
    let mut second = pin!(lead_when_in_sync(&client, "db-2"));
    for (in_sync, contenders) in [("db-1\ndb-2", 2), ("db-1\ndb-20", 1), ("db-2", 2)] {
        ok(other.set_data(IN_SYNC, in_sync)).await;
        assert!(timeout(SESSION_TIMEOUT, &mut second).await.is_err());
        assert_eq!(child_names(&other, "/db/leader").await.len(), contenders);
    }
    assert!(first.is_held());
    ok(first.release()).await;
    assert!(ok(second).await.is_held());
}

#[tokio::test(start_paused = true)]
async fn winner_that_is_no_longer_eligible_gives_up_its_term() {
    let (_server, proxy, client, other) = setup("db-1\ndb-2").await;
    let first = ok(lead_when_in_sync(&other, "db-1")).await;
    let mut second = pin!(lead_when_in_sync(&client, "db-2"));
    assert!(timeout(TICK, &mut second).await.is_err());

    // The list changes between the win and the no-op.
    let change = proxy.before_request(OpCode::MULTI, 1, ok(other.set_data(IN_SYNC, "db-1")));
    let (_, (), waited) = tokio::join!(
        biased;
        change,
        ok(first.release()),
        timeout(SESSION_TIMEOUT, &mut second)
    );
    assert!(waited.is_err(), "{waited:?}");
    assert!(ok(lead_when_in_sync(&other, "db-1")).await.is_held());
}

#[test]
fn guide_excerpt_matches_this_file() {
    let mut blocks = include_str!("../../../docs/recipes/leader-election.md").split("```");
    let block = blocks.find(|it| it.contains("fn lead_when_in_sync"));
    let (_imports, code) = block.unwrap().split_once("\n\n").unwrap();
    assert!(include_str!("eligibility.rs").contains(code));
}
