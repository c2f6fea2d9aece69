//! Integration test helpers that depend on the client, recipes or server crates.
//!
//! Helpers without those dependencies live in [`testkit`]. The SDK's integration tests are in
//! `tests/tests`, and the long ones in `tests/system`.
//!
//! * [`server`]: the fixture that starts a server, which is simulated by default.
//! * [`counter_overflow`]: helpers that fast-forward a node's version counters.
//! * [`cache_checker`]: helpers that compare a cache and its change stream with the server.
//! * [`recipe_fixture`]: the fixture for recipe tests.
//! * [`recipe_support`]: setup, waits and assertions for recipe tests.
//! * [`recipe`]: traits that let one test suite cover every lock and election recipe.
//! * [`queue_workload`]: a queue consumer that checks delivery guarantees.
//! * [`session_fixture`]: the fixture for session tests.

pub mod cache_checker;
pub mod counter_overflow;
pub mod partition_owners;
pub mod queue_workload;
pub mod recipe;
pub mod recipe_fixture;
pub mod recipe_support;
pub mod server;
pub mod session_fixture;

// Cargo.toml says why this is a dependency.
use clap_complete as _;
