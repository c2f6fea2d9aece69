//! Tests for `KeyedMutex`.

use tests::recipe_fixture::{RecipeFixture, synced_stat};
use zk_recipes::{InterProcessMutex, KeyedMutex};

use super::helpers::completes_within;
use crate::support::{assert_kind, assert_times_out, ok, setup};

#[tokio::test]
async fn arbitrary_keys_have_separate_locks_and_leave_no_nodes() {
    let (fixture, client) = setup("keyed-keys").await;
    let locks = KeyedMutex::new(&client, &fixture.path).unwrap();
    let long = "/".repeat(64 << 10);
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
    guards.pop().unwrap().release().await.unwrap();
    drop(guards);
    fixture.wait_clean(&client).await;
}

/// The server never deletes a container that had no child.
#[tokio::test]
async fn acquire_canceled_at_any_await_point_leaves_no_node() {
    let (fixture, client) = setup("keyed-cancel").await;
    let locks = KeyedMutex::new(&client, &fixture.path).unwrap();
    for polls in 1.. {
        let mutex = locks.key(polls.to_string()).unwrap();
        if completes_within(polls, mutex.acquire()).await {
            break;
        }
    }
    fixture.wait_clean(&client).await;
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

#[tokio::test]
async fn cleanup_of_an_idle_key_does_not_affect_another_holder() {
    let fixture = RecipeFixture::new("keyed-shared").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let locks = KeyedMutex::new(&client, &fixture.path).unwrap();
    ok(locks.key("shared").unwrap().with_lock(async |_| ())).await;
    let theirs = InterProcessMutex::new(&other, format!("{}/shared", fixture.path)).unwrap();
    let guard = ok(theirs.acquire()).await;
    // This key is cleaned up after the shared one.
    ok(locks.key("later").unwrap().with_lock(async |_| ())).await;
    fixture.wait_children(&client, 1).await;
    assert!(synced_stat(&client, guard.path()).await.is_some());
}
