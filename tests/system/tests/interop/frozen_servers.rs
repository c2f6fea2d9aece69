//! Freezes one of three Apache members, with clients of each library connected.
//!
//! The tests assert what our clients do, and print what Curator's do.

use std::time::Duration;

use futures_util::future::join_all;
use system::mixed::{Kind, MixedEnsemble};
use testkit::apache::Distribution;
use testkit::curator::{Curator, Recipe};
use testkit::raw::four_letter;
use testkit::wait::with_timeout;
use tokio::time::{Instant, sleep};
use zk_client::{Client, SessionId};
use zk_recipes::{InterProcessMutex, LeaderLatch};

use crate::support::{hold, until};

const FOLLOWER: usize = 0;
const LEADER: usize = 2;
const SECOND: Duration = Duration::from_secs(1);

async fn start() -> MixedEnsemble {
    testkit::log::init_from_env();
    let apache = Distribution::from_env().unwrap();
    MixedEnsemble::start_with("tickTime=2000", Some(&apache), &[Kind::Apache; 3], 0).await
}

fn serves(ensemble: &MixedEnsemble, member: usize, session: SessionId) -> bool {
    let connections = four_letter(ensemble.addr(member).parse().unwrap(), "cons");
    connections.unwrap().contains(&session.to_string())
}

/// Returns a client that knows every member, and has chosen `member`.
async fn client_on(ensemble: &MixedEnsemble, member: usize, timeout: Duration) -> Client {
    loop {
        let builder = Client::builder(ensemble.connect_string()).unwrap();
        let client = builder.session_timeout(timeout).connect().await.unwrap();
        if serves(ensemble, member, client.session_id()) {
            return client;
        }
    }
}

#[tokio::test]
#[ignore = "scheduled: takes a minute, and needs Curator and Apache ZooKeeper"]
async fn close_on_a_frozen_follower_hands_leadership_over() {
    let (ensemble, timeout) = (start().await, SECOND * 40);
    let ours = client_on(&ensemble, FOLLOWER, timeout).await;
    let curator = loop {
        let curator = Curator::shared().unwrap();
        let hosts = ensemble.connect_string();
        let curator = curator.connect_with_timeout(hosts, timeout).await;
        if serves(&ensemble, FOLLOWER, curator.session().await.0) {
            break curator;
        }
    };
    let latch = LeaderLatch::start(&ours, "/ours").unwrap();
    drop(latch.leadership().await.unwrap());
    hold(&curator, Recipe::LeaderLatch, "/curator").await;
    let next = client_on(&ensemble, LEADER, timeout).await;

    ensemble.set_paused(FOLLOWER, true);
    let frozen_at = Instant::now();
    let take_over = async |path| {
        let latch = LeaderLatch::start(&next, path).unwrap();
        drop(latch.leadership_timeout(timeout * 2).await.unwrap());
        println!("{path}: the next leader waited {:?}", frozen_at.elapsed());
    };
    drop(curator);
    let (closed, (), ()) = tokio::join!(ours.close(), take_over("/ours"), take_over("/curator"));
    closed.unwrap();
}

#[tokio::test]
#[ignore = "scheduled: takes a minute, and needs Curator and Apache ZooKeeper"]
async fn sessions_survive_a_frozen_leader_and_its_return() {
    let (ensemble, timeout) = (start().await, SECOND * 10);
    let (mut ours, mut curators, mut guards) = (Vec::new(), Vec::new(), Vec::new());
    for n in 0..18 {
        let client = client_on(&ensemble, n % 3, timeout).await;
        let (curator, hosts) = (Curator::shared().unwrap(), ensemble.connect_string());
        let curator = curator.connect_with_timeout(hosts, timeout).await;
        if n % 2 == 0 {
            let mutex = InterProcessMutex::new(&client, format!("/ours/{n}")).unwrap();
            guards.push(mutex.acquire().await.unwrap());
            hold(&curator, Recipe::Mutex, &format!("/curator/{n}")).await;
        }
        ours.push(client);
        curators.push((curator.session().await.0, curator));
    }
    join_all(ours.iter().map(|client| client.exists("/").send())).await;

    ensemble.set_paused(LEADER, true);
    // A write blocks its connection, so that followers go silent too.
    let writes = ours.iter().map(|client| client.set_data("/", "").send());
    tokio::join!(join_all(writes), sleep(timeout * 2));
    let count_kept = || {
        let kept = ours.iter().filter(|it| it.health().sessions_lost == 0);
        kept.count()
    };
    let mut curator_kept = 0;
    for (session, curator) in &curators {
        curator_kept += usize::from(curator.session().await.0 == *session);
    }
    println!(
        "of 18 sessions, we kept {} and Curator {curator_kept}",
        count_kept()
    );

    ensemble.set_paused(LEADER, false);
    let follows = async || ensemble.mode(LEADER).await.as_deref() == Some("follower");
    until("the old leader follows", follows).await;
    assert_eq!(count_kept(), ours.len());
    for guard in guards {
        guard.verify().await.unwrap();
    }
}

/// The follower tells the leader that it owns the session, which has since resumed elsewhere.
#[tokio::test]
#[ignore = "scheduled: takes a minute, and needs Apache ZooKeeper"]
async fn holder_keeps_working_after_a_frozen_follower_reads_an_old_handshake() {
    let (ensemble, timeout) = (start().await, SECOND * 10);
    let builder = Client::builder(ensemble.addr(1)).unwrap();
    let client = builder.session_timeout(timeout).connect().await.unwrap();
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let reconnects = async |count| {
        until("a reconnect", async || client.health().reconnects == count).await;
    };
    let work = mutex.with_lock(async |_| {
        ensemble.set_paused(FOLLOWER, true);
        client.update_hosts(ensemble.addr(FOLLOWER)).unwrap();
        sleep(SECOND).await;
        client.update_hosts(ensemble.addr(1)).unwrap();
        reconnects(1).await;
        ensemble.set_paused(FOLLOWER, false);
        reconnects(2).await;
        sleep(timeout).await;
    });
    with_timeout(work).await.unwrap();
}

#[tokio::test]
#[ignore = "scheduled: needs Apache ZooKeeper 3.8.0"]
async fn read_only_member_without_local_sessions_is_named_as_the_cause() {
    let apache = Distribution::from_env().unwrap();
    let mut ensemble = MixedEnsemble::prepare("readonlymode.enabled=true", Some(&apache), 3, 0);
    ensemble.start_member(0, Kind::Apache).await;
    let is_read_only = async || ensemble.mode(0).await.as_deref() == Some("read-only");
    until("the member is read-only", is_read_only).await;
    let builder = Client::builder(ensemble.addr(0)).unwrap().allow_read_only();
    let error = builder.connect().await.unwrap_err().to_string();
    assert!(error.contains("localSessionsEnabled"), "{error}");
}
