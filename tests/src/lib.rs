//! Integration test helpers that depend on the client, recipes or server crates.
//!
//! Helpers without those dependencies live in [`testkit`]. The integration tests themselves are in
//! `tests/tests`.
//!
//! * [`server`]: the fixture that starts a server, which is simulated by default.
//! * [`mixed`]: an ensemble of `zk-server-lite` and Apache ZooKeeper members on real sockets.
//! * [`guarantees`]: checks of the extra guarantees that a `zk-server-lite` leader provides.
//! * [`fencing`]: checks that a session's requests stay ordered across connections.
//! * [`partitions`]: checks of lock safety during partitions and elections.
//! * [`chaos`]: fault injection against three `zk-server` processes.
//! * [`counter_overflow`]: helpers that fast-forward a node's version counters.
//! * [`cache_checker`]: helpers that compare a cache and its change stream with the server.
//! * [`recipe_fixture`]: the fixture for recipe tests.
//! * [`recipe`]: traits that let one test suite cover every lock and election recipe.
//! * [`queue_workload`]: a queue consumer that checks delivery guarantees.
//! * [`session_fixture`]: the fixture for session tests.
//! * [`differential`]: differential testing of two servers with random operation sequences and
//!   shrinking.

pub mod cache_checker;
pub mod chaos;
pub mod counter_overflow;
pub mod differential;
pub mod disk_loss;
pub mod fencing;
pub mod guarantees;
pub mod mixed;
pub mod partition_owners;
pub mod partitions;
pub mod procedures;
pub mod queue_workload;
pub mod recipe;
pub mod recipe_fixture;
pub mod reconfig;
pub mod server;
pub mod session_fixture;
