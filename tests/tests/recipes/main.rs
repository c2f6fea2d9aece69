//! Tests of what each recipe does, by recipe family.
//!
//! Those that use a `RecipeFixture` must pass on every server, including Apache ZooKeeper. A plain
//! `cargo test` runs them all, so keep them quick: fault sweeps and load tests belong in
//! `tests/system/tests/recipe_faults`.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a test failure")]

mod bare_parents;
mod barriers;
mod blocking;
mod cache;
mod containers;
mod debug_output;
mod discovery;
mod jobs;
mod leader;
mod locks;
mod missing_chroot;
mod nodes;
mod optional_markers;
mod partitions;
mod queues;
mod seeded;
mod two_phase_commit;
mod typed;
mod unreadable_keys;
mod values;
