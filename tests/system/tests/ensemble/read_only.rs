//! Tests for `zk-client` and the recipes with a member in read-only mode.

use std::time::Duration;

use testkit::wait::with_timeout;
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ErrorCode, SessionState};
use zk_recipes::{InterProcessMutex, LeaderLatch};
use zk_server_lite::ZkEnsemble;

use crate::support::{builder_for, ensemble_builder, wait_for, word};

const SESSION_TIMEOUT: Duration = Duration::from_secs(3);

async fn connect(ensemble: &ZkEnsemble, members: &[usize]) -> Client {
    let builder = builder_for(ensemble, members).allow_read_only();
    let builder = builder.session_timeout(SESSION_TIMEOUT);
    builder.connect().await.unwrap()
}

fn is_connected(client: &Client, read_only: bool) -> bool {
    let state = client.state();
    matches!(state, SessionState::Connected { read_only: actual, .. } if actual == read_only)
}

async fn wait_connected(client: &Client, read_only: bool) {
    wait_for("the client connects", || is_connected(client, read_only)).await;
}

#[tokio::test(start_paused = true)]
async fn client_reads_from_isolated_leader_until_it_finds_a_writable_member() {
    let builder = ensemble_builder().read_only_mode();
    let ensemble = builder.start().await.unwrap();
    let leader = ensemble.wait_for_leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let [isolated, other] = [leader, others[0]].map(|index| ensemble.member(index).unwrap());
    let writer = connect(&ensemble, &[others[0]]).await;
    let created = writer.create("/a", "old").await.unwrap().stat.czxid;
    wait_for("the leader applies /a", || isolated.last_zxid() >= created).await;

    ensemble.partition(&[&[leader], &others]);
    with_timeout(isolated.wait_read_only()).await;
    assert_eq!(word(isolated, "isro").await, "ro");
    assert!(word(isolated, "srvr").await.contains("Mode: read-only\n"));
    wait_connected(&writer, false).await;
    writer.set_data("/a", "new").await.unwrap();

    let refusal = other.refuse_connections();
    let client = connect(&ensemble, &[leader, others[0]]).await;
    assert!(is_connected(&client, true));
    assert_eq!(client.get_data("/a").await.unwrap().data, "old");
    let error = client.set_data("/a", "").await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NOT_READ_ONLY));

    refusal.clear();
    wait_connected(&client, false).await;
    assert_eq!(client.get_data("/a").await.unwrap().data, "new");
}

#[tokio::test(start_paused = true)]
async fn read_only_connection_keeps_no_guard_valid_while_majority_expires_its_session() {
    let builder = ensemble_builder().read_only_mode();
    let ensemble = builder.start().await.unwrap();
    let leader = ensemble.wait_for_leader().await;
    let minority = (leader + 1) % 3;
    let holder = connect(&ensemble, &[minority]).await;
    let rival = connect(&ensemble, &[leader]).await;
    let mutex = InterProcessMutex::new(&holder, "/lock").unwrap();
    let latch = LeaderLatch::builder(&holder, "/leader").start().unwrap();
    let (lock, term) = (
        mutex.acquire().await.unwrap(),
        latch.leadership().await.unwrap(),
    );
    let assert_not_held = || {
        assert!(!lock.is_held() && !term.is_held());
        let safe_for = [lock.safe_for(), term.safe_for(), holder.safe_for()];
        assert_eq!(safe_for, [Duration::ZERO; 3]);
    };

    ensemble.partition(&[&[minority], &[leader, (leader + 2) % 3]]);
    let rival_mutex = InterProcessMutex::new(&rival, "/lock").unwrap();
    let rival_lock = with_timeout(async { rival_mutex.acquire().await })
        .await
        .unwrap();
    assert_not_held();

    // The member's stale tree still has the holder's nodes.
    wait_connected(&holder, true).await;
    assert!(holder.exists(lock.path()).await.unwrap().is_some());
    assert_not_held();
    assert_eq!(holder.healthy_for(), Duration::ZERO);
    assert!(with_timeout(async { lock.verify().await }).await.is_err());

    // An acquisition that starts in read-only mode waits for a writable server.
    let next = InterProcessMutex::new(&holder, "/lock").unwrap();
    let recover = async {
        ensemble.heal();
        wait_connected(&holder, false).await;
        assert!(!lock.is_held() && !term.is_held());
        rival_lock.release().await.unwrap();
    };
    let both = async { tokio::join!(biased; async { next.acquire().await }, recover) };
    assert!(with_timeout(both).await.0.unwrap().is_held());
}
