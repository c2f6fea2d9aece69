//! The scenarios in which [`curator`](super::curator) compares the two libraries.

use self::Link::{Delayed, Loopback};
use crate::suites::sdk::load::{Recipe, StepDown};

/// How the clients reach the server.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Link {
    Loopback,
    /// Through a relay that adds latency.
    Delayed,
}

/// A benchmark scenario: its label, the recipe to run, the number of contenders and their link.
pub(crate) type Scenario = (&'static str, Recipe, usize, Link);

/// Scenarios that take turns within each round, so that drift affects them all alike.
pub(crate) type Group = &'static [Scenario];

/// The scenarios that the `locks` subcommand runs.
#[rustfmt::skip]
pub(crate) const LOCKS: &[Group] = &[&[
    ("mutex, uncontended", Recipe::Mutex, 1, Loopback),
    ("mutex, 8 contenders", Recipe::Mutex, 8, Loopback),
    ("mutex, 32 contenders", Recipe::Mutex, 32, Loopback),
    ("semaphore, 3 leases, 8 contenders", Recipe::Semaphore(3), 8, Loopback),
    ("mutex, 8 contenders, 2 ms RTT", Recipe::Mutex, 8, Delayed),
    ("mutex, 8 tasks of 1 session, 2 ms RTT", Recipe::Tasks(8), 1, Delayed),
    ("semaphore, 50 leases, 10 clients, 2 ms RTT", Recipe::HeldSemaphore(50), 10, Delayed),
], &[
    // These leave the server with work to do, which would disturb the others.
    ("overload, 1 session, 2 ms RTT", Recipe::Overload(2000), 1, Delayed),
    ("overload, 8 sessions, 2 ms RTT", Recipe::Overload(2000), 8, Delayed),
    ("overload, 30 sessions, 2 ms RTT", Recipe::Overload(2000), 30, Delayed),
    ("naive overload, 30 sessions, 2 ms RTT", Recipe::NaiveOverload(2000), 30, Delayed),
    ("outer timeout, 1 session, 2 ms RTT", Recipe::OuterTimeout(200), 1, Delayed),
    ("outer timeout, 30 sessions, 2 ms RTT", Recipe::OuterTimeout(200), 30, Delayed),
], &[
    // This is last, because the server deletes the keys' containers during the next minutes.
    ("cold keys, 2 ms RTT", Recipe::ColdKeys, 1, Delayed),
]];

/// The scenarios that the `leader` subcommand runs.
#[rustfmt::skip]
pub(crate) const ELECTIONS: &[Group] = &[&[
    ("leader closes, 2 latches", Recipe::Latch(StepDown::CloseLatch), 2, Loopback),
    ("leader closes, 8 latches", Recipe::Latch(StepDown::CloseLatch), 8, Loopback),
    ("leader dies, 2 latches", Recipe::Latch(StepDown::KillSession), 2, Loopback),
    ("leader dies, 8 latches", Recipe::Latch(StepDown::KillSession), 8, Loopback),
]];

/// The scenarios that the `queue` subcommand runs.
#[rustfmt::skip]
pub(crate) const QUEUES: &[Group] = &[&[
    ("put, 1 producer", Recipe::Put(1000), 1, Loopback),
    ("put, 8 producers", Recipe::Put(250), 8, Loopback),
    ("take 500 items, 1 consumer", Recipe::Take(500), 1, Loopback),
    ("take 500 items, 8 consumers", Recipe::Take(500), 8, Loopback),
    ("take 500 items pipelined, 1 consumer", Recipe::TakePipelined(500), 1, Loopback),
    ("take 500 items pipelined, 8 consumers", Recipe::TakePipelined(500), 8, Loopback),
]];
