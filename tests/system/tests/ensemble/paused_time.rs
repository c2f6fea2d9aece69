//! Tests that an ensemble on paused time has one clock, and refuses to mix it with another.

use std::assert_matches;
use std::time::Duration;

use testkit::wait::with_timeout;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep};
use zk_client::{Client, CreateMode};
use zk_server_lite::{StartError, ZkEnsemble, ZkServer, block_on};

use crate::support::{connect, connect_to, ensemble_builder, start_ensemble, wait_for, word};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn ttls_containers_and_timestamps_follow_the_clock_across_restarts() {
    let builder = ensemble_builder().configure(|config| config.extended_types = true);
    let mut ensemble = builder.start().await.unwrap();
    let client = connect(&ensemble).await;
    let node = client
        .create("/ttl", "")
        .mode(CreateMode::PersistentWithTtl)
        .ttl(SECOND * 100);
    let (created, started) = (node.await.unwrap().stat.ctime, Instant::now());
    client
        .create("/box", "")
        .mode(CreateMode::Container)
        .await
        .unwrap();
    client.create("/box/item", "").await.unwrap();
    client.delete("/box/item").await.unwrap();

    // The leader sweeps once a minute.
    sleep(SECOND * 61).await;
    assert!(client.exists("/box").await.unwrap().is_none());
    for member in 0..3 {
        ensemble.kill(member).await;
        ensemble.restart(member).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
    }
    assert!(client.exists("/ttl").await.unwrap().is_some());
    sleep(SECOND * 61).await;
    assert!(client.exists("/ttl").await.unwrap().is_none());
    let later = client.create("/later", "").await.unwrap().stat.ctime;
    assert_eq!((later - created) as u128, started.elapsed().as_millis());
}

#[tokio::test(start_paused = true)]
async fn leader_drops_silent_follower_after_sync_limit() {
    let builder = ensemble_builder().tick_time(SECOND * 2);
    let ensemble = builder.start().await.unwrap();
    let leader = ensemble.wait_for_leader().await;
    ensemble.pause((leader + 1) % 3);
    for (wait, followers) in [(9, 2), (2, 1)] {
        sleep(SECOND * wait).await;
        let mntr = word(ensemble.member(leader).unwrap(), "mntr").await;
        assert!(
            mntr.contains(&format!("zk_learners\t{followers}\n")),
            "{mntr}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_ensemble_releases_its_data_directory_at_once() {
    let dir = tempfile::tempdir().unwrap();
    for version in 1..3 {
        let builder = ensemble_builder().data_dir(dir.path());
        let ensemble = builder.start().await.unwrap();
        let (client, started) = (connect(&ensemble).await, Instant::now());
        assert_eq!(client.set_data("/", "").await.unwrap().version, version);
        assert_eq!(started.elapsed(), Duration::ZERO, "an fsync takes no time");
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_ensemble_leaves_no_task() {
    let ensemble = start_ensemble(3).await;
    ensemble.pause(0);
    sleep(SECOND).await;
    drop(ensemble);
    let metrics = tokio::runtime::Handle::current().metrics();
    wait_for("all tasks exit", || metrics.num_alive_tasks() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn settings_that_need_real_time_are_refused() {
    let address = Some("127.0.0.1:2181".parse().unwrap());
    let builder = ZkEnsemble::builder;
    for (builder, expected) in [
        (builder().tls(), "TLS"),
        (
            builder().configure(|it| it.http.admin_address = address),
            "an HTTP port",
        ),
        (
            builder().configure(|it| it.client_address = address),
            "a fixed client port",
        ),
    ] {
        let error = builder.start().await.unwrap_err();
        assert_matches!(
            error,
            StartError::NeedsRealTime { setting } if setting == expected,
            "{error}"
        );
    }
}

#[tokio::test]
async fn client_on_paused_time_cannot_use_server_on_real_time() {
    let server = ZkServer::start().await.unwrap();
    let mut open = server.connect_duplex();
    tokio::time::pause();
    let builder = Client::builder(server.connect_string()).unwrap();
    let connect = builder.clone().connector(server.connector()).connect();
    for error in [
        connect.await.unwrap_err().to_string(),
        open.write_all(b"ruok").await.unwrap_err().to_string(),
    ] {
        assert!(error.contains("the server runs on real time"), "{error}");
    }
    // A resumed clock is ahead of the system's, but runs at the same rate.
    tokio::time::resume();
    builder.clone().connect().await.unwrap();
    builder
        .connector(server.connector())
        .connect()
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "the server runs on the paused time of another runtime")]
async fn waiting_on_another_runtime_panics_instead_of_hanging() {
    block_on(start_ensemble(3).await.wait_for_leader());
}

#[tokio::test(start_paused = true)]
async fn ensemble_keeps_following_a_resumed_clock() {
    let mut ensemble = start_ensemble(1).await;
    tokio::time::resume();
    ensemble.kill(0).await;
    ensemble.restart(0).await.unwrap();
    let client = connect_to(&ensemble, 0).await;
    client.create("/a", "").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn ensembles_share_a_wall_clock_however_long_they_take_to_start() {
    let mut times = Vec::new();
    for ensemble in [start_ensemble(3).await, start_ensemble(3).await] {
        let client = connect(&ensemble).await;
        times.push(client.set_data("/", "").await.unwrap().mtime);
    }
    assert_eq!(times[0], times[1]);
}

#[tokio::test(start_paused = true)]
async fn restart_on_another_runtime_fails() {
    let stopped = ZkServer::start().await.unwrap().stop().await;
    let error = block_on(stopped.restart()).unwrap_err().to_string();
    assert!(error.contains("paused time of another runtime"), "{error}");
}
