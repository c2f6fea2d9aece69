//! Tests of cancellation safety. Each test drops a future at every await point.

use testkit::cancel::{DropPoint, drop_at, drop_points};
use testkit::proxy::Proxy;
use tests::server::TestServer;
use zk_client::{Client, CreateMode, OpCode};

use super::{children, lose_reply, start, wait_children};
use crate::support::{create_all, until};

/// An upper bound on the number of polls that any operation in this file needs to complete.
const MAX_POLLS: usize = 24;
const SUBTREE: [&str; 4] = ["/t", "/t/a", "/t/a/1", "/t/b"];

async fn setup() -> (TestServer, Proxy, Client) {
    let (server, proxy, client) = start().await;
    client.create("/known", "known").await.unwrap();
    (server, proxy, client)
}

/// Asserts that a read still receives the correct reply (fs C11).
async fn assert_session_usable(client: &Client) {
    assert_eq!(client.get_data("/known").await.unwrap().data, "known");
}

#[tokio::test(start_paused = true)]
async fn fs_c11_reads_are_cancel_safe_and_leak_no_watches() {
    let (server, _proxy, client) = setup().await;
    let mut finished = false;
    for point in drop_points(MAX_POLLS) {
        finished |= drop_at(client.get_data("/known"), point).await.is_some();
        drop_at(client.get_children("/"), point).await;
        drop_at(client.exists("/nope"), point).await;
        drop_at(client.sync("/"), point).await;
        drop_at(client.get_data("/known").watch(), point).await;
        drop_at(client.exists("/nope").watch(), point).await;
        drop_at(client.watch("/known"), point).await;
        assert_session_usable(&client).await;
        until("no watch remains", || server.watches() == 0).await;
    }
    assert!(finished);
    assert_eq!(children(&server, "/").await, ["known"]);
}

#[tokio::test(start_paused = true)]
async fn fs_r6_canceled_protected_create_leaves_no_orphan() {
    for is_reply_lost in [false, true] {
        let (server, proxy, client) = setup().await;
        let mut finished = false;
        for point in drop_points(MAX_POLLS) {
            if is_reply_lost {
                // Without a parent, the lost reply would be that of a failed create.
                client.create("/locks", "").or_set_data().await.unwrap();
                lose_reply(&proxy, OpCode::CREATE2);
            }
            let create = client.create("/locks/lock-", "").with_container_parents();
            let create = create.mode(CreateMode::EphemeralSequential).protected();
            if let Some(created) = drop_at(create, point).await {
                finished = true;
                client.delete(&created.unwrap().path).await.unwrap();
            }
            assert_session_usable(&client).await;
            wait_children(&server, "/locks", &[]).await;
            proxy.heal();
        }
        assert!(finished, "reply lost: {is_reply_lost}");
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_guaranteed_delete_completes_in_background() {
    let (server, _proxy, client) = setup().await;
    for nodes in [&SUBTREE[..1], &SUBTREE] {
        for point in drop_points(MAX_POLLS) {
            create_all(&client, nodes).await;
            let mut delete = client.delete("/t").guaranteed();
            if nodes.len() > 1 {
                delete = delete.with_children();
            }
            drop_at(delete, point).await;
            if matches!(point, DropPoint::AfterPoll(0) | DropPoint::OnWake(0)) {
                // The future was never polled, so the delete never started.
                client.delete("/t").with_children().await.unwrap();
            }
            wait_children(&server, "/", &["known"]).await;
            assert_session_usable(&client).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_multi_is_atomic() {
    let (server, _proxy, client) = setup().await;
    for point in drop_points(MAX_POLLS) {
        let mut multi = client.multi();
        multi.create("/m", "");
        multi.create("/m/n", "");
        drop_at(multi.commit(), point).await;
        drop_at(client.set_data("/m", format!("{point:?}")), point).await;
        assert_session_usable(&client).await;
        assert!(
            children(&server, "/").await == ["known"] || children(&server, "/m").await == ["n"],
            "multi was partially applied when dropped at {point:?}"
        );
        client.delete("/m").with_children().quietly().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_recursive_delete_can_be_retried() {
    let (server, _proxy, client) = setup().await;
    for point in drop_points(MAX_POLLS) {
        create_all(&client, &SUBTREE).await;
        drop_at(client.delete("/t").with_children(), point).await;
        client.delete("/t").with_children().quietly().await.unwrap();
        assert_eq!(children(&server, "/").await, ["known"]);
        assert_session_usable(&client).await;
    }
}
