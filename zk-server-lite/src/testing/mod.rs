//! Test support: an in-process ensemble, a simulated network, fault injection and credentials.

mod blocking;
#[cfg(feature = "test-certs")]
mod certificates;
mod ensemble;
mod faults;
mod link;
mod memory_transport;
mod network;
#[cfg(feature = "test-util")]
mod panics;
mod read_only;
mod security;
#[cfg(feature = "test-util")]
mod seeded;
mod server;

pub use blocking::block_on;
#[cfg(feature = "test-certs")]
pub use certificates::TestCertificates;
pub use ensemble::{MembershipError, ZkEnsemble, ZkEnsembleBuilder};
pub use faults::{AfterDrop, Fault, Operation, RequestFilter};
pub use network::{Connecting, Network};
#[cfg(feature = "test-util")]
pub use panics::allow_caught_panics;
#[cfg(feature = "test-util")]
pub use seeded::{run_seeded, run_seeded_at};
