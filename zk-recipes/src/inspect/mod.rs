//! Read-only views of who holds and who waits for a lock or an election.
//!
//! The `participants` and `explain` methods of a recipe return these. With the `inspect` feature,
//! `Contenders` lists the participants at a path whose recipe you do not know.

#[cfg(feature = "inspect")]
mod contenders;

#[cfg(feature = "inspect")]
pub use contenders::Contenders;

pub use crate::contender::participant::{Ambiguity, Explanation, Participant};
pub use crate::error::recipe_kind::RecipeKind;
