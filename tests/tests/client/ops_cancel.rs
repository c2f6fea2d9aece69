//! Tests of cancellation safety. Each test drops a future at every await point.

use crate::support::{connect, connect_retrying};
use testkit::cancel::{drop_at, drop_points};
use testkit::fake::{FakeServer, Fault};
use zk_client::{Client, CreateMode, OpCode};

/// An upper bound on the number of polls that any operation in this file needs to complete.
const MAX_POLLS: usize = 24;

/// Asserts that a read still receives the correct reply (fs C11).
async fn assert_session_usable(client: &Client, fake: &FakeServer) {
    let expected = fake.tree(|tree| tree.nodes["/known"].data.clone());
    assert_eq!(client.get_data("/known").await.unwrap().data, expected);
}

async fn setup() -> (FakeServer, Client) {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/known", "known").await.unwrap();
    (fake, client)
}

#[tokio::test(start_paused = true)]
async fn fs_c11_reads_are_cancel_safe() {
    let (fake, client) = setup().await;
    let mut finished = 0;
    for drop_point in drop_points(MAX_POLLS) {
        finished += usize::from(
            drop_at(client.get_data("/known").send(), drop_point)
                .await
                .is_some(),
        );
        finished += usize::from(
            drop_at(client.get_children("/").send(), drop_point)
                .await
                .is_some(),
        );
        finished += usize::from(
            drop_at(client.exists("/nope").send(), drop_point)
                .await
                .is_some(),
        );
        finished += usize::from(drop_at(client.sync("/"), drop_point).await.is_some());
        assert_session_usable(&client, &fake).await;
    }
    assert!(finished > 0);
    assert_eq!(fake.children("/"), ["known"]);
}

#[tokio::test(start_paused = true)]
async fn fs_r6_canceled_protected_create_leaves_no_orphan() {
    let (fake, client) = setup().await;
    let mut finished = 0;
    for drop_point in drop_points(MAX_POLLS) {
        let create = client
            .create("/locks/lock-", "")
            .mode(CreateMode::EphemeralSequential)
            .with_container_parents()
            .protected()
            .send();
        if let Some(created) = drop_at(create, drop_point).await {
            finished += 1;
            client.delete(&created.unwrap().path).await.unwrap();
        }
        assert_session_usable(&client, &fake).await;
        fake.wait_until("no lock node remains", |fake| {
            fake.children("/locks").is_empty()
        })
        .await;
    }
    assert!(finished > 0);
}

#[tokio::test(start_paused = true)]
async fn fs_r6_canceled_protected_create_leaves_no_orphan_if_reply_is_lost() {
    let fake = FakeServer::start().await;
    let client = connect_retrying(&fake).await;
    client.create("/known", "known").await.unwrap();
    let mut finished = 0;
    for drop_point in drop_points(MAX_POLLS) {
        fake.inject_fault(OpCode::CREATE2, Fault::DisconnectAfter);
        let create = client
            .create("/lock-", "")
            .mode(CreateMode::EphemeralSequential)
            .protected()
            .send();
        if let Some(created) = drop_at(create, drop_point).await {
            finished += 1;
            client
                .delete(&created.unwrap().path)
                .idempotent()
                .await
                .unwrap();
        }
        assert_session_usable(&client, &fake).await;
        fake.wait_until("no lock node remains", |fake| {
            fake.children("/") == ["known"]
        })
        .await;
        fake.clear_faults();
    }
    assert!(finished > 0);
}

#[tokio::test(start_paused = true)]
async fn canceled_guaranteed_delete_completes_in_background() {
    let (fake, client) = setup().await;
    for drop_point in drop_points(MAX_POLLS) {
        client.create("/gone", "").await.unwrap();
        let polled = !matches!(
            drop_point,
            testkit::cancel::DropPoint::AfterPoll(0) | testkit::cancel::DropPoint::OnWake(0)
        );
        let _ = drop_at(client.delete("/gone").guaranteed().send(), drop_point).await;
        if polled {
            fake.wait_until("the node is deleted", |fake| {
                fake.children("/") == ["known"]
            })
            .await;
        } else {
            // The future was never polled, so the delete never started.
            client.delete("/gone").await.unwrap();
        }
        assert_session_usable(&client, &fake).await;
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_multi_is_atomic() {
    let (fake, client) = setup().await;
    for drop_point in drop_points(MAX_POLLS) {
        let mut multi = client.multi();
        multi.create("/m", "");
        multi.create("/m/n", "");
        let _ = drop_at(multi.commit(), drop_point).await;
        let _ = drop_at(
            client.set_data("/m", format!("{drop_point:?}")).send(),
            drop_point,
        )
        .await;
        assert_session_usable(&client, &fake).await;
        let children = fake.children("/");
        assert!(
            children == ["known"] || fake.children("/m") == ["n"],
            "multi was partially applied when dropped at {drop_point:?}: {children:?}"
        );
        client.delete("/m").with_children().quietly().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_recursive_delete_can_be_retried() {
    let (fake, client) = setup().await;
    for drop_point in drop_points(MAX_POLLS) {
        for path in ["/t", "/t/a", "/t/a/1", "/t/b"] {
            client.create(path, "").await.unwrap();
        }
        let _ = drop_at(client.delete("/t").with_children().send(), drop_point).await;
        client.delete("/t").with_children().quietly().await.unwrap();
        assert_eq!(fake.children("/"), ["known"]);
        assert_session_usable(&client, &fake).await;
    }
}

#[tokio::test(start_paused = true)]
async fn canceled_guaranteed_recursive_delete_completes_in_background() {
    let (fake, client) = setup().await;
    for drop_point in drop_points(MAX_POLLS) {
        for path in ["/t", "/t/a", "/t/a/1", "/t/b"] {
            client.create(path, "").await.unwrap();
        }
        let delete = client.delete("/t").with_children();
        let _ = drop_at(delete.guaranteed().send(), drop_point).await;
        if matches!(
            drop_point,
            testkit::cancel::DropPoint::AfterPoll(0) | testkit::cancel::DropPoint::OnWake(0)
        ) {
            // The future was never polled, so the delete never started.
            client.delete("/t").with_children().await.unwrap();
        }
        fake.wait_until("the subtree is deleted", |fake| {
            fake.children("/") == ["known"]
        })
        .await;
        assert_session_usable(&client, &fake).await;
    }
}
