//! Randomized tests that inject faults and vary the order of events. Each run is reproducible from
//! its seed.
//!
//! The tests check safety on every delivered transaction and every client reply. All replicas must
//! apply the same transactions in the same order, and a delivered transaction must never be rolled
//! back. After the faults stop, every member must serve clients again within a time limit.

use std::time::Duration;

use zk_zab::{Epoch, Role};

use crate::harness::scaled;
use crate::world::{Disk, Payload, Server, World};

impl World {
    /// Performs one random action.
    ///
    /// If the action is a fault, it is injected with probability `fault_rate / 20`.
    fn step(&mut self, fault_rate: u8) {
        let count = self.servers.len();
        let (a, b) = (self.rng.usize(..count), self.rng.usize(..count));
        match self.rng.u8(..100) {
            0 | 4 | 5 if self.rng.u8(..20) >= fault_rate => {}
            0 => self.crash(a),
            1..=3 if self.servers[a].member.is_none() => {
                self.reinstall_sometimes(a);
                self.start(a);
            }
            4 => self.set_partitioned(a, b, true),
            5 => self.servers[a].is_paused = true,
            6 => self.servers[a].is_paused = false,
            7..=9 => self.set_partitioned(a, b, false),
            10..=17 => self.advance(Duration::from_millis(10)),
            18..=43 if self.servers[a].is_paused => {}
            18..=19 => self.propose_internal(a),
            20..=24 => self.submit_write(a),
            25..=26 => self.submit_sync(a),
            27 => self.submit_revalidation(a),
            28..=30 => self.prepare(a),
            31 => self.complete_read(a),
            32..=43 => {
                let max_count = self.rng.usize(1..5);
                self.complete_writes(a, max_count);
            }
            44..=60 => self.deliver_vote(a, b),
            _ => {
                let pipes: Vec<_> = self.pipes.keys().copied().collect();
                let Some(pipe) = self.rng.choice(pipes) else {
                    return;
                };
                // Delay the detection of a broken connection.
                let is_closed = matches!(self.pipes[&pipe].queue.front(), Some(Payload::Eof));
                if !is_closed || self.rng.u8(..10) == 0 {
                    let max_count = self.rng.usize(1..6);
                    (0..max_count)
                        .take_while(|_| self.deliver_next(pipe))
                        .count();
                }
            }
        }
    }

    /// Wipes a stopped server, or switches it between Apache ZooKeeper and `zk-zab`.
    fn reinstall_sometimes(&mut self, index: usize) {
        let is_intact = |server: &Server| {
            !server.disk.may_have_lost_log && server.disk.current_epoch > Epoch(0)
        };
        let may_wipe = self.servers.iter().all(is_intact);
        let server = &mut self.servers[index];
        match self.rng.u8(..8) {
            0 if may_wipe => {
                server.is_apache = false;
                server.disk = Disk::default();
                server.disk.may_have_lost_log = true;
            }
            1 if !server.disk.may_have_lost_log => server.is_apache ^= true,
            _ => return,
        }
        self.record(format!("{} is reinstalled", index + 1));
    }

    /// Stops all faults, and asserts that every server catches up and serves requests before a
    /// deadline.
    fn heal(&mut self) {
        self.record("faults stop".to_owned());
        for a in 0..self.servers.len() {
            for b in 0..a {
                self.set_partitioned(a, b, false);
            }
        }
        self.max_zxid_counter = u32::MAX - 1;
        for index in 0..self.servers.len() {
            self.servers[index].is_paused = false;
            match &mut self.servers[index].member {
                Some(member) => member.set_max_zxid_counter(self.max_zxid_counter),
                None => self.start(index),
            }
        }
        let deadline = self.now
            + self.timeouts.tick_time * 2 * (self.timeouts.init_limit + self.timeouts.sync_limit);
        loop {
            self.run_step();
            for index in 0..self.servers.len() {
                if self.role(index) != Role::Looking && !self.servers[index].clients.is_probed {
                    self.servers[index].clients.is_probed = true;
                    self.submit_write(index);
                    self.submit_sync(index);
                    self.submit_revalidation(index);
                }
            }
            let total = self.committed.len();
            let is_served = |server: &Server| {
                server.clients.is_probe_complete() && server.replica.len() == total
            };
            if self.servers.iter().all(is_served) {
                return;
            }
            if self.now >= deadline {
                for server in &self.servers {
                    let count = server.replica.len();
                    println!(
                        "server {}: {count} of {total} transactions, {:?}",
                        server.id.0, server.clients
                    );
                }
                panic!("servers did not recover in time after the faults stopped");
            }
        }
    }
}

/// Runs one simulation, and prints the trace and the seed if it fails.
fn run_seed(seed: u64) -> World {
    let mut world = World::new(seed);
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let steps = world.rng.usize(..4000);
        // Vary the fault rate, because some states are only reachable after a quiet period.
        let fault_rate = world.rng.choice([1, 4, 20]).unwrap();
        for _ in 0..steps {
            world.step(fault_rate);
        }
        world.heal();
    }));
    if let Err(panic) = result {
        println!("{}", world.recent_trace());
        println!("ZAB_SEED={seed} cargo test --workspace --test members");
        std::panic::resume_unwind(panic);
    }
    world
}

fn env_u64(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(
        value
            .parse()
            .unwrap_or_else(|_| panic!("{variable}={value} is not a number")),
    )
}

/// Runs the simulation with a fixed range of seeds. Set `ZAB_SEED` to change the first seed, and
/// `ZAB_RUNS` to change the number of runs.
#[test]
fn replicas_stay_consistent_under_random_faults() {
    let first_seed = env_u64("ZAB_SEED");
    let default_runs = if first_seed.is_some() {
        1
    } else {
        scaled(100, 600)
    };
    let runs = env_u64("ZAB_RUNS").unwrap_or(default_runs);
    let seeds = (0..runs).map(|run| first_seed.unwrap_or_default().wrapping_add(run));
    let (mut committed, mut touched) = (0, 0);
    for world in seeds.map(run_seed) {
        committed += world.committed.len();
        touched += world.touched;
    }
    println!("{committed} transactions in {runs} runs");
    assert!(committed > 0 && touched > 0);
}
