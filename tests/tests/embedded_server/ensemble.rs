//! An ensemble in one process, with clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use testkit::options::Options;
use testkit::raw::{RawConnection, four_letter, request};
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::embedded_ensemble::{Disks, EmbeddedEnsemble};
use tests::recipe_fixture::{SHORT_SESSION, wait_state};
use tests::session_fixture::retrying;
use tokio::task::JoinSet;
use zk_client::{Client, CreateMode, ErrorKind};
use zk_proto::session::Request;
use zk_proto::{ErrorCode, OpCode, Xid};
use zk_recipes::InterProcessMutex;
use zk_server_lite::{AfterDrop, Operation, ZkEnsemble};

/// Writes a node, again if a lost connection leaves open whether that was done.
async fn write(client: &Client, path: &str, data: impl ToString) {
    let data = data.to_string();
    eventually("a write", WAIT_TIMEOUT, async || {
        let created = client.create(path, data.clone()).await.map(drop);
        let done = match created {
            Err(error) if error.is_node_exists() => {
                client.set_data(path, data.clone()).await.map(drop)
            }
            done => done,
        };
        let is_known =
            !matches!(&done, Err(error) if matches!(error.kind(), ErrorKind::ConnectionLost));
        is_known.then(|| done.expect("a write"))
    })
    .await;
}

#[tokio::test]
async fn clients_of_every_member_see_what_others_write() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let mut clients = Vec::new();
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        clients.push(Client::connect(server.connect_string()).await.unwrap());
    }
    for (at, client) in clients.iter().enumerate() {
        client.create(format!("/{at}"), "x").await.unwrap();
        for other in &clients {
            other.sync("/").await.unwrap();
            assert!(other.exists(format!("/{at}")).await.unwrap().is_some());
        }
    }
}

#[tokio::test]
async fn writes_go_on_when_the_leader_is_killed() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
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

/// Who waits for the next leader is not served before; who was served by the old one goes on with the next.
#[tokio::test]
async fn another_member_leads_when_the_leader_is_paused() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    client.create("/before", "").await.unwrap();
    let old = with_timeout(ensemble.wait_for_leader()).await;
    ensemble.pause(old);
    let next = eventually("another leader", WAIT_TIMEOUT, async || {
        ensemble.leader().filter(|leader| *leader != old)
    })
    .await;
    assert_ne!(next, old);
    write(&client, "/before", "after").await;
    ensemble.resume(old);
    // It has to hear first that it leads no more.
    let server = ensemble.member(old).unwrap();
    let there = Client::connect(server.connect_string()).await.unwrap();
    let there = retrying(&there);
    there.sync("/").await.unwrap();
    assert_eq!(there.get_data("/before").await.unwrap().data, "after");
}

/// A leader that is cut off from the others gets nothing agreed on, and gives up; what the others wrote meanwhile is there once it is back.
#[tokio::test]
async fn a_minority_serves_nobody_until_the_partition_is_over() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let old = with_timeout(ensemble.wait_for_leader()).await;
    let others: Vec<_> = (0..3).filter(|member| *member != old).collect();
    ensemble.partition(&[&[old], &others]);
    let next = eventually("a leader of the majority", WAIT_TIMEOUT, async || {
        ensemble.leader().filter(|leader| *leader != old)
    })
    .await;
    let server = ensemble.member(next).unwrap();
    let client = Client::connect(server.connect_string()).await.unwrap();
    write(&client, "/meanwhile", "").await;
    ensemble.heal();
    with_timeout(ensemble.wait_until_serving()).await;
    let server = ensemble.member(old).unwrap();
    let there = retrying(&Client::connect(server.connect_string()).await.unwrap());
    there.sync("/").await.unwrap();
    assert!(there.exists("/meanwhile").await.unwrap().is_some());
}

#[tokio::test]
async fn a_member_without_its_disk_is_given_everything() {
    let mut ensemble = ZkEnsemble::builder().observers(1).start().await.unwrap();
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    let client = retrying(&client);
    for member in 0..4 {
        let path = format!("/{member}");
        ensemble.wipe(member).await.unwrap();
        write(&client, &path, "").await;
        ensemble.restart(member).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
        let server = ensemble.member(member).unwrap();
        let there = retrying(&Client::connect(server.connect_string()).await.unwrap());
        there.sync("/").await.unwrap();
        for known in 0..=member {
            let found = there.exists(format!("/{known}")).await.unwrap();
            assert!(found.is_some(), "/{known} on member {member}");
        }
    }
}

/// Observers never lead, and do not count for a majority; their clients write as others do.
#[tokio::test]
async fn observers_serve_and_do_not_vote() {
    let builder = ZkEnsemble::builder().observers(2);
    let mut ensemble = with_timeout(builder.start()).await.unwrap();
    assert_eq!(ensemble.len(), 5);
    let server = ensemble.member(4).unwrap();
    let client = retrying(&Client::connect(server.connect_string()).await.unwrap());
    write(&client, "/written", "there").await;
    with_timeout(ensemble.kill(0)).await;
    write(&client, "/written", "with two who vote").await;
    with_timeout(ensemble.kill(1)).await;
    eventually("nobody leads", WAIT_TIMEOUT, async || {
        ensemble.leader().is_none().then_some(())
    })
    .await;
    ensemble.restart(1).await.unwrap();
    assert!([1, 2].contains(&with_timeout(ensemble.wait_for_leader()).await));
    write(&client, "/written", "again").await;
}

/// The client of the killed member goes on at another one, as the same session, and its node never goes.
#[tokio::test]
async fn a_session_moves_with_its_nodes() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    let witness = retrying(&Client::connect(ensemble.connect_string()).await.unwrap());
    let client = retrying(&Client::connect(ensemble.connect_string()).await.unwrap());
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
        witness.sync("/").await.unwrap();
        let seen = witness.exists("/mine").await.unwrap().unwrap();
        assert_eq!((seen.czxid, seen.ephemeral_owner), (created, session));
    }
}

/// However a session ends, and whichever member is told, its nodes go everywhere.
#[tokio::test]
async fn nodes_of_ended_sessions_go_on_all_members() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let mut readers = Vec::new();
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        readers.push(Client::connect(server.connect_string()).await.unwrap());
    }
    for way in 0..4 {
        let home = ensemble.member(way % 3).unwrap();
        let client = Client::connect(home.connect_string()).await.unwrap();
        let session = client.session_id();
        let node = client.create("/mine", "").mode(CreateMode::Ephemeral);
        node.await.unwrap();
        for reader in &readers {
            reader.sync("/").await.unwrap();
            assert!(reader.exists("/mine").await.unwrap().is_some());
        }
        if way == 3 {
            with_timeout(client.close()).await.unwrap();
        } else {
            // At any member: that of the client, the leader, or another one.
            let told = ensemble.member((way + 1) % 3).unwrap();
            assert!(told.expire_session(session), "way {way}");
            wait_state(&client, |_| client.session_id() != session).await;
        }
        for reader in &readers {
            eventually("the node is gone", WAIT_TIMEOUT, async || {
                reader
                    .exists("/mine")
                    .await
                    .unwrap()
                    .is_none()
                    .then_some(())
            })
            .await;
        }
    }
}

/// A client that ends its session does not wait for it. Its member asks the next leader, too, if the one that was asked is gone.
#[tokio::test]
async fn a_farewell_outlives_the_leader_that_heard_it() {
    let ensemble =
        ZkEnsemble::builder().configure(|config| config.max_session_timeout = Some(600_000));
    let ensemble = ensemble.start().await.unwrap();
    let old = with_timeout(ensemble.wait_for_leader()).await;
    let others: Vec<_> = (0..3).filter(|member| *member != old).collect();
    let home = ensemble.member(others[0]).unwrap();
    // It would live for longer than this test.
    let (mut leaving, _) = RawConnection::session(home.addr().unwrap(), 600_000).unwrap();
    assert_eq!(leaving.create("/mine", b"", 1), ErrorCode::OK);
    let witness = retrying(&Client::connect(home.connect_string()).await.unwrap());
    assert!(witness.exists("/mine").await.unwrap().is_some());

    // Whatever the leader is told now is lost.
    ensemble.partition(&[&[old], &others]);
    let farewell = request(Xid(7), OpCode::CLOSE_SESSION, &Request::Empty);
    leaving.send_bytes(&farewell).unwrap();
    leaving.close();

    eventually("the node is gone", WAIT_TIMEOUT, async || {
        witness
            .exists("/mine")
            .await
            .unwrap()
            .is_none()
            .then_some(())
    })
    .await;
}

/// Without `sync`: a client sees its own writes, in the order in which it has made them, and never an older state.
#[tokio::test]
async fn a_client_sees_its_own_writes_in_order() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let mut tasks = JoinSet::new();
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        let client = Client::connect(server.connect_string()).await.unwrap();
        tasks.spawn(async move {
            let path = format!("/{member}");
            client.create(&path, "").await.unwrap();
            for round in 0..100 {
                let text = round.to_string();
                // Both are on their way together.
                let (written, read) =
                    tokio::join!(client.set_data(&path, text.clone()), client.get_data(&path));
                assert_eq!(written.unwrap().version, round + 1);
                assert_eq!(read.unwrap().data, text);
            }
        });
    }
    tasks.join_all().await;
}

/// Two clients and one mutex. Whoever is inside has written last; the server refuses what a former holder writes.
#[tokio::test]
async fn a_mutex_keeps_others_out_while_leaders_are_killed() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    let inside = Arc::new(AtomicUsize::new(0));
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = JoinSet::new();
    for _ in 0..2 {
        let client = Client::connect(ensemble.connect_string()).await.unwrap();
        let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
        let (inside, stop) = (Arc::clone(&inside), Arc::clone(&stop));
        tasks.spawn(async move {
            let mut turns = 0;
            while !stop.load(Ordering::Acquire) {
                let guard = with_timeout(mutex.acquire()).await.unwrap();
                assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two hold");
                tokio::task::yield_now().await;
                inside.fetch_sub(1, Ordering::SeqCst);
                with_timeout(guard.release()).await.unwrap();
                turns += 1;
            }
            turns
        });
    }
    for _ in 0..5 {
        let leader = with_timeout(ensemble.wait_for_leader()).await;
        with_timeout(ensemble.kill(leader)).await;
        with_timeout(ensemble.wait_for_leader()).await;
        ensemble.restart(leader).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
    }
    stop.store(true, Ordering::Release);
    let turns = tasks.join_all().await;
    assert!(turns.iter().all(|turns| *turns > 0), "{turns:?}");
}

#[tokio::test]
async fn an_ensemble_on_directories_comes_back_with_its_data() {
    let scratch = tempfile::TempDir::new().unwrap();
    for start in 0..3 {
        let builder = ZkEnsemble::builder().data_dir(scratch.path());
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

/// The members have their own time: the test's may stand still, and elections go on.
#[tokio::test(start_paused = true)]
async fn paused_time_does_not_disturb_an_ensemble() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    let client = Client::builder(ensemble.connect_string())
        .unwrap()
        .connector(ensemble.connector())
        .connect()
        .await
        .unwrap();
    let client = retrying(&client);
    let node = client.create("/mine", "").mode(CreateMode::Ephemeral);
    node.await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    with_timeout(ensemble.kill(leader)).await;
    assert_ne!(with_timeout(ensemble.wait_for_leader()).await, leader);
    write(&client, "/mine", "still").await;
    ensemble.restart(leader).await.unwrap();
    with_timeout(ensemble.wait_until_serving()).await;
    assert_eq!(client.get_data("/mine").await.unwrap().data, "still");
}

/// An election takes real time. A paused clock that went on meanwhile would end the session.
#[tokio::test(start_paused = true)]
async fn paused_time_waits_for_elections() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    for round in 0..10 {
        let path = format!("/{round}");
        let leader = with_timeout(ensemble.wait_for_leader()).await;
        let survivor = ensemble.member((leader + 1) % 3).unwrap();
        let client = Client::builder(survivor.connect_string()).unwrap();
        let client = client.connector(survivor.connector());
        let client = client.connect().await.unwrap();
        client.create(&path, "").await.unwrap();
        with_timeout(ensemble.kill(leader)).await;
        let killed = tokio::time::Instant::now();
        client.set_data(&path, "new").await.unwrap();
        // Where an election takes more than a second, the client loses its connection and waits a moment before it comes back.
        let passed = killed.elapsed();
        assert!(passed < Duration::from_secs(1), "{passed:?} went by");
        client.close().await.unwrap();
        ensemble.restart(leader).await.unwrap();
        with_timeout(ensemble.wait_until_serving()).await;
    }
}

/// Each member has the faults of a single server, for the clients that it has.
#[tokio::test]
async fn members_have_the_faults_of_a_single_server() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        let client = Client::connect(server.connect_string()).await.unwrap();
        let session = client.session_id();
        let path = format!("/{member}");

        // Written, and not answered.
        let lost = server.drop_next_reply(Operation::Create, AfterDrop::Close);
        let failed = client.create(&path, "").await.unwrap_err();
        assert!(
            lost.triggered() && matches!(failed.kind(), ErrorKind::ConnectionLost),
            "{failed}"
        );
        let client = retrying(&client);
        assert!(client.exists(&path).await.unwrap().is_some());

        assert!(server.drop_connection(session));
        write(&client, &path, "after the cut").await;
        assert_eq!(client.session_id(), session);

        // Cut off for longer than its timeout: the whole ensemble lets it go.
        let short = Client::builder(server.connect_string())
            .unwrap()
            .session_timeout(SHORT_SESSION)
            .connect()
            .await
            .unwrap();
        let node = short.create("/short", "").mode(CreateMode::Ephemeral);
        node.await.unwrap();
        server.pause_session(short.session_id());
        eventually("the node is gone", WAIT_TIMEOUT, async || {
            client
                .exists("/short")
                .await
                .unwrap()
                .is_none()
                .then_some(())
        })
        .await;
        server.resume();
    }
}

/// What holds up or keeps away the clients of one member does not concern those of the others.
#[tokio::test]
async fn faults_of_one_member_spare_the_clients_of_the_others() {
    const DELAY: Duration = Duration::from_millis(100);
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        let client = retrying(&Client::connect(server.connect_string()).await.unwrap());
        let session = client.session_id();
        assert!(server.sessions().contains(&session));
        let other = ensemble.member((member + 1) % 3).unwrap();
        let elsewhere = Client::connect(other.connect_string()).await.unwrap();

        let late = server.delay_replies(Operation::Exists, DELAY);
        elsewhere.exists("/").await.unwrap();
        assert!(!late.triggered());
        let asked = Instant::now();
        client.exists("/").await.unwrap();
        assert!(late.triggered() && asked.elapsed() >= DELAY);
        late.clear();

        for everybody in [false, true] {
            let refusing = if everybody {
                server.refuse_connections()
            } else {
                server.refuse_session(session)
            };
            assert!(server.drop_connection(session));
            with_timeout(refusing.wait()).await;
            elsewhere.exists("/").await.unwrap();
            refusing.clear();
            client.exists("/").await.unwrap();
            assert_eq!(client.session_id(), session);
        }

        // A network of one client.
        let network = server.network();
        let distant = Client::builder(server.connect_string()).unwrap();
        let distant = distant
            .connector(network.connector())
            .session_timeout(SHORT_SESSION);
        let distant = distant.connect().await.unwrap();
        let lost = distant.session_id();
        network.disconnect();
        eventually(
            "the session is over on all members",
            WAIT_TIMEOUT,
            async || {
                let over = |member| !ensemble.member(member).unwrap().sessions().contains(&lost);
                (0..3).all(over).then_some(())
            },
        )
        .await;
        network.reconnect();
        retrying(&distant).exists("/").await.unwrap();
        assert_ne!(distant.session_id(), lost);
        assert_eq!(client.session_id(), session);
    }
}

/// As at a single server: each is answered, and the later one has the session.
#[tokio::test]
async fn two_connections_that_ask_for_one_session_are_both_answered() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let addr = ensemble.member((leader + 1) % 3).unwrap().addr().unwrap();
    let begin = move || RawConnection::session(addr, 10_000).unwrap();
    let (_first, session) = blocking(begin).await;
    // What the leader is asked meanwhile waits.
    ensemble.pause(leader);
    let (id, passwd) = (session.session_id, session.passwd);
    let ask = move || {
        let mut connection = RawConnection::open(addr).unwrap();
        let asked = connection.send_attach(10_000, id, passwd.as_bytes());
        asked.unwrap();
        connection
    };
    let asking = [blocking(ask.clone()).await, blocking(ask).await];
    eventually("both wait for the leader", WAIT_TIMEOUT, async || {
        let told = blocking(move || four_letter(addr, "mntr").unwrap()).await;
        told.contains("zk_connection_revalidate_count\t2\n")
            .then_some(())
    })
    .await;
    ensemble.resume(leader);
    for mut connection in asking {
        let attached = blocking(move || connection.recv_attach()).await;
        assert_eq!(attached.unwrap().expect("it lives").session_id, id);
    }
}

/// A test can wait until a member has what a client has written at another one.
#[tokio::test]
async fn a_member_says_how_far_it_is() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    let client = Client::connect(ensemble.connect_string()).await.unwrap();
    let written = client.create("/a", "").await.unwrap().stat.mzxid;
    for member in 0..3 {
        let server = ensemble.member(member).unwrap();
        eventually("it has the node", WAIT_TIMEOUT, async || {
            (server.last_zxid() >= written).then_some(())
        })
        .await;
        let there = Client::connect(server.connect_string()).await.unwrap();
        assert!(there.exists("/a").await.unwrap().is_some());
    }
}

/// What the tests of `conformance` rely on with `ZK_TEST_SERVER=leader-churn`: a client of a member that lives loses no connection and no
/// request, whoever leads.
#[tokio::test]
async fn who_is_at_a_member_that_lives_does_not_notice_that_leaders_die() {
    let start = || EmbeddedEnsemble::start_with_leader_churn(&Options::default(), Disks::Simulated);
    let members = blocking(start).await;
    let members = members.unwrap();
    let client = Client::connect(members.addr().to_string()).await.unwrap();
    let client = client.without_retries();
    let mut version = client.create("/a", "").await.unwrap().stat.version;
    while members.leaders_killed() < 5 {
        let written = with_timeout(client.set_data("/a", "").send())
            .await
            .unwrap();
        assert_eq!(written.version, version + 1);
        version = written.version;
    }
}

/// After a `restart` whose future was dropped there is nothing left to start, and that is said.
#[tokio::test]
async fn a_restart_after_one_that_was_dropped_fails() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    loop {
        ensemble.kill(0).await;
        tokio::select! {
            biased;
            restarted = ensemble.restart(0) => restarted.unwrap(), // it was faster
            () = std::future::ready(()) => break,
        }
    }
    let error = ensemble.restart(0).await.unwrap_err().to_string();
    assert!(error.contains("was dropped"), "{error}");
}

#[tokio::test]
async fn a_directory_for_all_members_is_refused() {
    let log = tempfile::tempdir().unwrap();
    let wanted = log.path().to_owned();
    let builder = ZkEnsemble::builder().configure(|config| config.data_log_dir = Some(wanted));
    let error = builder.start().await.unwrap_err().to_string();
    assert!(error.contains("data_dir"), "{error}");
}

/// As Apache ZooKeeper's members do, for the scripts that ask.
#[tokio::test]
async fn members_say_who_leads() {
    let mut ensemble = ZkEnsemble::builder().observers(1).start().await.unwrap();
    // On a busy machine another one may lead a moment later.
    let all_say_so = async || {
        let leader = ensemble.wait_for_leader().await;
        for member in 0..4 {
            let mode = match member {
                3 => "observer",
                _ if member == leader => "leader",
                _ => "follower",
            };
            let answer = ask(&ensemble, member, "srvr").await;
            let state = ask(&ensemble, member, "mntr").await;
            let says_so = answer.contains(&format!("Mode: {mode}\n"))
                && state.contains(&format!("zk_server_state\t{mode}\n"));
            if !says_so {
                return None;
            }
        }
        Some(leader)
    };
    let leader = eventually("all say what they are", WAIT_TIMEOUT, all_say_so).await;
    for member in (0..3).filter(|member| *member != leader) {
        ensemble.kill(member).await;
    }
    let silent = "This ZooKeeper instance is not currently serving requests\n";
    eventually(
        "the observer says that it does not serve",
        WAIT_TIMEOUT,
        async || (ask(&ensemble, 3, "srvr").await == silent).then_some(()),
    )
    .await;
    assert_eq!(ask(&ensemble, 3, "ruok").await, "imok");
}

async fn ask(ensemble: &ZkEnsemble, member: usize, word: &'static str) -> String {
    let address = ensemble.member(member).unwrap().addr().unwrap();
    blocking(move || four_letter(address, word).unwrap()).await
}

#[tokio::test]
#[should_panic(expected = "no member 3: there are 0 to 2")]
async fn a_member_that_does_not_exist_cannot_be_paused() {
    ZkEnsemble::start(3).await.unwrap().pause(3);
}

#[tokio::test]
#[should_panic(expected = "no member 3: there are 0 to 2")]
async fn a_member_that_does_not_exist_cannot_be_cut_off() {
    let ensemble = ZkEnsemble::start(3).await.unwrap();
    ensemble.partition(&[&[1, 2, 3]]);
}
