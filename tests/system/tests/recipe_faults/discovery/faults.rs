//! Fault tests for `ServiceDiscovery`. Disconnects, lost replies and session expiry must not cause
//! spurious changes.

use std::assert_matches;
use std::time::SystemTime;

use testkit::cancel::{drop_at, drop_points};
use testkit::proxy::{Direction, Proxy};
use testkit::wait::{WAIT_TIMEOUT, eventually, with_timeout};
use tests::recipe_fixture::{LONG_SESSION, RecipeFixture, synced_stat, wait_state};
use tests::recipe_support::{
    FATES, next_ok, ok, setup, setup_pair, setup_proxied_pair, start_outage, wait_for,
};
use zk_client::{Client, EventKind, OpCode};
use zk_recipes::cache::CacheState;
use zk_recipes::discovery::{ServiceDiscovery, ServiceInstance, ServiceRegistration};

fn discovery(fixture: &RecipeFixture, client: &Client) -> ServiceDiscovery {
    ServiceDiscovery::new(client, &fixture.path).unwrap()
}

fn instance(id: &str, port: u16) -> ServiceInstance {
    let instance = ServiceInstance::builder("web").id(id).port(port);
    instance.registration_time(SystemTime::UNIX_EPOCH).build()
}

fn register_ada(fixture: &RecipeFixture, client: &Client) -> ServiceRegistration {
    let discovery = discovery(fixture, client);
    discovery.register(instance("ada", 1)).unwrap()
}

/// Drops the connection and waits for the client to reconnect.
async fn reconnect(client: &Client, proxy: &Proxy) {
    start_outage(client, proxy).await;
    proxy.refuse(false);
    wait_state(client, |state| state.is_connected()).await;
}

#[tokio::test]
async fn curator_320_reconnect_does_not_reregister_instance() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("discovery-flaps").await;
    let ada = register_ada(&fixture, &client);
    ok(ada.wait_created()).await;
    let path = ada.path().as_str().to_owned();
    let created = synced_stat(&observer, &path).await.unwrap().czxid;
    let theirs = discovery(&fixture, &observer);
    let mut changes = theirs.cache("web").unwrap().changes();
    assert_eq!(next_ok(changes.next()).await.added.len(), 1);
    let mut events = observer.watch(&fixture.path).recursive().await.unwrap();
    for _ in 0..5 {
        reconnect(&client, &proxy).await;
    }
    // This update is ordered after any writes that the reconnects triggered.
    ok(ada.update(instance("ada", 2))).await;
    let event = with_timeout(events.next()).await.unwrap();
    assert_eq!(event.kind, EventKind::DataChanged);
    assert_eq!(event.path.as_str(), &*path);
    let change = next_ok(changes.next()).await;
    assert_eq!(change.changed[0].port, Some(2));
    assert!(change.added.is_empty() && change.removed.is_empty());
    assert_eq!(synced_stat(&observer, &path).await.unwrap().czxid, created);
}

/// The instance must be re-registered with its latest data, not its initial data.
#[tokio::test]
async fn curator_181_fs_r19_latest_data_is_reregistered_after_expiry() {
    let (fixture, observer, client) = setup_pair("discovery-session").await;
    let ada = register_ada(&fixture, &client);
    ok(ada.update(instance("ada", 2))).await;
    let theirs = discovery(&fixture, &observer);
    let mut changes = theirs.cache("web").unwrap().changes();
    while next_ok(changes.next()).await.instances.is_empty() {}
    for _ in 0..3 {
        let session = client.session_id();
        fixture.kill_session(&client).await;
        let owner = eventually("a new owner", WAIT_TIMEOUT, async || {
            let node = observer.exists(ada.path()).await.unwrap()?;
            (node.ephemeral_owner != session).then_some(node.ephemeral_owner)
        });
        assert_eq!(owner.await, client.session_id());
    }
    ok(ada.update(instance("ada", 3))).await;
    // The observer never sees the initial port again, and converges to the latest one.
    loop {
        let change = next_ok(changes.next()).await;
        match change.instances.first().and_then(|instance| instance.port) {
            Some(3) => break,
            port => assert!([None, Some(2)].contains(&port), "{change:?}"),
        }
    }
}

#[tokio::test]
async fn curator_175_registration_started_while_disconnected_completes_after_reconnect() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("discovery-offline").await;
    start_outage(&client, &proxy).await;
    let discovery = discovery(&fixture, &client);
    let ada = discovery.register(instance("ada", 1)).unwrap();
    let web = discovery.provider("web").start().unwrap();
    assert_matches!(web.cache().state(), CacheState::Loading);
    let first = web.instance();
    let connect = async {
        proxy.refuse(false);
        ada.wait_created().await.unwrap();
    };
    let (first, ()) = with_timeout(async { tokio::join!(first, connect) }).await;
    // The lookup races with the registration, so it may or may not find the instance.
    first.unwrap();
    ok(web.cache().sync()).await;
    assert_eq!(web.instance().await.unwrap().unwrap().id, "ada");
    assert!(synced_stat(&observer, ada.path()).await.is_some());
}

/// Regression test for CURATOR-164 and CURATOR-617.
#[tokio::test]
async fn curator_164_instance_stays_unregistered_after_connection_loss() {
    let (fixture, observer) = setup("discovery-unregister").await;
    for op in [OpCode::CREATE2, OpCode::EXISTS, OpCode::DELETE] {
        for fate in FATES {
            let (client, proxy) = fixture.proxied(LONG_SESSION).await;
            proxy.disconnect_at_request(op, 1, fate);
            let ada = register_ada(&fixture, &client);
            if op == OpCode::DELETE {
                ok(ada.wait_created()).await;
            }
            let path = ada.path().as_str().to_owned();
            ok(ada.unregister()).await;
            assert_eq!(synced_stat(&observer, &path).await, None, "{op} {fate:?}");
            reconnect(&client, &proxy).await;
            client.sync(&path).await.unwrap();
            assert_eq!(synced_stat(&observer, &path).await, None, "{op} {fate:?}");
        }
    }
}

/// A disconnected provider keeps serving cached instances, and reports the missed changes after
/// reconnecting.
#[tokio::test]
async fn fs_r16_disconnected_provider_serves_cached_instances() {
    let (fixture, partitioned, proxy, client) = setup_proxied_pair("discovery-cut-off").await;
    let ours = discovery(&fixture, &client);
    let ada = ours.register(instance("ada", 1)).unwrap();
    ok(ada.wait_created()).await;
    let web = discovery(&fixture, &partitioned).provider("web");
    let web = web.start().unwrap();
    let mut changes = web.cache().changes();
    while next_ok(changes.next()).await.instances.is_empty() {}
    for is_new_session in [false, true] {
        start_outage(&partitioned, &proxy).await;
        assert_matches!(web.cache().state(), CacheState::Stale);
        let ben = ours.register(instance("ben", 1)).unwrap();
        ok(ben.wait_created()).await;
        assert_eq!(web.instance().await.unwrap().unwrap().id, "ada");
        if is_new_session {
            fixture.kill_session(&partitioned).await;
        }
        proxy.refuse(false);
        let change = next_ok(changes.next()).await;
        // `ada` did not change, so it is not reported again.
        assert_eq!((change.added.len(), &*change.added[0].id), (1, "ben"));
        assert!(change.changed.is_empty() && change.removed.is_empty());
        ok(ben.unregister()).await;
        assert_eq!(next_ok(changes.next()).await.removed[0].id, "ben");
    }
    partitioned.close().await.unwrap();
    assert!(web.instance().await.unwrap_err().is_closed());
}

/// Regression test for CURATOR-452 and CURATOR-453. Instances are registered, updated and removed
/// while the cache performs its initial load.
#[tokio::test]
async fn curator_452_cache_loads_correctly_while_instances_change() {
    let (fixture, client, other) = setup_pair("discovery-race").await;
    let (ours, theirs) = (discovery(&fixture, &client), discovery(&fixture, &other));
    let stable = ours.register(instance("ada", 0)).unwrap();
    ok(stable.wait_created()).await;
    other.sync(&fixture.path).await.unwrap();
    let mut port = 0;
    for _ in 0..30 {
        let change = async {
            for _ in 0..5 {
                port += 1;
                let transient = ours.register(instance("ben", port)).unwrap();
                ok(stable.update(instance("ada", port))).await;
                ok(transient.unregister()).await;
            }
        };
        let start = async {
            let web = theirs.cache("web").unwrap();
            ok(web.wait_live()).await;
            assert_eq!(web.instances()[0].id, "ada");
            web
        };
        let ((), web) = tokio::join!(change, start);
        ok(web.sync()).await;
        let found = web.instances();
        assert_eq!((found.len(), found[0].port), (1, Some(port)));
        assert!(web.invalid_instances().is_empty());
    }
}

#[tokio::test]
async fn canceled_operations_do_not_leak_instances_or_watches() {
    let (fixture, client, proxy, observer) = setup_proxied_pair("discovery-dropped").await;
    proxy.delay(Direction::ToClient, std::time::Duration::from_millis(1));
    let discovery = discovery(&fixture, &client);
    for point in drop_points(8) {
        let ada = discovery.register(instance("ada", 1)).unwrap();
        drop(drop_at(ada.wait_created(), point).await);
        let web = discovery.provider("web").start().unwrap();
        drop(drop_at(web.instance(), point).await);
        drop(drop_at(discovery.instances("web"), point).await);
        drop(drop_at(ada.unregister(), point).await);
    }
    wait_for("no instance or watch remains", async || {
        let node = synced_stat(&observer, format!("{}/web/ada", fixture.path)).await;
        node.is_none() && fixture.watches().await == 0
    })
    .await;
}
