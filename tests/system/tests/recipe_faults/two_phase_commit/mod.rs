//! Two-phase commit.

mod simulated;
