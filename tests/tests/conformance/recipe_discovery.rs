//! `ServiceDiscovery`: who is registered, what clients find, and which instance they take.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::backend::Connect as _;
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat, wait_state};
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

/// With the same id it is the same each time.
fn instance(id: &str) -> Instance {
    let instance = ServiceInstance::builder("web").id(id).address("10.0.0.7");
    let instance = instance.port(8080).payload("first".to_owned());
    instance.registration_time(SystemTime::UNIX_EPOCH).build()
}

/// Registers it, and waits until others can see it.
async fn register(
    discovery: &ServiceDiscovery<String>,
    instance: Instance,
) -> ServiceRegistration<String> {
    let registration = discovery.register(instance).unwrap();
    with_timeout(registration.wait_created()).await.unwrap();
    registration
}

fn ids(instances: &[Arc<Instance>]) -> Vec<&str> {
    instances.iter().map(|instance| &*instance.id).collect()
}

async fn next(changes: &mut ServiceChanges<String>) -> ServiceChange<String> {
    with_timeout(changes.next()).await.unwrap().unwrap()
}

#[tokio::test]
async fn instances_are_registered_found_changed_and_gone() {
    let fixture = fixture("life").await;
    let (client, other) = (fixture.client().await, fixture.client().await);
    let (ours, theirs) = (discovery(&fixture, &client), discovery(&fixture, &other));
    assert!(theirs.names().await.unwrap().is_empty());
    assert!(theirs.instances("web").await.unwrap().is_empty());
    assert_eq!(theirs.instance("web", "ada").await.unwrap(), None);
    let web = theirs.cache("web").unwrap();
    let mut changes = web.changes();
    assert!(next(&mut changes).await.instances.is_empty());

    let ada = register(&ours, instance("ada")).await;
    assert_eq!(ids(&next(&mut changes).await.added), ["ada"]);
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
    let change = next(&mut changes).await;
    assert_eq!(*change.changed[0], second);
    assert!(change.added.is_empty() && change.removed.is_empty());
    let ben = register(&ours, instance("ben")).await;
    assert_eq!(ids(&next(&mut changes).await.instances), ["ada", "ben"]);
    with_timeout(ada.unregister()).await.unwrap();
    let change = next(&mut changes).await;
    assert_eq!(ids(&change.removed), ["ada"]);
    assert_eq!(ids(&change.instances), ["ben"]);
    assert_eq!(ids(&web.instances()), ["ben"]);
    drop(ben);
    assert_eq!(ids(&next(&mut changes).await.removed), ["ben"]);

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

/// CURATOR-94: what is to stay is not unregistered with the process that has registered it.
#[tokio::test]
async fn curator_94_instances_stay_as_long_as_their_type_says() {
    let fixture = fixture("types").await;
    let observer = fixture.client().await;
    let seen = discovery(&fixture, &observer);
    let mut changes = seen.cache("web").unwrap().changes();
    for (service_type, is_left) in [
        (ServiceType::Dynamic, [false, false]),
        (ServiceType::Static, [false, true]),
        (ServiceType::Permanent, [true, true]),
    ] {
        let mut here = instance("ada");
        here.service_type = service_type;
        for (is_killed, is_left) in [false, true].into_iter().zip(is_left) {
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            let registration = register(&discovery(&fixture, &client), here.clone()).await;
            while next(&mut changes).await.instances.is_empty() {}
            if is_killed {
                // The process is gone, and then its session.
                proxy.refuse(true);
                proxy.disconnect_all();
                wait_state(&client, |state| !state.is_connected()).await;
                fixture.kill_session(&client).await;
            }
            drop(registration);
            // Behind the end of the registration, which the same client has sent.
            drop(client);
            if !is_killed {
                eventually("the connection is closed", WAIT_TIMEOUT, async || {
                    (proxy.open() == 0).then_some(())
                })
                .await;
            }
            let path = format!("{}/web/ada", fixture.path);
            let left = synced_stat(&observer, &path).await;
            assert_eq!(left.is_some(), is_left, "{service_type:?} {is_killed}");
            if is_left {
                // Whoever registers it again can end that.
                let client = fixture.client().await;
                let again = discovery(&fixture, &client).register(here.clone());
                with_timeout(again.unwrap().unregister()).await.unwrap();
            }
            while !next(&mut changes).await.instances.is_empty() {}
        }
    }
}

#[tokio::test]
async fn of_two_processes_with_one_id_the_later_one_is_registered() {
    let fixture = fixture("one-id").await;
    let (early, late) = (fixture.client().await, fixture.client().await);
    for is_old_server in [false, true] {
        let proxy = fixture.server.proxy().await;
        proxy.emulate_pre_3_6(is_old_server);
        let observer = proxy.client(LONG_SESSION).await;
        let web = discovery(&fixture, &observer).cache("web").unwrap();
        one_after_the_other(&fixture, &early, &late, web.changes()).await;
    }
}

async fn one_after_the_other(
    fixture: &RecipeFixture,
    early: &Client,
    late: &Client,
    mut changes: ServiceChanges<String>,
) {
    let first = register(&discovery(fixture, early), instance("ada")).await;
    while next(&mut changes).await.instances.is_empty() {}
    let mut other = instance("ada");
    other.port = Some(9090);
    let second = register(&discovery(fixture, late), other.clone()).await;
    // Clients see no gap in between.
    let change = next(&mut changes).await;
    assert_eq!(*change.changed[0], other);
    assert!(change.added.is_empty() && change.removed.is_empty());
    with_timeout(second.unregister()).await.unwrap();
    with_timeout(first.wait_created()).await.unwrap();
    while next(&mut changes).await.instances != [instance("ada").into()] {}
    with_timeout(first.unregister()).await.unwrap();
}

/// A process that starts again takes the place of the one before, and says the same: there is nothing to tell.
#[tokio::test]
async fn whoever_says_the_same_as_before_is_not_told_again() {
    let fixture = fixture("same").await;
    let (before, client) = (fixture.client().await, fixture.client().await);
    let _before = register(&discovery(&fixture, &before), instance("ada")).await;
    let web = discovery(&fixture, &client).cache("web").unwrap();
    let mut changes = web.changes();
    while next(&mut changes).await.instances.is_empty() {}
    let ada = register(&discovery(&fixture, &client), instance("ada")).await;
    let path = ada.path().as_str().to_owned();
    let owner = synced_stat(&client, &path).await.unwrap().ephemeral_owner;
    assert_eq!(owner, client.session_id());
    let _ben = register(&discovery(&fixture, &client), instance("ben")).await;
    let change = next(&mut changes).await;
    assert_eq!(ids(&change.added), ["ben"]);
    assert!(change.changed.is_empty() && change.removed.is_empty());
}

/// CURATOR-574: an empty node, and others that are no instances or have another payload.
#[tokio::test]
async fn curator_574_a_node_that_holds_no_instance_hides_no_other() {
    let fixture = fixture("strangers").await;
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
    let unreadable: Vec<_> = web
        .invalid_instances()
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(unreadable.len(), 2, "{unreadable:?}");
    for (told, name) in unreadable.iter().zip(["number", "text"]) {
        assert!(told.starts_with(&format!("{}: ", node(name))), "{told}");
        let error = discovery.instance("web", name).await.unwrap_err();
        assert_eq!(error.to_string(), *told);
    }
    assert_eq!(discovery.instance("web", "empty").await.unwrap(), None);
    // One that is written anew is there.
    let mended = r#"{"name":"web","id":"number","payload":"5"}"#;
    client.set_data(node("number"), mended).await.unwrap();
    with_timeout(web.sync()).await.unwrap();
    assert_eq!(ids(&web.instances()), ["ada", "number"]);
    // Whoever does not care for the payload finds them all.
    let any = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    assert_eq!(any.instances("web").await.unwrap().len(), 2);
}

#[tokio::test]
async fn what_cannot_be_registered_is_refused() {
    let fixture = fixture("refused").await;
    let client = fixture.client().await;
    let discovery = discovery(&fixture, &client);
    let refused = |name: &str, id: &str| {
        let instance = ServiceInstance::builder(name).id(id).build();
        discovery.register(instance).unwrap_err()
    };
    for (name, id) in [("a/b", "c"), ("a", "b/c")] {
        let error = refused(name, id);
        assert!(matches!(error.kind(), ErrorKind::BadName(_)), "{error}");
        assert!(error.to_string().contains("no slash"), "{error}");
    }
    for (name, id) in [("", "c"), ("a", ""), ("a", ".."), ("zoo\0", "c")] {
        let error = refused(name, id);
        assert!(matches!(error.kind(), ErrorKind::BadPath(_)), "{error}");
    }
    assert!(discovery.instances("a/b").await.is_err());
    assert!(discovery.instance("a", "b/c").await.is_err());
    assert!(discovery.provider("a/b").start().is_err());

    let mut numbered = instance("ada");
    numbered.service_type = ServiceType::DynamicSequential;
    let error = discovery.register(numbered).unwrap_err();
    assert!(
        error.to_string().contains("would be there twice"),
        "{error}"
    );
    let ada = register(&discovery, instance("ada")).await;
    let error = with_timeout(ada.update(instance("ben"))).await.unwrap_err();
    assert!(error.to_string().contains("an update leaves"), "{error}");

    // Keys that are no text.
    let keys = ServiceDiscovery::new(&client, &fixture.path).unwrap();
    let map = BTreeMap::from([((1, 2), 3)]);
    let map = ServiceInstance::builder("web").payload(map).build();
    let error = keys.with_payload().register(map).unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Serialize(_)), "{error}");
    // Java programs can have instances whose node has another name than their id.
    let node = format!("{}/web/eve0000000001", fixture.path);
    let json = r#"{"name":"web","id":"eve","serviceType":"DYNAMIC_SEQUENTIAL"}"#;
    let create = client.create(node, json).mode(CreateMode::Ephemeral);
    create.await.unwrap();
    let found = discovery.instance("web", "eve0000000001").await.unwrap();
    assert_eq!(found.unwrap().id, "eve");
}

/// An instance without an address has that of its host, as in Curator.
#[tokio::test]
async fn an_instance_is_on_this_host_unless_it_says_otherwise() {
    let fixture = fixture("address").await;
    let client = fixture.client().await.with_default_data("10.1.2.3");
    let discovery = discovery(&fixture, &client);
    let mut here = instance("ada");
    here.address = None;
    let ada = register(&discovery, here.clone()).await;
    for _ in 0..2 {
        let found = discovery.instance("web", "ada").await.unwrap().unwrap();
        assert_eq!(found.address.as_deref(), Some("10.1.2.3"));
        with_timeout(ada.update(here.clone())).await.unwrap();
    }
}

/// CURATOR-705: nobody is told that there is no instance before it is known who is there.
#[tokio::test]
async fn curator_705_the_first_question_is_answered_with_who_is_there() {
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
async fn many_instances_have_their_turn() {
    const CLIENTS: usize = 5;
    const EACH: usize = 60;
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
        for at in 0..EACH {
            let instance = instance(&format!("{number}-{at:02}"));
            registrations.push(discovery.register(instance).unwrap());
        }
    }
    while next(&mut changes).await.instances.len() < CLIENTS * EACH {}
    let mut taken = BTreeMap::new();
    for _ in 0..3 * CLIENTS * EACH {
        let instance = web.instance().await.unwrap().unwrap();
        *taken.entry(instance.id.clone()).or_insert(0) += 1;
    }
    assert_eq!(taken.len(), CLIENTS * EACH);
    assert!(taken.values().all(|times| *times == 3), "{taken:?}");
    // Half of them go.
    registrations.truncate(CLIENTS * EACH / 2);
    while next(&mut changes).await.instances.len() > CLIENTS * EACH / 2 {}
    assert_eq!(web.instances().await.unwrap().len(), CLIENTS * EACH / 2);
}

#[tokio::test]
async fn clients_choose_among_those_that_can_be_used() {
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

    let errors = DownInstancePolicy::new(2, Duration::from_secs(3_600));
    let web = discovery.provider("web").down_instance_policy(errors);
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
    // It says something else, and is the same process.
    let mut second = ada.clone();
    second.payload = Some("second".to_owned());
    with_timeout(registrations["ada"].update(second))
        .await
        .unwrap();
    with_timeout(web.cache().sync()).await.unwrap();
    assert_eq!(ids(&web.instances().await.unwrap()), ["ben"]);
    // Another one is not known to be down.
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
    // All others go, and nobody is left who can be used.
    drop(registrations);
    eventually("nobody", WAIT_TIMEOUT, async || {
        let nobody = sticky.instance().await.unwrap().is_none();
        nobody.then_some(())
    })
    .await;
    assert_eq!(ids(&sticky.cache().instances()), ["dan"]);
}
