//! The workload of the simulated clients: a realistic mix of requests.
//!
//! It uses only a few nodes, to create contention.

use std::collections::VecDeque;

use bytes::Bytes;
use fastrand::Rng;

use crate::checks::{Read, Request, Write};

/// The path of a node that all clients share. Clients write to the node and read it after a `sync`.
pub const REGISTER: &str = "/register";
/// The root of a subtree in which all clients create, modify, delete and watch nodes.
const SHARED: &str = "/shared";
/// The parent under which clients create sequential nodes, as a lock recipe would.
const QUEUE: &str = "/line";

/// The nodes that must exist before the workload starts.
pub(super) const SETUP_PATHS: [&str; 3] = [REGISTER, SHARED, QUEUE];

/// The fan-out of the tree under [`SHARED`], for the first and second level.
const FANOUT: [usize; 2] = [5, 3];

/// A random request generator for one client.
#[derive(Debug)]
pub(super) struct Workload {
    rng: Rng,
    queued: VecDeque<Request>,
    /// This client's sequential nodes under `QUEUE`, oldest first.
    queue_nodes: VecDeque<String>,
}

/// Returns a payload that no other write uses.
pub(super) fn unique_payload(counter: &mut u64) -> Bytes {
    *counter += 1;
    Bytes::copy_from_slice(&counter.to_be_bytes())
}

pub(super) fn create(path: &str, data: Bytes) -> Write {
    Write::Create {
        path: path.to_owned(),
        data,
        is_ephemeral: false,
        is_sequential: false,
    }
}

impl Workload {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            queued: VecDeque::new(),
            queue_nodes: VecDeque::new(),
        }
    }

    /// Records a sequential node that this client created, so that it can be deleted later.
    pub(super) fn on_sequential_created(&mut self, path: String) {
        self.queue_nodes.push_back(path);
    }

    /// Generates the next request. `counter` is the payload counter shared by all clients.
    pub(super) fn next_request(&mut self, counter: &mut u64) -> Request {
        if let Some(queued) = self.queued.pop_front() {
            return queued;
        }
        match self.rng.u8(0..100) {
            0..25 => Request::Write(Write::Create {
                path: format!("{QUEUE}/n-"),
                data: unique_payload(counter),
                is_ephemeral: self.rng.bool(),
                is_sequential: true,
            }),
            25..37 => match self.queue_nodes.pop_front() {
                Some(path) => Request::Write(Write::Delete { path, version: -1 }),
                None => Request::Write(self.write(counter)),
            },
            37..52 => Request::Write(Write::Set {
                path: REGISTER.to_owned(),
                data: unique_payload(counter),
                version: -1,
            }),
            52..67 => {
                let path = REGISTER.to_owned();
                self.queued
                    .push_back(Request::Read(Read::Data, path, false));
                Request::Sync
            }
            67..82 => Request::Write(self.write(counter)),
            82..85 => {
                // Use one write per subtree so that the writes are independent.
                let first = self.rng.usize(0..FANOUT[0] - 1);
                let subtrees = [first, first + 1];
                let writes = subtrees.map(|subtree| self.write_below(subtree, counter));
                Request::Multi(writes.into())
            }
            85..86 => Request::Write(Write::SetAcl { path: self.path() }),
            86..99 => {
                let read = match self.rng.u8(0..3) {
                    0 => Read::Exists,
                    1 => Read::Data,
                    _ => Read::Children,
                };
                let path = match self.rng.u8(0..8) {
                    0 => QUEUE.to_owned(),
                    1 => SHARED.to_owned(),
                    _ => self.path(),
                };
                Request::Read(read, path, self.rng.bool())
            }
            _ => Request::AddWatch(self.path(), self.rng.bool()),
        }
    }

    fn path(&mut self) -> String {
        let subtree = self.rng.usize(0..FANOUT[0]);
        self.path_below(subtree)
    }

    fn path_below(&mut self, subtree: usize) -> String {
        match self.rng.usize(0..=FANOUT[1]) {
            0 => format!("{SHARED}/{subtree}"),
            name => format!("{SHARED}/{subtree}/{name}"),
        }
    }

    fn write(&mut self, counter: &mut u64) -> Write {
        let subtree = self.rng.usize(0..FANOUT[0]);
        match self.write_below(subtree, counter) {
            // A check is valid only inside a multi.
            Write::Check { path, version } => Write::Delete { path, version },
            write => write,
        }
    }

    fn write_below(&mut self, subtree: usize, counter: &mut u64) -> Write {
        let path = self.path_below(subtree);
        // Use a low expected version, because nodes are often deleted and recreated.
        let version = match self.rng.u8(0..4) {
            0 => self.rng.i32(0..3),
            _ => -1,
        };
        match self.rng.u8(0..10) {
            0..5 => Write::Create {
                path,
                data: unique_payload(counter),
                is_ephemeral: self.rng.u8(0..4) == 0,
                is_sequential: false,
            },
            5..7 => Write::Delete { path, version },
            7..9 => Write::Set {
                path,
                data: unique_payload(counter),
                version,
            },
            _ => Write::Check { path, version },
        }
    }
}
