//! Tests for `zk-client` and the recipes with local sessions.

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use zk_client::{Client, CreateMode, ErrorCode};
use zk_recipes::InterProcessMutex;
use zk_server_lite::{Whitelist, ZkEnsemble};

use crate::support::{ensemble_builder, word};

async fn start(upgrading: bool) -> ZkEnsemble {
    let builder = ensemble_builder().configure(|config| {
        config.local_sessions = true;
        config.local_sessions_upgrading = upgrading;
        config.four_letter_words = Whitelist::All;
    });
    builder.start().await.unwrap()
}

#[tokio::test]
async fn lock_fails_with_clear_error_without_upgrading() {
    let ensemble = start(false).await;
    let member = ensemble.member(0).unwrap();
    let client = Client::connect(member.connect_string()).await.unwrap();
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

#[tokio::test]
async fn lock_upgrades_its_session_and_survives_loss_of_its_member() {
    let mut ensemble = start(true).await;
    let first = ensemble.member(0).unwrap().connect_string();
    let holder = Client::connect(first).await.unwrap();
    let session = holder.session_id();
    let mutex = InterProcessMutex::new(&holder, "/lock").unwrap();
    let guard = mutex.acquire().await.unwrap();
    assert_eq!(ensemble.member(0).unwrap().sessions(), [session]);

    holder.update_hosts(ensemble.connect_string()).unwrap();
    ensemble.kill(0).await;
    guard.verify().await.unwrap();
    assert_eq!(holder.session_id(), session);

    let rival = Client::connect(ensemble.connect_string()).await.unwrap();
    let rival_mutex = InterProcessMutex::new(&rival, "/lock").unwrap();
    holder.close().await.unwrap();
    let acquired = with_timeout(async { rival_mutex.acquire().await }).await;
    assert!(acquired.unwrap().is_held());
}
