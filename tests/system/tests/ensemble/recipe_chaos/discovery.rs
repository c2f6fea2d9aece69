//! Tests that neither failed calls nor lost sessions leave a service provider without instances.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures_util::FutureExt as _;
use testkit::log::{Level, LogCapture};
use testkit::sync::Mutex;
use tests::recipe_support::{fails, ok};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use zk_client::{Client, Outcome};
use zk_recipes::discovery::{
    RandomStrategy, ServiceDiscovery, ServiceInstance, ServiceProvider, ServiceRegistration,
    StickyStrategy,
};
use zk_recipes::error::ErrorKind;
use zk_recipes::nodes::NodeState;
use zk_server_lite::{Network, ZkEnsemble, run_seeded};

use super::{FAULTS, ensemble_builder, faults, seeds};

const IDS: [&str; 3] = ["ada", "ben", "cleo"];
const TICK: Duration = Duration::from_millis(500);
const SESSION: Duration = Duration::from_secs(4);
/// The default error threshold of a `DownInstancePolicy`.
const ERROR_THRESHOLD: usize = 5;
/// The default timeout of a `DownInstancePolicy`.
const MARK_DURATION: Duration = Duration::from_secs(30);
/// Longer than any incident in these tests, including its recovery.
const DELAY: Duration = Duration::from_secs(300);
const SECOND: Duration = Duration::from_secs(1);

const MARKED: &str = "marked a service instance as down";
const IGNORING: &str = "ignoring the marks";
const NOT_IGNORING: &str = "no longer ignoring";
const NO_INSTANCE: &str = "the service has no available instance";
const ONLY_DELAYED: &str = "every available instance of the service has left the registry";
const RECOVERED: &str = "a registered instance of the service is available again";
const TAKEN_OVER: &str = "another session has a node at the path";
const RESTORED: &str = "restored an ephemeral node in a new session";

/// A process with its own connection to the ensemble.
struct Host {
    network: Network<ZkEnsemble>,
    discovery: ServiceDiscovery,
}

impl Host {
    async fn start(ensemble: &ZkEnsemble) -> Self {
        let network = ensemble.network();
        let builder = Client::builder(ensemble.connect_string()).unwrap();
        let builder = builder.connector(network.connector());
        let client = ok(builder.session_timeout(SESSION).connect()).await;
        Self {
            network,
            discovery: ServiceDiscovery::new(&client, "/services").unwrap(),
        }
    }

    async fn register(&self, instance: ServiceInstance) -> ServiceRegistration {
        let registration = self.discovery.register(instance).unwrap();
        ok(registration.wait_created()).await;
        registration
    }

    async fn provider(&self, removal_delay: Duration) -> ServiceProvider {
        let builder = self.discovery.provider("web");
        let provider = builder.removal_delay(removal_delay).start().unwrap();
        ok(provider.cache().sync()).await;
        provider
    }
}

/// A gateway and three registered backends.
struct Fleet {
    ensemble: ZkEnsemble,
    gateway: Host,
    backends: Vec<Host>,
    registrations: BTreeMap<&'static str, ServiceRegistration>,
}

impl Fleet {
    async fn start(seed: u64) -> Self {
        let ensemble = ok(ensemble_builder(seed).tick_time(TICK).start()).await;
        let mut backends = Vec::new();
        let mut registrations = BTreeMap::new();
        for id in IDS {
            let backend = Host::start(&ensemble).await;
            registrations.insert(id, backend.register(instance(id, 1)).await);
            backends.push(backend);
        }
        Self {
            gateway: Host::start(&ensemble).await,
            ensemble,
            backends,
            registrations,
        }
    }

    fn networks(&self) -> Vec<Network<ZkEnsemble>> {
        let hosts = self.backends.iter().chain([&self.gateway]);
        hosts.map(|host| host.network.clone()).collect()
    }

    async fn unregister(&mut self, id: &str) {
        ok(self.registrations.remove(id).unwrap().unregister()).await;
    }
}

fn instance(id: &str, port: u16) -> ServiceInstance {
    ServiceInstance::builder("web").id(id).port(port).build()
}

async fn offered(provider: &ServiceProvider) -> Vec<String> {
    let instances = ok(provider.instances()).await;
    instances.iter().map(|found| found.id.clone()).collect()
}

/// Returns what `provider` offers once it has seen every change.
async fn synced(provider: &ServiceProvider) -> Vec<String> {
    ok(provider.cache().sync()).await;
    offered(provider).await
}

async fn mark_down(provider: &ServiceProvider, id: &str) {
    let instances = ok(provider.instances()).await;
    let instance = instances.get(id).unwrap();
    for _ in 0..ERROR_THRESHOLD {
        provider.note_error(instance);
    }
}

/// Makes one call, reports its result, and returns the id of the instance.
async fn call(provider: &ServiceProvider, is_failure: impl FnOnce(&str) -> bool) -> String {
    let instance = provider.instance().await.unwrap();
    let instance = instance.expect("every call should get an instance");
    if is_failure(&instance.id) {
        provider.note_error(&instance);
    } else {
        provider.note_success(&instance);
    }
    instance.id.clone()
}

/// Makes 100 calls a second, of which the fraction `error_rate` fails.
async fn call_forever(provider: &ServiceProvider, mut rng: Rng, error_rate: f64) {
    loop {
        for _ in 0..25 {
            call(provider, |_| rng.f64() < error_rate).await;
        }
        sleep(SECOND / 4).await;
    }
}

#[test]
fn every_call_gets_an_instance_at_any_error_rate() {
    run_seeded(seeds(), async |seed| {
        let fleet = Fleet::start(seed).await;
        let provider = fleet.gateway.provider(Duration::ZERO).await;
        let mut rng = Rng::with_seed(seed);
        for error_rate in [0.001, 0.01, 0.3, 1.0] {
            let calls = call_forever(&provider, rng.fork(), error_rate);
            timeout(MARK_DURATION + SECOND, calls).await.unwrap_err();
        }
    });
}

#[test]
fn only_consecutive_errors_exclude_an_instance() {
    run_seeded(seeds(), async |seed| {
        let fleet = Fleet::start(seed).await;
        let provider = fleet.gateway.provider(Duration::ZERO).await;
        let mut rng = Rng::with_seed(seed);
        let crashed = IDS[rng.usize(..IDS.len())];
        let mut has_just_failed = BTreeMap::new();
        let mut calls_to_crashed = 0;
        for _ in 0..300 {
            // The healthy instances fail often, but never twice in a row.
            let is_failure = |id: &str| {
                let has_failed: &mut bool = has_just_failed.entry(id.to_owned()).or_default();
                *has_failed = id == crashed || (!*has_failed && rng.bool());
                *has_failed
            };
            calls_to_crashed += usize::from(call(&provider, is_failure).await == crashed);
        }
        assert_eq!(calls_to_crashed, ERROR_THRESHOLD);
        let healthy: Vec<_> = IDS.into_iter().filter(|id| *id != crashed).collect();
        assert_eq!(offered(&provider).await, healthy);

        // A call that was in flight does not lift the mark.
        provider.note_success(provider.cache().instances().get(crashed).unwrap());
        assert_eq!(offered(&provider).await, healthy);
        sleep(MARK_DURATION).await;
        assert_eq!(offered(&provider).await, IDS);
    });
}

#[test]
fn crashed_instance_gets_one_call_per_mark_at_high_and_low_call_rates() {
    const MARKS: u32 = 4;
    /// Every hundredth call to a healthy instance fails, and so does the one after it.
    const BURST_INTERVAL: usize = 100;
    run_seeded([testkit::seed()], async |seed| {
        let fleet = Fleet::start(seed).await;
        for calls_per_second in [1, 500] {
            let provider = fleet.gateway.provider(Duration::ZERO).await;
            let mut calls = BTreeMap::<String, usize>::new();
            for _ in 0..(MARK_DURATION * MARKS).as_secs() {
                for _ in 0..calls_per_second {
                    let is_failure = |id: &str| {
                        let calls = calls.entry(id.to_owned()).or_default();
                        *calls += 1;
                        id == "cleo" || *calls % BURST_INTERVAL < 2
                    };
                    call(&provider, is_failure).await;
                }
                let offered = offered(&provider).await;
                assert!(offered.starts_with(&["ada".into(), "ben".into()]));
                sleep(SECOND).await;
            }
            let renewals = MARKS as usize - 1;
            assert_eq!(calls["cleo"], ERROR_THRESHOLD + renewals, "{calls:?}");
        }
    });
}

#[test]
fn sticky_provider_rotates_only_while_it_ignores_the_marks() {
    run_seeded([testkit::seed()], async |seed| {
        let mut fleet = Fleet::start(seed).await;
        fleet.unregister("cleo").await;
        let builder = fleet.gateway.discovery.provider("web");
        let builder = builder.strategy(StickyStrategy::new(RandomStrategy));
        let provider = builder.start().unwrap();
        assert_eq!(synced(&provider).await, ["ada", "ben"]);

        // Ada is healthy, but has had a few errors. Ben takes over, and then crashes.
        mark_down(&provider, "ada").await;
        let has_crashed = |id: &str| id == "ben";
        for _ in 0..ERROR_THRESHOLD {
            assert_eq!(call(&provider, has_crashed).await, "ben");
        }
        for _ in 0..100 {
            let first = call(&provider, has_crashed).await;
            assert_ne!(call(&provider, has_crashed).await, first);
        }

        sleep(MARK_DURATION).await;
        assert_eq!(call(&provider, has_crashed).await, "ben");
        for _ in 0..100 {
            assert_eq!(call(&provider, has_crashed).await, "ada");
        }
    });
}

#[test]
fn provider_logs_each_loss_and_recovery_of_its_instances_once() {
    run_seeded([testkit::seed()], async |seed| {
        let mut fleet = Fleet::start(seed).await;
        let provider = fleet.gateway.provider(DELAY).await;
        let (log, _guard) = LogCapture::start(Level::INFO);
        let counts_after_picks = async || {
            ok(provider.cache().sync()).await;
            for _ in 0..100 {
                provider.instance().await.unwrap();
            }
            [ONLY_DELAYED, NO_INSTANCE, RECOVERED].map(|text| log.lines_with(text).len())
        };

        fleet.unregister("ada").await;
        fleet.unregister("ben").await;
        assert_eq!(counts_after_picks().await, [0, 0, 0], "{}", log.text());
        fleet.unregister("cleo").await;
        assert_eq!(counts_after_picks().await, [1, 0, 0], "{}", log.text());
        let dan = fleet.gateway.register(instance("dan", 1)).await;
        assert_eq!(counts_after_picks().await, [1, 0, 1], "{}", log.text());

        // A registered instance does not count while it is disabled.
        let disabled = ServiceInstance::builder("web").id("dan").disabled();
        ok(dan.update(disabled.build())).await;
        assert_eq!(counts_after_picks().await, [2, 0, 1], "{}", log.text());
        sleep(DELAY).await;
        assert_eq!(counts_after_picks().await, [2, 1, 1], "{}", log.text());
        ok(dan.update(instance("dan", 1))).await;
        assert_eq!(counts_after_picks().await, [2, 1, 2], "{}", log.text());
        assert_eq!(log.lines_with("WARN").len(), 3, "{}", log.text());
    });
}

#[test]
fn pick_that_a_newer_one_has_overtaken_logs_nothing() {
    run_seeded([testkit::seed()], async |seed| {
        let fleet = Fleet::start(seed).await;
        // A filter runs outside the provider's lock, so it can stand in for another thread.
        let overtaker = Arc::new(Mutex::new(None::<ServiceProvider>));
        let next_overtaker = Arc::clone(&overtaker);
        let filter = move |found: &ServiceInstance| {
            let provider = next_overtaker.lock().take();
            if let Some(provider) = provider {
                for _ in 0..ERROR_THRESHOLD {
                    provider.note_error(found);
                }
                provider.instance().now_or_never().unwrap().unwrap();
            }
            found.id == "ada"
        };
        let builder = fleet.gateway.discovery.provider("web");
        let provider = builder.filter(filter).start().unwrap();
        assert_eq!(synced(&provider).await, ["ada"]);

        let (log, _guard) = LogCapture::start(Level::INFO);
        *overtaker.lock() = Some(provider.clone());
        for _ in 0..2 {
            assert_eq!(offered(&provider).await, ["ada"]);
        }
        let counts = [IGNORING, NOT_IGNORING].map(|text| log.lines_with(text).len());
        assert_eq!(counts, [1, 0], "{}", log.text());
    });
}

#[test]
fn ignoring_marks_respects_filters_and_logs_each_change_once() {
    run_seeded([testkit::seed()], async |seed| {
        let fleet = Fleet::start(seed).await;
        let builder = fleet.gateway.discovery.provider("web");
        let provider = builder.filter(|found| found.id != "cleo").start().unwrap();
        assert_eq!(synced(&provider).await, ["ada", "ben"]);
        let (log, _guard) = LogCapture::start(Level::INFO);
        let counts = || [MARKED, IGNORING, NOT_IGNORING].map(|text| log.lines_with(text).len());
        for _ in 0..100 {
            call(&provider, |_| true).await;
        }
        assert_eq!(offered(&provider).await, ["ada", "ben"]);
        assert_eq!(counts(), [2, 1, 0], "{}", log.text());

        // A marked instance that is disabled is not a candidate either.
        let mut ben = (*provider.cache().instances()[1]).clone();
        ben.enabled = false;
        ok(fleet.registrations["ben"].update(ben)).await;
        assert_eq!(synced(&provider).await, ["ada"]);

        let _dan = fleet.gateway.register(instance("dan", 1)).await;
        assert_eq!(synced(&provider).await, ["dan"]);
        assert_eq!(offered(&provider).await, ["dan"]);
        assert_eq!(counts(), [2, 1, 1], "{}", log.text());
    });
}

#[test]
fn removal_delay_keeps_instances_while_their_sessions_are_lost() {
    run_seeded(seeds(), async |seed| {
        let fleet = Fleet::start(seed).await;
        let plain = fleet.gateway.provider(Duration::ZERO).await;
        let delayed = fleet.gateway.provider(DELAY).await;
        let mut rng = Rng::with_seed(seed);
        let (log, _guard) = LogCapture::start(Level::INFO);
        let incident = async {
            for backend in &fleet.backends {
                backend.network.disconnect();
            }
            if rng.bool() {
                fleet.gateway.network.disconnect();
            }
            sleep(SESSION.mul_f64(2.0 + 4.0 * rng.f64())).await;
            fleet.gateway.network.reconnect();
            ok(plain.cache().wait_live()).await;
            assert!(synced(&plain).await.is_empty());
            ok(delayed.cache().sync()).await;
            assert!(delayed.cache().instances().is_empty());
            for backend in &fleet.backends {
                sleep(SESSION.mul_f64(rng.f64())).await;
                backend.network.reconnect();
            }
            for registration in fleet.registrations.values() {
                ok(registration.wait_created()).await;
            }
            assert_eq!(synced(&plain).await, IDS);
            // The old removals must not affect the new registrations.
            sleep(DELAY + SECOND).await;
        };
        let check = async {
            loop {
                assert_eq!(offered(&delayed).await, IDS);
                sleep(SECOND / 4).await;
            }
        };
        tokio::select! {
            biased;
            () = incident => {}
            () = check => {}
        }
        assert_eq!(log.lines_with(RESTORED).len(), IDS.len(), "{}", log.text());
    });
}

#[test]
fn every_call_gets_an_instance_under_random_faults_with_removal_delay() {
    run_seeded(seeds(), async |seed| {
        let mut fleet = Fleet::start(seed).await;
        let provider = fleet.gateway.provider(DELAY).await;
        let networks = fleet.networks();
        let mut rng = Rng::with_seed(seed);
        let calls = call_forever(&provider, rng.fork(), 0.05);
        let incident = async {
            for _ in 0..FAULTS {
                let fault = faults::inject(&mut rng, &mut fleet.ensemble, &networks, SESSION).await;
                println!("{fault}");
                if rng.u8(..4) == 0 {
                    println!("FAULT disconnect every client");
                    networks.iter().for_each(Network::disconnect);
                }
                sleep(SESSION.mul_f64(2.0 * rng.f64())).await;
            }
            faults::clear(&mut fleet.ensemble, &networks).await;
            sleep(SESSION * 10).await;
        };
        tokio::select! {
            biased;
            () = incident => {}
            () = calls => {}
        }
        sleep(MARK_DURATION).await;
        assert_eq!(synced(&provider).await, IDS);
        assert_eq!(provider.cache().instances().len(), IDS.len());
    });
}

#[test]
fn removal_delay_counts_from_the_removal_without_any_pick() {
    run_seeded([testkit::seed()], async |seed| {
        let mut fleet = Fleet::start(seed).await;
        let provider = fleet.gateway.provider(SESSION).await;
        fleet.unregister("ben").await;
        let end = Instant::now() + SESSION;
        sleep_until(end - SECOND).await;
        assert_eq!(offered(&provider).await, IDS);
        sleep_until(end + SECOND).await;
        assert_eq!(offered(&provider).await, ["ada", "cleo"]);
    });
}

#[test]
fn delayed_instance_is_skipped_if_it_was_disabled_replaced_or_marked() {
    run_seeded([testkit::seed()], async |seed| {
        let mut fleet = Fleet::start(seed).await;
        let provider = fleet.gateway.provider(DELAY).await;

        let disabled = ServiceInstance::builder("web").id("ada").disabled();
        ok(fleet.registrations["ada"].update(disabled.build())).await;
        sleep(SESSION).await;
        for id in IDS {
            fleet.unregister(id).await;
        }
        assert_eq!(synced(&provider).await, ["ben", "cleo"]);

        let ben = fleet.gateway.register(instance("ben", 2)).await;
        assert_eq!(synced(&provider).await, ["ben", "cleo"]);
        assert_eq!(ok(provider.instances()).await[0].port, Some(2));

        mark_down(&provider, "cleo").await;
        assert_eq!(offered(&provider).await, ["ben"]);
        // Among marked instances, a registered one is the better guess.
        mark_down(&provider, "ben").await;
        assert_eq!(offered(&provider).await, ["ben"]);
        ok(ben.unregister()).await;
        assert_eq!(synced(&provider).await, ["ben", "cleo"]);
    });
}

#[test]
fn provider_has_a_task_only_with_removal_delay_and_stops_it_when_dropped() {
    run_seeded([testkit::seed()], async |seed| {
        let fleet = Fleet::start(seed).await;
        let settled_tasks = async || {
            sleep(SESSION).await;
            tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks()
        };
        // The first cache may start tasks that belong to the client.
        drop(fleet.gateway.provider(Duration::ZERO).await);
        let idle = settled_tasks().await;
        let plain = fleet.gateway.provider(Duration::ZERO).await;
        let with_plain = settled_tasks().await;
        drop(plain);
        let delayed = fleet.gateway.provider(DELAY).await;
        drop(delayed.clone());
        assert_eq!(settled_tasks().await, with_plain + 1);
        drop(delayed);
        assert_eq!(settled_tasks().await, idle);
    });
}

#[test]
fn pending_and_new_updates_fail_after_takeover_and_their_data_is_used_later() {
    run_seeded([testkit::seed()], async |seed| {
        let fleet = Fleet::start(seed).await;
        let old = &fleet.registrations["ada"];
        let network = &fleet.backends[0].network;
        let (log, _guard) = LogCapture::start(Level::INFO);

        network.disconnect();
        let take_over = async {
            let successor = fleet.gateway.register(instance("ada", 2)).await;
            network.reconnect();
            successor
        };
        let (error, successor) =
            tokio::join!(biased; fails(old.update(instance("ada", 3))), take_over);
        assert_matches!(error.kind(), ErrorKind::TakenOver, "{error}");
        assert_eq!(error.outcome(), Outcome::Unknown);

        ok(successor.update(instance("ada", 2))).await;
        sleep(SECOND).await;
        assert_eq!(log.lines_with(TAKEN_OVER).len(), 1, "{}", log.text());

        // The error does not depend on the connection.
        network.disconnect();
        sleep(SESSION * 2).await;
        assert_eq!(old.state(), NodeState::TakenOver);
        let error = fails(old.update(instance("ada", 4))).await;
        assert_matches!(error.kind(), ErrorKind::TakenOver, "{error}");
        // The data is published below, so the update must not count as `NotDone`.
        assert_eq!(error.outcome(), Outcome::Unknown);
        network.reconnect();

        let provider = fleet.gateway.provider(Duration::ZERO).await;
        assert_eq!(ok(provider.instances()).await[0].port, Some(2));
        ok(successor.unregister()).await;
        ok(old.wait_created()).await;
        ok(provider.cache().sync()).await;
        assert_eq!(ok(provider.instances()).await[0].port, Some(4));
        ok(old.update(instance("ada", 5))).await;
        assert_eq!(log.lines_with(RESTORED).len(), 1, "{}", log.text());
    });
}
