//! Test utilities shared by all crates in the workspace. Not published.
//!
//! This crate depends on no other workspace crate except `zk-proto`, so both client and server
//! tests can use it. Helpers that depend on the client or the server live in the `tests` crate.
//! These include server selection, simulated time and differential testing.
//!
//! * [`wait`]: wait for a condition or a future, with a deadline.
//! * [`cancel`]: drop a future at each of its await points.
//! * [`scaled`]: shorten a long test outside CI.
//! * [`reserve_fds`]: wait until a test fits within the limit on open files.
//! * [`seed()`]: seed a randomized test.
//! * [`raw`]: send arbitrary bytes to a server, including invalid requests.
//! * [`proxy`]: delay, stall or drop traffic between a client and a server.
//! * [`lossy_disk`]: simulate power loss or a full disk for a child process.
//! * `tls` (requires the `tls` feature): generate certificates, or terminate TLS in front of a
//!   server.
//! * [`process`]: run `zk-server` or [Apache ZooKeeper](apache) as a child process, configured
//!   through [`options`].
//! * [`saved`]: encode a text file as Windows would save it.
//! * [`ports`]: reserve a port for a child process.
//! * [`server_launcher`]: run many Apache ZooKeeper servers, one after another, in a single JVM.
//! * [`curator`]: drive Apache Curator recipes, such as locks and leader elections.
//! * [`dump`]: dump a server's data tree and compare it with another.
//! * [`line_process`]: control a child process through a line-based protocol.
//! * [`jars`]: choose the releases of Apache ZooKeeper and Curator.
//! * [`java`]: locate Java and compile the programs in `tests/testkit/java`.
//! * [`python`]: locate a Python interpreter with kazoo installed.
//! * [`sys`]: signal a process and read its state.
//! * [`log`]: capture the log output of the code under test.

pub mod apache;
pub mod cancel;
pub mod curator;
mod descriptors;
pub mod dump;
pub mod http;
pub mod jars;
pub mod java;
pub mod line_process;
pub mod log;
pub mod lossy_disk;
pub mod metrics;
pub mod options;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod python;
pub mod raw;
pub mod saved;
mod scale;
mod seed;
pub mod server_launcher;
pub mod sync;
pub mod sys;
#[cfg(feature = "tls")]
pub mod tls;
pub mod wait;

pub use descriptors::reserve_fds;
pub use scale::scaled;
pub use seed::seed;
