//! Tests for the typed recipes, `TypedNode` and `Configuration`. A `Configuration` spans several
//! nodes and must update them atomically.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::RequestFate;
use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use tests::recipe_support::{
    assert_kind, assert_message, create, fails, ok, setup, setup_pair, setup_proxied,
    setup_proxied_pair, wait_deleted, wait_disconnected, wait_watches,
};
use tokio::task::JoinSet;
use zk_client::{Acl, Client, CreateMode, ErrorCode, OpCode, Outcome, Perms, digest_id};
use zk_recipes::Error;
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::error::ConfigurationError::{Deleted, Rejected, Unreadable};
use zk_recipes::stream::Changes;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Range {
    from: i64,
    to: i64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    names: BTreeMap<String, u32>,
}

fn range(from: i64, to: i64) -> Range {
    let names = BTreeMap::new();
    Range { from, to, names }
}

#[track_caller]
fn assert_invalid(error: &Error, path: &str) {
    assert_kind!(error, Deserialize(_));
    assert_eq!(error.path(), path, "{error}");
}

/// Starts a configuration at `path` and stores its first value.
async fn initialized(client: &Client, path: &str, value: Range) -> Configuration<Range> {
    let config = Configuration::start(client, path).unwrap();
    assert!(ok(config.initialize(&value)).await);
    config
}

/// CURATOR-606: several clients update one value while replies are occasionally lost. No update may
/// be lost or applied twice (fs R18).
#[tokio::test]
async fn curator_606_concurrent_updates_are_never_applied_twice() {
    const CLIENTS: i64 = 3;
    const UPDATES: i64 = 20;
    let fixture = RecipeFixture::new("typed-update").await;
    let mut tasks = JoinSet::new();
    for _ in 0..CLIENTS {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let node = TypedNode::<Range>::new(&client, &fixture.path).unwrap();
        tasks.spawn(async move {
            let mut seen = Vec::new();
            for round in 0..UPDATES {
                if round % 5 == 0 {
                    proxy.drop_next_reply(OpCode::MULTI, true);
                }
                let next = |now: Option<Range>| {
                    let mut now = now.unwrap_or_default();
                    now.from += 1;
                    Some(now)
                };
                match with_timeout(node.try_update(next)).await {
                    Ok(now) => seen.push(now.unwrap().from),
                    Err(error) => assert_eq!(error.outcome(), Outcome::Unknown, "{error}"),
                }
            }
            seen
        });
    }
    let mut seen = tasks.join_all().await.concat();
    seen.sort_unstable();
    assert!(seen.is_sorted_by(|a, b| a < b), "{seen:?}");
    let client = fixture.client().await;
    let total = synced_stat(&client, &fixture.path).await.unwrap().version + 1;
    let stored = TypedNode::<Range>::new(&client, &fixture.path).unwrap();
    assert_eq!(ok(stored.get()).await.unwrap().from, i64::from(total));
    assert!(seen.len() >= 3 * 16 && i64::from(total) <= CLIENTS * UPDATES);
}

#[tokio::test]
async fn node_creates_no_child_and_resends_a_lost_update() {
    let fixture = RecipeFixture::new("typed-childless").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let create = client.create(&fixture.path, "1");
    ok(create.mode(CreateMode::Ephemeral).into_future()).await;
    let node = TypedNode::<u32>::new(&client, &fixture.path).unwrap();
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld);
    assert_eq!(ok(node.update(|count| *count += 1)).await, Some(2));
    client.delete(&fixture.path).await.unwrap();
}

/// CURATOR-609: `delete` must succeed even if the node's data is malformed, or if other clients
/// have left commit markers under the node. Those clients must keep working afterward.
#[tokio::test]
async fn curator_609_delete_succeeds_regardless_of_node_data() {
    let (fixture, client, proxy) = setup_proxied("typed-delete").await;
    let path = format!("{}/value", fixture.path);
    let node = TypedNode::<Range>::new(&client, &path).unwrap();
    assert!(!node.delete().await.unwrap());
    assert!(node.initialize(&range(1, 2)).await.unwrap());
    assert!(!node.initialize(&range(3, 4)).await.unwrap());
    let other = fixture.client().await;
    let other_node = TypedNode::<Range>::new(&other, &path).unwrap();
    let widen = |range: &mut Range| range.to += 1;
    assert_eq!(ok(other_node.update(widen)).await, Some(range(1, 3)));
    other.set_data(&path, "no range").await.unwrap();
    client.sync(&path).await.unwrap();
    assert_invalid(&fails(node.get()).await, &path);
    assert_invalid(&fails(node.update(widen)).await, &path);

    // The reply is lost, and another client recreates the node before the delete can be retried.
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let clone = node.clone();
    let deleting = tokio::spawn(async move { clone.delete().await });
    wait_deleted(&other, &path).await;
    wait_disconnected(&proxy).await;
    ok(other_node.set(&range(5, 6))).await;
    proxy.refuse(false);
    assert!(ok(deleting).await.unwrap());
    client.sync(&path).await.unwrap();
    assert_eq!(node.get().await.unwrap(), Some(range(5, 6)));

    // Any child other than a commit marker makes the delete fail.
    other.create(format!("{path}/child"), "").await.unwrap();
    let error = fails(node.delete()).await;
    assert_eq!(error.code(), Some(ErrorCode::NOT_EMPTY), "{error}");
}

#[tokio::test]
async fn fs_r16_node_subscriber_sees_writes_made_during_outage() {
    let (fixture, client, proxy, other) = setup_proxied_pair("typed-node-changes").await;
    let node = TypedNode::<Range>::new(&client, &fixture.path).unwrap();
    let other_node = TypedNode::<Range>::new(&other, &fixture.path).unwrap();
    let mut changes = node.changes();
    let mut next = async || with_timeout(changes.next()).await.unwrap();
    assert_eq!(next().await.unwrap(), None);
    other_node.set(&range(1, 2)).await.unwrap();
    assert_eq!(next().await.unwrap(), Some(range(1, 2)));
    other.set_data(&fixture.path, "").await.unwrap();
    assert_invalid(&next().await.unwrap_err(), &fixture.path);
    proxy.refuse(true);
    proxy.disconnect_all();
    other_node.set(&range(3, 4)).await.unwrap();
    proxy.refuse(false);
    assert_eq!(next().await.unwrap(), Some(range(3, 4)));
    other_node.delete().await.unwrap();
    assert_eq!(next().await.unwrap(), None);
    client.close().await.unwrap();
    assert!(next().await.unwrap_err().is_closed());
    assert!(with_timeout(changes.next()).await.is_none());
}

async fn next_value<T: Debug + Send + Sync>(
    changes: &mut Changes<Result<Arc<T>, Error>>,
) -> Result<Arc<T>, Error> {
    with_timeout(changes.next()).await.unwrap()
}

/// Consumes changes until the configuration's value equals `expected`.
async fn wait_for_value(changes: &mut Changes<Result<Arc<Range>, Error>>, expected: &Range) {
    while *next_value(changes).await.unwrap() != *expected {}
}

/// CURATOR-675: if the configuration has no valid value, callers must receive an error that
/// explains why, instead of continuing to wait.
#[tokio::test]
async fn curator_675_invalid_key_is_reported_and_last_good_value_is_kept() {
    let (fixture, client, other) = setup_pair("typed-bad-value").await;
    let path = format!("{}/config", fixture.path);
    let config = Configuration::<Range>::start(&client, &path).unwrap();
    assert_invalid(&fails(config.fetch_latest()).await, &path);
    assert!(config.get().is_none());
    assert_invalid(&fails(config.update(|_| ())).await, &path);
    let mut changes = config.changes();
    assert!(next_value(&mut changes).await.is_err());

    assert!(ok(config.initialize(&range(1, 5))).await);
    assert!(!ok(config.initialize(&range(2, 5))).await);
    assert_eq!(*next_value(&mut changes).await.unwrap(), range(1, 5));
    assert_eq!(*ok(config.fetch_latest()).await, range(1, 5));

    let to = format!("{path}/to");
    other.set_data(&to, "many").await.unwrap();
    assert_invalid(&next_value(&mut changes).await.unwrap_err(), &to);
    assert_invalid(&config.last_error().unwrap(), &to);
    assert_eq!(*config.get().unwrap(), range(1, 5));
    assert_invalid(&fails(config.fetch_latest()).await, &to);
    assert_invalid(&fails(config.update(|range| range.to = 7)).await, &to);

    let to_node = TypedNode::<i64>::new(&other, &to).unwrap();
    ok(to_node.set(&9)).await;
    assert_eq!(*next_value(&mut changes).await.unwrap(), range(1, 9));
    assert!(config.last_error().is_none() && config.state().is_live());

    // Add a key that this version of the program does not recognize.
    other.create(format!("{path}/newer"), "x").await.unwrap();
    // The `to` node still has a commit marker from a live client.
    let now = with_timeout(config.update(|range| {
        range.to = 10;
        range.names.insert("a".to_owned(), 1);
    }));
    assert_eq!(now.await.unwrap().to, 10);
    other.sync(&path).await.unwrap();
    let names = other.get_data(format!("{path}/names")).await.unwrap();
    assert_eq!(names.data, r#"{"a":1}"#);
    ok(config.update(|range| range.names.clear())).await;
    assert!(synced_stat(&other, format!("{path}/names")).await.is_none());
    assert!(synced_stat(&other, format!("{path}/newer")).await.is_some());
}

/// Clients update two keys per transaction while requests and replies are lost. Subscribers must
/// never see a partial update (fs R16, fs R18).
#[tokio::test]
async fn fs_r18_multi_key_updates_apply_atomically_and_once() {
    const CLIENTS: i64 = 3;
    const UPDATES: i64 = 12;
    let (fixture, client) = setup("typed-together").await;
    let _config = initialized(&client, &fixture.path, range(0, 0)).await;
    let mut tasks = JoinSet::new();
    for _ in 0..CLIENTS {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
        let (subscriber, proxy) = (config.clone(), Arc::new(proxy));
        let network = Arc::clone(&proxy);
        tasks.spawn(async move {
            let (mut changes, mut last) = (subscriber.changes(), 0);
            while last < CLIENTS * UPDATES {
                let now = next_value(&mut changes).await.unwrap();
                assert_eq!(now.from, -now.to);
                assert!(now.to >= last, "{now:?} after {last}");
                last = now.to;
            }
            drop(network);
        });
        tasks.spawn(async move {
            for round in 0..UPDATES {
                match round % 4 {
                    0 => proxy.drop_next_reply(OpCode::MULTI, true),
                    2 => proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Withheld),
                    _ => {}
                }
                let update = config.update(|range| {
                    assert_eq!(range.from, -range.to);
                    (range.from, range.to) = (range.from - 1, range.to + 1);
                });
                ok(update).await;
            }
        });
    }
    with_timeout(tasks.join_all()).await;
    let read = async |key: &str| {
        let key = format!("{}/{key}", fixture.path);
        client.sync(&key).await.unwrap();
        client.get_data(&key).await.unwrap().data
    };
    assert_eq!(read("from").await, "-36");
    assert_eq!(read("to").await, "36");
}

/// The configuration has so many keys that `fetch_latest` reads them in several batches. These
/// reads race with transactions that rewrite every key.
#[tokio::test]
async fn fetch_latest_never_returns_partial_transaction() {
    const KEYS: u16 = 150;
    let rounds: u32 = testkit::scaled(25, 100);
    let (fixture, client, other) = setup_pair("typed-halves").await;
    let config = Configuration::<BTreeMap<u16, u32>>::start(&client, &fixture.path).unwrap();
    let first = (0..KEYS).map(|key| (key, 0)).collect();
    assert!(ok(config.initialize(&first)).await);
    let path = fixture.path.clone();
    let writing = tokio::spawn(async move {
        other.sync(&path).await.unwrap();
        for value in 1..=rounds {
            let mut multi = other.multi();
            for key in 0..KEYS {
                multi.set_data(format!("{path}/{key}"), value.to_string());
            }
            multi.commit().await.unwrap();
        }
    });
    let mut last = 0;
    while last < rounds {
        let now = ok(config.fetch_latest()).await;
        last = now[&0];
        assert!(now.values().all(|value| *value == last), "{now:?}");
    }
    ok(writing).await;
}

/// Two clients update a range concurrently. One sets `from` based on `to`, and the other sets `to`
/// based on `from`. If both committed using the original values, `from` would exceed `to`.
#[tokio::test]
async fn concurrent_updates_do_not_cause_write_skew() {
    let fixture = RecipeFixture::new("typed-skew").await;
    for round in 0..10 {
        let path = format!("{}/{round}", fixture.path);
        let (one, other) = (fixture.client().await, fixture.client().await);
        let one = Configuration::<Range>::start(&one, &path).unwrap();
        let other = Configuration::<Range>::start(&other, &path).unwrap();
        assert!(ok(one.initialize(&range(0, 10))).await);
        let up = one.update(|range| range.from = range.from.max(range.to - 1));
        let down = other.update(|range| range.to = range.to.min(range.from + 1));
        let last = <[_; 2]>::from(tokio::join!(ok(up), ok(down)));
        assert!(last.iter().all(|range| range.from <= range.to), "{last:?}");
        let now = ok(one.update(|_| ())).await;
        assert!(last.contains(&now) && now.to == now.from + 1, "{now:?}");
    }
}

/// Changes made after the session expires must be delivered in the next session (fs R4, fs R17).
#[tokio::test]
async fn fs_r17_configuration_survives_session_expiry() {
    let (fixture, client, other) = setup_pair("typed-session").await;
    let config = initialized(&client, &fixture.path, range(1, 2)).await;
    ok(config.fetch_latest()).await;
    let mut changes = config.changes();
    wait_for_value(&mut changes, &range(1, 2)).await;
    fixture.kill_session(&client).await;
    let to = TypedNode::<i64>::new(&other, format!("{}/to", fixture.path)).unwrap();
    ok(to.set(&3)).await;
    wait_for_value(&mut changes, &range(1, 3)).await;
    let now = ok(config.update(|range| range.from = 0)).await;
    assert_eq!(now, range(0, 3));
    wait_for_value(&mut changes, &now).await;
    client.close().await.unwrap();
    assert!(next_value(&mut changes).await.unwrap_err().is_closed());
    assert!(with_timeout(changes.next()).await.is_none());
    assert_eq!(*config.get().unwrap(), now);
    let error = fails(config.update(|_| ())).await;
    assert!(error.is_closed(), "{error}");
}

/// Dropping a `Configuration` must remove its watches and commit markers, even if some updates were
/// canceled while in flight.
#[tokio::test]
async fn dropped_configuration_leaks_no_watch_or_commit_marker() {
    let (fixture, client, other) = setup_pair("typed-dropped").await;
    let config = initialized(&client, &fixture.path, range(0, 0)).await;
    ok(config.fetch_latest()).await;
    let mut changes = config.changes();
    wait_for_value(&mut changes, &range(0, 0)).await;
    for drop_point in drop_points(12) {
        let _ = with_timeout(drop_at(config.update(|range| range.to += 1), drop_point)).await;
    }
    drop((config, changes));
    fixture.wait_children(&other, 2).await;
    wait_watches(&fixture, 0).await;
}

/// `Configuration` may get no event for a node that the client is not allowed to read. If an update
/// tries to create a key where such a node exists, it must fail instead of retrying forever.
#[tokio::test]
async fn update_fails_when_key_is_unreadable_or_ephemeral() {
    let (fixture, client, other) = setup_pair("typed-hidden").await;
    let config = initialized(&client, &fixture.path, range(1, 2)).await;
    other.add_auth("digest", "bob:secret").await.unwrap();
    let names = format!("{}/names", fixture.path);
    create_unreadable(&other, &names).await;
    let add = |range: &mut Range| range.names = [("a".to_owned(), 1)].into();
    let error = fails(config.update(add)).await;
    // Even without an event, a listing that was still under way can show the node.
    let is_hidden = fixture.server.kind().filters_events_by_acl();
    if !(is_hidden && error.code() == Some(ErrorCode::NODE_EXISTS)) {
        assert_kind!(error, Configuration(Unreadable { .. }));
    }
    assert_message(&error, &names);
    other.delete(&names).await.unwrap();

    ok(other.create(&names, "1").mode(CreateMode::Ephemeral)).await;
    let error = fails(config.update(add)).await;
    assert_kind!(
        error,
        NodeKindConflict {
            ephemeral: true,
            ..
        }
    );
    assert_eq!(error.path(), names);
}

#[tokio::test]
async fn configuration_reports_no_auth_until_acl_allows_reads() {
    let (fixture, client, other) = setup_pair("typed-refused").await;
    other.add_auth("digest", "bob:secret").await.unwrap();
    create_unreadable(&other, &fixture.path).await;
    client.sync(&fixture.path).await.unwrap();
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, &fixture.path).unwrap();
    let mut changes = config.changes();
    for error in [
        next_value(&mut changes).await.unwrap_err(),
        fails(config.fetch_latest()).await,
        config.last_error().unwrap(),
    ] {
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    }
    let open = other.set_acl(&fixture.path, vec![Acl::open_unsafe()]);
    open.await.unwrap();
    while next_value(&mut changes).await.is_err() {}
    assert!(config.last_error().is_none() && config.get().unwrap().is_empty());
}

#[tokio::test]
async fn floats_are_read_back_exactly() {
    let (fixture, client) = setup("typed-floats").await;
    let mut rng = fastrand::Rng::with_seed(testkit::seed());
    let floats: Vec<f64> = (0..300).map(|_| rng.f64()).collect();
    let node = TypedNode::<Vec<f64>>::new(&client, &fixture.path).unwrap();
    ok(node.initialize(&floats)).await;
    assert_eq!(ok(node.get()).await, Some(floats));
}

async fn create_unreadable(client: &Client, path: &str) {
    client.sync(path).await.unwrap();
    let (perms, id) = (Perms::ALL, digest_id("bob", "secret"));
    let create = client.create(path, "{}").acl(vec![Acl { perms, id }]);
    create.await.unwrap();
}

/// GitHub 1246, GitHub 1256: the initial value must include nested keys at any depth, and its
/// structure must match the node hierarchy.
#[tokio::test]
async fn github_1246_initial_value_includes_nested_keys() {
    let (fixture, client) = setup("typed-deep").await;
    for (key, data) in [
        ("ports/web/http", "80"),
        ("ports/web/https", "443"),
        ("ports/mail", r#"{"smtp": 25}"#),
    ] {
        create(&client, format!("{}/{key}", fixture.path), data).await;
    }
    type Ports = BTreeMap<String, BTreeMap<String, u16>>;
    let config = Configuration::<BTreeMap<String, Ports>>::start(&client, &fixture.path).unwrap();
    let now = ok(config.fetch_latest()).await;
    let expected = r#"{"ports": {"mail": {"smtp": 25}, "web": {"http": 80, "https": 443}}}"#;
    assert_eq!(*now, serde_json::from_str(expected).unwrap());
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Settings {
    seconds: f64,
    #[serde(default, alias = "color")]
    colour: String,
}

/// A value that cannot be deserialized must not be stored, because every later update would then
/// fail.
#[tokio::test]
async fn value_that_does_not_round_trip_is_not_written() {
    let (fixture, client) = setup("typed-unreadable").await;
    let node = TypedNode::<f64>::new(&client, format!("{}/node", fixture.path)).unwrap();
    let keys = format!("{}/all", fixture.path);
    let config = Configuration::<Settings>::start(&client, &keys).unwrap();
    let settings = |seconds| Settings {
        seconds,
        colour: "red".into(),
    };
    let assert_rejected = |error: Error| {
        assert_kind!(error, Serialize(_));
        assert_message(&error, "could not be deserialized");
    };
    for non_finite in [f64::INFINITY, f64::NAN] {
        assert_rejected(fails(node.set(&non_finite)).await);
        assert_rejected(fails(config.initialize(&settings(non_finite))).await);
    }
    assert!(ok(config.initialize(&settings(1.0))).await);
    assert_rejected(fails(config.update(|now| now.seconds = f64::INFINITY)).await);

    // Store the key under its alias. Writing the canonical name as well would make the value
    // ambiguous.

    client.delete(format!("{keys}/colour")).await.unwrap();
    ok(client.create(format!("{keys}/color"), "\"blue\"")).await;
    assert_eq!(ok(config.fetch_latest()).await.colour, "blue");
    assert_rejected(fails(config.update(|now| now.colour = "green".into())).await);
    let now = ok(config.update(|now| now.seconds = 2.0)).await;
    assert_eq!((now.seconds, &*now.colour), (2.0, "blue"));
}

#[tokio::test]
async fn validator_rejects_stored_values_and_writes() {
    let (fixture, client) = setup("typed-validator").await;
    let is_ordered = |range: &Range| (range.from <= range.to).then_some(()).ok_or("reversed");
    let config = Configuration::builder(&client, &fixture.path).validator(is_ordered);
    let config = config.start().unwrap();
    let assert_rejected = |error: Error| {
        assert_kind!(error, Configuration(Rejected { reason, .. }) if reason == "reversed");
        assert_eq!(error.outcome(), Outcome::NotDone);
    };
    assert_rejected(config.initialize(&range(2, 1)).await.unwrap_err());
    assert!(config.initialize(&range(1, 2)).await.unwrap());
    assert_rejected(config.update(|range| range.from = 3).await.unwrap_err());
    assert_eq!(*config.fetch_latest().await.unwrap(), range(1, 2));

    let mut changes = config.changes();
    wait_for_value(&mut changes, &range(1, 2)).await;
    ok(client.set_data(format!("{}/from", fixture.path), "5")).await;
    assert_rejected(next_value(&mut changes).await.unwrap_err());
    assert_rejected(config.last_error().unwrap());
    assert_eq!(*config.get().unwrap(), range(1, 2));

    config.update(|range| range.to = 6).await.unwrap();
    assert_eq!(*next_value(&mut changes).await.unwrap(), range(5, 6));
    assert!(config.last_error().is_none());
}

/// A map is valid without any keys, like a struct whose fields all have defaults.
#[tokio::test]
async fn deleted_configuration_is_reported_instead_of_reset() {
    let (fixture, client) = setup("typed-reset").await;
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, &fixture.path).unwrap();
    assert!(config.fetch_latest().await.unwrap().is_empty());
    let value = BTreeMap::from([("a".to_owned(), 1)]);
    assert!(config.initialize(&value).await.unwrap());
    config.fetch_latest().await.unwrap();

    // A recursive delete removes the keys first, and then the root node.
    let key = format!("{}/a", fixture.path);
    for path in [&key, &fixture.path] {
        client.delete(path).with_children().await.unwrap();
        assert_kind!(fails(config.fetch_latest()).await, Configuration(Deleted));
        let error = fails(config.update(|map| map.clear())).await;
        assert_kind!(error, Configuration(Deleted));
        assert_eq!(*config.get().unwrap(), value);
    }
    assert!(config.initialize(&value).await.unwrap());
    assert_eq!(*config.fetch_latest().await.unwrap(), value);

    // An update may remove the last key, and a later key gets its own node again.
    config.update(|map| map.clear()).await.unwrap();
    assert!(config.fetch_latest().await.unwrap().is_empty());
    config.update(|map| *map = value.clone()).await.unwrap();
    assert_eq!(client.get_data(&key).await.unwrap().data, "1");
    assert_eq!(client.get_data(&fixture.path).await.unwrap().data, "");
}

#[tokio::test]
async fn change_stream_outlives_its_configuration_and_ignores_unknown_bad_keys() {
    let (fixture, client, other) = setup_pair("typed-outlives").await;
    let editor = initialized(&client, &fixture.path, range(1, 2)).await;
    other.add_auth("digest", "bob:secret").await.unwrap();
    create_unreadable(&other, &format!("{}/hidden", fixture.path)).await;
    ok(other.create(format!("{}/text", fixture.path), "not JSON")).await;

    let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
    let mut changes = config.changes();
    drop(config);
    wait_for_value(&mut changes, &range(1, 2)).await;
    editor.update(|range| range.to = 3).await.unwrap();
    wait_for_value(&mut changes, &range(1, 3)).await;
}
