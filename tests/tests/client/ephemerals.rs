//! Tests the limit on the size of a session's ephemeral paths.

use std::assert_matches;

use futures_util::future::join_all;
use testkit::options::Options;
use testkit::proxy::{Proxy, RequestFate};
use testkit::wait::{WAIT_TIMEOUT, eventually};
use tests::recipe_fixture::LONG_SESSION;
use tests::server::{Connect as _, TestServer};
use zk_client::{Client, CreateMode, Error, ErrorKind, OpCode, Outcome};

use crate::support::until;

/// Connects a client that has room for ten nodes from [`path`], including its namespace.
async fn setup() -> (TestServer, Proxy, Client) {
    let server = TestServer::real(Options::default()).await;
    let proxy = server.proxy();
    let builder = proxy.builder(LONG_SESSION).max_ephemeral_bytes(1_000);
    let client = builder.connect().await.unwrap();
    client.create("/app", "").await.unwrap();
    (server, proxy, client.with_namespace("/app").unwrap())
}

fn path(number: usize) -> String {
    format!("/{number:091}")
}

async fn create(client: &Client, number: usize) -> Result<(), Error> {
    let create = client.create(path(number), "").mode(CreateMode::Ephemeral);
    create.await.map(drop)
}

#[track_caller]
fn assert_refused(error: &Error) {
    assert_matches!(error.kind(), ErrorKind::TooManyEphemerals { .. }, "{error}");
    assert!(error.to_string().contains("max_ephemeral_bytes"), "{error}");
    assert_eq!(error.outcome(), Outcome::NotDone);
}

/// Sends a burst of creates, and returns how many succeeded.
async fn fill(client: &Client, first: usize) -> usize {
    let results = join_all((first..first + 20).map(|number| create(client, number))).await;
    let errors = results.into_iter().filter_map(Result::err);
    20 - errors.inspect(assert_refused).count()
}

#[tokio::test]
async fn full_session_refuses_only_new_ephemeral_nodes() {
    let (_server, _proxy, client) = setup().await;
    assert_eq!(fill(&client, 0).await, 10);
    let sequential = client
        .create("/s", "")
        .mode(CreateMode::EphemeralSequential);
    assert_refused(&sequential.protected().await.unwrap_err());
    let mut multi = client.multi();
    multi.create("/m", "").mode(CreateMode::Ephemeral);
    assert_refused(&multi.commit().await.unwrap_err().into());

    assert!(create(&client, 0).await.unwrap_err().is_node_exists());
    client.create("/persistent", "").await.unwrap();
    tokio::try_join!(biased; client.delete(path(0)), create(&client, 20)).unwrap();
}

#[tokio::test]
async fn nodes_created_in_a_multi_count_toward_the_limit() {
    let (_server, _proxy, client) = setup().await;
    let mut multi = client.multi();
    for number in 0..4 {
        multi.create(path(number), "").mode(CreateMode::Ephemeral);
    }
    multi.commit().await.unwrap();
    assert_eq!(fill(&client, 100).await, 6);
}

#[tokio::test]
async fn deleted_and_rejected_nodes_stop_counting_without_a_listing() {
    let (_server, proxy, client) = setup().await;
    for number in 0..20 {
        let sequential = client
            .create(path(0), "")
            .mode(CreateMode::EphemeralSequential);
        let created = sequential.await.unwrap().path;
        for should_commit in [true, false] {
            let mut multi = client.multi();
            multi.create(path(number), "").mode(CreateMode::Ephemeral);
            multi.delete(&created);
            assert_eq!(multi.commit().await.is_ok(), should_commit);
        }
        assert!(create(&client, number).await.unwrap_err().is_node_exists());
        client.delete(path(number)).await.unwrap();
    }
    assert_eq!(proxy.request_count(OpCode::GET_EPHEMERALS), 0);
    assert_eq!(fill(&client, 0).await, 10);
}

#[tokio::test]
async fn count_survives_lost_replies_foreign_deletes_and_expiry() {
    let (server, proxy, client) = setup().await;
    let other = server.client(LONG_SESSION).await;
    let other = other.with_namespace("/app").unwrap();
    for number in 0..30 {
        create(&client, number).await.unwrap();
        other.delete(path(number)).await.unwrap();
    }
    proxy.drop_next_reply(OpCode::CREATE2, true);
    create(&client, 0).await.unwrap_err();
    proxy.disconnect_at_request(OpCode::CREATE2, 1, RequestFate::Withheld);
    create(&client, 1).await.unwrap_err();
    assert_eq!(fill(&client, 100).await, 9);

    other.delete(path(0)).await.unwrap();
    let has_room = async || create(&client, 2).await.ok();
    eventually("the delete is noticed", WAIT_TIMEOUT, has_room).await;

    let session = client.session_id();
    server.kill_session(&client).await;
    until("a new session", || {
        client.session_id() != session && client.state().is_connected()
    })
    .await;
    assert_eq!(fill(&client, 200).await, 10);
}

#[tokio::test]
async fn recount_that_is_lost_with_its_connection_is_repeated() {
    let (server, proxy, client) = setup().await;
    let other = server.client(LONG_SESSION).await;
    for number in 0..10 {
        create(&client, number).await.unwrap();
        other.delete(format!("/app{}", path(number))).await.unwrap();
    }
    proxy.disconnect_at_request(OpCode::GET_EPHEMERALS, 1, RequestFate::Withheld);
    assert_eq!(fill(&client, 100).await, 10);
    assert!(proxy.accepted() > 1);
}
