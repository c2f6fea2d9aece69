//! Snapshot creation and recovery on ensemble members.

use std::path::Path;

use zk_client::Client;

use crate::support::{connect, connect_to, ensemble_builder, start_ensemble};

fn snapshot_count(dir: &Path, member: usize) -> usize {
    let dir = dir.join((member + 1).to_string()).join("version-2");
    let names = std::fs::read_dir(dir).unwrap();
    let names = names.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("snapshot.")).count()
}

#[tokio::test]
async fn members_take_snapshots_and_recover_from_them() {
    let dir = tempfile::tempdir().unwrap();
    let builder = ensemble_builder().data_dir(dir.path());
    let builder = builder.configure(|config| {
        config.snap_count = 100;
        config.pre_alloc_kb = 64;
    });
    let mut ensemble = builder.start().await.unwrap();
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    let mut count = 0;
    while (0..3).any(|member| snapshot_count(dir.path(), member) < 4) {
        client.create(format!("/{count}"), "").await.unwrap();
        count += 1;
        assert!(count < 5000, "too few snapshots after 5000 writes");
    }
    for member in 0..3 {
        ensemble.kill(member).await;
        ensemble.restart(member).await.unwrap();
        ensemble.wait_until_serving().await;
    }
    client.sync("/").await.unwrap();
    let children = client.get_children("/").await.unwrap();
    assert_eq!(
        children.names.len(),
        count + 1,
        "expected every created node plus /zookeeper"
    );
}

/// Transactions replayed at startup count toward `snapCount`. Otherwise the log would keep growing
/// and each restart would take longer.
#[tokio::test(start_paused = true)]
async fn frequently_restarted_member_still_takes_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let builder = ensemble_builder().members(1).data_dir(dir.path());
    let builder = builder.configure(|config| {
        config.snap_count = 100;
        config.pre_alloc_kb = 0;
    });
    let mut ensemble = builder.start().await.unwrap();
    let client = connect(&ensemble).await;
    let mut starts = 0;
    while snapshot_count(dir.path(), 0) < 2 {
        // Write too few transactions to trigger a snapshot on their own. A snapshot requires at
        // least `snapCount / 2`.
        for write in 0..20 {
            client
                .create(format!("/{starts}-{write}"), "")
                .await
                .unwrap();
        }
        ensemble.kill(0).await;
        ensemble.restart(0).await.unwrap();
        ensemble.wait_until_serving().await;
        starts += 1;
        assert!(starts < 20, "no snapshot after {starts} starts");
    }
}

#[tokio::test(start_paused = true)]
async fn single_member_ensemble_elects_itself() {
    let ensemble = start_ensemble(1).await;
    let client = connect(&ensemble).await;
    client.create("/alone", "").await.unwrap();
    assert_eq!(ensemble.leader(), Some(0));
}

/// Each member computes quota usage locally, including after log replay or a sync from the leader.
#[tokio::test(start_paused = true)]
async fn quota_usage_matches_on_all_members_after_restarts() {
    let mut ensemble = start_ensemble(3).await;
    let client = connect(&ensemble).await;
    let quota = "/zookeeper/quota/q";
    let stats = format!("{quota}/zookeeper_stats");
    client.create("/q", "").await.unwrap();
    client.create(quota, "").await.unwrap();
    client
        .create(format!("{quota}/zookeeper_limits"), "count=100,bytes=-1")
        .await
        .unwrap();
    client.create(&stats, "count=1,bytes=0").await.unwrap();
    for member in 0..3 {
        match member {
            0 => ensemble.wipe(member).await.unwrap(),
            _ => ensemble.kill(member).await,
        }
        // Use a new client, because an existing client might be connected to the member that was
        // stopped.
        let client = connect(&ensemble).await;
        client.create(format!("/q/{member}"), "abc").await.unwrap();
        ensemble.restart(member).await.unwrap();
        ensemble.wait_until_serving().await;
    }
    let client = connect(&ensemble).await;
    client.create("/q/last", "abc").await.unwrap();
    for member in 0..3 {
        let reader = connect_to(&ensemble, member).await;
        reader.sync("/").await.unwrap();
        let usage = reader.get_data(&stats).await.unwrap();
        assert_eq!(usage.data, "count=5,bytes=12", "member {member}");
    }
}
