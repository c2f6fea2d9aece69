//! Read-only views of who holds and who waits for a lock or an election.

pub(crate) mod contenders;
pub(crate) mod participant;

pub use contenders::{Contenders, RecipeKind};
pub use participant::{Ambiguity, Explanation, Participant};
