//! Test support: an in-process ensemble, a simulated network and fault injection.

mod ensemble;
mod ensemble_builder;
mod faults;
pub(crate) mod membership;
mod memory_transport;
mod network;
mod read_only;

pub use ensemble::ZkEnsemble;
pub use ensemble_builder::ZkEnsembleBuilder;
pub use membership::MembershipError;
pub use network::{Connecting, Network, NetworkStream};
