//! Tests for the typed recipes, `Node` and `Configuration`. A `Configuration` spans several nodes
//! and must update them atomically.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::RequestFate;
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use zk_client::{Acl, Client, CreateMode, ErrorCode, OpCode, Outcome, Perms, digest_id};
use zk_recipes::{Configuration, ConfigurationChanges, ConfigurationError, Error, ErrorKind, Node};

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("typed-{test}")).await
}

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

fn is_deserialize_error(error: &Error, path: &str) -> bool {
    matches!(error.kind(), ErrorKind::Deserialize(_)) && error.path() == path
}

/// CURATOR-606: several clients update one value while replies are occasionally lost. No update may
/// be lost or applied twice (fs R18).
#[tokio::test]
async fn curator_606_concurrent_updates_apply_exactly_once() {
    const CLIENTS: i64 = 3;
    const UPDATES: i64 = 20;
    let fixture = fixture("update").await;
    let mut tasks = Vec::new();
    for _ in 0..CLIENTS {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let node = Node::<Range>::new(&client, &fixture.path).unwrap();
        tasks.push(tokio::spawn(async move {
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
                let now = with_timeout(node.try_update(next)).await.unwrap().unwrap();
                seen.push(now.from);
            }
            seen
        }));
    }
    let mut seen = Vec::new();
    for updates in tasks {
        seen.extend(updates.await.unwrap());
    }
    seen.sort_unstable();
    assert_eq!(seen, (1..=CLIENTS * UPDATES).collect::<Vec<_>>());
}

/// CURATOR-609: `delete` must succeed even if the node's data is malformed, or if other clients
/// have left commit markers under the node. Those clients must keep working afterward.
#[tokio::test]
async fn curator_609_delete_succeeds_regardless_of_node_data() {
    let fixture = fixture("delete").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let path = format!("{}/value", fixture.path);
    let node = Node::<Range>::new(&client, &path).unwrap();
    assert!(!node.delete().await.unwrap());
    assert!(node.initialize(&range(1, 2)).await.unwrap());
    assert!(!node.initialize(&range(3, 4)).await.unwrap());
    let other = fixture.client().await;
    let other_node = Node::<Range>::new(&other, &path).unwrap();
    let widen = |range: &mut Range| range.to += 1;
    assert_eq!(
        with_timeout(other_node.update(widen)).await.unwrap(),
        Some(range(1, 3))
    );
    other.set_data(&path, "no range").await.unwrap();
    client.sync(&path).await.unwrap();
    for error in [
        node.get().await.unwrap_err(),
        with_timeout(node.update(widen)).await.unwrap_err(),
    ] {
        assert!(is_deserialize_error(&error, &path), "{error}");
    }

    // The reply is lost, and another client recreates the node before the delete can be retried.
    proxy.refuse(true);
    proxy.disconnect_at_request(OpCode::MULTI, 1, RequestFate::Delivered);
    let deleting = tokio::spawn({
        let node = node.clone();
        async move { node.delete().await }
    });
    eventually(
        "node deletion and connection loss",
        WAIT_TIMEOUT,
        async || {
            let is_gone = synced_stat(&other, &path).await.is_none();
            (is_gone && proxy.open() == 0).then_some(())
        },
    )
    .await;
    with_timeout(other_node.set(&range(5, 6))).await.unwrap();
    proxy.refuse(false);
    assert!(with_timeout(deleting).await.unwrap().unwrap());
    client.sync(&path).await.unwrap();
    assert_eq!(node.get().await.unwrap(), Some(range(5, 6)));

    // Any child other than a commit marker makes the delete fail.
    other.create(format!("{path}/child"), "").await.unwrap();
    let error = with_timeout(node.delete()).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NOT_EMPTY), "{error}");
}

#[tokio::test]
async fn fs_r16_node_subscriber_sees_writes_made_during_outage() {
    let fixture = fixture("node-changes").await;
    let (client, proxy) = fixture.proxied(LONG_SESSION).await;
    let other = fixture.client().await;
    let node = Node::<Range>::new(&client, &fixture.path).unwrap();
    let other_node = Node::<Range>::new(&other, &fixture.path).unwrap();
    let mut changes = node.changes();
    let mut next = async || with_timeout(changes.next()).await.unwrap();
    assert_eq!(next().await.unwrap(), None);
    other_node.set(&range(1, 2)).await.unwrap();
    assert_eq!(next().await.unwrap(), Some(range(1, 2)));
    other.set_data(&fixture.path, "").await.unwrap();
    let error = next().await.unwrap_err();
    assert!(is_deserialize_error(&error, &fixture.path), "{error}");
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
    changes: &mut ConfigurationChanges<T>,
) -> Result<Arc<T>, Error> {
    with_timeout(changes.next()).await.unwrap()
}

/// Consumes changes until the configuration's value equals `expected`.
async fn wait_for_value(changes: &mut ConfigurationChanges<Range>, expected: &Range) {
    while *next_value(changes).await.unwrap() != *expected {}
}

/// CURATOR-675: if the configuration has no valid value, callers must receive an error that
/// explains why, instead of continuing to wait.
#[tokio::test]
async fn curator_675_invalid_key_is_reported_and_last_good_value_is_kept() {
    let fixture = fixture("bad-value").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let path = format!("{}/config", fixture.path);
    let config = Configuration::<Range>::start(&client, &path).unwrap();
    let error = with_timeout(config.fetch_latest()).await.unwrap_err();
    assert!(is_deserialize_error(&error, &path), "{error}");
    assert!(config.get().is_none());
    let error = with_timeout(config.update(|_| ())).await.unwrap_err();
    assert!(is_deserialize_error(&error, &path), "{error}");
    let mut changes = config.changes();
    assert!(next_value(&mut changes).await.is_err());

    assert!(with_timeout(config.initialize(&range(1, 5))).await.unwrap());
    assert!(!with_timeout(config.initialize(&range(2, 5))).await.unwrap());
    assert_eq!(*next_value(&mut changes).await.unwrap(), range(1, 5));
    assert_eq!(
        *with_timeout(config.fetch_latest()).await.unwrap(),
        range(1, 5)
    );

    let to = format!("{path}/to");
    other.set_data(&to, "many").await.unwrap();
    let error = next_value(&mut changes).await.unwrap_err();
    assert!(is_deserialize_error(&error, &to), "{error}");
    assert!(is_deserialize_error(&config.last_error().unwrap(), &to));
    assert_eq!(*config.get().unwrap(), range(1, 5));
    let error = with_timeout(config.fetch_latest()).await.unwrap_err();
    assert!(is_deserialize_error(&error, &to), "{error}");
    let error = with_timeout(config.update(|range| range.to = 7))
        .await
        .unwrap_err();
    assert!(is_deserialize_error(&error, &to), "{error}");

    let to_node = Node::<i64>::new(&other, &to).unwrap();
    with_timeout(to_node.set(&9)).await.unwrap();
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
    with_timeout(config.update(|range| range.names.clear()))
        .await
        .unwrap();
    assert!(synced_stat(&other, format!("{path}/names")).await.is_none());
    assert!(synced_stat(&other, format!("{path}/newer")).await.is_some());
}

/// Clients update two keys per transaction while requests and replies are lost. Subscribers must
/// never see a partial update (fs R16, fs R18).
#[tokio::test]
async fn fs_r18_multi_key_updates_apply_atomically_and_once() {
    const CLIENTS: i64 = 3;
    const UPDATES: i64 = 12;
    let fixture = fixture("together").await;
    let client = fixture.client().await;
    let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
    assert!(with_timeout(config.initialize(&range(0, 0))).await.unwrap());
    let mut tasks = Vec::new();
    for _ in 0..CLIENTS {
        let (client, proxy) = fixture.proxied(LONG_SESSION).await;
        let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
        let (subscriber, proxy) = (config.clone(), Arc::new(proxy));
        let network = Arc::clone(&proxy);
        tasks.push(tokio::spawn(async move {
            let (mut changes, mut last) = (subscriber.changes(), 0);
            while last < CLIENTS * UPDATES {
                let now = next_value(&mut changes).await.unwrap();
                assert!(
                    now.from == -now.to && now.to >= last,
                    "{now:?} after {last}"
                );
                last = now.to;
            }
            drop(network);
        }));
        tasks.push(tokio::spawn(async move {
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
                with_timeout(update).await.unwrap();
            }
        }));
    }
    for task in tasks {
        with_timeout(task).await.unwrap();
    }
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
    const LAST: u32 = 100;
    let fixture = fixture("halves").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let config = Configuration::<BTreeMap<u16, u32>>::start(&client, &fixture.path).unwrap();
    let first = (0..KEYS).map(|key| (key, 0)).collect();
    assert!(with_timeout(config.initialize(&first)).await.unwrap());
    let writing = tokio::spawn({
        let path = fixture.path.clone();
        async move {
            other.sync(&path).await.unwrap();
            for value in 1..=LAST {
                let mut multi = other.multi();
                for key in 0..KEYS {
                    multi.set_data(format!("{path}/{key}"), value.to_string());
                }
                multi.commit().await.unwrap();
            }
        }
    });
    let mut last = 0;
    while last < LAST {
        let now = with_timeout(config.fetch_latest()).await.unwrap();
        last = now[&0];
        assert!(now.values().all(|value| *value == last), "{now:?}");
    }
    with_timeout(writing).await.unwrap();
}

/// Two clients update a range concurrently. One sets `from` based on `to`, and the other sets `to`
/// based on `from`. If both committed using the original values, `from` would exceed `to`.
#[tokio::test]
async fn concurrent_updates_do_not_cause_write_skew() {
    let fixture = fixture("skew").await;
    for round in 0..10 {
        let path = format!("{}/{round}", fixture.path);
        let (one, other) = (fixture.client().await, fixture.client().await);
        let one = Configuration::<Range>::start(&one, &path).unwrap();
        let other = Configuration::<Range>::start(&other, &path).unwrap();
        assert!(with_timeout(one.initialize(&range(0, 10))).await.unwrap());
        let (up, down) = tokio::join!(
            with_timeout(one.update(|range| range.from = range.from.max(range.to - 1))),
            with_timeout(other.update(|range| range.to = range.to.min(range.from + 1))),
        );
        let last = [up.unwrap(), down.unwrap()];
        assert!(last.iter().all(|range| range.from <= range.to), "{last:?}");
        let now = with_timeout(one.update(|_| ())).await.unwrap();
        assert!(last.contains(&now) && now.to == now.from + 1, "{now:?}");
    }
}

/// Changes made after the session expires must be delivered in the next session (fs R4, fs R17).
#[tokio::test]
async fn fs_r17_configuration_survives_session_expiry() {
    let fixture = fixture("session").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
    assert!(with_timeout(config.initialize(&range(1, 2))).await.unwrap());
    with_timeout(config.fetch_latest()).await.unwrap();
    let mut changes = config.changes();
    wait_for_value(&mut changes, &range(1, 2)).await;
    fixture.kill_session(&client).await;
    let to = Node::<i64>::new(&other, format!("{}/to", fixture.path)).unwrap();
    with_timeout(to.set(&3)).await.unwrap();
    wait_for_value(&mut changes, &range(1, 3)).await;
    let now = with_timeout(config.update(|range| range.from = 0))
        .await
        .unwrap();
    assert_eq!(now, range(0, 3));
    wait_for_value(&mut changes, &now).await;
    client.close().await.unwrap();
    assert!(next_value(&mut changes).await.unwrap_err().is_closed());
    assert!(with_timeout(changes.next()).await.is_none());
    assert_eq!(*config.get().unwrap(), now);
    let error = with_timeout(config.update(|_| ())).await.unwrap_err();
    assert!(error.is_closed(), "{error}");
}

/// Dropping a `Configuration` must remove its watches and commit markers, even if some updates were
/// canceled while in flight.
#[tokio::test]
async fn dropped_configuration_leaks_no_watch_or_commit_marker() {
    let fixture = fixture("dropped").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
    assert!(with_timeout(config.initialize(&range(0, 0))).await.unwrap());
    with_timeout(config.fetch_latest()).await.unwrap();
    let mut changes = config.changes();
    wait_for_value(&mut changes, &range(0, 0)).await;
    for drop_point in drop_points(12) {
        let _ = with_timeout(drop_at(config.update(|range| range.to += 1), drop_point)).await;
    }
    drop((config, changes));
    fixture.wait_children(&other, 2).await;
    eventually("no watches", WAIT_TIMEOUT, async || {
        (fixture.watches().await == 0).then_some(())
    })
    .await;
}

/// `Configuration` ignores nodes that the client is not allowed to read. If an update tries to
/// create a key where such a node already exists, the update must fail instead of retrying forever.
#[tokio::test]
async fn update_fails_when_key_is_unreadable_or_ephemeral() {
    let fixture = fixture("hidden").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let config = Configuration::<Range>::start(&client, &fixture.path).unwrap();
    assert!(with_timeout(config.initialize(&range(1, 2))).await.unwrap());
    other.add_auth("digest", "bob:secret").await.unwrap();
    let names = format!("{}/names", fixture.path);
    create_unreadable(&other, &names).await;
    let add = |range: &mut Range| range.names = [("a".to_owned(), 1)].into();
    let error = with_timeout(config.update(add)).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NODE_EXISTS), "{error}");
    assert!(error.to_string().contains(&names), "{error}");
    other.delete(&names).await.unwrap();

    other
        .create(&names, "1")
        .mode(CreateMode::Ephemeral)
        .await
        .unwrap();
    let error = with_timeout(config.update(add)).await.unwrap_err();
    let is_conflict = matches!(
        error.kind(),
        ErrorKind::NodeKindConflict { ephemeral: true }
    );
    assert!(is_conflict && error.path() == names, "{error}");
}

#[tokio::test]
async fn configuration_reports_no_auth_until_acl_allows_reads() {
    let fixture = fixture("refused").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    other.add_auth("digest", "bob:secret").await.unwrap();
    create_unreadable(&other, &fixture.path).await;
    client.sync(&fixture.path).await.unwrap();
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, &fixture.path).unwrap();
    let mut changes = config.changes();
    for error in [
        next_value(&mut changes).await.unwrap_err(),
        with_timeout(config.fetch_latest()).await.unwrap_err(),
        config.last_error().unwrap(),
    ] {
        assert_eq!(error.code(), Some(ErrorCode::NO_AUTH), "{error}");
    }
    let open = other.set_acl(&fixture.path, vec![Acl::open_unsafe()]);
    open.await.unwrap();
    while next_value(&mut changes).await.is_err() {}
    assert!(config.last_error().is_none() && config.get().unwrap().is_empty());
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
    let fixture = fixture("deep").await;
    let client = fixture.client().await;
    for (key, data) in [
        ("ports/web/http", "80"),
        ("ports/web/https", "443"),
        ("ports/mail", r#"{"smtp": 25}"#),
    ] {
        let create = client.create(format!("{}/{key}", fixture.path), data);
        create.with_parents().await.unwrap();
    }
    type Ports = BTreeMap<String, BTreeMap<String, u16>>;
    let config = Configuration::<BTreeMap<String, Ports>>::start(&client, &fixture.path).unwrap();
    let now = with_timeout(config.fetch_latest()).await.unwrap();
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
    let fixture = fixture("unreadable").await;
    let client = fixture.client().await;
    let node = Node::<f64>::new(&client, format!("{}/node", fixture.path)).unwrap();
    let config =
        Configuration::<Settings>::start(&client, format!("{}/all", fixture.path)).unwrap();
    let settings = |seconds| Settings {
        seconds,
        colour: "red".into(),
    };
    let assert_rejected = |error: Error| {
        let is_serialize_error = matches!(error.kind(), ErrorKind::Serialize(_));
        assert!(
            is_serialize_error && error.to_string().contains("could not be deserialized"),
            "{error}"
        );
    };
    for non_finite in [f64::INFINITY, f64::NAN] {
        assert_rejected(with_timeout(node.set(&non_finite)).await.unwrap_err());
        assert_rejected(
            with_timeout(config.initialize(&settings(non_finite)))
                .await
                .unwrap_err(),
        );
    }
    assert!(
        with_timeout(config.initialize(&settings(1.0)))
            .await
            .unwrap()
    );
    assert_rejected(
        with_timeout(config.update(|now| now.seconds = f64::INFINITY))
            .await
            .unwrap_err(),
    );

    // Store the key under its alias. Writing the canonical name as well would make the value
    // ambiguous.
    let keys = format!("{}/all", fixture.path);
    client.delete(format!("{keys}/colour")).await.unwrap();
    client
        .create(format!("{keys}/color"), "\"blue\"")
        .await
        .unwrap();
    assert_eq!(
        with_timeout(config.fetch_latest()).await.unwrap().colour,
        "blue"
    );
    assert_rejected(
        with_timeout(config.update(|now| now.colour = "green".into()))
            .await
            .unwrap_err(),
    );
    let now = with_timeout(config.update(|now| now.seconds = 2.0))
        .await
        .unwrap();
    assert_eq!((now.seconds, &*now.colour), (2.0, "blue"));
}

#[tokio::test]
async fn validator_rejects_stored_values_and_writes() {
    let fixture = fixture("validator").await;
    let client = fixture.client().await;
    let config = Configuration::builder(&client, &fixture.path)
        .validator(|range: &Range| {
            if range.from <= range.to {
                Ok(())
            } else {
                Err("reversed")
            }
        })
        .start()
        .unwrap();
    let assert_rejected = |error: Error| {
        let expected = ConfigurationError::Rejected {
            reason: "reversed".into(),
        };
        assert!(
            matches!(error.kind(), ErrorKind::Configuration(kind) if *kind == expected),
            "{error}"
        );
        assert_eq!(error.outcome(), Outcome::NotDone);
    };
    assert_rejected(config.initialize(&range(2, 1)).await.unwrap_err());
    assert!(config.initialize(&range(1, 2)).await.unwrap());
    assert_rejected(config.update(|range| range.from = 3).await.unwrap_err());
    assert_eq!(*config.fetch_latest().await.unwrap(), range(1, 2));

    let mut changes = config.changes();
    wait_for_value(&mut changes, &range(1, 2)).await;
    client
        .set_data(format!("{}/from", fixture.path), "5")
        .await
        .unwrap();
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
    let fixture = fixture("deleted").await;
    let client = fixture.client().await;
    let config = Configuration::<BTreeMap<String, u8>>::start(&client, &fixture.path).unwrap();
    assert!(config.fetch_latest().await.unwrap().is_empty());
    let value = BTreeMap::from([("a".to_owned(), 1)]);
    assert!(config.initialize(&value).await.unwrap());
    config.fetch_latest().await.unwrap();

    // A recursive delete removes the keys first, and then the root node.
    let key = format!("{}/a", fixture.path);
    for path in [&key, &fixture.path] {
        client.delete(path).with_children().await.unwrap();
        for error in [
            config.fetch_latest().await.unwrap_err(),
            config.update(|map| map.clear()).await.unwrap_err(),
        ] {
            assert!(
                matches!(
                    error.kind(),
                    ErrorKind::Configuration(ConfigurationError::Deleted)
                ),
                "{error}"
            );
        }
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
    let fixture = fixture("outlives").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let editor = Configuration::<Range>::start(&client, &fixture.path).unwrap();
    assert!(editor.initialize(&range(1, 2)).await.unwrap());
    other.add_auth("digest", "bob:secret").await.unwrap();
    create_unreadable(&other, &format!("{}/hidden", fixture.path)).await;
    other
        .create(format!("{}/text", fixture.path), "not JSON")
        .await
        .unwrap();

    let mut changes = Configuration::<Range>::start(&client, &fixture.path)
        .unwrap()
        .changes();
    wait_for_value(&mut changes, &range(1, 2)).await;
    editor.update(|range| range.to = 3).await.unwrap();
    wait_for_value(&mut changes, &range(1, 3)).await;
}
