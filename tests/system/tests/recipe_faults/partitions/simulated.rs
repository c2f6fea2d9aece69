//! Tests of partition assignment in simulated time: handovers, failures, cost and chaos.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use testkit::log::LogCapture;
use testkit::proxy::Proxy;
use tests::partition_owners::{Owners, names};
use tests::recipe_support::locks::{alive_tasks, proxied, simulated_server};
use tests::recipe_support::{FATES, TICK, request_count, simulate, start_outage, wait_for};
use tests::server::{Connect as _, TestServer};
use tokio::time::{Instant, sleep};
use zk_client::{Client, ErrorCode, OpCode};
use zk_recipes::InterProcessMutex;
use zk_recipes::partitions::{Partition, Partitioner, PartitionerBuilder};
use zk_server_lite::ZkEnsemble;

use crate::locks::simulated_chaos::{TIMEOUT, network_faults, random_millis, run_time};

const PATH: &str = "/group";
const SECOND: Duration = Duration::from_secs(1);
/// Long enough that no quorum heartbeats are sent.
const LONG_SESSION: Duration = Duration::from_secs(36_000);

fn builder(client: &Client, partitions: usize) -> PartitionerBuilder {
    Partitioner::builder(client, PATH, names(partitions)).grace_period(SECOND * 3)
}

#[tokio::test(start_paused = true)]
async fn next_owner_waits_for_the_task_or_the_grace_period() {
    for (cleanup, seconds) in [(SECOND * 2, 2), (LONG_SESSION, 3)] {
        let (_server, _proxy, client) = simulate(TICK, TIMEOUT).await;
        let owners = Owners::default();
        let task = async move |partition: Partition| {
            // Work that is spawned under the guard must not block the handover either.
            drop(partition.guard().spawn(pending::<()>()));
            partition.cancellation_token().cancelled().await;
            sleep(cleanup).await;
            Ok(())
        };
        let first = owners.join_with(0, builder(&client, 2), task);
        owners.settle(2, [0]).await;
        let started = Instant::now();
        let _second = owners.join(1, builder(&client, 2));
        assert_eq!(owners.settle(2, 0..2).await, 3);
        assert_eq!(started.elapsed().as_secs(), seconds);
        first.shutdown().await.unwrap();
        assert_eq!(owners.settle(2, [1]).await, 4);
        assert_eq!(started.elapsed().as_secs(), seconds * 2);
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_during_an_outage_does_not_wait_out_the_grace_period() {
    let (client, proxy) = proxied(&simulated_server(), Duration::from_secs(30)).await;
    let member = Partitioner::builder(&client, PATH, ["a"]).start(async |partition| {
        partition.cancellation_token().cancelled().await;
        sleep(Duration::from_secs(4)).await;
        Ok::<_, String>(())
    });
    let member = member.unwrap();
    wait_for("the task runs", async || !member.owned().is_empty()).await;
    start_outage(&client, &proxy).await;
    let started = Instant::now();
    assert!(member.shutdown().await.unwrap_err().is_unreachable());
    assert_eq!(started.elapsed().as_secs(), 4 + 3);
}

#[tokio::test(start_paused = true)]
async fn task_that_fails_panics_or_returns_is_reported_and_restarted_alone() {
    let (log, _subscriber) = LogCapture::start(tracing::Level::INFO);
    let (server, _proxy, client) = simulate(TICK, TIMEOUT).await;
    let (owners, mut errors) = (Owners::default(), client.background_errors());
    let calls = Arc::new(AtomicU32::new(0));
    let member = owners.join_with(0, builder(&client, 3), async move |partition| {
        if partition.name() != "p001" {
            return pending().await;
        }
        match calls.fetch_add(1, Ordering::Relaxed) {
            0 => Err("disk full".to_owned()),
            1 => panic!("index out of range"),
            2 => Ok(()),
            _ => pending().await,
        }
    });
    for message in ["disk full", "out of range", "before it was canceled"] {
        let error = errors.next().await.unwrap().to_string();
        assert!(error.contains(message) && error.contains("p001"), "{error}");
    }
    assert_eq!(owners.settle(3, [0]).await, 6);

    server.kill_session(&client).await;
    wait_for("a restart", async || owners.starts() == 9).await;
    member.shutdown().await.unwrap();
    for event in [
        "gained the partition",
        "term as the partition's owner ended",
        "lost the partition",
    ] {
        assert!(log.text().contains(event), "{}", log.text());
    }
    // The capture also records the ends of spans.
    let text = log.text().replace("zk_leadership", "");
    assert!(
        !text.contains("job") && !text.contains("leadership"),
        "{text}"
    );
}

#[tokio::test(start_paused = true)]
async fn isolated_leader_loses_only_its_share_and_regains_one() {
    let (server, proxy, client) = simulate(TICK, TIMEOUT).await;
    let owners = Owners::default();
    let leader = owners.join_with(0, builder(&client, 12), |_| pending());
    owners.settle(12, [0]).await;
    let other = server.client(TIMEOUT).await;
    let _others = [1, 2].map(|id| owners.join(id, builder(&other, 12)));
    let before = owners.settle(12, 0..3).await;

    proxy.disconnect_all();
    sleep(TIMEOUT * 2).await;
    assert_eq!(owners.starts(), before, "a reconnect interrupts nothing");
    proxy.blackhole(true);
    assert_eq!(owners.settle(12, 1..3).await - before, 4);
    assert!(leader.owned().is_empty());
    proxy.blackhole(false);
    assert_eq!(owners.settle(12, 0..3).await - before, 8);

    proxy.blackhole(true);
    let started = Instant::now();
    assert!(leader.shutdown().await.is_err());
    assert!(started.elapsed() <= SECOND * 6);
}

#[tokio::test(start_paused = true)]
async fn lost_or_refused_assignment_is_written_again() {
    for fate in FATES.map(Some).into_iter().chain([None]) {
        let (server, proxy, client) = simulate(TICK, LONG_SESSION).await;
        let (owners, mut errors) = (Owners::default(), client.background_errors());
        let _leader = owners.join(0, builder(&client, 4));
        owners.settle(4, [0]).await;
        match fate {
            Some(fate) => proxy.disconnect_at_request(OpCode::MULTI, 1, fate),
            None => proxy.reject(OpCode::MULTI, ErrorCode::NO_AUTH),
        }
        let _other = owners.join(1, builder(&server.client(LONG_SESSION).await, 4));
        errors.next().await.unwrap();
        proxy.heal();
        assert_eq!(owners.settle(4, 0..2).await, 6);
    }
}

#[tokio::test(start_paused = true)]
async fn dropping_the_member_or_closing_its_client_leaves_nothing_behind() {
    for closes_client in [false, true] {
        let (server, _proxy, client) = simulate(TICK, TIMEOUT).await;
        let (owners, tasks) = (Owners::default(), alive_tasks());
        let member = owners.join(0, builder(&client, 4));
        owners.settle(4, [0]).await;
        if closes_client {
            client.close().await.unwrap();
            sleep(SECOND).await;
            assert!(alive_tasks() <= tasks);
            assert!(member.shutdown().await.unwrap_err().is_closed());
        } else {
            drop(member);
            sleep(SECOND).await;
            assert!(client.get_ephemerals(PATH).await.unwrap().is_empty());
        }
        assert_eq!((owners.owner("p000"), server.watches()), (None, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn assignment_that_exceeds_the_request_limit_is_written_in_parts() {
    let (_server, proxy, client) = simulate(TICK, LONG_SESSION).await;
    let owners = Owners::default();
    // Holding the election back makes the leader assign both shares in one round.
    let election = InterProcessMutex::new(&client, format!("{PATH}/leader")).unwrap();
    let election = election.acquire().await.unwrap();
    let mut members = Vec::new();
    for id in 0..2 {
        // JSON needs six bytes for each of these characters.
        let names = (0..360).map(|n| format!("{id}-{n}{}", "\u{1}".repeat(250)));
        let client = proxy.client(LONG_SESSION).await;
        members.push(owners.join(id, Partitioner::builder(&client, PATH, names)));
    }
    sleep(SECOND).await;
    election.release().await.unwrap();
    assert_eq!(owners.settle(720, 0..2).await, 720);
    assert_eq!(members[0].status().await.unwrap().shares.len(), 2);
}

/// Returns the tasks started and the requests sent until `members` have settled and are idle.
async fn cost(
    (owners, proxy): (&Owners, &Proxy),
    partitions: usize,
    members: std::ops::Range<usize>,
    change: impl Future<Output = ()>,
) -> (usize, usize) {
    let (starts, started) = (owners.starts(), Instant::now());
    proxy.clear_requests();
    change.await;
    owners.settle(partitions, members.clone()).await;
    let elapsed = started.elapsed();
    sleep(SECOND / 5).await;
    let (moves, requests) = (owners.starts() - starts, request_count(proxy));
    println!("{partitions} on {members:?}: {moves} moves, {requests} requests, {elapsed:?}");
    (moves, requests)
}

#[tokio::test(start_paused = true)]
async fn requests_are_proportional_to_the_partitions_moved() {
    for (partitions, count) in [(100, 50), (100, 5), (1_000, 50)] {
        let proxy = TestServer::simulated(SECOND).proxy();
        proxy.latency(Duration::from_millis(1));
        let (owners, mut clients, mut members) = (Owners::default(), Vec::new(), Vec::new());
        for _ in 0..=count {
            clients.push(proxy.client(LONG_SESSION).await);
        }
        let join = |id: usize| owners.join(id, builder(&clients[id], partitions));
        let group = (&owners, &proxy);
        let start = async { members.extend((0..count).map(join)) };
        cost(group, partitions, 0..count, start).await;

        let joins = async { members.push(join(count)) };
        let (moves, requests) = cost(group, partitions, 0..count + 1, joins).await;
        assert_eq!(moves, partitions / (count + 1));
        assert!(requests <= 7 * moves + 25);

        // The last member leaves, and then the first, which is the leader.
        for (index, rest) in [(count, 0..count), (0, 1..count)] {
            let member = members.remove(index);
            let share = member.owned().len();
            let leaves = async { member.shutdown().await.unwrap() };
            let (moves, requests) = cost(group, partitions, rest, leaves).await;
            assert_eq!(moves, share);
            assert!(requests <= 7 * moves + 25);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_never_have_two_owners_under_chaos() {
    const PARTITIONS: usize = 10;
    let (seed, server, owners) = (testkit::seed(), simulated_server(), Owners::default());
    let started = Instant::now();
    let member = async |id: usize| {
        let mut rng = fastrand::Rng::with_seed(seed ^ ((id as u64) << 32));
        let mut clients = Vec::new();
        loop {
            let (client, proxy) = proxied(&server, TIMEOUT).await;
            proxy.latency(Duration::from_millis(1));
            let faults = tokio::spawn(network_faults(proxy.clone(), rng.fork()));
            let cleanup = random_millis(&mut rng, 5_000);
            let mut builder = builder(&client, PARTITIONS);
            if id < 2 {
                builder = builder
                    .id(id.to_string())
                    .rebalance_delay(random_millis(&mut rng, 5_000));
            }
            let member = owners.join_with(id, builder, async move |it| {
                it.cancellation_token().cancelled().await;
                sleep(cleanup).await;
                Ok(())
            });
            sleep(random_millis(&mut rng, 120_000)).await;
            faults.abort();
            if started.elapsed() > run_time() {
                proxy.heal();
                proxy.disconnect_all();
                return (member, clients);
            }
            if rng.bool() {
                // A crash: the server receives nothing more.
                proxy.blackhole(true);
                drop(client.close().await);
            }
            // This fails during an outage. It must still clean up if the session survives.
            drop(member.shutdown().await);
            proxy.heal();
            proxy.disconnect_all();
            clients.push(client);
        }
    };
    let _members = join_all((0..4).map(member)).await;
    sleep(TIMEOUT * 5).await;
    let starts = owners.settle(PARTITIONS, 0..4).await;
    sleep(TIMEOUT * 2).await;
    assert_eq!(owners.starts(), starts);
    println!("{starts} tasks");
}

#[tokio::test(start_paused = true)]
async fn group_rebalances_while_the_ensembles_leader_fails() {
    let mut ensemble = ZkEnsemble::start(3).await.unwrap();
    let client = Client::builder(ensemble.connect_string()).unwrap();
    let (owners, client) = (Owners::default(), client.connector(ensemble.connector()));
    let join = async |id| owners.join(id, builder(&client.clone().connect().await.unwrap(), 9));
    let _members = [join(0).await, join(1).await];
    owners.settle(9, 0..2).await;
    let leader = ensemble.wait_for_leader().await;
    let _third = join(2).await;
    ensemble.kill(leader).await;
    owners.settle(9, 0..3).await;
}
