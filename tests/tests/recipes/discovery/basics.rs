//! Tests for `ServiceDiscovery`: registration, lookup and instance selection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use testkit::wait::with_timeout;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat};
use tests::recipe_support::{
    assert_kind, assert_message, create, fails, next_err, next_ok, ok, setup, setup_pair,
    start_outage, unreadable, wait_disconnected, wait_for,
};
use tower::balance::p2c::Balance;
use tower::load::Constant;
use tower::{Service as _, ServiceExt as _, service_fn};
use zk_client::{Client, CreateMode};
use zk_recipes::discovery::{
    DownInstancePolicy, RandomStrategy, ServiceDiscovery, ServiceInstance, ServiceRegistration,
    ServiceType, StickyStrategy,
};

type Instance = ServiceInstance<String>;

fn discovery(fixture: &RecipeFixture, client: &Client) -> ServiceDiscovery<String> {
    let discovery = ServiceDiscovery::new(client, &fixture.path).unwrap();
    discovery.with_payload()
}

/// Builds a service instance with a fixed registration time, so that instances with the same id
/// compare equal.
fn instance(id: &str) -> Instance {
    let instance = ServiceInstance::builder("web").id(id).address("10.0.0.7");
    let instance = instance.port(8080).payload("first".to_owned());
    instance.registration_time(SystemTime::UNIX_EPOCH).build()
}

/// Registers `instance` and waits until its node exists.
async fn register(
    discovery: &ServiceDiscovery<String>,
    instance: Instance,
) -> ServiceRegistration<String> {
    let registration = discovery.register(instance).unwrap();
    ok(registration.wait_created()).await;
    registration
}

fn ids<'a>(instances: impl IntoIterator<Item = &'a Arc<Instance>>) -> Vec<&'a str> {
    instances.into_iter().map(|found| &*found.id).collect()
}

#[tokio::test]
async fn instance_can_be_registered_found_updated_and_unregistered() {
    let (fixture, client, other) = setup_pair("discovery-life").await;
    let (ours, theirs) = (discovery(&fixture, &client), discovery(&fixture, &other));
    assert!(theirs.names().await.unwrap().is_empty());
    assert!(theirs.instances("web").await.unwrap().is_empty());
    assert_eq!(theirs.instance("web", "ada").await.unwrap(), None);
    let web = theirs.cache("web").unwrap();
    let mut changes = web.changes();
    assert!(next_ok(changes.next()).await.instances.is_empty());

    let ada = register(&ours, instance("ada")).await;
    assert_eq!(ids(&next_ok(changes.next()).await.added), ["ada"]);
    let path = format!("{}/web/ada", fixture.path);
    assert_eq!(ada.path().as_str(), path);
    let node = synced_stat(&other, &path).await.unwrap();
    assert_eq!(node.ephemeral_owner, client.session_id());
    assert_eq!(theirs.names().await.unwrap(), ["web"]);
    assert_eq!(theirs.instances("web").await.unwrap(), [instance("ada")]);
    let found = theirs.instance("web", "ada").await.unwrap();
    assert_eq!(found, Some(instance("ada")));

    let mut second = instance("ada");
    second.payload = Some("second".to_owned());
    ok(ada.update(second.clone())).await;
    let change = next_ok(changes.next()).await;
    assert_eq!(*change.changed[0], second);
    assert!(change.added.is_empty() && change.removed.is_empty());
    let ben = register(&ours, instance("ben")).await;
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.instances), ["ada", "ben"]);
    ok(ada.unregister()).await;
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.removed), ["ada"]);
    assert_eq!(ids(&change.instances), ["ben"]);
    assert_eq!(ids(&web.instances()), ["ben"]);
    drop(ben);
    assert_eq!(ids(&next_ok(changes.next()).await.removed), ["ben"]);

    other.close().await.unwrap();
    assert!(next_err(changes.next()).await.is_closed());
    assert!(with_timeout(changes.next()).await.is_none());
}

/// A permanent instance must not be unregistered when the registering process exits.
#[tokio::test]
async fn curator_94_instance_lifetime_depends_on_service_type() {
    let (fixture, observer) = setup("discovery-types").await;
    let observer_discovery = discovery(&fixture, &observer);
    let mut changes = observer_discovery.cache("web").unwrap().changes();
    for (service_type, survives_by_case) in [
        (ServiceType::Dynamic, [false, false]),
        (ServiceType::Static, [false, true]),
        (ServiceType::Permanent, [true, true]),
    ] {
        let mut template = instance("ada");
        template.service_type = service_type;
        for (is_killed, survives) in [false, true].into_iter().zip(survives_by_case) {
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            let registration = register(&discovery(&fixture, &client), template.clone()).await;
            while next_ok(changes.next()).await.instances.is_empty() {}
            if is_killed {
                // Simulate a crash followed by session expiry.
                start_outage(&client, &proxy).await;
                fixture.kill_session(&client).await;
            }
            drop(registration);
            // The client closes its session only after the dropped registration has sent its
            // cleanup requests.
            drop(client);
            if !is_killed {
                wait_disconnected(&proxy).await;
            }
            let path = format!("{}/web/ada", fixture.path);
            let left = synced_stat(&observer, &path).await;
            assert_eq!(left.is_some(), survives, "{service_type:?} {is_killed}");
            if survives {
                // Another client can remove the leftover instance by registering it again and then
                // unregistering it.
                let client = fixture.client().await;
                let again = register(&discovery(&fixture, &client), template.clone()).await;
                ok(again.unregister()).await;
            }
            while !next_ok(changes.next()).await.instances.is_empty() {}
        }
    }
}

#[tokio::test]
async fn later_registration_takes_over_duplicate_id() {
    let (fixture, early, late) = setup_pair("discovery-one-id").await;
    let observer = fixture.client().await;
    let web = discovery(&fixture, &observer).cache("web").unwrap();
    let mut changes = web.changes();
    let first = register(&discovery(&fixture, &early), instance("ada")).await;
    while next_ok(changes.next()).await.instances.is_empty() {}
    let mut other = instance("ada");
    other.port = Some(9090);
    let second = register(&discovery(&fixture, &late), other.clone()).await;
    // The takeover appears as a single change, with no removal in between.
    let change = next_ok(changes.next()).await;
    assert_eq!(*change.changed[0], other);
    assert!(change.added.is_empty() && change.removed.is_empty());
    ok(second.unregister()).await;
    ok(first.wait_created()).await;
    while next_ok(changes.next()).await.instances.to_vec() != [instance("ada").into()] {}
    ok(first.unregister()).await;
}

/// The node's owner is a session, so it does not tell two registrations of one client apart.
#[tokio::test]
async fn registration_restores_node_that_its_predecessor_in_the_same_session_deleted() {
    let (fixture, client) = setup("discovery-one-session").await;
    let discovery = discovery(&fixture, &client);
    let first = register(&discovery, instance("ada")).await;
    let mut successor = instance("ada");
    successor.port = Some(9090);
    let _second = register(&discovery, successor.clone()).await;
    ok(first.unregister()).await;
    let is_restored = async || {
        let found = discovery.instance("web", "ada").await.unwrap();
        found.as_ref() == Some(&successor)
    };
    wait_for("the successor is registered again", is_restored).await;
}

/// Simulates a restarted process that takes over its old node and writes the same data.
#[tokio::test]
async fn instance_that_reregisters_with_same_data_is_reported_as_changed() {
    let (fixture, old_client, client) = setup_pair("discovery-same").await;
    let _old_registration = register(&discovery(&fixture, &old_client), instance("ada")).await;
    let web = discovery(&fixture, &client).cache("web").unwrap();
    let mut changes = web.changes();
    while next_ok(changes.next()).await.instances.is_empty() {}
    let ada = register(&discovery(&fixture, &client), instance("ada")).await;
    let path = ada.path().as_str().to_owned();
    let owner = synced_stat(&client, &path).await.unwrap().ephemeral_owner;
    assert_eq!(owner, client.session_id());
    let change = next_ok(changes.next()).await;
    assert_eq!(ids(&change.changed), ["ada"]);
    assert!(change.added.is_empty() && change.removed.is_empty());
}

/// Lookups must still return the valid instances when other nodes are empty, malformed or
/// unreadable, or have a payload of the wrong type.
#[tokio::test]
async fn curator_574_invalid_nodes_do_not_hide_valid_instances() {
    let (fixture, client) = setup("discovery-invalid-nodes").await;
    let discovery = discovery(&fixture, &client);
    let web = discovery.cache("web").unwrap();
    let _ada = register(&discovery, instance("ada")).await;
    let node = |name: &str| format!("{}/web/{name}", fixture.path);
    client.create(node("empty"), "").await.unwrap();
    client.create(node("text"), "on").await.unwrap();
    let number = r#"{"name":"web","id":"number","payload":5}"#;
    client.create(node("number"), number).await.unwrap();
    ok(client.create(node("hidden"), "").acl([unreadable()])).await;
    assert_eq!(discovery.instances("web").await.unwrap(), [instance("ada")]);
    ok(web.sync()).await;
    assert_eq!(ids(&web.instances()), ["ada"]);
    let errors = Vec::from_iter(web.invalid_instances().iter().map(ToString::to_string));
    assert_eq!(errors.len(), 2, "{errors:?}");
    for (message, name) in errors.iter().zip(["number", "text"]) {
        let prefix = format!("{}: ", node(name));
        assert!(message.starts_with(&prefix), "{message}");
        let error = discovery.instance("web", name).await.unwrap_err();
        assert_eq!(error.to_string(), *message);
    }
    assert_eq!(discovery.instance("web", "empty").await.unwrap(), None);
    // An invalid node becomes visible once its data is fixed.
    let fixed = r#"{"name":"web","id":"number","payload":"5"}"#;
    client.set_data(node("number"), fixed).await.unwrap();
    ok(web.sync()).await;
    assert_eq!(ids(&web.instances()), ["ada", "number"]);
    // Without a payload type, any payload is accepted.
    let untyped = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    assert_eq!(untyped.instances("web").await.unwrap().len(), 2);
}

#[tokio::test]
async fn invalid_registrations_are_rejected() {
    let (fixture, client) = setup("discovery-refused").await;
    let discovery = discovery(&fixture, &client);
    let register_error = |name: &str, id: &str| {
        let instance = ServiceInstance::builder(name).id(id).build();
        discovery.register(instance).unwrap_err()
    };
    for (name, id) in [("", "c"), ("a", "b/c")] {
        let error = register_error(name, id);
        assert_kind!(error, BadName(_));
        assert_message(&error, "must not be empty or contain a slash");
    }
    for (name, id) in [("a//b", "c"), ("a", ""), ("a", ".."), ("zoo\0", "c")] {
        assert_kind!(register_error(name, id), BadPath(_));
    }
    assert!(discovery.instances("a/../b").await.is_err());
    assert!(discovery.instance("a", "b/c").await.is_err());
    assert!(discovery.provider("/").start().is_err());

    let mut sequential = instance("ada");
    sequential.service_type = ServiceType::DynamicSequential;
    let error = discovery.register(sequential).unwrap_err();
    assert_kind!(error, InvalidArgument(_));
    assert_message(&error, "session expiry would create duplicates");
    let ada = register(&discovery, instance("ada")).await;
    let error = fails(ada.update(instance("ben"))).await;
    assert_kind!(error, InvalidArgument(_));
    assert_message(&error, "an update cannot change");

    // JSON cannot represent non-string map keys.
    let untyped = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    let map = BTreeMap::from([((1, 2), 3)]);
    let map = ServiceInstance::builder("web").payload(map).build();
    let error = untyped.with_payload().register(map).unwrap_err();
    assert_kind!(error, Serialize(_));
    // Java clients can register instances whose node name differs from their id.
    let node = format!("{}/web/eve0000000001", fixture.path);
    let json = r#"{"name":"web","id":"eve","serviceType":"DYNAMIC_SEQUENTIAL"}"#;
    let create = client.create(node, json).mode(CreateMode::Ephemeral);
    create.await.unwrap();
    let found = discovery.instance("web", "eve0000000001").await.unwrap();
    assert_eq!(found.unwrap().id, "eve");
}

/// An instance without a usable address is registered with the local host's, whatever the client's
/// default data is.
#[tokio::test]
async fn address_defaults_to_local_host() {
    let fixture = RecipeFixture::new("discovery-address").await;
    let client = fixture.client().await.with_default_data("worker 3");
    let discovery = discovery(&fixture, &client);
    let mut template = instance("ada");
    template.address = None;
    let ada = register(&discovery, template.clone()).await;
    let address = async || ok(discovery.instance("web", "ada")).await.unwrap().address;
    let local = Some(zk_client::local_address().to_string());
    assert_eq!(address().await, local);
    for unusable in [None, Some(""), Some("0.0.0.0"), Some("::"), Some("[::]")] {
        template.address = unusable.map(str::to_owned);
        ok(ada.update(template.clone())).await;
        assert_eq!(address().await, local, "{unusable:?}");
    }
}

/// A provider must not report "no instances" before its cache has loaded.
#[tokio::test]
async fn curator_705_first_lookup_waits_for_initial_load() {
    let (fixture, client, other) = setup_pair("discovery-first").await;
    let _ada = register(&discovery(&fixture, &client), instance("ada")).await;
    other.sync(&fixture.path).await.unwrap();
    for _ in 0..20 {
        let web = discovery(&fixture, &other).provider("web").start().unwrap();
        let found = ok(web.instance()).await;
        assert_eq!(*found.unwrap(), instance("ada"));
    }
}

#[tokio::test]
async fn provider_distributes_lookups_evenly_across_instances_by_default() {
    const CLIENTS: usize = 5;
    const INSTANCES: usize = 300;
    let (fixture, observer) = setup("discovery-many").await;
    let web = discovery(&fixture, &observer).provider("web");
    let web = web.start().unwrap();
    let mut changes = web.cache().changes();
    let mut registrations = Vec::new();
    for number in 0..CLIENTS {
        let client = fixture.client().await;
        let discovery = discovery(&fixture, &client);
        for index in 0..INSTANCES / CLIENTS {
            let instance = instance(&format!("{number}-{index:02}"));
            registrations.push(discovery.register(instance).unwrap());
        }
    }
    while next_ok(changes.next()).await.instances.len() < INSTANCES {}
    let mut picks = BTreeMap::new();
    for _ in 0..3 * INSTANCES {
        let instance = web.instance().await.unwrap().unwrap();
        *picks.entry(instance.id.clone()).or_insert(0) += 1;
    }
    assert_eq!(picks.len(), INSTANCES);
    assert!(picks.values().all(|times| *times == 3), "{picks:?}");
    // Unregister half of the instances.
    registrations.truncate(INSTANCES / 2);
    while next_ok(changes.next()).await.instances.len() > INSTANCES / 2 {}
    assert_eq!(web.instances().await.unwrap().len(), INSTANCES / 2);
}

#[tokio::test]
async fn provider_skips_disabled_filtered_and_down_instances() {
    let (fixture, client) = setup("discovery-choice").await;
    let discovery = discovery(&fixture, &client);
    let mut registrations = BTreeMap::new();
    for id in ["ada", "ben", "cleo"] {
        registrations.insert(id, register(&discovery, instance(id)).await);
    }
    let mut disabled = instance("dan");
    disabled.enabled = false;
    let _dan = register(&discovery, disabled).await;

    let policy = DownInstancePolicy::new(2, Duration::from_secs(3_600));
    let web = discovery.provider("web").down_instance_policy(policy);
    let web = web.filter(|instance| instance.id != "cleo");
    let web = web.start().unwrap();
    assert_eq!(ids(&web.instances().await.unwrap()), ["ada", "ben"]);
    assert_eq!(web.cache().instances().len(), 4);
    let ada = instance("ada");
    web.note_error(&ada);
    assert_eq!(web.instances().await.unwrap().len(), 2);
    web.note_error(&ada);
    assert_eq!(ids(&web.instances().await.unwrap()), ["ben"]);
    // Updating the payload does not clear the down status, because the instance is still the same
    // process.
    let mut second = ada.clone();
    second.payload = Some("second".to_owned());
    ok(registrations["ada"].update(second)).await;
    ok(web.cache().sync()).await;
    assert_eq!(ids(&web.instances().await.unwrap()), ["ben"]);
    // A new registration under the same id is not considered down. The old one goes first, because
    // it would delete the node of its successor in the same session.
    ok(registrations.remove("ada").unwrap().unregister()).await;
    let again = ServiceInstance::builder("web").id("ada").port(9090).build();
    registrations.insert("ada", register(&discovery, again).await);
    ok(web.cache().sync()).await;
    assert_eq!(ids(&web.instances().await.unwrap()), ["ada", "ben"]);

    let sticky = discovery.provider("web");
    let sticky = sticky.strategy(StickyStrategy::new(RandomStrategy));
    let sticky = sticky.start().unwrap();
    let first = ok(sticky.instance()).await.unwrap();
    for _ in 0..20 {
        let same = sticky.instance().await.unwrap().unwrap();
        assert_eq!(same.id, first.id);
    }
    ok(registrations.remove(&*first.id).unwrap().unregister()).await;
    ok(sticky.cache().sync()).await;
    let other = sticky.instance().await.unwrap().unwrap();
    assert_ne!(other.id, first.id);
    // Unregister everything except the disabled instance.
    drop(registrations);
    let is_empty = async || sticky.instance().await.unwrap().is_none();
    wait_for("no usable instance remains", is_empty).await;
    assert_eq!(ids(&sticky.cache().instances()), ["dan"]);
}

/// Spring Cloud allows slashes in service names, and Druid writes -1 for an unused port.
#[tokio::test]
async fn instances_of_spring_and_druid_are_found() {
    let (fixture, client) = setup("discovery-foreign").await;
    let discovery = discovery(&fixture, &client);
    let json = r#"{"address":"10.0.0.8","port":8082,"sslPort":-1,"payload":null}"#;
    create(&client, format!("{}/a/b/c/druid", fixture.path), json).await;
    let mut ada = instance("ada");
    ada.name = "/a/b/c".to_owned();
    let ada = register(&discovery, ada).await;
    assert_eq!(ada.path().as_str(), format!("{}/a/b/c/ada", fixture.path));

    let provider = discovery.provider("a/b/c").start().unwrap();
    assert_eq!(ids(&provider.instances().await.unwrap()), ["ada", "druid"]);
    assert_eq!(discovery.instances("a/b/c").await.unwrap().len(), 2);
    let druid = discovery.instance("a/b/c", "druid").await.unwrap().unwrap();
    assert_eq!(&*druid.name, "a/b/c");
    assert_eq!(druid.port, Some(8082));
    assert_eq!(druid.ssl_port, None);
    // The parent of a nested service is not an instance.
    assert!(discovery.instances("a/b").await.unwrap().is_empty());
    assert_eq!(discovery.names().await.unwrap(), ["a"]);
}

#[tokio::test]
async fn tower_balancer_follows_added_updated_disabled_and_removed_instances() {
    let (fixture, client) = setup("discovery-tower").await;
    let discovery = discovery(&fixture, &client);
    let at = |id, port, enabled| {
        let mut instance = instance(id);
        (instance.port, instance.enabled) = (port, enabled);
        instance
    };
    let ada = register(&discovery, at("ada", Some(1), true)).await;
    let ben = register(&discovery, at("ben", Some(2), false)).await;
    let _no_port = register(&discovery, at("cleo", None, true)).await;

    // Each service replies with its port. Only the stream keeps the cache running.
    let endpoints = discovery.cache("web").unwrap().discover(|instance| {
        let port = instance.port?;
        let service = service_fn(move |()| async move { Ok::<_, !>(port) });
        Some(Constant::new(service, 0))
    });
    let mut balancer = Balance::new(endpoints);
    let mut wait_for_ports = async |expected: &[u16]| loop {
        let mut ports = BTreeSet::new();
        for _ in 0..64 {
            ports.insert(balancer.ready().await.unwrap().call(()).await.unwrap());
        }
        if ports.iter().eq(expected) {
            break;
        }
        // Let the cache make progress.
        client.sync("/").await.unwrap();
    };
    with_timeout(wait_for_ports(&[1])).await;
    ben.update(at("ben", Some(2), true)).await.unwrap();
    with_timeout(wait_for_ports(&[1, 2])).await;
    ada.update(at("ada", Some(3), true)).await.unwrap();
    with_timeout(wait_for_ports(&[2, 3])).await;
    ben.update(at("ben", Some(2), false)).await.unwrap();
    with_timeout(wait_for_ports(&[3])).await;
    let _dan = register(&discovery, at("dan", Some(4), true)).await;
    ada.unregister().await.unwrap();
    with_timeout(wait_for_ports(&[4])).await;
}

#[tokio::test]
async fn old_process_does_not_unregister_its_successor() {
    let (fixture, old) = setup("discovery-rolling").await;
    let (new, path) = (fixture.client().await, format!("{}/web/ada", fixture.path));
    for service_type in [
        ServiceType::Static,
        ServiceType::Permanent,
        ServiceType::Dynamic,
    ] {
        let mut template = instance("ada");
        template.service_type = service_type;
        let first = register(&discovery(&fixture, &old), template.clone()).await;
        let second = register(&discovery(&fixture, &new), template).await;
        let registered = synced_stat(&new, &path).await;
        ok(first.unregister()).await;
        assert_eq!(
            synced_stat(&new, &path).await,
            registered,
            "{service_type:?}"
        );
        ok(second.unregister()).await;
        assert_eq!(synced_stat(&old, &path).await, None, "{service_type:?}");
    }
}
