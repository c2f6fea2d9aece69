//! Tests for `SharedCount`, which can also serve as the lease limit of a semaphore.

use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture};
use tests::recipe_support::{assert_kind, fails, setup, wait_watches};
use zk_client::{OpCode, Outcome};
use zk_recipes::error::ValueError;
use zk_recipes::shared::SharedCount;

/// Checks the encoding against examples from Curator: 42 is stored as `0000002a` and -5 as
/// `fffffffb`.
#[tokio::test]
async fn shared_count_encoding_matches_curator() {
    let (fixture, client) = setup("semaphore-bytes").await;
    let count = SharedCount::new(&client, format!("{}/count", fixture.path), 42).unwrap();
    assert_eq!(count.get().await.unwrap().value, 42);
    let bytes = async || client.get_data(count.path()).await.unwrap().data;
    assert_eq!(bytes().await, [0, 0, 0, 0x2a][..]);
    count.set(-5).await.unwrap();
    assert_eq!(bytes().await, [0xff, 0xff, 0xff, 0xfb][..]);
    client.set_data(count.path(), "no").await.unwrap();
    let error = count.get().await.unwrap_err();
    assert_kind!(
        error,
        Value(ValueError::InvalidCounter {
            bytes: 2,
            needed: 4,
            ..
        })
    );
}

/// Unlike `set`, `try_set` is not idempotent, so it must report an unknown outcome instead of
/// retrying.
#[tokio::test]
async fn fs_r18_try_set_reports_unknown_outcome_when_reply_is_lost() {
    let fixture = RecipeFixture::new("semaphore-lost-reply").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let count = SharedCount::new(&client, format!("{}/count", fixture.path), 0).unwrap();
    for round in 0..5 {
        let seen = count.get().await.unwrap();
        assert_eq!(seen.value, round);
        proxy.drop_next_reply(OpCode::SET_DATA, true);
        let error = fails(count.try_set(seen, round + 1)).await;
        assert_eq!(error.client_error().unwrap().outcome(), Outcome::Unknown);
        // The write was applied, so a second attempt with the old version fails.
        assert!(count.try_set(seen, 99).await.unwrap().is_none());
    }
    assert_eq!(count.get().await.unwrap().value, 5);
}

/// CURATOR-311, CURATOR-329: a subscriber must see the stored count rather than its own seed value.
/// It must also see changes made while it was disconnected.
#[tokio::test]
async fn curator_311_count_subscription_survives_reconnect_and_expiry() {
    let (fixture, other) = setup("semaphore-follow").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let path = format!("{}/count", fixture.path);
    let theirs = SharedCount::new(&other, &path, 1).unwrap();
    theirs.set(3).await.unwrap();
    client.sync(&path).await.unwrap();
    let ours = SharedCount::new(&client, &path, 99).unwrap();
    let mut changes = ours.changes();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 3);
    proxy.refuse(true);
    proxy.disconnect_all();
    theirs.set(4).await.unwrap();
    proxy.refuse(false);
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 4);
    fixture.kill_session(&client).await;
    theirs.set(5).await.unwrap();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 5);
    // If the node is deleted, the subscriber recreates it with its seed value.
    other.delete(&path).await.unwrap();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 99);
    client.close().await.unwrap();
    let last = with_timeout(changes.next()).await.unwrap();
    assert!(last.unwrap_err().is_closed());
    assert!(changes.next().await.is_none());
}

#[tokio::test]
async fn count_subscription_uses_one_watch_and_removes_it_on_drop() {
    let (fixture, client) = setup("semaphore-followed").await;
    let count = SharedCount::new(&client, format!("{}/count", fixture.path), 0).unwrap();
    let mut changes = count.changes();
    assert_eq!(with_timeout(changes.next()).await.unwrap().unwrap(), 0);
    for value in 1..200 {
        let (next, set) =
            with_timeout(async { tokio::join!(changes.next(), count.set(value)) }).await;
        set.unwrap();
        assert_eq!(next.unwrap().unwrap(), value);
        assert!(fixture.watches().await <= 1);
    }
    drop(changes);
    wait_watches(&fixture, 0).await;
}
