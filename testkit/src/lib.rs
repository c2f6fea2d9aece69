//! What the tests of every crate of this workspace share. It is never published.
//!
//! Of the workspace's crates it depends on `zk-proto` alone. The tests of the server and the tests of the client both use it,
//! so neither crate's code takes part in testing the other. What needs the server or the client (which server to test against,
//! simulated time, histories on two servers) is in the library of the package `tests`.
//!
//! | to | take |
//! |---|---|
//! | wait for a condition or a future, with a deadline | [`wait`] |
//! | drop a future at each of its await points | [`cancel`] |
//! | test a client against a small server that fails on command | [`fake`] |
//! | shorten a long test outside CI | [`scaled`] |
//! | seed a randomised test | [`seed()`] |
//! | send what a correct client never would | [`raw`] |
//! | delay, hold or lose what a client and a server send each other | [`proxy`] |
//! | cut the power of a process, or fill its disk | [`lossy_disk`] |
//! | put TLS in front of a server, or make certificates | `tls`, with the feature of that name |
//! | run `zk-server` or [Apache ZooKeeper](apache) as processes | [`process`], with the settings of [`options`] |
//! | find a port for a process | [`ports`] |
//! | run many Apache ZooKeepers in a row in one JVM | [`server_launcher`] |
//! | let clients of Apache Curator take and release locks and leaderships | [`curator`] |
//! | read all that a server holds, and compare two servers by it | [`dump`] |
//! | run a process that takes commands line by line | [`line_process`] |
//! | find Java, and compile the programs of `testkit/java` | [`java`] |
//! | find a Python that has kazoo | [`python`] |
//! | read what the code under test logs | [`log`] |

pub mod apache;
pub mod cancel;
pub mod curator;
pub mod dump;
pub mod fake;
pub mod java;
pub mod line_process;
pub mod log;
pub mod lossy_disk;
pub mod options;
pub mod ports;
pub mod process;
pub mod proxy;
pub mod python;
pub mod raw;
mod scale;
mod seed;
pub mod server_launcher;
#[cfg(feature = "tls")]
pub mod tls;
pub mod wait;

pub use scale::scaled;
pub use seed::seed;
