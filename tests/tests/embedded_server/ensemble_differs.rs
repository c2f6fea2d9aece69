//! A member whose tree is not the leader's finds out with the next transaction, and has it replaced. The simulation damages the tree.

use std::time::Duration;

use tests::sim::World;
use tests::sim::clients::{Client, REGISTER, SharedState};
use tests::sim::tamper::Tamper;
use zk_server_lite::time::Time;

/// Three members with clients, which serve.
struct Service {
    world: World,
    clients: Vec<Client>,
    book: SharedState,
}

impl Service {
    fn start(seed: u64) -> Self {
        let clients = (0..3).map(|name| Client::new(name, seed + name as u64));
        let mut service = Self {
            world: World::new(seed, 3, 0),
            clients: clients.collect(),
            book: SharedState::default(),
        };
        service.until("all serve, and clients write", |service| {
            let mut clients = service.clients.iter();
            service.serve() && clients.all(|client| client.has_acked_write_since(Time::default()))
        });
        service
    }

    fn pass(&mut self) {
        let next = self.world.now() + Duration::from_micros(500);
        self.world.run_until(next);
        for client in &mut self.clients {
            client.step(&mut self.world, &mut self.book).unwrap();
        }
    }

    fn until(&mut self, what: &str, holds: impl Fn(&Self) -> bool) {
        let end = self.world.now() + Duration::from_secs(20);
        while !holds(self) {
            assert!(self.world.now() < end, "not in time: {what}");
            self.pass();
        }
    }

    fn serve(&self) -> bool {
        (0..3).all(|at| {
            self.world
                .engine(at)
                .is_some_and(|engine| engine.is_serving())
        })
    }

    fn mismatches(&self, at: usize) -> u64 {
        self.world.engine(at).unwrap().counters().digest_mismatches
    }

    /// How often the state of a member was replaced.
    fn images(&self, at: usize) -> u64 {
        self.world.engine(at).unwrap().state_generation()
    }

    /// Once nobody writes any more.
    fn trees_agree(&mut self) {
        for client in &mut self.clients {
            client.is_busy = false;
        }
        let last = |service: &Self, at| {
            let tree = service.world.engine(at).unwrap().tree();
            (tree.last_zxid(), tree.digest())
        };
        self.until("all have the same tree", |service| {
            (0..3).all(|at| last(service, at) == last(service, 0))
        });
    }
}

#[test]
fn a_member_whose_tree_differs_has_it_replaced_while_the_others_go_on() {
    for seed in 0..20 {
        let mut service = Service::start(seed);
        let leader = service.world.leader().unwrap();
        let follower = (leader + 1) % 3;
        service.world.tampered = Some((follower, Tamper::Data));
        service.until("the member finds out", |service| {
            service.mismatches(follower) > 0
        });
        let answers = service.book.replies;
        service.until("it serves again, and the others go on", |service| {
            let goes_on = service.book.replies > answers;
            service.serve() && service.images(follower) > 1 && goes_on
        });
        assert_eq!(service.world.leader(), Some(leader), "seed {seed}");
        service.trees_agree();
        let tree = service.world.engine(follower).unwrap().tree();
        let register = tree.find(REGISTER).unwrap();
        assert!(tree.node(register).data().is_some());
    }
}

/// S35: what a leader says of its tree is wrong, so that its images do not help.
#[test]
fn fs_s35_a_member_that_an_image_does_not_help_takes_one_and_serves() {
    let mut service = Service::start(1);
    let leader = service.world.leader().unwrap();
    let follower = (leader + 1) % 3;
    service.world.tampered = Some((follower, Tamper::Digests));
    service.until("the image did not help", |service| {
        service.serve() && service.images(follower) > 1 && service.mismatches(follower) > 100
    });
    let images = service.images(follower);
    let mismatches = service.mismatches(follower);
    service.until("it goes on", |service| {
        service.mismatches(follower) > mismatches + 100
    });
    assert!(service.serve());
    assert_eq!(service.images(follower), images);
    assert_eq!(service.world.leader(), Some(leader));
    service.trees_agree();
}
