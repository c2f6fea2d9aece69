//! Tests that an ensemble stays available on slow or partly failed networks and disks.

use sim::liveness::{LivenessFault, run_scenario};
use system::mixed::{Kind, MixedEnsemble};
use testkit::proxy::Direction;
use testkit::raw::four_letter;
use testkit::scaled;
use testkit::wait::{WAIT_TIMEOUT, blocking, eventually, with_timeout};
use zk_client::Client;

fn simulate(fault: LivenessFault, seeds: u64) {
    for seed in 0..seeds {
        if let Err(trace) = run_scenario(fault, seed) {
            panic!("{}; replay it with `sim --liveness`", trace.last().unwrap());
        }
    }
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_large_write_on_slow_links_causes_no_election() {
    simulate(LivenessFault::LargeWriteOnSlowLinks, scaled(4, 20));
}

#[test]
fn simulated_slow_disks_cause_no_election_and_allow_failover() {
    simulate(LivenessFault::SlowDisks, scaled(2, 20));
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_leader_with_hung_disk_is_replaced() {
    simulate(LivenessFault::HungLeaderDisk, scaled(2, 10));
}

#[test]
fn simulated_hung_disks_do_not_keep_sessions_from_resuming() {
    simulate(LivenessFault::HungDisks, scaled(2, 20));
}

#[test]
fn simulated_stalled_link_disconnects_no_member() {
    simulate(LivenessFault::StalledLink, scaled(2, 20));
}

#[test]
fn simulated_leader_with_one_way_links_is_replaced() {
    simulate(LivenessFault::DeafLeader, scaled(2, 20));
    simulate(LivenessFault::MuteLeader, scaled(2, 20));
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_partial_partition_leaves_a_leader() {
    simulate(LivenessFault::PartialPartition, scaled(10, 200));
}

#[test]
#[ignore = "slow: simulates minutes of traffic"]
fn simulated_simultaneous_start_leaves_no_member_out() {
    simulate(LivenessFault::SimultaneousStart, scaled(10, 200));
}

/// Starts three members that reach each other through proxies. Returns the leader too.
async fn start_with_proxies(settings: &str) -> (MixedEnsemble, usize) {
    let mut ensemble = MixedEnsemble::prepare(settings, None, 3, 0);
    ensemble.route_through_proxies().await;
    for member in 0..3 {
        ensemble.start_member(member, Kind::Ours).await;
    }
    let leader = ensemble.wait_all_serving().await;
    (ensemble, leader)
}

#[tokio::test]
#[ignore = "slow: sends 1.8 MB over throttled links"]
async fn large_write_over_slow_tcp_links_causes_no_election() {
    let (ensemble, leader) = start_with_proxies("").await;
    for (_, proxy) in ensemble.proxies() {
        proxy.throttle(500_000);
    }
    // A write through a follower crosses a link in each direction.
    let client = Client::connect(ensemble.addr((leader + 1) % 3))
        .await
        .unwrap();
    client.create("/a", "").await.unwrap();
    let stat = with_timeout(client.set_data("/a", vec![0; 900_000]).send())
        .await
        .unwrap();
    assert_eq!(stat.mzxid.epoch(), stat.czxid.epoch());
}

/// `initLimit` is so long that the test times out if any member waits for it.
#[tokio::test]
async fn leader_that_cannot_receive_over_tcp_is_replaced() {
    let (ensemble, leader) = start_with_proxies("initLimit=10000\nsyncLimit=10000").await;
    for ([from, to], proxy) in ensemble.proxies() {
        proxy.stall(Direction::ToServer, *to == leader);
        proxy.stall(Direction::ToClient, *from == leader);
    }
    let others = [1, 2].map(|offset| ensemble.addr((leader + offset) % 3).parse().unwrap());
    eventually("another member leads", WAIT_TIMEOUT, || {
        blocking(move || {
            let mut replies = others
                .into_iter()
                .flat_map(|addr| four_letter(addr, "srvr"));
            replies.find(|reply| reply.contains("Mode: leader"))
        })
    })
    .await;
}

/// `initLimit` is so long that the test times out if any member waits for it.
#[tokio::test]
#[ignore = "slow: starts hundreds of processes"]
async fn five_processes_that_start_at_once_all_serve() {
    // Alternate between new ensembles and restarts.
    for _ in 0..scaled(20, 100) {
        let mut ensemble = MixedEnsemble::prepare("initLimit=10000", None, 5, 0);
        for _ in 0..2 {
            for member in 0..5 {
                ensemble.start_member(member, Kind::Process).await;
            }
            ensemble.wait_all_serving().await;
            for member in 0..5 {
                ensemble.kill(member).await;
            }
        }
    }
}
