//! Tests of latency and partitions, between members and between a client and the members.

use std::pin::pin;
use std::time::Duration;

use testkit::wait::with_timeout;
use tokio::time::{Instant, sleep, timeout};
use zk_client::Client;
use zk_recipes::InterProcessMutex;
use zk_server_lite::{Network, ZkEnsemble};

use crate::support::{connect_to, ensemble_builder, start_ensemble, wait_for, word};

const MS: Duration = Duration::from_millis(1);

async fn connect_over(network: &Network<ZkEnsemble>, hosts: String) -> Client {
    let builder = Client::builder(hosts)
        .unwrap()
        .connector(network.connector());
    builder.connect().await.unwrap()
}

/// Starts three members, and returns their indices with the leader's first.
async fn start() -> (ZkEnsemble, [usize; 3]) {
    let ensemble = start_ensemble(3).await;
    let leader = ensemble.wait_for_leader().await;
    (ensemble, [0, 1, 2].map(|offset| (leader + offset) % 3))
}

/// Returns how long pipelined writes take with a round trip of 6 ms to the leader, and of 20 ms from
/// there to the nearest follower.
async fn write_time() -> Duration {
    let (ensemble, [leader, near, far]) = start().await;
    let (network, host) = (ensemble.network(), ensemble.member(leader).unwrap());
    let client = connect_over(&network, host.connect_string()).await;
    network.set_latency(MS * 3);
    ensemble.set_latency(leader, near, MS * 10);
    ensemble.set_latency(far, leader, MS * 50);
    let started = Instant::now();
    tokio::try_join!(
        client.create("/a", ""),
        client.create("/b", vec![0; 500_000])
    )
    .unwrap();
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn write_takes_a_round_trip_to_the_leader_and_one_to_a_quorum() {
    assert_eq!(write_time().await, MS * 26);
}

#[tokio::test]
async fn latency_also_applies_on_real_time() {
    assert!(write_time().await >= MS * 26);
}

#[tokio::test(start_paused = true)]
async fn lowering_latency_or_replacing_a_partition_loses_no_message() {
    let (ensemble, [leader, slow, other]) = start().await;
    let (writer, reader) = (
        connect_to(&ensemble, leader).await,
        connect_to(&ensemble, slow).await,
    );
    ensemble.set_latency(leader, slow, MS * 100);
    writer.set_data("/", "").await.unwrap();
    ensemble.set_latency(leader, slow, Duration::ZERO);
    writer.set_data("/", "").await.unwrap();
    ensemble.partition(&[&[leader, other]]);
    writer.set_data("/", "").await.unwrap();
    ensemble.partition(&[&[leader, slow]]);
    // A gap would make the follower resync, and close this connection.
    assert_eq!(reader.set_data("/", "").await.unwrap().version, 4);
}

#[tokio::test(start_paused = true)]
async fn one_way_partition_stops_only_one_direction() {
    let (ensemble, [leader, follower, _]) = start().await;
    let (writer, reader) = (
        connect_to(&ensemble, leader).await,
        connect_to(&ensemble, follower).await,
    );
    ensemble.partition_one_way(follower, leader);
    let (_, created) = reader.exists("/a").watch().await.unwrap();
    writer.create("/a", "").await.unwrap();
    timeout(MS, created).await.unwrap();
    let mut write = pin!(reader.create("/b", ""));
    assert!(timeout(MS * 500, &mut write).await.is_err());
    ensemble.heal();
    write.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn crash_is_not_noticed_across_a_partition() {
    let (mut ensemble, [leader, a, b]) = start().await;
    ensemble.partition(&[&[a, b]]);
    ensemble.kill(leader).await;
    sleep(MS * 800).await;
    assert_eq!(ensemble.leader(), None);
    with_timeout(ensemble.wait_for_leader()).await;
}

#[tokio::test(start_paused = true)]
async fn client_moves_to_the_only_reachable_member_and_expires_without_one() {
    let ensemble = start_ensemble(3).await;
    let network = ensemble.network();
    let client = connect_over(&network, ensemble.connect_string()).await;
    let session = client.session_id();
    for member in 0..3 {
        network.reconnect();
        network.disconnect_from(&[(member + 1) % 3, (member + 2) % 3]);
        sleep(client.session_timeout() * 2).await;
        let cons = word(ensemble.member(member).unwrap(), "cons").await;
        assert!(
            cons.contains(&format!("sid=0x{:x},", client.session_id().0)),
            "{cons}"
        );
    }
    network.disconnect_from(&[2]);
    let server = ensemble.member(2).unwrap();
    wait_for("the session expires", || server.sessions().is_empty()).await;
    network.reconnect();
    client.exists("/").await.unwrap();
    assert_ne!(client.session_id(), session);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "member index 3 is out of range; valid indices are 0 to 2")]
async fn disconnect_from_panics_on_unknown_member() {
    start_ensemble(3).await.network().disconnect_from(&[3]);
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "member 1 is in two groups")]
async fn partition_panics_on_overlapping_groups() {
    start_ensemble(3).await.partition(&[&[0, 1], &[1, 2]]);
}

#[tokio::test(start_paused = true)]
async fn zero_latency_delivers_messages_in_flight() {
    let (ensemble, [leader, follower, _]) = start().await;
    let (network, host) = (ensemble.network(), ensemble.member(follower).unwrap());
    let client = connect_over(&network, host.connect_string()).await;
    network.set_latency(Duration::MAX);
    ensemble.set_latency(leader, follower, Duration::MAX);
    let mut write = pin!(client.create("/a", ""));
    assert!(timeout(MS, &mut write).await.is_err());
    network.set_latency(Duration::ZERO);
    assert!(timeout(MS, &mut write).await.is_err());
    ensemble.set_latency(leader, follower, Duration::ZERO);
    timeout(MS, write).await.unwrap().unwrap();
}

/// A learner's first reply takes longer than the peer timeout, but far less than `initLimit`.
#[tokio::test(start_paused = true)]
async fn members_elect_and_rejoin_over_links_with_high_latency() {
    for latency in [450, 500, 600, 700, 1000] {
        let builder = ensemble_builder().tick_time(MS * 2000);
        let mut ensemble = builder.start().await.unwrap();
        (0..3).for_each(|it| ensemble.set_latency(it, (it + 1) % 3, MS * latency));
        let (leader, started) = (ensemble.wait_for_leader().await, Instant::now());
        ensemble.kill(leader).await;
        for step in ["election", "rejoin"] {
            let result = timeout(MS * 90_000, ensemble.wait_until_serving()).await;
            println!("{step} at {latency} ms: {:?}", started.elapsed());
            result.unwrap();
            ensemble.restart(leader).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn added_members_do_not_bypass_a_partition() {
    let mut ensemble = ensemble_builder().reconfig_enabled().start().await.unwrap();
    ensemble.kill(0).await;
    ensemble.partition(&[&[1, 2]]);
    for old in [1, 2] {
        with_timeout(ensemble.add_member()).await.unwrap();
        with_timeout(ensemble.remove_member(old)).await.unwrap();
    }
    ensemble.restart(0).await.unwrap();
    assert!(
        timeout(MS * 20_000, ensemble.wait_until_serving())
            .await
            .is_err()
    );
    ensemble.heal();
    with_timeout(ensemble.wait_until_serving()).await;
}

#[tokio::test(start_paused = true)]
async fn paused_or_partitioned_member_can_be_removed() {
    for (member, is_paused) in (0..3).flat_map(|it| [(it, true), (it, false)]) {
        let mut ensemble = ensemble_builder().reconfig_enabled().start().await.unwrap();
        match is_paused {
            true => ensemble.pause(member),
            false => ensemble.partition(&[&[(member + 1) % 3, (member + 2) % 3]]),
        }
        with_timeout(ensemble.remove_member(member)).await.unwrap();
        assert_eq!(ensemble.connect_string().split(',').count(), 2);
    }
}

/// The follower tells the leader that it owns the session, which has since resumed elsewhere.
#[tokio::test(start_paused = true)]
async fn holder_keeps_working_after_a_frozen_follower_reads_an_old_handshake() {
    for is_on_leader in [true, false] {
        let (ensemble, [leader, frozen, other]) = start().await;
        let own = if is_on_leader { leader } else { other };
        let client = connect_to(&ensemble, own).await;
        let mutex = InterProcessMutex::new(&client, "/lock").unwrap();
        let work = mutex.with_lock(async |_| {
            ensemble.pause(frozen);
            let move_to = |member| {
                let host = ensemble.member(member).unwrap().connect_string();
                client.update_hosts(host).unwrap();
            };
            move_to(frozen);
            // This exceeds the client's jitter, so it has sent its handshake by then.
            sleep(MS * 200).await;
            move_to(own);
            // The abandoned attempt causes a random backoff.
            wait_for("the client reconnects", || client.health().reconnects == 1).await;
            ensemble.resume(frozen);
            sleep(client.session_timeout() * 2).await;
            assert_eq!(client.health().reconnects, 2);
        });
        work.await.unwrap();
    }
}
