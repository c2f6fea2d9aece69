//! Clients that are given other servers while they run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use testkit::raw::four_letter;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::{Client, CreateMode, Error, ErrorKind, HostsError};
use zk_server_lite::ZkEnsemble;

/// The member that has the client's connection.
async fn member_of(ensemble: &ZkEnsemble, client: &Client) -> Option<usize> {
    let session = format!("sid=0x{:x},", client.session_id().0);
    for member in 0..ensemble.len() {
        let Some(address) = ensemble.member(member).and_then(|server| server.addr()) else {
            continue;
        };
        let told = blocking(move || four_letter(address, "cons").unwrap()).await;
        if told.contains(&session) {
            return Some(member);
        }
    }
    None
}

async fn until_at(ensemble: &ZkEnsemble, client: &Client, member: usize) {
    eventually("the client is at that member", WAIT_TIMEOUT, async || {
        (member_of(ensemble, client).await == Some(member)).then_some(())
    })
    .await;
}

fn address(ensemble: &ZkEnsemble, member: usize) -> String {
    ensemble.member(member).unwrap().connect_string()
}

#[tokio::test]
async fn a_client_moves_with_its_session_and_none_of_its_writes_fails() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let client = Client::connect(address(&ensemble, 0)).await.unwrap();
    let session = client.session_id();
    client.create("/all", "").await.unwrap();
    let ends = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..10)
        .map(|_| {
            let (client, ends) = (client.without_retries(), Arc::clone(&ends));
            tokio::spawn(async move {
                let mut written = 0;
                while !ends.load(Ordering::Relaxed) {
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
        until_at(&ensemble, &client, member).await;
    }
    ends.store(true, Ordering::Relaxed);
    let mut written = 0;
    for writer in writers {
        written += with_timeout(writer).await.unwrap().expect("a write");
    }
    assert_eq!(client.session_id(), session);
    let all = client.get_children("/all").await.unwrap();
    assert_eq!(all.names.len(), written);
}

#[tokio::test]
async fn a_client_learns_from_the_ensemble_which_members_there_are() {
    let mut ensemble = ZkEnsemble::builder()
        .members(3)
        .observers(1)
        .start()
        .await
        .unwrap();
    let hosts = address(&ensemble, 0);
    let administrator = Client::connect(&hosts).await.unwrap();
    administrator.create("/app", "").await.unwrap();
    // The chroot has no configuration, and stays.
    let client = Client::builder(format!("{hosts}/app"))
        .unwrap()
        .follow_ensemble(true)
        .connect()
        .await
        .unwrap();
    eventually("all members are known", WAIT_TIMEOUT, async || {
        (client.hosts().len() == 4).then_some(())
    })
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
async fn a_list_that_cannot_be_meant_changes_nothing() {
    let ensemble = ZkEnsemble::start(1).await.unwrap();
    let hosts = ensemble.connect_string();
    let client = Client::connect(format!("{hosts}/app")).await.unwrap();
    for (list, is_refused) in [
        (String::new(), true),
        (format!("{hosts}/other"), true),
        (format!("{hosts}/app"), false),
        (format!("{hosts},{hosts}"), false),
    ] {
        match client.update_hosts(&list) {
            Err(error) => {
                assert!(is_refused, "{list}: {error}");
                let ErrorKind::BadHosts(why) = error.kind() else {
                    panic!("{error}");
                };
                let is_chroot = matches!(why, HostsError::ChrootMismatch(..));
                assert_eq!(is_chroot, !list.is_empty());
            }
            Ok(()) => assert!(!is_refused, "{list}"),
        }
        let known: Vec<_> = client.hosts().iter().map(ToString::to_string).collect();
        assert_eq!(known, [&*hosts]);
    }
}
