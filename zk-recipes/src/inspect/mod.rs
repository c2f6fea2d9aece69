//! Read-only views of who holds and who waits for a lock or an election.
//!
//! The `participants` and `explain` methods of a recipe return these. With the `inspect` feature,
//! `Contenders` lists the participants at a path whose recipe you do not know.

#[cfg(feature = "inspect")]
mod contenders;

#[cfg(feature = "inspect")]
pub use contenders::Contenders;

pub use crate::queue_rules::kind::RecipeKind;
pub use crate::wait_queue::participant::{Ambiguity, Explanation, Participant};
