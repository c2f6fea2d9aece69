//! Client-level tests of an in-process `ZkEnsemble`.

use std::time::Duration;

use testkit::raw::{RawConnection, four_letter};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::recipe_fixture::{SHORT_SESSION, wait_state};
use tests::session_fixture::retrying;
use tokio::task::JoinSet;
use tokio::time::Instant;
use zk_client::{Client, CreateMode, ErrorKind};
use zk_server_lite::{AfterDrop, Operation};

use crate::support::{
    builder_for, connect, connect_to, ensemble_builder, start_ensemble, wait_deleted, wait_for,
    word,
};

/// Creates or overwrites a node, retrying if a connection loss leaves the outcome unknown.
async fn write(client: &Client, path: &str, data: impl ToString) {
    let data = data.to_string();
    eventually("the write completes", WAIT_TIMEOUT, async || {
        let created = client.create(path, data.clone()).await.map(drop);
        let result = match created {
            Err(error) if error.is_node_exists() => {
                client.set_data(path, data.clone()).await.map(drop)
            }
            result => result,
        };
        let is_known =
            !matches!(&result, Err(error) if matches!(error.kind(), ErrorKind::ConnectionLost));
        is_known.then(|| result.expect("the write should fail only on connection loss"))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn writes_are_visible_on_all_members_after_sync() {
    let ensemble = start_ensemble(3).await;
    let mut clients = Vec::new();
    for member in 0..3 {
        clients.push(connect_to(&ensemble, member).await);
    }
    for (index, client) in clients.iter().enumerate() {
        client.create(format!("/{index}"), "x").await.unwrap();
        for other in &clients {
            other.sync("/").await.unwrap();
            assert!(other.exists(format!("/{index}")).await.unwrap().is_some());
        }
    }
}

/// Runs on real time, to cover the members' threads and ports.
#[tokio::test]
async fn writes_resume_after_leader_is_killed() {
    let mut ensemble = start_ensemble(3).await;
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    client.create("/before", "").await.unwrap();
    for round in 0..5 {
        let leader = with_timeout(ensemble.wait_for_leader()).await;
        with_timeout(ensemble.kill(leader)).await;
        write(&client, &format!("/after-{round}"), "").await;
        ensemble.restart(leader).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn paused_leader_is_replaced_and_catches_up_when_resumed() {
    let ensemble = start_ensemble(3).await;
    let client = connect(&ensemble).await;
    client.create("/before", "").await.unwrap();
    let old = with_timeout(ensemble.wait_for_leader()).await;
    ensemble.pause(old);
    let next = eventually("a new leader is elected", WAIT_TIMEOUT, async || {
        ensemble.leader().filter(|leader| *leader != old)
    })
    .await;
    assert_ne!(next, old);
    write(&client, "/before", "after").await;
    ensemble.resume(old);
    // The old leader must first discover that it has been replaced, so requests may need retries.
    let old_client = retrying(&connect_to(&ensemble, old).await);
    old_client.sync("/").await.unwrap();
    assert_eq!(old_client.get_data("/before").await.unwrap().data, "after");
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_is_replaced_and_catches_up_when_partition_heals() {
    let ensemble = start_ensemble(3).await;
    let old = with_timeout(ensemble.wait_for_leader()).await;
    let others: Vec<_> = (0..3).filter(|member| *member != old).collect();
    ensemble.partition(&[&[old], &others]);
    let next = eventually("the majority elects a leader", WAIT_TIMEOUT, async || {
        ensemble.leader().filter(|leader| *leader != old)
    })
    .await;
    let client = connect_to(&ensemble, next).await;
    write(&client, "/meanwhile", "").await;
    ensemble.heal();
    with_timeout(ensemble.wait_until_serving()).await;
    let reader = retrying(&connect_to(&ensemble, old).await);
    reader.sync("/").await.unwrap();
    assert!(reader.exists("/meanwhile").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn wiped_member_resyncs_all_data() {
    let mut ensemble = ensemble_builder().observers(1).start().await.unwrap();
    let client = connect(&ensemble).await;
    let client = retrying(&client);
    for member in 0..4 {
        let path = format!("/{member}");
        ensemble.wipe(member).await.unwrap();
        write(&client, &path, "").await;
        ensemble.restart(member).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
        let reader = retrying(&connect_to(&ensemble, member).await);
        reader.sync("/").await.unwrap();
        for earlier in 0..=member {
            let found = reader.exists(format!("/{earlier}")).await.unwrap();
            assert!(found.is_some(), "/{earlier} on member {member}");
        }
    }
}

/// Observers accept writes from their clients, but never lead or count toward a quorum.
#[tokio::test(start_paused = true)]
async fn observers_serve_clients_but_do_not_vote() {
    let builder = ensemble_builder().observers(2);
    let mut ensemble = with_timeout(builder.start()).await.unwrap();
    assert_eq!(ensemble.len(), 5);
    let client = retrying(&connect_to(&ensemble, 4).await);
    write(&client, "/written", "there").await;
    with_timeout(ensemble.kill(0)).await;
    write(&client, "/written", "with two voters").await;
    with_timeout(ensemble.kill(1)).await;
    wait_for("the ensemble has no leader", || ensemble.leader().is_none()).await;
    ensemble.restart(1).await.unwrap();
    assert!([1, 2].contains(&with_timeout(ensemble.wait_for_leader()).await));
    write(&client, "/written", "again").await;
}

#[tokio::test(start_paused = true)]
async fn session_and_ephemerals_survive_member_failover() {
    let mut ensemble = start_ensemble(3).await;
    let reader = retrying(&connect(&ensemble).await);
    let client = retrying(&connect(&ensemble).await);
    let session = client.session_id();
    let node = client.create("/mine", "").mode(CreateMode::Ephemeral);
    node.await.unwrap();
    let created = client.exists("/mine").await.unwrap().unwrap().czxid;
    for member in [0, 1, 2, 0] {
        with_timeout(ensemble.kill(member)).await;
        write(&client, "/mine", member).await;
        assert_eq!(client.session_id(), session);
        ensemble.restart(member).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
        reader.sync("/").await.unwrap();
        let seen = reader.exists("/mine").await.unwrap().unwrap();
        assert_eq!((seen.czxid, seen.ephemeral_owner), (created, session));
    }
}

/// A session's ephemeral nodes must be deleted on all members when the session is closed or
/// expires. The test triggers expiry from each member in turn.
#[tokio::test(start_paused = true)]
async fn ephemerals_are_deleted_on_all_members_when_session_ends() {
    let ensemble = start_ensemble(3).await;
    let mut readers = Vec::new();
    for member in 0..3 {
        readers.push(connect_to(&ensemble, member).await);
    }
    for case in 0..4 {
        let client = connect_to(&ensemble, case % 3).await;
        let session = client.session_id();
        let node = client.create("/mine", "").mode(CreateMode::Ephemeral);
        node.await.unwrap();
        for reader in &readers {
            reader.sync("/").await.unwrap();
            assert!(reader.exists("/mine").await.unwrap().is_some());
        }
        if case == 3 {
            with_timeout(client.close()).await.unwrap();
        } else {
            // Expiry must work from any member, whether or not it is the leader.
            let target = ensemble.member((case + 1) % 3).unwrap();
            assert!(target.expire_session(session), "case {case}");
            wait_state(&client, |_| client.session_id() != session).await;
        }
        for reader in &readers {
            wait_deleted(reader, "/mine").await;
        }
    }
}

/// Read-your-writes consistency holds on every member, without calling `sync`.
#[tokio::test(start_paused = true)]
async fn client_reads_its_own_writes_in_order() {
    let ensemble = start_ensemble(3).await;
    let mut tasks = JoinSet::new();
    for member in 0..3 {
        let client = connect_to(&ensemble, member).await;
        tasks.spawn(async move {
            let path = format!("/{member}");
            client.create(&path, "").await.unwrap();
            for round in 0..100 {
                let text = round.to_string();
                // Pipeline the write and the read.
                let (written, read) =
                    tokio::join!(client.set_data(&path, text.clone()), client.get_data(&path));
                assert_eq!(written.unwrap().version, round + 1);
                assert_eq!(read.unwrap().data, text);
            }
        });
    }
    tasks.join_all().await;
}

#[tokio::test]
async fn on_disk_ensemble_keeps_data_across_restarts() {
    let dir = tempfile::TempDir::new().unwrap();
    for start in 0..3 {
        let builder = ensemble_builder().data_dir(dir.path());
        let ensemble = with_timeout(builder.start()).await.unwrap();
        let client = Client::connect(ensemble.connect_string()).await.unwrap();
        for earlier in 0..start {
            client.sync("/").await.unwrap();
            let found = client.exists(format!("/{earlier}")).await.unwrap();
            assert!(found.is_some(), "/{earlier} at start {start}");
        }
        client.create(format!("/{start}"), "").await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn members_support_same_fault_injection_as_standalone_server() {
    let ensemble = start_ensemble(3).await;
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        let client = connect_to(&ensemble, member).await;
        let session = client.session_id();
        let path = format!("/{member}");

        // The write commits, but its reply is dropped.
        let fault = server.drop_next_reply(Operation::Create, AfterDrop::Close);
        let error = client.create(&path, "").await.unwrap_err();
        assert!(
            fault.triggered() && matches!(error.kind(), ErrorKind::ConnectionLost),
            "{error}"
        );
        let client = retrying(&client);
        assert!(client.exists(&path).await.unwrap().is_some());

        assert!(server.drop_connection(session));
        write(&client, &path, "after reconnect").await;
        assert_eq!(client.session_id(), session);

        // A session that is paused for longer than its timeout expires on the whole ensemble.
        let short = builder_for(&ensemble, &[member])
            .session_timeout(SHORT_SESSION)
            .connect()
            .await
            .unwrap();
        let node = short.create("/short", "").mode(CreateMode::Ephemeral);
        node.await.unwrap();
        server.pause_session(short.session_id());
        wait_deleted(&client, "/short").await;
        server.resume();
    }
}

#[tokio::test(start_paused = true)]
async fn faults_on_one_member_do_not_affect_clients_of_other_members() {
    const DELAY: Duration = Duration::from_millis(100);
    let ensemble = start_ensemble(3).await;
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        let client = retrying(&connect_to(&ensemble, member).await);
        let session = client.session_id();
        assert!(server.sessions().contains(&session));
        let other_client = connect_to(&ensemble, (member + 1) % 3).await;

        let delay = server.delay_replies(Operation::Exists, DELAY);
        other_client.exists("/").await.unwrap();
        assert!(!delay.triggered());
        let started = Instant::now();
        client.exists("/").await.unwrap();
        assert!(delay.triggered() && started.elapsed() == DELAY);
        delay.clear();

        for refuse_all in [false, true] {
            let fault = if refuse_all {
                server.refuse_connections()
            } else {
                server.refuse_session(session)
            };
            assert!(server.drop_connection(session));
            with_timeout(fault.wait()).await;
            other_client.exists("/").await.unwrap();
            fault.clear();
            client.exists("/").await.unwrap();
            assert_eq!(client.session_id(), session);
        }

        // Give one client its own network, then disconnect that network.
        let network = server.network();
        let isolated = Client::builder(server.connect_string()).unwrap();
        let isolated = isolated
            .connector(network.connector())
            .session_timeout(SHORT_SESSION);
        let isolated = isolated.connect().await.unwrap();
        let expired_session = isolated.session_id();
        network.disconnect();
        let has_session = |member| {
            let sessions = ensemble.member(member).unwrap().sessions();
            sessions.contains(&expired_session)
        };
        wait_for("the session expires everywhere", || {
            !(0..3).any(has_session)
        })
        .await;
        network.reconnect();
        retrying(&isolated).exists("/").await.unwrap();
        assert_ne!(isolated.session_id(), expired_session);
        assert_eq!(client.session_id(), session);
    }
}

/// Two connections try to resume the same session at once. As on a standalone server, both get a
/// reply, and the later connection takes over the session.
#[tokio::test]
async fn concurrent_reconnects_to_same_session_both_get_replies() {
    let ensemble = start_ensemble(3).await;
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let addr = ensemble.member((leader + 1) % 3).unwrap().addr().unwrap();
    let open_session = move || RawConnection::session(addr, 10_000).unwrap();
    let (_first, session) = blocking(open_session).await;
    // Pausing the leader keeps both revalidation requests pending.
    ensemble.pause(leader);
    let (id, passwd) = (session.session_id, session.passwd);
    let send_attach = move || {
        let mut connection = RawConnection::open(addr).unwrap();
        let sent = connection.send_attach(10_000, id, passwd.as_bytes());
        sent.unwrap();
        connection
    };
    let connections = [
        blocking(send_attach.clone()).await,
        blocking(send_attach).await,
    ];
    eventually("both revalidations are pending", WAIT_TIMEOUT, async || {
        let metrics = blocking(move || four_letter(addr, "mntr").unwrap()).await;
        metrics
            .contains("zk_connection_revalidate_count\t2\n")
            .then_some(())
    })
    .await;
    ensemble.resume(leader);
    for mut connection in connections {
        let attached = blocking(move || connection.recv_attach()).await;
        assert_eq!(
            attached.unwrap().expect("the session is alive").session_id,
            id
        );
    }
}

/// Tests can poll `last_zxid` to wait for a write to reach a particular member.
#[tokio::test(start_paused = true)]
async fn last_zxid_tracks_applied_writes() {
    let ensemble = start_ensemble(3).await;
    let client = connect(&ensemble).await;
    let written = client.create("/a", "").await.unwrap().stat.mzxid;
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        wait_for("the write is applied", || server.last_zxid() >= written).await;
        let reader = connect_to(&ensemble, member).await;
        assert!(reader.exists("/a").await.unwrap().is_some());
    }
}

#[tokio::test]
async fn restart_fails_if_previous_restart_was_canceled() {
    let mut ensemble = start_ensemble(3).await;
    loop {
        ensemble.kill(0).await;
        tokio::select! {
            biased;
            // The restart finished before it could be canceled, so try again.
            restarted = ensemble.restart(0) => restarted.unwrap(),
            () = std::future::ready(()) => break,
        }
    }
    let error = ensemble.restart(0).await.unwrap_err().to_string();
    assert!(error.contains("was canceled"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn start_fails_if_members_share_data_log_dir() {
    let log = tempfile::tempdir().unwrap();
    let log_dir = log.path().to_owned();
    let builder = ensemble_builder().configure(|config| config.data_log_dir = Some(log_dir));
    let error = builder.start().await.unwrap_err().to_string();
    assert!(error.contains("data_dir"), "{error}");
}

/// `srvr` and `mntr` must report each member's role in the same format as Apache ZooKeeper, because
/// monitoring scripts parse the output.
#[tokio::test(start_paused = true)]
async fn four_letter_words_report_member_roles() {
    let mut ensemble = ensemble_builder().observers(1).start().await.unwrap();
    let leader = ensemble.wait_for_leader().await;
    for member in 0..4 {
        let mode = match member {
            3 => "observer",
            _ if member == leader => "leader",
            _ => "follower",
        };
        let server = ensemble.member(member).unwrap();
        let (srvr, mntr) = (word(server, "srvr").await, word(server, "mntr").await);
        assert!(srvr.contains(&format!("Mode: {mode}\n")), "{srvr}");
        assert!(
            mntr.contains(&format!("zk_server_state\t{mode}\n")),
            "{mntr}"
        );
    }
    for member in (0..3).filter(|member| *member != leader) {
        ensemble.kill(member).await;
    }
    let not_serving = "This ZooKeeper instance is not currently serving requests\n";
    let observer = ensemble.member(3).unwrap();
    let has_stopped = async || (word(observer, "srvr").await == not_serving).then_some(());
    eventually("the observer stops serving", WAIT_TIMEOUT, has_stopped).await;
    assert_eq!(word(observer, "ruok").await, "imok");
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "member index 3 is out of range; valid indices are 0 to 2")]
async fn pause_panics_on_unknown_member() {
    start_ensemble(3).await.pause(3);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "member index 3 is out of range; valid indices are 0 to 2")]
async fn partition_panics_on_unknown_member() {
    let ensemble = start_ensemble(3).await;
    ensemble.partition(&[&[1, 2, 3]]);
}
