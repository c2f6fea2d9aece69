//! Two-phase commit.

mod basics;
