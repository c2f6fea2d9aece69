//! Tests that a data tree digest mismatch is counted, but changes no files and no roles.

use std::time::Duration;

use sim::World;
use sim::clients::{Client, SharedState};
use zk_server_lite::state::Time;
use zk_server_lite::storage::format::memory::CrashMode;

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
fn members_with_wrong_digests_keep_serving_and_form_a_quorum_after_restart() {
    let mut cluster = Cluster::start(testkit::seed());
    let leader = cluster.world.leader().unwrap();
    let followers = [1, 2].map(|offset| (leader + offset) % 3);
    let states = |cluster: &Cluster| {
        followers.map(|member| (cluster.world.role(member), cluster.state_generation(member)))
    };
    let before = states(&cluster);
    cluster.world.tampered = followers.into();
    cluster.run_until("the followers count mismatches", |cluster| {
        followers.iter().all(|it| cluster.mismatches(*it) > 100)
    });
    assert_eq!(states(&cluster), before);

    cluster.world.tampered.clear();
    (0..3).for_each(|member| cluster.world.crash(member, CrashMode::KeepAll));
    followers.iter().for_each(|it| cluster.world.start(*it));
    assert_eq!(followers.map(|it| cluster.mismatches(it)), [1, 1]);
    cluster.run_until("the followers elect a leader", |cluster| {
        cluster.world.leader().is_some()
    });
    assert_eq!(followers.map(|it| cluster.state_generation(it)), [0, 0]);
    cluster.world.start(leader);
    cluster.run_until("all members serve", Cluster::all_serving);
    cluster.wait_for_convergence();
}
