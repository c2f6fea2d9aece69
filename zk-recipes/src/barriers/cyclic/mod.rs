//! A barrier that its members pass again and again.

mod barrier;
mod member;
mod rules;

pub use barrier::{CyclicBarrier, CyclicBarrierBuilder};
pub use member::{CyclicMember, PassedGeneration};
