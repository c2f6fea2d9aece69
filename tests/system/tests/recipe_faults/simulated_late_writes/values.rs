//! A lost or late update of a counter or a configuration is applied at most once.

use std::collections::BTreeMap;

use testkit::proxy::{HEARTBEAT, RequestFate};
use tests::recipe_support::{FATES, create, fails, ok};
use tokio::time::sleep;
use zk_client::{Client, OpCode, Outcome};
use zk_recipes::atomic::DistributedAtomicLong;
use zk_recipes::config::{Configuration, TypedNode};

use super::{DELAY, Fixture};

fn counter(client: &Client) -> DistributedAtomicLong {
    DistributedAtomicLong::new(client, "/counter").unwrap()
}

#[tokio::test(start_paused = true)]
async fn late_add_is_not_applied_after_handle_is_dropped() {
    // A new handle creates its marker in one transaction, and adds in the next.
    for op in [OpCode::CREATE2, OpCode::MULTI] {
        let fixture = Fixture::start().await;
        let client = &fixture.client;
        ok(counter(client).set(1)).await;
        fixture.hold(op, 1);
        assert_eq!(ok(counter(client).add(2)).await, 3);
        fixture.commit_late().await;
        assert_eq!(ok(counter(client).get()).await, 3);

        sleep(DELAY).await;
        assert_eq!(fixture.child_count("/counter").await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn late_set_does_not_overwrite_newer_value() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    ok(counter(client).set(1)).await;
    fixture.hold(OpCode::MULTI, 1);
    ok(counter(client).set(2)).await;
    ok(counter(client).set(3)).await;
    fixture.commit_late().await;
    assert_eq!(ok(counter(client).get()).await, 3);
}

#[tokio::test(start_paused = true)]
async fn add_that_commits_just_before_its_retry_is_applied_once() {
    let fixture = Fixture::start().await;
    let counter = counter(&fixture.client);
    ok(counter.set(1)).await;
    ok(counter.add(1)).await;
    fixture.hold(OpCode::MULTI, 1);
    let sum = ok(fixture.commit_late_before_retry(counter.add(1))).await;
    assert_eq!(sum, 3);
    assert_eq!(ok(counter.get()).await, 3);
}

#[tokio::test(start_paused = true)]
async fn late_set_of_missing_counter_does_not_overwrite_newer_value() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    fixture.hold(OpCode::MULTI, 1);
    assert_eq!(
        fails(counter(client).set(2)).await.outcome(),
        Outcome::Unknown
    );
    ok(counter(client).set(3)).await;
    fixture.commit_late().await;
    assert_eq!(ok(counter(client).get()).await, 3);
}

#[tokio::test(start_paused = true)]
async fn late_add_after_canceled_late_add_is_applied_once_with_few_transactions() {
    const MAX_TRANSACTIONS: usize = 10;
    let fixture = Fixture::start().await;
    let proxy = &fixture.proxy;
    let counter = counter(&fixture.client);
    ok(counter.add(0)).await;
    ok(counter.add(0)).await;
    fixture.cancel_late_call(counter.add(10)).await;
    ok(fixture.commit_both_late_if_retry_fails(counter.add(1))).await;
    assert_eq!(ok(counter.get()).await % 10, 1);

    fixture.cancel_late_call(counter.add(10)).await;
    proxy.clear_requests();
    fixture.hold(OpCode::MULTI, 1);
    ok(counter.add(1)).await;
    let transactions = proxy.request_count(OpCode::MULTI) + proxy.request_count(HEARTBEAT);
    assert!(transactions <= MAX_TRANSACTIONS, "{transactions}");
}

#[tokio::test(start_paused = true)]
async fn late_set_after_canceled_late_add_is_applied_once() {
    let fixture = Fixture::start().await;
    let client = &fixture.client;
    let counter = counter(client);
    ok(counter.add(0)).await;
    ok(counter.add(0)).await;
    let version = async || ok(client.get_data("/counter")).await.stat.version;
    let before = version().await;
    fixture.cancel_late_call(counter.add(10)).await;
    ok(fixture.commit_both_late_if_retry_fails(counter.set(1))).await;
    let writes = version().await - before;
    assert!(writes <= 2, "{writes} writes for two calls");
}

/// Adding a key does not invalidate the other update, so version checks do not prevent this.
#[tokio::test(start_paused = true)]
async fn late_configuration_update_after_canceled_late_update_is_applied_once() {
    type Keys = BTreeMap<String, u32>;
    let fixture = Fixture::start().await;
    create(&fixture.client, "/config/count", "0").await;
    let config = Configuration::<Keys>::start(&fixture.client, "/config").unwrap();
    let increment = || config.update(|keys| *keys.get_mut("count").unwrap() += 1);
    ok(increment()).await;
    let add_key = config.update(|keys| _ = keys.insert("new".into(), 0));
    fixture.cancel_late_call(add_key).await;
    ok(fixture.commit_both_late_if_retry_fails(increment())).await;
    assert_eq!(ok(config.fetch_latest()).await["count"], 2);
}

#[tokio::test(start_paused = true)]
async fn late_add_is_applied_once_if_session_expires_during_retry() {
    let fixture = Fixture::start().await;
    let counter = counter(&fixture.client);
    ok(counter.set(0)).await;
    let error = fails(fixture.commit_late_then_expire(counter.add(1))).await;
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(ok(counter.get()).await, 1);
}

#[tokio::test(start_paused = true)]
async fn first_write_is_not_repeated_after_another_client_has_deleted_the_value() {
    for write in ["add", "set", "initialize", "typed node", "configuration"] {
        let fixture = Fixture::start().await;
        let Fixture { client, other, .. } = &fixture;
        let call = async {
            match write {
                "add" => counter(client).add(1).await.map(drop),
                "set" => counter(client).set(1).await,
                "initialize" => counter(client).initialize(1).await.map(drop),
                "typed node" => {
                    let node = TypedNode::<u32>::new(client, "/counter")?;
                    node.try_update(|_| Some(1)).await.map(drop)
                }
                _ => {
                    let config = Configuration::<u32>::start(client, "/counter")?;
                    config.initialize(&1).await.map(drop)
                }
            }
        };
        let delete = ok(other.delete("/counter").with_children());
        let error = fails(fixture.lose_transaction(RequestFate::Delivered, call, delete)).await;
        assert_eq!(error.outcome(), Outcome::Unknown, "{write}");
        assert_eq!(ok(other.exists("/counter")).await, None, "{write}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_write_is_not_repeated_after_another_client_has_replaced_the_value() {
    for is_add in [true, false] {
        let fixture = Fixture::start().await;
        let Fixture { client, other, .. } = &fixture;
        ok(counter(other).set(1)).await;
        let call = async {
            match is_add {
                true => counter(client).add(1).await.map(drop),
                false => counter(client).set(2).await,
            }
        };
        let replace = async {
            ok(other.delete("/counter").with_children()).await;
            ok(counter(other).set(10)).await;
        };
        let error = fails(fixture.lose_transaction(RequestFate::Delivered, call, replace)).await;
        assert_eq!(error.outcome(), Outcome::Unknown, "{is_add}");
        assert_eq!(ok(counter(other).get()).await, 10, "{is_add}");
    }
}

#[tokio::test(start_paused = true)]
async fn late_first_set_does_not_overwrite_replaced_value() {
    let fixture = Fixture::start().await;
    let Fixture { client, other, .. } = &fixture;
    ok(counter(other).set(1)).await;
    fixture.hold(OpCode::MULTI, 1);
    ok(counter(client).set(2)).await;
    ok(other.delete("/counter").with_children()).await;
    ok(counter(other).set(10)).await;
    fixture.commit_late().await;
    assert_eq!(ok(counter(other).get()).await, 10);
}

#[tokio::test(start_paused = true)]
async fn initialize_of_existing_value_survives_lost_reply() {
    for fate in FATES {
        let fixture = Fixture::start().await;
        ok(counter(&fixture.other).set(1)).await;
        fixture.proxy.disconnect_at_request(OpCode::MULTI, 1, fate);
        assert!(!ok(counter(&fixture.client).initialize(2)).await);
        assert_eq!(fixture.proxy.accepted(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn configuration_key_that_was_deleted_is_not_added_again_in_next_session() {
    let fixture = Fixture::start().await;
    let Fixture { client, other, .. } = &fixture;
    create(client, "/config/count", "0").await;
    let config = Configuration::<BTreeMap<String, u32>>::start(client, "/config").unwrap();
    let add_key = config.update(|keys| _ = keys.insert("new".into(), 0));
    let undo = async {
        ok(other.delete("/config/new")).await;
        fixture.server.kill_session(client).await;
    };
    let error = fails(fixture.lose_transaction(RequestFate::Delivered, add_key, undo)).await;
    assert_eq!(error.outcome(), Outcome::Unknown);
    assert_eq!(ok(other.exists("/config/new")).await, None);
}
