//! An empty node that another recipe has created as its parent holds no number and no JSON.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tests::recipe_fixture::RecipeFixture;
use tests::recipe_support::{child_names, create, fails, next_ok, ok, setup};
use zk_client::Client;
use zk_recipes::atomic::{DistributedAtomicLong, DistributedAtomicValue};
use zk_recipes::config::{Configuration, TypedNode};
use zk_recipes::discovery::ServiceDiscovery;
use zk_recipes::error::{ConfigurationError, ErrorKind};
use zk_recipes::format::Format;
use zk_recipes::nodes::Group;
use zk_recipes::shared::{SharedCount, SharedValue};
use zk_recipes::{Guard, InterProcessMutex};

/// Returns a fixture whose path exists only as the parent of a lock.
async fn setup_parent(name: &str) -> (RecipeFixture, Client, Guard) {
    let (fixture, client) = setup(name).await;
    let mutex = InterProcessMutex::new(&client, format!("{}/lock", fixture.path)).unwrap();
    let guard = ok(mutex.acquire()).await;
    (fixture, client, guard)
}

#[tokio::test]
async fn counter_is_initialized_once() {
    let (fixture, client, _guard) = setup_parent("bare-counter").await;
    let counter = || DistributedAtomicLong::new(&client, &fixture.path).unwrap();
    let (first, second) = (counter(), counter());
    let stored = tokio::join!(ok(first.initialize(100)), ok(second.initialize(100)));
    assert_ne!(stored.0, stored.1);
    assert_eq!(ok(first.decrement()).await, 99);
    assert!(!ok(second.initialize(5)).await);
}

#[tokio::test]
async fn first_read_of_a_count_stores_its_seed() {
    for is_stream in [false, true] {
        let (fixture, client, _guard) = setup_parent(&format!("bare-count-{is_stream}")).await;
        let count = |seed| SharedCount::new(&client, &fixture.path, seed).unwrap();
        let first = if is_stream {
            next_ok(count(4).changes().next()).await
        } else {
            ok(count(4).get()).await.value
        };
        assert_eq!(first, 4);
        assert_eq!(ok(count(9).get()).await.value, 4);
    }
}

#[tokio::test]
async fn json_node_is_missing_until_it_is_initialized() {
    let (fixture, client, _guard) = setup_parent("bare-json").await;
    let node = TypedNode::<u32>::new(&client, &fixture.path).unwrap();
    let mut changes = node.changes();
    assert_eq!(next_ok(changes.next()).await, None);
    assert_eq!(ok(node.get()).await, None);
    assert_eq!(ok(node.update(|value| *value += 1)).await, None);
    assert!(ok(node.initialize(&7)).await);
    assert!(!ok(node.initialize(&8)).await);
    assert_eq!(next_ok(changes.next()).await, Some(7));
}

#[derive(Clone)]
struct Text;

impl Format<String> for Text {
    type Error = std::string::FromUtf8Error;

    fn serialize(&self, value: &String) -> Result<Vec<u8>, Self::Error> {
        Ok(value.clone().into())
    }

    fn deserialize(&self, data: &[u8]) -> Result<String, Self::Error> {
        String::from_utf8(data.into())
    }
}

/// This is how Curator and earlier releases store an empty value.
#[tokio::test]
async fn bytes_and_custom_formats_keep_their_empty_value() {
    let (fixture, client) = setup("bare-bytes").await;
    let path = &fixture.path;
    create(&client, path, "").await;
    let value = DistributedAtomicValue::new(&client, path).unwrap();
    assert!(!ok(value.initialize("new")).await);
    assert_eq!(ok(value.get()).await.unwrap(), "");
    let shared = SharedValue::new(&client, path, "seed").unwrap();
    assert_eq!(ok(shared.get()).await.data, "");
    let text = TypedNode::with_format(&client, path, Text).unwrap();
    assert!(!ok(text.initialize(&"new".into())).await);
    assert_eq!(ok(text.get()).await.unwrap(), "");
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Settings {
    limits: BTreeMap<String, u32>,
}

fn settings() -> Settings {
    let limits = [("ada".to_owned(), 5)].into();
    Settings { limits }
}

#[tokio::test]
async fn configuration_is_initialized_beside_a_lock() {
    let (fixture, client, guard) = setup_parent("bare-config").await;
    let config = Configuration::start(&client, &fixture.path).unwrap();
    assert!(ok(config.initialize(&settings())).await);
    assert!(!ok(config.initialize(&settings())).await);
    assert_eq!(*ok(config.fetch_latest()).await, settings());
    ok(guard.verify()).await;
}

/// Such a value would replace the node's children.
#[tokio::test]
async fn configuration_without_keys_does_not_delete_a_lock() {
    let (fixture, client, guard) = setup_parent("bare-scalar").await;
    let config = Configuration::<u32>::start(&client, &fixture.path).unwrap();
    assert!(!ok(config.initialize(&5)).await);
    ok(guard.verify()).await;
}

#[tokio::test]
async fn configuration_keeps_a_map_that_has_been_emptied() {
    let (fixture, client) = setup("bare-map").await;
    create(&client, format!("{}/limits/ben", fixture.path), "1").await;
    let config = Configuration::<Settings>::start(&client, &fixture.path).unwrap();
    ok(config.update(|settings| settings.limits.clear())).await;
    assert!(!ok(config.initialize(&settings())).await);
    assert!(ok(config.fetch_latest()).await.limits.is_empty());
    let limits = child_names(&client, &format!("{}/limits", fixture.path)).await;
    assert_eq!(limits, [""; 0]);
}

/// Unlike a recipe's parent, these nodes have never had children.
#[tokio::test]
async fn configuration_of_empty_keys_is_initialized_and_notices_its_deletion() {
    type Tenants = BTreeMap<String, BTreeMap<String, u32>>;
    let (fixture, client) = setup("bare-keys").await;
    create(&client, format!("{}/ada", fixture.path), "").await;
    let config = Configuration::<Tenants>::start(&client, &fixture.path).unwrap();
    let initial = Tenants::from([("ben".to_owned(), BTreeMap::new())]);
    assert!(!ok(config.initialize(&initial)).await);
    let loaded = ok(config.fetch_latest()).await;

    ok(client.delete(&fixture.path).with_children()).await;
    let error = fails(config.fetch_latest()).await;
    let is_deleted = matches!(
        error.kind(),
        ErrorKind::Configuration(ConfigurationError::Deleted)
    );
    assert!(is_deleted, "{error}");
    assert_eq!(config.get(), Some(loaded));
}

#[tokio::test]
async fn keeper_is_neither_a_member_nor_a_service() {
    let (fixture, client) = setup("bare-listed").await;
    create(&client, &fixture.path, "").await;
    ok(SharedCount::new(&client, &fixture.path, 1).unwrap().get()).await;
    assert_eq!(child_names(&client, &fixture.path).await.len(), 1);

    let group = Group::new(&client, &fixture.path).unwrap();
    assert_eq!(ok(group.members()).await, []);
    assert_eq!(next_ok(group.changes().next()).await.joined, []);
    let discovery = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    assert_eq!(ok(discovery.names()).await, [""; 0]);
}
