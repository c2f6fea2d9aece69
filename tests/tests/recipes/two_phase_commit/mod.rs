//! Two-phase commit.

mod basics;
mod simulated;
