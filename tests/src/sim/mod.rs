//! Simulates an ensemble: the code of whole members, with their disks, their network and their clients, in one thread and in simulated
//! time. Everything that happens is decided by one seed, so that a run can be repeated exactly.
//!
//! [`World`] is members and networks. [`clients`] work on it: together they are a `Scenario`. [`checks`] says what must hold, by what members write and clients are told. A
//! [`Recorder`] hears of it, and tells it in words.

pub mod bugs;
pub mod checks;
pub mod clients;
pub mod crash_points;
mod member;
mod recorder;
#[cfg(test)]
mod regressions;
pub mod run;
mod scenario;
pub mod tamper;
mod trace;
mod world;

pub use recorder::Recorder;
pub use world::{ClientConnId, Interruption, World};
