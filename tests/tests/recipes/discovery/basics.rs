//! Tests for `ServiceDiscovery`: registration, lookup and instance selection.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat, wait_state};
use tower::balance::p2c::Balance;
use tower::load::Constant;
use tower::{Service as _, ServiceExt as _, service_fn};
use zk_client::{Acl, Client, CreateMode, Id, Perms};
use zk_recipes::{
    DownInstancePolicy, ErrorKind, RandomStrategy, ServiceChange, ServiceChanges, ServiceDiscovery,
    ServiceInstance, ServiceRegistration, ServiceType, StickyStrategy,
};

type Instance = ServiceInstance<String>;

async fn fixture(test: &str) -> RecipeFixture {
    RecipeFixture::new(&format!("discovery-{test}")).await
}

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
    with_timeout(registration.wait_created()).await.unwrap();
    registration
}

fn ids<'a>(instances: impl IntoIterator<Item = &'a Arc<Instance>>) -> Vec<&'a str> {
    instances
        .into_iter()
        .map(|instance| &*instance.id)
        .collect()
}

async fn next_change(changes: &mut ServiceChanges<String>) -> ServiceChange<String> {
    with_timeout(changes.next()).await.unwrap().unwrap()
}

#[tokio::test]
async fn instance_can_be_registered_found_updated_and_unregistered() {
    let fixture = fixture("life").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let (ours, theirs) = (discovery(&fixture, &client), discovery(&fixture, &other));
    assert!(theirs.names().await.unwrap().is_empty());
    assert!(theirs.instances("web").await.unwrap().is_empty());
    assert_eq!(theirs.instance("web", "ada").await.unwrap(), None);
    let web = theirs.cache("web").unwrap();
    let mut changes = web.changes();
    assert!(next_change(&mut changes).await.instances.is_empty());

    let ada = register(&ours, instance("ada")).await;
    assert_eq!(ids(&next_change(&mut changes).await.added), ["ada"]);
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
    with_timeout(ada.update(second.clone())).await.unwrap();
    let change = next_change(&mut changes).await;
    assert_eq!(*change.changed[0], second);
    assert!(change.added.is_empty() && change.removed.is_empty());
    let ben = register(&ours, instance("ben")).await;
    assert_eq!(
        ids(&next_change(&mut changes).await.instances),
        ["ada", "ben"]
    );
    with_timeout(ada.unregister()).await.unwrap();
    let change = next_change(&mut changes).await;
    assert_eq!(ids(&change.removed), ["ada"]);
    assert_eq!(ids(&change.instances), ["ben"]);
    assert_eq!(ids(&web.instances()), ["ben"]);
    drop(ben);
    assert_eq!(ids(&next_change(&mut changes).await.removed), ["ben"]);

    other.close().await.unwrap();
    assert!(
        with_timeout(changes.next())
            .await
            .unwrap()
            .unwrap_err()
            .is_closed()
    );
    assert!(with_timeout(changes.next()).await.is_none());
}

/// A permanent instance must not be unregistered when the registering process exits.
#[tokio::test]
async fn curator_94_instance_lifetime_depends_on_service_type() {
    let fixture = fixture("types").await;
    let observer = fixture.client().await;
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
            while next_change(&mut changes).await.instances.is_empty() {}
            if is_killed {
                // Simulate a crash followed by session expiry.
                proxy.refuse(true);
                proxy.disconnect_all();
                wait_state(&client, |state| !state.is_connected()).await;
                fixture.kill_session(&client).await;
            }
            drop(registration);
            // The client closes its session only after the dropped registration has sent its
            // cleanup requests.
            drop(client);
            if !is_killed {
                eventually("the connection is closed", WAIT_TIMEOUT, async || {
                    (proxy.open() == 0).then_some(())
                })
                .await;
            }
            let path = format!("{}/web/ada", fixture.path);
            let left = synced_stat(&observer, &path).await;
            assert_eq!(left.is_some(), survives, "{service_type:?} {is_killed}");
            if survives {
                // Another client can remove the leftover instance by registering it again and then
                // unregistering it.
                let client = fixture.client().await;
                let again = discovery(&fixture, &client).register(template.clone());
                with_timeout(again.unwrap().unregister()).await.unwrap();
            }
            while !next_change(&mut changes).await.instances.is_empty() {}
        }
    }
}

#[tokio::test]
async fn later_registration_takes_over_duplicate_id() {
    let fixture = fixture("one-id").await;
    let (early, late) = (fixture.client().await, fixture.client().await);
    let observer = fixture.client().await;
    let web = discovery(&fixture, &observer).cache("web").unwrap();
    check_takeover(&fixture, &early, &late, web.changes()).await;
}

async fn check_takeover(
    fixture: &RecipeFixture,
    early: &Client,
    late: &Client,
    mut changes: ServiceChanges<String>,
) {
    let first = register(&discovery(fixture, early), instance("ada")).await;
    while next_change(&mut changes).await.instances.is_empty() {}
    let mut other = instance("ada");
    other.port = Some(9090);
    let second = register(&discovery(fixture, late), other.clone()).await;
    // The takeover appears as a single change, with no removal in between.
    let change = next_change(&mut changes).await;
    assert_eq!(*change.changed[0], other);
    assert!(change.added.is_empty() && change.removed.is_empty());
    with_timeout(second.unregister()).await.unwrap();
    with_timeout(first.wait_created()).await.unwrap();
    while next_change(&mut changes).await.instances.to_vec() != [instance("ada").into()] {}
    with_timeout(first.unregister()).await.unwrap();
}

/// Simulates a restarted process that takes over its old node and writes the same data.
#[tokio::test]
async fn no_change_is_reported_if_instance_reregisters_with_same_data() {
    let fixture = fixture("same").await;
    let (old_client, client) = (fixture.client().await, fixture.client().await);
    let _old_registration = register(&discovery(&fixture, &old_client), instance("ada")).await;
    let web = discovery(&fixture, &client).cache("web").unwrap();
    let mut changes = web.changes();
    while next_change(&mut changes).await.instances.is_empty() {}
    let ada = register(&discovery(&fixture, &client), instance("ada")).await;
    let path = ada.path().as_str().to_owned();
    let owner = synced_stat(&client, &path).await.unwrap().ephemeral_owner;
    assert_eq!(owner, client.session_id());
    let _ben = register(&discovery(&fixture, &client), instance("ben")).await;
    let change = next_change(&mut changes).await;
    assert_eq!(ids(&change.added), ["ben"]);
    assert!(change.changed.is_empty() && change.removed.is_empty());
}

/// Lookups must still return the valid instances when other nodes are empty, malformed or
/// unreadable, or have a payload of the wrong type.
#[tokio::test]
async fn curator_574_invalid_nodes_do_not_hide_valid_instances() {
    let fixture = fixture("invalid-nodes").await;
    let client = fixture.client().await;
    let discovery = discovery(&fixture, &client);
    let web = discovery.cache("web").unwrap();
    let _ada = register(&discovery, instance("ada")).await;
    let node = |name: &str| format!("{}/web/{name}", fixture.path);
    client.create(node("empty"), "").await.unwrap();
    client.create(node("text"), "on").await.unwrap();
    let number = r#"{"name":"web","id":"number","payload":5}"#;
    client.create(node("number"), number).await.unwrap();
    let hidden = vec![Acl {
        perms: Perms(Perms::ALL.0 & !Perms::READ.0),
        id: Id::anyone(),
    }];
    let create = client.create(node("hidden"), "").acl(hidden);
    create.await.unwrap();
    assert_eq!(discovery.instances("web").await.unwrap(), [instance("ada")]);
    with_timeout(web.sync()).await.unwrap();
    assert_eq!(ids(&web.instances()), ["ada"]);
    let errors: Vec<_> = web
        .invalid_instances()
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(errors.len(), 2, "{errors:?}");
    for (message, name) in errors.iter().zip(["number", "text"]) {
        assert!(
            message.starts_with(&format!("{}: ", node(name))),
            "{message}"
        );
        let error = discovery.instance("web", name).await.unwrap_err();
        assert_eq!(error.to_string(), *message);
    }
    assert_eq!(discovery.instance("web", "empty").await.unwrap(), None);
    // An invalid node becomes visible once its data is fixed.
    let fixed = r#"{"name":"web","id":"number","payload":"5"}"#;
    client.set_data(node("number"), fixed).await.unwrap();
    with_timeout(web.sync()).await.unwrap();
    assert_eq!(ids(&web.instances()), ["ada", "number"]);
    // Without a payload type, any payload is accepted.
    let untyped = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    assert_eq!(untyped.instances("web").await.unwrap().len(), 2);
}

#[tokio::test]
async fn invalid_registrations_are_rejected() {
    let fixture = fixture("refused").await;
    let client = fixture.client().await;
    let discovery = discovery(&fixture, &client);
    let register_error = |name: &str, id: &str| {
        let instance = ServiceInstance::builder(name).id(id).build();
        discovery.register(instance).unwrap_err()
    };
    for (name, id) in [("", "c"), ("a", "b/c")] {
        let error = register_error(name, id);
        assert!(matches!(error.kind(), ErrorKind::BadName(_)), "{error}");
        assert!(
            error
                .to_string()
                .contains("must not be empty or contain a slash"),
            "{error}"
        );
    }
    for (name, id) in [("a//b", "c"), ("a", ""), ("a", ".."), ("zoo\0", "c")] {
        let error = register_error(name, id);
        assert!(matches!(error.kind(), ErrorKind::BadPath(_)), "{error}");
    }
    assert!(discovery.instances("a/../b").await.is_err());
    assert!(discovery.instance("a", "b/c").await.is_err());
    assert!(discovery.provider("/").start().is_err());

    let mut sequential = instance("ada");
    sequential.service_type = ServiceType::DynamicSequential;
    let error = discovery.register(sequential).unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::InvalidArgument(_)),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("session expiry would create duplicates"),
        "{error}"
    );
    let ada = register(&discovery, instance("ada")).await;
    let error = with_timeout(ada.update(instance("ben"))).await.unwrap_err();
    assert!(
        matches!(error.kind(), ErrorKind::InvalidArgument(_)),
        "{error}"
    );
    assert!(
        error.to_string().contains("an update cannot change"),
        "{error}"
    );

    // JSON cannot represent non-string map keys.
    let untyped = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    let map = BTreeMap::from([((1, 2), 3)]);
    let map = ServiceInstance::builder("web").payload(map).build();
    let error = untyped.with_payload().register(map).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Serialize(_)), "{error}");
    // Java clients can register instances whose node name differs from their id.
    let node = format!("{}/web/eve0000000001", fixture.path);
    let json = r#"{"name":"web","id":"eve","serviceType":"DYNAMIC_SEQUENTIAL"}"#;
    let create = client.create(node, json).mode(CreateMode::Ephemeral);
    create.await.unwrap();
    let found = discovery.instance("web", "eve0000000001").await.unwrap();
    assert_eq!(found.unwrap().id, "eve");
}

/// An instance without an address is registered with the local host's address, as in Curator.
#[tokio::test]
async fn address_defaults_to_local_host() {
    let fixture = fixture("address").await;
    let client = fixture.client().await.with_default_data("10.1.2.3");
    let discovery = discovery(&fixture, &client);
    let mut no_address = instance("ada");
    no_address.address = None;
    let ada = register(&discovery, no_address.clone()).await;
    for _ in 0..2 {
        let found = discovery.instance("web", "ada").await.unwrap().unwrap();
        assert_eq!(found.address.as_deref(), Some("10.1.2.3"));
        with_timeout(ada.update(no_address.clone())).await.unwrap();
    }
}

/// A provider must not report "no instances" before its cache has loaded.
#[tokio::test]
async fn curator_705_first_lookup_waits_for_initial_load() {
    let fixture = fixture("first").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let _ada = register(&discovery(&fixture, &client), instance("ada")).await;
    other.sync(&fixture.path).await.unwrap();
    for _ in 0..20 {
        let web = discovery(&fixture, &other).provider("web").start().unwrap();
        let found = with_timeout(web.instance()).await.unwrap();
        assert_eq!(*found.unwrap(), instance("ada"));
    }
}

#[tokio::test]
async fn provider_distributes_lookups_evenly_across_instances_by_default() {
    const CLIENTS: usize = 5;
    const INSTANCES_PER_CLIENT: usize = 60;
    let fixture = fixture("many").await;
    let observer = fixture.client().await;
    let web = discovery(&fixture, &observer)
        .provider("web")
        .start()
        .unwrap();
    let mut changes = web.cache().changes();
    let mut registrations = Vec::new();
    for number in 0..CLIENTS {
        let client = fixture.client().await;
        let discovery = discovery(&fixture, &client);
        for index in 0..INSTANCES_PER_CLIENT {
            let instance = instance(&format!("{number}-{index:02}"));
            registrations.push(discovery.register(instance).unwrap());
        }
    }
    while next_change(&mut changes).await.instances.len() < CLIENTS * INSTANCES_PER_CLIENT {}
    let mut picks = BTreeMap::new();
    for _ in 0..3 * CLIENTS * INSTANCES_PER_CLIENT {
        let instance = web.instance().await.unwrap().unwrap();
        *picks.entry(instance.id.clone()).or_insert(0) += 1;
    }
    assert_eq!(picks.len(), CLIENTS * INSTANCES_PER_CLIENT);
    assert!(picks.values().all(|times| *times == 3), "{picks:?}");
    // Unregister half of the instances.
    registrations.truncate(CLIENTS * INSTANCES_PER_CLIENT / 2);
    while next_change(&mut changes).await.instances.len() > CLIENTS * INSTANCES_PER_CLIENT / 2 {}
    assert_eq!(
        web.instances().await.unwrap().len(),
        CLIENTS * INSTANCES_PER_CLIENT / 2
    );
}

#[tokio::test]
async fn provider_skips_disabled_filtered_and_down_instances() {
    let fixture = fixture("choice").await;
    let client = fixture.client().await;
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
    let web = web
        .filter(|instance| instance.id != "cleo")
        .start()
        .unwrap();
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
    with_timeout(registrations["ada"].update(second))
        .await
        .unwrap();
    with_timeout(web.cache().sync()).await.unwrap();
    assert_eq!(ids(&web.instances().await.unwrap()), ["ben"]);
    // A new registration under the same id is not considered down.
    let mut again = ada.clone();
    again.port = Some(9090);
    let again = ServiceInstance::builder("web").id("ada").port(9090).build();
    registrations.insert("ada", register(&discovery, again).await);
    with_timeout(web.cache().sync()).await.unwrap();
    assert_eq!(ids(&web.instances().await.unwrap()), ["ada", "ben"]);

    let sticky = discovery.provider("web");
    let sticky = sticky
        .strategy(StickyStrategy::new(RandomStrategy))
        .start()
        .unwrap();
    let first = with_timeout(sticky.instance()).await.unwrap().unwrap();
    for _ in 0..20 {
        let same = sticky.instance().await.unwrap().unwrap();
        assert_eq!(same.id, first.id);
    }
    with_timeout(registrations.remove(&*first.id).unwrap().unregister())
        .await
        .unwrap();
    with_timeout(sticky.cache().sync()).await.unwrap();
    let other = sticky.instance().await.unwrap().unwrap();
    assert_ne!(other.id, first.id);
    // Unregister everything except the disabled instance.
    drop(registrations);
    eventually("no usable instance remains", WAIT_TIMEOUT, async || {
        let is_empty = sticky.instance().await.unwrap().is_none();
        is_empty.then_some(())
    })
    .await;
    assert_eq!(ids(&sticky.cache().instances()), ["dan"]);
}

/// Spring Cloud allows slashes in service names, and Druid writes -1 for an unused port.
#[tokio::test]
async fn instances_of_spring_and_druid_are_found() {
    let fixture = fixture("foreign").await;
    let client = fixture.client().await;
    let discovery = discovery(&fixture, &client);
    let json = r#"{"address":"10.0.0.8","port":8082,"sslPort":-1,"payload":null}"#;
    let create = client.create(format!("{}/a/b/c/druid", fixture.path), json);
    create.with_parents().await.unwrap();
    let mut ada = instance("ada");
    ada.name = "/a/b/c".to_owned();
    let ada = register(&discovery, ada).await;
    assert_eq!(ada.path().as_str(), format!("{}/a/b/c/ada", fixture.path));

    let provider = discovery.provider("a/b/c").start().unwrap();
    assert_eq!(ids(&provider.instances().await.unwrap()), ["ada", "druid"]);
    assert_eq!(discovery.instances("a/b/c").await.unwrap().len(), 2);
    let druid = discovery.instance("a/b/c", "druid").await.unwrap().unwrap();
    assert_eq!(
        (&*druid.name, druid.port, druid.ssl_port),
        ("a/b/c", Some(8082), None)
    );
    // The parent of a nested service is not an instance.
    assert!(discovery.instances("a/b").await.unwrap().is_empty());
    assert_eq!(discovery.names().await.unwrap(), ["a"]);
}

#[tokio::test]
async fn tower_balancer_follows_added_updated_disabled_and_removed_instances() {
    let fixture = fixture("tower").await;
    let client = fixture.client().await;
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
        Some(Constant::new(
            service_fn(move |()| async move { Ok::<_, Infallible>(port) }),
            0,
        ))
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
