//! Everything that can happen, in any order, from one seed.
//!
//! What must hold is checked at each transaction that a replica gets, and at each answer that a client gets: all replicas have the same sequence,
//! and what one has got is never taken back. At the end the faults stop, and all members must serve soon.

use std::time::Duration;

use zk_zab::Role;

use crate::world::{Said, Server, World};

impl World {
    /// One of all things that can happen.
    fn step(&mut self, faults: u8) {
        let count = self.servers.len();
        let (one, other) = (self.random.usize(..count), self.random.usize(..count));
        match self.random.u8(..100) {
            0 | 4 | 5 if self.random.u8(..20) >= faults => {}
            0 => self.crash(one),
            1..=3 if self.servers[one].member.is_none() => self.start(one),
            4 => self.set_cut(one, other, true),
            5 if self.random.u8(..4) == 0 => {
                // The replica is not what it should be.
                self.tell(one, |member, now| {
                    member.on_digest_mismatch(now);
                });
            }
            5 => self.servers[one].is_stopped = true,
            6 => self.servers[one].is_stopped = false,
            7..=9 => self.set_cut(one, other, false),
            10..=17 => self.pass(Duration::from_millis(10)),
            18..=43 if self.servers[one].is_stopped => {}
            18..=19 => self.propose_own(one),
            20..=24 => self.ask_for_write(one),
            25..=26 => self.ask_for_sync(one),
            27 => self.ask_for_session(one),
            28..=30 => self.prepare(one),
            31 => self.read(one),
            32..=43 => {
                let most = self.random.usize(1..5);
                self.write(one, most);
            }
            44..=60 => self.vote(one, other),
            _ => {
                let pipes: Vec<_> = self.pipes.keys().copied().collect();
                let Some(pipe) = self.random.choice(pipes) else {
                    return;
                };
                // Nobody learns soon that a connection is broken.
                let is_over = matches!(self.pipes[&pipe].said.front(), Some(Said::End));
                if !is_over || self.random.u8(..10) == 0 {
                    let most = self.random.usize(1..6);
                    (0..most).take_while(|_| self.arrive(pipe)).count();
                }
            }
        }
    }

    /// Without faults all have the same soon, and can write.
    fn heal(&mut self) {
        self.note("the faults stop".to_owned());
        for one in 0..self.servers.len() {
            for other in 0..one {
                self.set_cut(one, other, false);
            }
        }
        self.last_counter = u32::MAX - 1;
        for at in 0..self.servers.len() {
            self.servers[at].is_stopped = false;
            match &mut self.servers[at].member {
                Some(member) => member.set_max_zxid_counter(self.last_counter),
                None => self.start(at),
            }
        }
        let until = self.now
            + self.limits.tick_time * 2 * (self.limits.init_limit + self.limits.sync_limit);
        loop {
            self.calm();
            for at in 0..self.servers.len() {
                if self.role(at) != Role::Looking && !self.servers[at].clients.is_tried {
                    self.servers[at].clients.is_tried = true;
                    self.ask_for_write(at);
                    self.ask_for_sync(at);
                    self.ask_for_session(at);
                }
            }
            let all = self.committed.len();
            let is_served =
                |server: &Server| server.clients.are_served() && server.replica.len() == all;
            if self.servers.iter().all(is_served) {
                return;
            }
            if self.now >= until {
                for server in &self.servers {
                    let count = server.replica.len();
                    println!("{}: {count} of {all}, {:?}", server.id.0, server.clients);
                }
                panic!("not all clients are served in time");
            }
        }
    }
}

/// Runs a world; prints what happened if something is wrong.
fn run(seed: u64) -> World {
    let mut world = World::new(seed);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let steps = world.random.usize(..4000);
        // Much happens only where there is some peace.
        let faults = world.random.choice([1, 4, 20]).unwrap();
        for _ in 0..steps {
            world.step(faults);
        }
        world.heal();
    }));
    if let Err(panic) = result {
        println!("{}", world.story());
        println!("ZAB_SEED={seed} cargo test --workspace --test members");
        std::panic::resume_unwind(panic);
    }
    world
}

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={value} is no number")),
    )
}

/// The same seeds each time. `ZAB_SEED` is another first one, `ZAB_RUNS` says how many follow.
#[test]
fn members_agree_through_all_faults() {
    let first = number("ZAB_SEED");
    let usual = if first.is_some() { 1 } else { 600 };
    let runs = number("ZAB_RUNS").unwrap_or(usual);
    let seeds = (0..runs).map(|run| first.unwrap_or_default().wrapping_add(run));
    let (mut committed, mut touched) = (0, 0);
    for world in seeds.map(run) {
        committed += world.committed.len();
        touched += world.touched;
    }
    println!("{committed} transactions in {runs} runs");
    assert!(committed > 0 && touched > 0);
}
