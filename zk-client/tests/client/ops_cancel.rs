//! What the sections *Cancellation* promise, with futures dropped at every await point.

use crate::support::{connect, retrying};
use testkit::cancel::{drop_at, drop_points};
use testkit::fake::{FakeServer, Fault};
use zk_client::{Client, CreateMode, OpCode};

/// More than any operation below needs; each loop checks that its longest run got to the end.
const POLLS: usize = 24;

/// The session still matches replies with requests (fs C11).
async fn still_in_step(client: &Client, fake: &FakeServer) {
    let expected = fake.tree(|tree| tree.nodes["/known"].data.clone());
    assert_eq!(client.get_data("/known").await.unwrap().data, expected);
}

async fn start() -> (FakeServer, Client) {
    let fake = FakeServer::start().await;
    let client = connect(&fake).await;
    client.create("/known", "known").await.unwrap();
    (fake, client)
}

#[tokio::test(start_paused = true)]
async fn fs_c11_reads_are_safe() {
    let (fake, client) = start().await;
    let mut finished = 0;
    for when in drop_points(POLLS) {
        finished += usize::from(
            drop_at(client.get_data("/known").send(), when)
                .await
                .is_some(),
        );
        finished += usize::from(
            drop_at(client.get_children("/").send(), when)
                .await
                .is_some(),
        );
        finished += usize::from(drop_at(client.exists("/nope").send(), when).await.is_some());
        finished += usize::from(drop_at(client.sync("/"), when).await.is_some());
        still_in_step(&client, &fake).await;
    }
    assert!(finished > 0);
    assert_eq!(fake.children("/"), ["known"]);
}

#[tokio::test(start_paused = true)]
async fn fs_r6_a_protected_create_leaves_nothing_behind() {
    let (fake, client) = start().await;
    let mut finished = 0;
    for when in drop_points(POLLS) {
        let create = client
            .create("/locks/lock-", "")
            .mode(CreateMode::EphemeralSequential)
            .with_container_parents()
            .protected()
            .send();
        if let Some(created) = drop_at(create, when).await {
            finished += 1;
            client.delete(&created.unwrap().path).await.unwrap();
        }
        still_in_step(&client, &fake).await;
        fake.wait_until("no node is left", |fake| fake.children("/locks").is_empty())
            .await;
    }
    assert!(finished > 0);
}

#[tokio::test(start_paused = true)]
async fn fs_r6_nor_does_one_whose_reply_was_lost() {
    let fake = FakeServer::start().await;
    let client = retrying(&fake).await;
    client.create("/known", "known").await.unwrap();
    let mut finished = 0;
    for when in drop_points(POLLS) {
        fake.inject_fault(OpCode::CREATE2, Fault::DisconnectAfter);
        let create = client
            .create("/lock-", "")
            .mode(CreateMode::EphemeralSequential)
            .protected()
            .send();
        if let Some(created) = drop_at(create, when).await {
            finished += 1;
            client
                .delete(&created.unwrap().path)
                .idempotent()
                .await
                .unwrap();
        }
        still_in_step(&client, &fake).await;
        fake.wait_until("no node is left", |fake| fake.children("/") == ["known"])
            .await;
        fake.clear_faults();
    }
    assert!(finished > 0);
}

#[tokio::test(start_paused = true)]
async fn a_guaranteed_delete_is_finished_by_the_worker() {
    let (fake, client) = start().await;
    for when in drop_points(POLLS) {
        client.create("/gone", "").await.unwrap();
        let polled = !matches!(
            when,
            testkit::cancel::DropPoint::AfterPoll(0) | testkit::cancel::DropPoint::OnWake(0)
        );
        let _ = drop_at(client.delete("/gone").guaranteed().send(), when).await;
        if polled {
            fake.wait_until("the node is gone", |fake| fake.children("/") == ["known"])
                .await;
        } else {
            // Never polled, never begun.
            client.delete("/gone").await.unwrap();
        }
        still_in_step(&client, &fake).await;
    }
}

#[tokio::test(start_paused = true)]
async fn writes_happen_whole_or_not_at_all() {
    let (fake, client) = start().await;
    for when in drop_points(POLLS) {
        let mut multi = client.multi();
        multi.create("/m", "");
        multi.create("/m/n", "");
        let _ = drop_at(multi.commit(), when).await;
        let _ = drop_at(client.set_data("/m", format!("{when:?}")).send(), when).await;
        still_in_step(&client, &fake).await;
        let there = fake.children("/");
        assert!(
            there == ["known"] || fake.children("/m") == ["n"],
            "half a transaction after {when:?}: {there:?}"
        );
        client.delete("/m").with_children().quietly().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_recursive_delete_can_be_taken_up_again() {
    let (fake, client) = start().await;
    for when in drop_points(POLLS) {
        for path in ["/t", "/t/a", "/t/a/1", "/t/b"] {
            client.create(path, "").await.unwrap();
        }
        let _ = drop_at(client.delete("/t").with_children().send(), when).await;
        client.delete("/t").with_children().quietly().await.unwrap();
        assert_eq!(fake.children("/"), ["known"]);
        still_in_step(&client, &fake).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_guaranteed_recursive_delete_is_finished_by_the_worker() {
    let (fake, client) = start().await;
    for when in drop_points(POLLS) {
        for path in ["/t", "/t/a", "/t/a/1", "/t/b"] {
            client.create(path, "").await.unwrap();
        }
        let delete = client.delete("/t").with_children();
        let _ = drop_at(delete.guaranteed().send(), when).await;
        if matches!(
            when,
            testkit::cancel::DropPoint::AfterPoll(0) | testkit::cancel::DropPoint::OnWake(0)
        ) {
            // Never polled, never begun.
            client.delete("/t").with_children().await.unwrap();
        }
        fake.wait_until("the nodes are gone", |fake| fake.children("/") == ["known"])
            .await;
        still_in_step(&client, &fake).await;
    }
}
