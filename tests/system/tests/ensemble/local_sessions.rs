//! Tests for `zk-client` and the recipes with local sessions.

use testkit::http::exchange;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use tests::recipe_support::{child_names, ok};
use zk_client::{CreateMode, ErrorCode};
use zk_recipes::queues::SimpleDistributedQueue;
use zk_recipes::{DistributedBarrier, InterProcessMutex};
use zk_server_lite::state::tree::acl::digest_identity;
use zk_server_lite::{Whitelist, ZkEnsemble};

use crate::support::{connect, connect_to, ensemble_builder, word};

async fn start(upgrading: bool) -> ZkEnsemble {
    let builder = ensemble_builder().configure(|config| {
        config.local_sessions = true;
        config.local_sessions_upgrading = upgrading;
        config.four_letter_words = Whitelist::All;
    });
    builder.start().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn lock_fails_with_clear_error_without_upgrading() {
    let ensemble = start(false).await;
    let member = ensemble.member(0).unwrap();
    let client = connect_to(&ensemble, 0).await;
    let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
    let error = with_timeout(async { mutex.acquire().await })
        .await
        .unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::EPHEMERAL_ON_LOCAL_SESSION));
    assert!(
        error.to_string().contains("localSessionsUpgradingEnabled"),
        "{error}"
    );

    let mut multi = client.multi();
    multi.create("/persistent", "");
    multi.create("/ephemeral", "").mode(CreateMode::Ephemeral);
    let error = multi.commit().await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::EPHEMERAL_ON_LOCAL_SESSION));
    assert!(client.exists("/persistent").await.unwrap().is_none());

    let mntr = word(member, "mntr").await;
    assert!(
        mntr.contains("zk_global_sessions\t0\nzk_local_sessions\t1\n"),
        "{mntr}"
    );
    let session = client.session_id();
    assert!(member.expire_session(session));
    let is_lost = async || client.loss_reason(session);
    eventually("the session is lost", WAIT_TIMEOUT, is_lost).await;
}

#[tokio::test(start_paused = true)]
async fn lock_upgrades_its_session_and_survives_loss_of_its_member() {
    let mut ensemble = start(true).await;
    let holder = connect_to(&ensemble, 0).await;
    let session = holder.session_id();
    let mutex = InterProcessMutex::new(&holder, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    assert_eq!(ensemble.member(0).unwrap().sessions(), [session]);

    holder.update_hosts(ensemble.connect_string()).unwrap();
    ensemble.kill(0).await;
    guard.verify().await.unwrap();
    assert_eq!(holder.session_id(), session);

    let rival = connect(&ensemble).await;
    let rival_mutex = InterProcessMutex::new(&rival, "/lock").unwrap();
    holder.close().await.unwrap();
    let acquired = with_timeout(async { rival_mutex.acquire().await }).await;
    assert!(acquired.unwrap().is_held());
}

#[tokio::test]
async fn restore_is_refused_while_a_follower_has_a_local_session() {
    let builder = ensemble_builder().configure(|config| {
        config.local_sessions = true;
        config.http.admin_address = Some("127.0.0.1:0".parse().unwrap());
        config.super_digest = Some(digest_identity(b"super:secret").id.into_owned().into());
    });
    let ensemble = builder.start().await.unwrap();
    let leader = with_timeout(ensemble.wait_for_leader()).await;
    let admin = ensemble.member(leader).unwrap().admin_addr().unwrap();
    // The upload is empty, so a restore that is allowed fails with 400.
    let superuser = "Authorization: digest super:secret";
    let restore = move || exchange(admin, "POST /commands/restore", superuser, &[]).unwrap();
    let wait_for_status = async |status| {
        let has_status = async || (blocking(restore).await.status == status).then_some(());
        eventually("the status changes", WAIT_TIMEOUT, has_status).await;
    };
    let client = connect_to(&ensemble, (leader + 1) % 3).await;
    wait_for_status(409).await;
    client.close().await.unwrap();
    wait_for_status(400).await;

    // The leader has not been notified of this session, which does not write.
    let backup = move || exchange(admin, "GET /commands/snapshot", superuser, &[]).unwrap();
    let (backup, follower) = (blocking(backup).await.body, (leader + 1) % 3);
    let _client = connect_to(&ensemble, follower).await;
    let restore = move || exchange(admin, "POST /commands/restore", superuser, &backup).unwrap();
    let expected = format!("server {} has local sessions", follower + 1);
    assert!(blocking(restore).await.text().contains(&expected));
}

#[tokio::test(start_paused = true)]
async fn barrier_and_queue_go_without_markers_without_upgrading() {
    let ensemble = start(false).await;
    let client = connect_to(&ensemble, 0).await;
    let barrier = DistributedBarrier::new(&client, "/app/gate").unwrap();
    ok(barrier.set()).await;
    assert_eq!(child_names(&client, "/app").await, ["gate"]);
    ok(barrier.remove()).await;
    let queue = SimpleDistributedQueue::new(&client, "/app/hints").unwrap();
    ok(queue.put("hint")).await;
    assert_eq!(ok(queue.take()).await, "hint");
    assert_eq!(child_names(&client, "/app").await, ["hints"]);
}
