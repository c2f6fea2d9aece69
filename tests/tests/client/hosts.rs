//! Tests for updating a client's server list at runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::{Client, CreateMode, Error, ErrorKind, HostsError};
use zk_server_lite::ZkEnsemble;

/// Returns the index of the member that the client is connected to.
async fn connected_member(ensemble: &ZkEnsemble, client: &Client) -> Option<usize> {
    let session = format!("sid=0x{:x},", client.session_id().0);
    for member in 0..ensemble.len() {
        let Some(address) = ensemble.member(member).and_then(|server| server.addr()) else {
            continue;
        };
        let cons = blocking(move || four_letter(address, "cons").unwrap()).await;
        if cons.contains(&session) {
            return Some(member);
        }
    }
    None
}

async fn wait_until_connected_to(ensemble: &ZkEnsemble, client: &Client, member: usize) {
    eventually(
        "the client connects to the given member",
        WAIT_TIMEOUT,
        async || (connected_member(ensemble, client).await == Some(member)).then_some(()),
    )
    .await;
}

fn address(ensemble: &ZkEnsemble, member: usize) -> String {
    ensemble.member(member).unwrap().connect_string()
}

#[tokio::test]
async fn update_hosts_moves_session_without_failing_writes() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let client = Client::connect(address(&ensemble, 0)).await.unwrap();
    let session = client.session_id();
    client.create("/all", "").await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..10)
        .map(|_| {
            let (client, stop) = (client.without_retries(), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut written = 0;
                while !stop.load(Ordering::Relaxed) {
                    let create = client.create("/all/n-", "");
                    create.mode(CreateMode::EphemeralSequential).await?;
                    written += 1;
                }
                Ok::<_, Error>(written)
            })
        })
        .collect();
    for member in [1, 2, 0, 1] {
        client.update_hosts(address(&ensemble, member)).unwrap();
        wait_until_connected_to(&ensemble, &client, member).await;
    }
    stop.store(true, Ordering::Relaxed);
    let mut written = 0;
    for writer in writers {
        written += with_timeout(writer)
            .await
            .unwrap()
            .expect("writes should not fail while the session moves");
    }
    assert_eq!(client.session_id(), session);
    let all = client.get_children("/all").await.unwrap();
    assert_eq!(all.names.len(), written);
}

#[tokio::test]
async fn follow_ensemble_discovers_all_members() {
    let mut ensemble = ZkEnsemble::builder()
        .members(3)
        .observers(1)
        .start()
        .await
        .unwrap();
    let hosts = address(&ensemble, 0);
    let admin = Client::connect(&hosts).await.unwrap();
    admin.create("/app", "").await.unwrap();
    // The config node is outside the chroot. The client must be able to read that node anyway, and
    // must keep the chroot when it updates its server list.
    let client = Client::builder(format!("{hosts}/app"))
        .unwrap()
        .follow_ensemble(true)
        .connect()
        .await
        .unwrap();
    eventually(
        "the client discovers all members",
        WAIT_TIMEOUT,
        async || (client.hosts().len() == 4).then_some(()),
    )
    .await;
    let known = client
        .hosts()
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>();
    assert_eq!(known.join(","), ensemble.connect_string());
    client.create("/node", "").await.unwrap();
    ensemble.kill(0).await;
    assert!(client.exists("/node").await.unwrap().is_some());
    client.close().await.unwrap();
}

#[tokio::test]
async fn invalid_or_equivalent_host_list_leaves_hosts_unchanged() {
    let ensemble = ZkEnsemble::start(1).await.unwrap();
    let hosts = ensemble.connect_string();
    let client = Client::connect(format!("{hosts}/app")).await.unwrap();
    for (list, is_rejected) in [
        (String::new(), true),
        (format!("{hosts}/other"), true),
        (format!("{hosts}/app"), false),
        (format!("{hosts},{hosts}"), false),
    ] {
        match client.update_hosts(&list) {
            Err(error) => {
                assert!(is_rejected, "{list}: {error}");
                let ErrorKind::BadHosts(reason) = error.kind() else {
                    panic!("{error}");
                };
                let is_chroot = matches!(reason, HostsError::ChrootMismatch(..));
                assert_eq!(is_chroot, !list.is_empty());
            }
            Ok(()) => assert!(!is_rejected, "{list}"),
        }
        let known: Vec<_> = client.hosts().iter().map(ToString::to_string).collect();
        assert_eq!(known, [&*hosts]);
    }
}
