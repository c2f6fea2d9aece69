//! Tests for recovery from data tree digest mismatches.
//!
//! The simulator corrupts a follower's tree. The follower must detect the mismatch when it applies
//! the next transaction, and then resync from a snapshot.

use std::time::Duration;

use sim::World;
use sim::clients::{Client, REGISTER, SharedState};
use sim::tamper::Tamper;
use zk_server_lite::types::Time;

/// A simulated three-member ensemble with active clients.
struct Cluster {
    world: World,
    clients: Vec<Client>,
    shared: SharedState,
}

impl Cluster {
    fn start(seed: u64) -> Self {
        let clients = (0..3).map(|name| Client::new(name, seed + name as u64));
        let mut cluster = Self {
            world: World::new(seed, 3, 0),
            clients: clients.collect(),
            shared: SharedState::default(),
        };
        cluster.run_until(
            "all members are serving and every client has written",
            |cluster| {
                let mut clients = cluster.clients.iter();
                cluster.all_serving()
                    && clients.all(|client| client.has_acked_write_since(Time::default()))
            },
        );
        cluster
    }

    fn step(&mut self) {
        let next = self.world.now() + Duration::from_micros(500);
        self.world.run_until(next);
        for client in &mut self.clients {
            client.step(&mut self.world, &mut self.shared).unwrap();
        }
    }

    fn run_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let deadline = self.world.now() + Duration::from_secs(20);
        while !condition(self) {
            assert!(
                self.world.now() < deadline,
                "timed out waiting until {description}"
            );
            self.step();
        }
    }

    fn all_serving(&self) -> bool {
        (0..3).all(|member| {
            self.world
                .engine(member)
                .is_some_and(|engine| engine.is_serving())
        })
    }

    fn mismatches(&self, member: usize) -> u64 {
        self.world
            .engine(member)
            .unwrap()
            .counters()
            .digest_mismatches
    }

    /// Returns a counter that increases each time the member's state is replaced.
    fn state_generation(&self, member: usize) -> u64 {
        self.world.engine(member).unwrap().state_generation()
    }

    /// Stops the clients' writes and waits until all members have the same tree.
    fn wait_for_convergence(&mut self) {
        for client in &mut self.clients {
            client.is_busy = false;
        }
        let fingerprint = |cluster: &Self, member| {
            let tree = cluster.world.engine(member).unwrap().tree();
            (tree.last_zxid(), tree.digest())
        };
        self.run_until("all trees match", |cluster| {
            (0..3).all(|member| fingerprint(cluster, member) == fingerprint(cluster, 0))
        });
    }
}

#[test]
fn diverged_follower_resyncs_without_leader_change() {
    for seed in 0..testkit::scaled(3, 20) {
        let mut cluster = Cluster::start(seed);
        let leader = cluster.world.leader().unwrap();
        let follower = (leader + 1) % 3;
        cluster.world.tampered = Some((follower, Tamper::Data));
        cluster.run_until("the follower detects the mismatch", |cluster| {
            cluster.mismatches(follower) > 0
        });
        let replies = cluster.shared.replies;
        cluster.run_until(
            "the follower has resynced and clients make progress",
            |cluster| {
                let made_progress = cluster.shared.replies > replies;
                cluster.all_serving() && cluster.state_generation(follower) > 1 && made_progress
            },
        );
        assert_eq!(cluster.world.leader(), Some(leader), "seed {seed}");
        cluster.wait_for_convergence();
        let tree = cluster.world.engine(follower).unwrap().tree();
        let register = tree.find(REGISTER).unwrap();
        assert!(tree.node(register).data().is_some());
    }
}

/// If the leader's own digests are wrong, a SNAP sync cannot fix the mismatch, so the follower must
/// not resync in a loop.
#[test]
fn fs_s35_follower_resyncs_only_once_when_leader_digests_are_wrong() {
    let mut cluster = Cluster::start(1);
    let leader = cluster.world.leader().unwrap();
    let follower = (leader + 1) % 3;
    cluster.world.tampered = Some((follower, Tamper::Digests));
    cluster.run_until("mismatches persist after a SNAP sync", |cluster| {
        cluster.all_serving()
            && cluster.state_generation(follower) > 1
            && cluster.mismatches(follower) > 100
    });
    let generation = cluster.state_generation(follower);
    let mismatches = cluster.mismatches(follower);
    cluster.run_until("the follower applies more transactions", |cluster| {
        cluster.mismatches(follower) > mismatches + 100
    });
    assert!(cluster.all_serving());
    assert_eq!(cluster.state_generation(follower), generation);
    assert_eq!(cluster.world.leader(), Some(leader));
    cluster.wait_for_convergence();
}
