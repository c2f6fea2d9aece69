//! What the integration tests share beyond [`testkit`], because it needs the client, the recipes or the server: servers to test
//! against, fixtures with clients in them, simulated time, and the comparison of two servers.
//!
//! * [`backend`]: the server behind a fixture, simulated by default.
//! * [`target`]: one server to test against, the embedded one or Apache ZooKeeper as a process; the environment chooses.
//! * [`embedded`]: our server in this process, from the same settings.
//! * [`embedded_ensemble`]: the same for an ensemble of ours, also with leaders that are killed again and again.
//! * [`mixed`]: whole members on the network, of which each is ours or one of Apache ZooKeeper.
//! * [`guarantees`]: what such an ensemble promises when a member of ours leads it.
//! * [`fencing`]: a session's request order across connections, on such an ensemble.
//! * [`partitions`]: lock holders during its partitions and elections.
//! * [`chaos`]: three processes of `zk-server` that are killed, stopped, cut off from each other, and without power or room.
//! * [`sim`]: whole members of an ensemble, their network, disks and clients in one thread, driven by one seed.
//! * [`simulated`]: our server's engine and its networks in the test's own runtime, for tests about time.
//! * [`counter_overflow`]: nodes that look as if billions of children had been created below them.
//! * [`cache_checker`]: what the server has, and a reader of a cache who knows only what he is told.
//! * [`recipe_fixture`]: one shared server, clients and faults for the tests of recipes.
//! * [`recipe`]: what recipes must be able to do to be checked by the tests that all of them share.
//! * [`queue_workload`]: work on the items of a queue, and a book of it that shows when a promise is broken.
//! * [`session_fixture`]: one server, a faulty network, a client behind it and one past it.
//! * [`differential`]: one seeded history of operations on two servers, compared step by step, shrunk on a mismatch.
//!
//! The crate holds no test; those are in `tests/tests`.

pub mod backend;
pub mod cache_checker;
pub mod chaos;
pub mod counter_overflow;
pub mod differential;
pub mod embedded;
pub mod embedded_ensemble;
pub mod fencing;
pub mod guarantees;
pub mod mixed;
pub mod partitions;
pub mod queue_workload;
pub mod recipe;
pub mod recipe_fixture;
pub mod session_fixture;
pub mod sim;
pub mod simulated;
pub mod target;
