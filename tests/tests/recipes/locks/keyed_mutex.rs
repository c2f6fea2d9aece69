//! Tests for `KeyedMutex`.

use std::time::Duration;

use tests::recipe::spawn_queued;
use tests::recipe_fixture::LONG_SESSION;
use tests::recipe_support::locks::{
    Exclusion, completes_within, join_contenders, simulated_server,
};
use tests::recipe_support::{assert_kind, assert_times_out, child_names, create, ok, setup};
use tokio::task::JoinSet;
use tokio::time::sleep;
use zk_recipes::InterProcessMutex;
use zk_recipes::locks::KeyedMutex;

#[tokio::test]
async fn arbitrary_keys_have_separate_locks() {
    let (fixture, client) = setup("keyed-keys").await;
    let locks = KeyedMutex::new(&client, &fixture.path).unwrap();
    let long = "/".repeat(256);
    let keys = [
        "",
        "%",
        ".",
        "%2E",
        "..",
        "/",
        "a",
        "a/",
        "A",
        "\0",
        "\u{9f}",
        "\u{e000}",
        "\u{fff0}",
        "\u{1f512}",
        &long[1..],
        &long,
    ];
    let mut guards = Vec::new();
    for key in keys {
        guards.push(locks.key(key).unwrap().try_acquire().await.unwrap());
    }
    assert_eq!(fixture.children(&client).await.len(), keys.len());
    for key in keys {
        assert_times_out(locks.key(key).unwrap().try_acquire()).await;
    }
    let error = locks.key(format!("{long}/")).unwrap_err();
    assert_kind!(error, TooLarge { .. });
    for guard in guards {
        guard.release().await.unwrap();
    }
}

/// The server never deletes a container that had no child.
#[tokio::test(start_paused = true)]
async fn acquire_canceled_at_any_await_point_leaves_no_node() {
    let client = simulated_server().client(LONG_SESSION).await;
    let locks = KeyedMutex::new(&client, "/keys").unwrap();
    for polls in 1.. {
        let mutex = locks.key(polls.to_string()).unwrap();
        if completes_within(polls, mutex.acquire()).await {
            break;
        }
    }
    sleep(Duration::from_secs(600)).await;
    assert_eq!(child_names(&client, "/keys").await, [""; 0]);
}

#[tokio::test]
async fn key_is_reentrant_and_free_right_after_its_guard_is_dropped() {
    let (fixture, client) = setup("keyed-reuse").await;
    let locks = InterProcessMutex::builder(&client, &fixture.path).node_data("web-3");
    let locks = locks.build_keyed().unwrap();
    for _ in 0..10 {
        let guard = locks.key("a").unwrap().try_acquire().await.unwrap();
        let mutex = locks.key("a").unwrap();
        let nested = guard.run(mutex.try_acquire()).await.unwrap();
        assert_eq!(nested.unwrap().path(), guard.path());
        assert_eq!(client.get_data(guard.path()).await.unwrap().data, "web-3");
    }
}

#[tokio::test(start_paused = true)]
async fn data_node_with_the_name_of_a_key_is_kept() {
    let client = simulated_server().client(LONG_SESSION).await;
    create(&client, "/jobs/17", "data").await;
    let mutex = KeyedMutex::new(&client, "/jobs").unwrap().key("17");
    ok(mutex.unwrap().with_lock(async |_| ())).await;
    sleep(Duration::from_secs(600)).await;
    assert_eq!(client.get_data("/jobs/17").await.unwrap().data, "data");
}

#[tokio::test]
async fn tasks_of_one_client_queue_locally_and_take_turns_with_other_clients() {
    let (fixture, client) = setup("keyed-local").await;
    let key = |client| KeyedMutex::new(client, &fixture.path).unwrap().key("a");
    let first = ok(key(&client).unwrap().acquire()).await;
    let (exclusion, mut tasks) = (Exclusion::default(), JoinSet::new());
    for _ in 0..30 {
        let (mutex, exclusion) = (key(&client).unwrap(), exclusion.clone());
        tasks.spawn(async move {
            let guard = mutex.acquire().await.unwrap();
            exclusion.visit(guard.fencing_token(), 1).await;
        });
    }
    let other = fixture.client().await;
    let remote = spawn_queued(&key(&other).unwrap()).await;
    assert_eq!(key(&other).unwrap().participants().await.unwrap().len(), 2);
    drop(first);
    let remote = ok(remote).await.unwrap();
    assert!(tasks.try_join_next().is_none());
    drop(remote);
    join_contenders(tasks).await;
}

#[tokio::test]
async fn lost_guard_does_not_block_the_local_queue() {
    let (fixture, client) = setup("keyed-lost").await;
    let mutex = KeyedMutex::new(&client, &fixture.path)
        .unwrap()
        .key("a")
        .unwrap();
    let lost = ok(mutex.acquire()).await;
    client.delete(lost.path()).await.unwrap();
    assert!(ok(mutex.acquire()).await.fencing_token() > lost.fencing_token());
}
