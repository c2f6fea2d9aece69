//! Checks for the guarantees that a `zk-server-lite` leader provides but Apache ZooKeeper does not.
//!
//! Each function starts an ensemble with one voter per entry in `kinds`. The last voter is the
//! leader, and a majority must run `zk-server-lite`.

use std::time::Duration;

use testkit::apache::Distribution;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::{Client, CreateMode};

use crate::mixed::{Kind, MixedEnsemble};
use tests::session_fixture::retrying;

/// Checks that when the leader is killed, clients of `zk-server-lite` members resume their
/// sessions and keep their ephemeral nodes.
///
/// One of the clients is connected to an observer.
///
/// # Panics
/// If the guarantee is violated.
pub async fn sessions_resume_when_leader_is_killed(apache: Option<&Distribution>, kinds: &[Kind]) {
    let mut ensemble = MixedEnsemble::start(apache, kinds, 1).await;
    let last = kinds.len() - 1;
    let mut clients = Vec::new();
    for member in (0..last).filter(|member| kinds[*member] != Kind::Apache) {
        let client = Client::connect(ensemble.addr(member)).await;
        clients.push(client.expect("the client should connect"));
    }
    let observer = Client::connect(ensemble.addr(kinds.len())).await;
    clients.push(observer.expect("the client should connect"));
    for (index, client) in clients.iter().enumerate() {
        let create = client
            .create(format!("/{index}"), "")
            .mode(CreateMode::Ephemeral);
        create.await.expect("create should succeed");
    }
    ensemble.kill(last).await;
    for (index, client) in clients.iter().enumerate() {
        let set = with_timeout(
            retrying(client)
                .set_data(format!("/{index}"), "x")
                .idempotent()
                .send(),
        )
        .await;
        assert_eq!(
            set.expect("set_data should succeed").ephemeral_owner,
            client.session_id()
        );
    }
}

/// Checks that the ensemble elects a new leader when the current leader is paused but its
/// connections stay open.
///
/// The old leader must rejoin as a follower when it resumes.
///
/// # Panics
/// If the guarantee is violated.
pub async fn paused_leader_is_replaced(apache: Option<&Distribution>, kinds: &[Kind]) {
    let ensemble = MixedEnsemble::start(apache, kinds, 0).await;
    let last = kinds.len() - 1;
    let client = Client::connect(ensemble.addr(last - 1)).await;
    let client = client.expect("the client should connect");
    ensemble.set_paused(last, true);
    let created = with_timeout(retrying(&client).create("/a", "").idempotent().send()).await;
    created.expect("create should succeed");
    assert_eq!(ensemble.mode(last - 1).await.as_deref(), Some("leader"));
    ensemble.set_paused(last, false);
    eventually(
        "the old leader becomes a follower",
        WAIT_TIMEOUT,
        async || (ensemble.mode(last).await? == "follower").then_some(()),
    )
    .await;
    let client = Client::connect(ensemble.addr(last)).await;
    let client = client.expect("the client should connect");
    client.sync("/a").await.expect("sync should succeed");
    let stat = client.exists("/a").await.expect("exists should succeed");
    assert!(
        stat.is_some(),
        "the old leader is missing the write made while it was paused"
    );
}

/// Checks that a member with a wiped disk does not form a quorum with lagging members.
///
/// The wiped member may have lost writes that it acknowledged, so such a quorum could lose
/// committed data.
///
/// # Panics
/// If the guarantee is violated.
pub async fn wiped_member_does_not_form_quorum(apache: Option<&Distribution>, kinds: &[Kind]) {
    let mut ensemble = MixedEnsemble::start(apache, kinds, 0).await;
    let last = kinds.len() - 1;
    let client = Client::connect(ensemble.addr(last)).await;
    let client = client.expect("the client should connect");
    // The lagging members and the last member together form the smallest possible majority.
    let lagging = 0..kinds.len() / 2;
    for member in lagging.clone() {
        ensemble.kill(member).await;
    }
    client
        .create("/a", "")
        .await
        .expect("create should succeed");
    drop(client);
    for member in lagging.end..=last {
        ensemble.kill(member).await;
    }
    ensemble.wipe(last);
    for member in lagging.clone().chain([last]) {
        ensemble.start_member(member, kinds[member]).await;
    }
    // The running members can reach each other, but must not elect a leader.
    let builder =
        Client::builder(ensemble.addr(last)).expect("a socket address is a valid connect string");
    let builder = builder.connection_timeout(Duration::from_secs(3));
    assert!(
        builder.connect().await.is_err(),
        "members formed a quorum even though none of them has the committed write"
    );
    ensemble.start_member(lagging.end, kinds[lagging.end]).await;
    ensemble.wait_all_serving().await;
    let client = Client::connect(ensemble.addr(last)).await;
    let stat = client
        .expect("the client should connect")
        .exists("/a")
        .await;
    assert!(
        stat.expect("exists should succeed").is_some(),
        "the committed write was lost"
    );
}
