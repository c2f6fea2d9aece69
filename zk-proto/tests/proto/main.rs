//! Wire format tests based on captured frames, the fuzz corpus and randomly generated records.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod corpus;
mod golden;
mod golden_quorum;
mod properties;
