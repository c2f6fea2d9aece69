//! Two-phase commit.

pub(crate) mod basics;
mod simulated;
