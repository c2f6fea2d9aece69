//! Groups, persistent nodes and service discovery in simulated time: outages and costs.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde::{Deserialize, Deserializer};
use testkit::proxy::Proxy;
use testkit::wait::with_timeout;
use tests::recipe_fixture::stable_request_count;
use tests::recipe_support::{
    TICK, assert_unreachable, next_ok, ok, start_node, start_outage, wait_data, wait_deleted,
};
use tests::server::{Connect as _, TestServer};
use tokio::time::Instant;
use zk_client::{Client, Outcome};
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance, ServiceType};
use zk_recipes::nodes::{Group, GroupMember, PersistentNode};

const SESSION_TIMEOUT: Duration = Duration::from_secs(60);
const PATH: &str = "/services/web";
const INSTANCE: &str = r#"{"payload":1}"#;

/// Returns a client, its proxy, and a second client that does not use the proxy.
async fn clients() -> (Client, Proxy, Client) {
    let server = TestServer::simulated(TICK);
    let (proxy, other) = (server.proxy(), server.proxy().client(SESSION_TIMEOUT).await);
    (proxy.client(SESSION_TIMEOUT).await, proxy, other)
}

#[tokio::test(start_paused = true)]
async fn unregister_gives_up_after_three_seconds_and_completes_in_background() {
    for service_type in [
        ServiceType::Dynamic,
        ServiceType::Static,
        ServiceType::Permanent,
    ] {
        let (client, proxy, other) = clients().await;
        let discovery = ServiceDiscovery::new(&client, "/services").unwrap();
        let instance = ServiceInstance::builder("web").id("ada");
        let instance = instance.service_type(service_type).build();
        let registration = discovery.register(instance).unwrap();
        registration.wait_created().await.unwrap();
        start_outage(&client, &proxy).await;

        let started = Instant::now();
        let error = registration.unregister().await.unwrap_err();
        assert_eq!(started.elapsed().as_secs(), 3);
        assert_unreachable(&error, Outcome::Unknown);
        proxy.refuse(false);
        wait_deleted(&other, &format!("{PATH}/ada")).await;
        assert!(client.state().is_connected());
    }
}

#[tokio::test(start_paused = true)]
async fn member_that_never_joined_leaves_at_once_during_outage() {
    let (client, proxy, _) = clients().await;
    start_outage(&client, &proxy).await;
    let member = GroupMember::join(&client, PATH, "ada", "").unwrap();
    ok(member.leave().timeout(Duration::from_millis(1))).await;
}

#[tokio::test(start_paused = true)]
async fn set_data_that_times_out_has_unknown_outcome_and_is_still_written() {
    let (client, proxy, other) = clients().await;
    let node = start_node(&client, PATH, "old").await;
    start_outage(&client, &proxy).await;
    let error = node.set_data("new").await.unwrap_err();
    assert_unreachable(&error, Outcome::Unknown);
    proxy.refuse(false);
    wait_data(&other, PATH, "new").await;
}

#[tokio::test(start_paused = true)]
async fn set_data_that_was_not_done_is_not_written_when_node_is_created_later() {
    let (client, _proxy, other) = clients().await;
    other.create(PATH, "").with_parents().await.unwrap();
    let node = PersistentNode::start(&client, PATH, "old").unwrap();
    let error = node.set_data("new").await.unwrap_err();
    assert_eq!(error.outcome(), Outcome::NotDone);
    other.delete(PATH).await.unwrap();
    let mut states = node.state_changes();
    while !with_timeout(states.next()).await.unwrap().is_present() {}
    assert_eq!(other.get_data(PATH).await.unwrap().data, "old");
}

async fn create_children(client: &Client, count: usize) {
    client.create(PATH, "").with_parents().await.unwrap();
    for first in (0..count).step_by(1_000) {
        let mut multi = client.multi();
        for id in first..count.min(first + 1_000) {
            multi.create(format!("{PATH}/{id}"), INSTANCE);
        }
        multi.commit().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn join_and_leave_cost_observer_one_request_regardless_of_group_size() {
    for count in [10, testkit::scaled(1_500, 5_000)] {
        let (client, proxy, other) = clients().await;
        create_children(&other, count).await;
        let mut changes = Group::new(&client, PATH).unwrap().changes();
        let mut next = async || next_ok(changes.next()).await;
        let first = next().await;
        assert_eq!((first.joined.len(), first.members.len()), (count, count));
        let loaded = stable_request_count(&client, &proxy).await;
        // The first reads are not batched, because the size of the nodes is unknown.
        assert!(loaded <= 32 + count / 32, "{loaded} requests");

        let ada = GroupMember::join(&other, PATH, "ada", "").unwrap();
        let second = next().await;
        assert_eq!((second.joined.len(), second.members.len()), (1, count + 1));
        let is_shared = std::ptr::eq(&first.members[0], &second.members[0]);
        assert!(is_shared, "members were copied");
        ada.leave().await.unwrap();
        assert_eq!(next().await.left, second.joined);
        assert_eq!(stable_request_count(&client, &proxy).await - loaded, 2);
    }
}

#[tokio::test(start_paused = true)]
async fn new_instance_is_read_and_parsed_once_for_provider_and_all_streams() {
    static PARSES: AtomicUsize = AtomicUsize::new(0);
    struct Counted;
    impl<'de> Deserialize<'de> for Counted {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            PARSES.fetch_add(1, Ordering::Relaxed);
            u8::deserialize(deserializer).map(|_| Self)
        }
    }

    let count = testkit::scaled(1_500, 5_000);
    let (client, proxy, other) = clients().await;
    create_children(&other, count).await;
    let discovery = ServiceDiscovery::new(&client, "/services").unwrap();
    let web = discovery.with_payload::<Counted>().provider("web");
    let web = web.start().unwrap();
    let mut streams = [web.cache().changes(), web.cache().changes()];
    let mut expect = async |registered, usable| {
        for changes in &mut streams {
            let change = next_ok(changes.next()).await;
            assert_eq!(change.instances.len(), registered);
        }
        assert_eq!(web.instances().await.unwrap().len(), usable);
    };
    expect(count, count).await;
    let loaded = stable_request_count(&client, &proxy).await;

    let path = format!("{PATH}/ada");
    other.create(&path, INSTANCE).await.unwrap();
    expect(count + 1, count + 1).await;
    ok(other.set_data(&path, r#"{"payload":1,"enabled":false}"#)).await;
    expect(count + 1, count).await;
    other.delete(format!("{PATH}/7")).await.unwrap();
    expect(count, count - 1).await;
    assert_eq!(stable_request_count(&client, &proxy).await - loaded, 3);
    assert_eq!(PARSES.load(Ordering::Relaxed), count + 2);
}
