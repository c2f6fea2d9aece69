//! Tests for `Guard::expiring`, which gives notice of the safety deadline.

use std::assert_matches;
use std::time::Duration;

use futures_util::FutureExt as _;
use testkit::proxy::Proxy;
use tests::recipe::LockKind;
use tests::recipe_fixture::wait_state;
use tests::recipe_support::locks::{
    LOCK_PATH, TOLERANCE, is_read_only, new_mutex, proxied, simulated_server,
};
use tests::recipe_support::{assert_message, fails, ok, request_count};
use tests::server::Connect as _;
use tokio::time::{Instant, sleep, timeout};
use zk_client::__private::ClientExt as _;
use zk_client::Client;
use zk_recipes::error::{ErrorKind, LockError};
use zk_recipes::guard::{LockState, LossReason};
use zk_recipes::leader::LeaderTerm;
use zk_recipes::locks::InterProcessMultiLock;
use zk_recipes::{Guard, InterProcessMutex, LeaderLatch, LeaderSelector};
use zk_server_lite::{Network, ZkEnsemble};

const TIMEOUT: Duration = Duration::from_secs(30);
const LARGEST_MARGIN: Duration = Duration::from_millis(7_500);
/// The latencies of each direction. With the last, a commit takes 1/25 of the session timeout.
const LATENCIES: [Duration; 3] = [
    Duration::from_millis(1),
    Duration::from_millis(100),
    Duration::from_millis(600),
];
const KINDS: [LockKind; 7] = [
    LockKind::Mutex,
    LockKind::ReadLock,
    LockKind::WriteLock,
    LockKind::Semaphore,
    LockKind::SemaphoreMutex,
    LockKind::MultiLock,
    LockKind::Latch,
];

async fn connect_holder() -> (Proxy, Client, Guard) {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let guard = ok(new_mutex(&client).acquire()).await;
    (proxy, client, guard)
}

async fn is_noticed_within(guard: &Guard, duration: Duration) -> bool {
    let notice = timeout(duration, guard.expiring(LARGEST_MARGIN)).await;
    notice.map(Result::unwrap).is_ok()
}

#[track_caller]
fn assert_margin_is_left(guard: &Guard, margin: Duration) {
    let left = guard.safe_for();
    assert!((margin - TOLERANCE..=margin).contains(&left), "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn largest_margin_gives_no_notice_in_a_long_healthy_run() {
    for latency in LATENCIES {
        let (proxy, _client, guard) = connect_holder().await;
        proxy.latency(latency);
        assert!(
            !is_noticed_within(&guard, TIMEOUT * 100).await,
            "{latency:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn largest_margin_gives_no_notice_after_an_idle_client_acquires() {
    for kind in KINDS {
        for latency in LATENCIES {
            let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
            proxy.latency(latency);
            let recipe = kind.on(&client, LOCK_PATH);
            for idle in (0..40).map(|step| TIMEOUT / 29 * step) {
                sleep(idle).await;
                let guard = ok(recipe.acquire()).await;
                let is_noticed = is_noticed_within(&guard, TIMEOUT).await;
                assert!(!is_noticed, "{kind:?}, {latency:?}, idle for {idle:?}");
                ok(guard.release()).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn margin_has_the_same_limit_without_quorum_heartbeats() {
    let proxy = simulated_server().proxy();
    proxy.latency(LATENCIES[2]);
    let client = ok(proxy.builder(TIMEOUT).without_quorum_heartbeat().connect()).await;
    let guard = ok(new_mutex(&client).acquire()).await;
    let error = fails(guard.expiring(LARGEST_MARGIN + TOLERANCE)).await;
    assert_message(&error, "session timeout of 30s");
    assert!(!is_noticed_within(&guard, TIMEOUT * 10).await);

    proxy.blackhole(true);
    assert!(is_noticed_within(&guard, TIMEOUT).await);
    assert_margin_is_left(&guard, LARGEST_MARGIN);
}

/// A waiter is idle too, and writes nothing just before it is granted.
#[tokio::test(start_paused = true)]
async fn largest_margin_gives_no_notice_after_a_handoff() {
    for kind in [LockKind::Mutex, LockKind::SemaphoreMutex, LockKind::Latch] {
        for latency in LATENCIES {
            let server = simulated_server();
            let (other, _proxy) = proxied(&server, TIMEOUT).await;
            let (client, proxy) = proxied(&server, TIMEOUT).await;
            proxy.latency(latency);
            let recipe = kind.on(&client, LOCK_PATH);
            for wait in (0..40).map(|step| TIMEOUT / 29 * step) {
                let first = ok(kind.on(&other, LOCK_PATH).acquire()).await;
                let hold = async {
                    sleep(wait).await;
                    ok(first.release()).await;
                };
                let (guard, ()) = tokio::join!(recipe.acquire(), hold);
                let guard = guard.unwrap();
                let is_noticed = is_noticed_within(&guard, TIMEOUT).await;
                assert!(!is_noticed, "{kind:?}, {latency:?}, waited for {wait:?}");
                ok(guard.release()).await;
            }
        }
    }
}

async fn connect(ensemble: &ZkEnsemble, network: &Network<ZkEnsemble>) -> Client {
    let builder = Client::builder(ensemble.connect_string()).unwrap();
    let builder = builder.connector(network.connector());
    let client = builder.session_timeout(TIMEOUT).start().unwrap();
    let mut states = client.state_changes();
    states.wait_for(|state| state.is_connected()).await;
    client
}

/// In every other round, the holder's member is on its side of the partition, and keeps replying.
#[tokio::test(start_paused = true)]
async fn notice_precedes_the_successor_by_the_margin_in_a_partition() {
    for round in 0..12 {
        let tick = Duration::from_secs(2);
        let ensemble = ZkEnsemble::builder().tick_time(tick).start().await.unwrap();
        let (minority, majority) = (ensemble.network(), ensemble.network());
        minority.disconnect_from(&[1, 2]);
        minority.set_latency(LATENCIES[round % 3]);
        majority.disconnect_from(&[0]);
        let holder = connect(&ensemble, &minority).await;
        let successor = connect(&ensemble, &majority).await;
        let guard = ok(new_mutex(&holder).acquire()).await;
        let healthy_for = TIMEOUT + TIMEOUT / 17 * u32::try_from(round).unwrap();
        assert!(!is_noticed_within(&guard, healthy_for).await);

        match round % 2 {
            0 => minority.disconnect(),
            _ => ensemble.partition(&[&[0], &[1, 2]]),
        }
        let notice = async {
            guard.expiring(LARGEST_MARGIN).await.unwrap();
            assert_margin_is_left(&guard, LARGEST_MARGIN);
            Instant::now()
        };
        let grant = async {
            let _guard = new_mutex(&successor).acquire().await.unwrap();
            Instant::now()
        };
        let (noticed_at, granted_at) = tokio::join!(notice, grant);
        assert!(noticed_at + LARGEST_MARGIN <= granted_at, "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn guard_recovers_after_a_notice() {
    let (proxy, _client, guard) = connect_holder().await;
    proxy.blackhole(true);
    assert!(is_noticed_within(&guard, TIMEOUT).await);
    proxy.blackhole(false);
    sleep(LARGEST_MARGIN).await;
    assert!(!is_noticed_within(&guard, TIMEOUT).await);
    assert_eq!(guard.state(), LockState::Held);
    ok(guard.release()).await;
}

#[tokio::test(start_paused = true)]
async fn canceled_waits_send_no_request_and_miss_no_notice() {
    let (proxy, _client, guard) = connect_holder().await;
    let (idle_proxy, _idle_client, _idle_guard) = connect_holder().await;
    let step = Duration::from_millis(70);
    for _ in 0..1_000 {
        assert!(!is_noticed_within(&guard, step).await);
    }
    assert_eq!(request_count(&proxy), request_count(&idle_proxy));

    proxy.blackhole(true);
    while !is_noticed_within(&guard, step).await {}
    assert_margin_is_left(&guard, LARGEST_MARGIN);
}

#[tokio::test(start_paused = true)]
async fn notice_comes_at_once_when_the_guard_is_lost_or_released() {
    use LossReason::{ClientClosed, NodeDeleted, Resigned, SessionEnded};
    let losses = [NodeDeleted, SessionEnded, ClientClosed, Resigned].map(LockState::Lost);
    for end in losses.into_iter().chain([LockState::Released]) {
        let server = simulated_server();
        let (client, _proxy) = proxied(&server, TIMEOUT).await;
        let latch = LeaderLatch::start(&client, "/leader").unwrap();
        let guard = match end {
            LockState::Released => ok(new_mutex(&client).acquire()).await,
            _ => ok(latch.leadership()).await,
        };
        let watcher = guard.watcher();
        let later = guard.expiring(Duration::ZERO);
        let waiting = tokio::spawn(guard.expiring(Duration::ZERO));
        sleep(TIMEOUT).await;
        assert!(!waiting.is_finished());

        match end {
            LockState::Lost(NodeDeleted) => client.delete(guard.path()).await.unwrap(),
            LockState::Lost(SessionEnded) => server.kill_session(&client).await,
            LockState::Lost(ClientClosed) => client.close().await.unwrap(),
            LockState::Lost(_) => assert!(latch.resign()),
            _ => ok(guard.release()).await,
        }
        // The client learns of a killed session only when it has reconnected.
        let mut states = watcher.state_changes();
        assert_eq!(states.wait_for(|state| state.is_final()).await, Some(end));
        assert_matches!(timeout(TOLERANCE, waiting).await, Ok(Ok(Ok(()))));
        assert_matches!(later.now_or_never(), Some(Ok(())));
    }
}

#[tokio::test(start_paused = true)]
async fn notice_that_is_requested_after_the_session_has_ended_comes_at_once() {
    for ending in ["outage", "read-only server", "close"] {
        let proxy = simulated_server().proxy();
        let client = ok(proxy.builder(TIMEOUT).allow_read_only().connect()).await;
        let guard = ok(new_mutex(&client).acquire()).await;
        match ending {
            "outage" => proxy.refuse(true),
            "read-only server" => proxy.emulate_read_only(true),
            _ => ok(client.close()).await,
        }
        proxy.disconnect_all();
        if ending == "read-only server" {
            proxy.refuse(true);
            sleep(2 * TIMEOUT).await;
            proxy.refuse(false);
            wait_state(&client, is_read_only).await;
        }
        sleep(2 * TIMEOUT).await;
        assert_matches!(guard.state(), LockState::Lost(_), "{ending}");
        let notice = guard.expiring(LARGEST_MARGIN).now_or_never();
        assert_matches!(notice, Some(Ok(())), "{ending}");
        let error = fails(guard.expiring(TIMEOUT)).await;
        assert_message(&error, "session timeout of 30s");
    }
}

#[tokio::test(start_paused = true)]
async fn notice_counts_the_time_that_the_machine_was_suspended() {
    for suspended in [TIMEOUT / 3, TIMEOUT * 4 / 5, TIMEOUT * 2] {
        let (proxy, client, guard) = connect_holder().await;
        let waiting = tokio::spawn(guard.expiring(LARGEST_MARGIN));
        sleep(Duration::from_secs(1)).await;
        proxy.blackhole(true);
        client.simulate_suspend(suspended);
        let due = guard.safe_for().saturating_sub(LARGEST_MARGIN);
        let resumed_at = Instant::now();
        waiting.await.unwrap().unwrap();
        let expected = due..=due.max(Duration::from_millis(250)) + TOLERANCE;
        assert!(expected.contains(&resumed_at.elapsed()), "{suspended:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn notice_follows_a_deadline_that_a_reconnect_shortens() {
    let (proxy, client, guard) = connect_holder().await;
    let margin = Duration::from_secs(1);
    let waiting = tokio::spawn(guard.expiring(margin));
    proxy.override_session_timeout(TIMEOUT / 3);
    proxy.disconnect_all();
    sleep(margin).await;
    assert_eq!(client.session_timeout(), TIMEOUT / 3);
    proxy.blackhole(true);
    waiting.await.unwrap().unwrap();
    assert_margin_is_left(&guard, margin);
}

#[tokio::test(start_paused = true)]
async fn margin_over_a_quarter_of_the_negotiated_timeout_is_refused() {
    let proxy = simulated_server().proxy();
    proxy.override_session_timeout(Duration::from_secs(8));
    let client = proxy.client(TIMEOUT).await;
    let guard = ok(new_mutex(&client).acquire()).await;
    assert!(
        guard
            .expiring(Duration::from_secs(2))
            .now_or_never()
            .is_none()
    );

    for margin in [Duration::from_millis(2_001), Duration::MAX] {
        let error = guard.expiring(margin).now_or_never().unwrap().unwrap_err();
        assert_matches!(
            error.kind(),
            ErrorKind::Lock(LockError::MarginTooLong { .. })
        );
        assert_message(&error, &format!("{LOCK_PATH}: a margin of {margin:?}"));
        assert_message(&error, "session timeout of 8s");
        assert!(!error.is_transient() && !error.is_lost());
    }
    assert!(guard.is_held());
}

/// The deadline keeps following the shorter timeout, as after `maxSessionTimeout` was raised.
#[tokio::test(start_paused = true)]
async fn longer_timeout_from_a_reconnect_allows_no_larger_margin() {
    let (proxy, client, guard) = connect_holder().await;
    proxy.override_session_timeout(TIMEOUT * 4);
    proxy.disconnect_all();
    assert!(!is_noticed_within(&guard, TIMEOUT / 3).await);
    assert_eq!(client.session_timeout(), TIMEOUT * 4);
    let error = fails(guard.expiring(TIMEOUT)).await;
    assert_message(&error, "session timeout of 30s");
}

#[tokio::test(start_paused = true)]
async fn multi_lock_has_the_shortest_timeout_and_the_earliest_deadline() {
    let timeouts = [TIMEOUT * 2, TIMEOUT, TIMEOUT * 3];
    for partitioned in 0..timeouts.len() {
        let server = simulated_server();
        let mut builder = InterProcessMultiLock::builder();
        let mut proxies = Vec::new();
        for (index, session_timeout) in timeouts.into_iter().enumerate() {
            let (client, proxy) = proxied(&server, session_timeout).await;
            builder = builder.lock(&InterProcessMutex::new(&client, format!("/{index}")).unwrap());
            proxies.push(proxy);
        }
        let guard = ok(builder.build().unwrap().acquire()).await;
        let error = fails(guard.expiring(LARGEST_MARGIN + TOLERANCE)).await;
        assert_message(&error, "session timeout of 30s");
        assert!(!is_noticed_within(&guard, TIMEOUT * 5).await);

        proxies[partitioned].blackhole(true);
        assert!(is_noticed_within(&guard, timeouts[partitioned]).await);
        assert_margin_is_left(&guard, LARGEST_MARGIN);
    }
}

#[tokio::test(start_paused = true)]
async fn guard_of_a_selector_gives_notice_before_the_job_is_canceled() {
    let (client, proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let selector = LeaderSelector::builder(&client, "/leader").build().unwrap();
    let job = async |term: LeaderTerm| {
        let guard = term.guard().unwrap();
        proxy.blackhole(true);
        guard.expiring(LARGEST_MARGIN).await?;
        assert_margin_is_left(&guard, LARGEST_MARGIN);
        assert!(!term.is_cancelled());

        // The selector's own notice is its grace period.
        term.cancelled().await;
        assert_margin_is_left(&guard, Duration::from_secs(2));
        Ok::<_, zk_recipes::Error>(())
    };
    selector.run(job).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn guard_of_a_selector_gives_notice_when_the_term_ends() {
    let (client, _proxy) = proxied(&simulated_server(), TIMEOUT).await;
    let selector = LeaderSelector::builder(&client, "/leader").build().unwrap();
    let job = async |term: LeaderTerm| {
        let mut notice = Box::pin(term.guard().unwrap().expiring(LARGEST_MARGIN));
        assert!(timeout(TIMEOUT, &mut notice).await.is_err());
        Ok::<_, !>(notice)
    };
    let notice = selector.run(job).await.unwrap().unwrap();
    assert_matches!(notice.now_or_never(), Some(Ok(())));
}

/// A holder's heartbeat times out before the read timeout of two thirds.
#[tokio::test(start_paused = true)]
async fn holder_is_suspended_after_a_quarter_to_three_fifths_of_the_timeout() {
    for phase in 0..60 {
        let (proxy, _client, guard) = connect_holder().await;
        proxy.latency(LATENCIES[0]);
        sleep(TIMEOUT * 2 + TIMEOUT / 59 * phase).await;
        proxy.blackhole(true);
        let silent_since = Instant::now();
        let mut states = guard.state_changes();
        states
            .wait_for(|state| *state == LockState::Suspended)
            .await;
        let silence = silent_since.elapsed();
        let expected = TIMEOUT / 4..TIMEOUT * 3 / 5;
        assert!(expected.contains(&silence), "{silence:?}");
    }
}
