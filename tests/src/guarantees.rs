//! What an ensemble promises that is led by a member of ours, whoever else belongs to it. Members of ours keep more than those of Apache ZooKeeper can:
//! `docs/server.md`, "Better than there".
//!
//! Each function has an ensemble of these members. The last one leads, and most of them are ours.

use std::time::Duration;

use testkit::apache::Distribution;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::{Client, SessionState};

use crate::mixed::{Kind, MixedEnsemble};

/// The members have one disk here, to which elections write, and a second can be too little for one.
const LONG_LEADER_WAIT: &str = "zkServerLite.leaderWait=30000\n";

/// Clients of members of ours keep their connection when the leader dies, and so do their requests. One observer of ours is among them.
///
/// # Panics
/// When the promise is broken.
pub async fn clients_stay_connected_when_leader_is_killed(
    apache: Option<&Distribution>,
    kinds: &[Kind],
) {
    let mut ensemble = MixedEnsemble::start_with(LONG_LEADER_WAIT, apache, kinds, 1).await;
    let last = kinds.len() - 1;
    let mut clients = Vec::new();
    for member in (0..last).filter(|member| kinds[*member] != Kind::Apache) {
        let client = Client::connect(ensemble.addr(member)).await;
        clients.push(client.expect("a session"));
    }
    let observer = Client::connect(ensemble.addr(kinds.len())).await;
    clients.push(observer.expect("a session"));
    let first = &clients[0];
    first.create("/a", "").await.expect("it is created");
    let states = clients.iter().map(Client::state_changes);
    let mut states: Vec<_> = states.collect();
    ensemble.kill(last).await;
    for client in &clients {
        let client = client.without_retries();
        let set = with_timeout(client.set_data("/a", "x").send()).await;
        set.expect("an answer");
    }
    ensemble.wait_all_serving().await;
    for (client, states) in clients.iter().zip(&mut states) {
        let current = states.next().await;
        assert!(matches!(current, Some(SessionState::Connected { .. })));
        assert_eq!(Some(client.state()), current, "it was never cut off");
        client.sync("/a").await.expect("an answer");
        let stat = client.exists("/a").await.expect("an answer");
        let version = stat.expect("it is there").version;
        assert_eq!(usize::try_from(version), Ok(clients.len()));
    }
}

/// A leader that keeps its connections and says nothing is replaced, and follows when it wakes up.
///
/// # Panics
/// When the promise is broken.
pub async fn paused_leader_is_replaced(apache: Option<&Distribution>, kinds: &[Kind]) {
    let ensemble = MixedEnsemble::start_with(LONG_LEADER_WAIT, apache, kinds, 0).await;
    let last = kinds.len() - 1;
    let client = Client::connect(ensemble.addr(last - 1)).await;
    let client = client.expect("a session");
    ensemble.set_paused(last, true);
    let created = with_timeout(client.create("/a", "").send()).await;
    created.expect("it is created");
    assert_eq!(ensemble.mode(last - 1).await.as_deref(), Some("leader"));
    ensemble.set_paused(last, false);
    eventually("it follows", WAIT_TIMEOUT, async || {
        (ensemble.mode(last).await? == "follower").then_some(())
    })
    .await;
    let client = Client::connect(ensemble.addr(last)).await;
    let client = client.expect("a session");
    client.sync("/a").await.expect("an answer");
    let stat = client.exists("/a").await.expect("an answer");
    assert!(stat.is_some(), "it has what was written meanwhile");
}

/// A member that has lost its disk may have lost what it had acknowledged: those who lack that and the one that has lost it do not go on without it.
///
/// # Panics
/// When the promise is broken.
pub async fn wiped_member_does_not_form_quorum(apache: Option<&Distribution>, kinds: &[Kind]) {
    let mut ensemble = MixedEnsemble::start(apache, kinds, 0).await;
    let last = kinds.len() - 1;
    let client = Client::connect(ensemble.addr(last)).await;
    let client = client.expect("a session");
    // With the last one they are just enough to lead.
    let lagging = 0..kinds.len() / 2;
    for member in lagging.clone() {
        ensemble.kill(member).await;
    }
    client.create("/a", "").await.expect("it is created");
    drop(client);
    for member in lagging.end..=last {
        ensemble.kill(member).await;
    }
    ensemble.wipe(last);
    for member in lagging.clone().chain([last]) {
        ensemble.start_member(member, kinds[member]).await;
    }
    // They have heard each other, and each knows that.
    let builder = Client::builder(ensemble.addr(last)).expect("an address");
    let builder = builder.connection_timeout(Duration::from_secs(3));
    assert!(
        builder.connect().await.is_err(),
        "they lead without the write"
    );
    ensemble.start_member(lagging.end, kinds[lagging.end]).await;
    ensemble.wait_all_serving().await;
    let client = Client::connect(ensemble.addr(last)).await;
    let stat = client.expect("a session").exists("/a").await;
    assert!(stat.expect("an answer").is_some(), "the write is lost");
}
