//! Tests of the wire format against captured frames, the fuzz corpus and random records.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod corpus;
mod golden;
mod golden_quorum;
mod properties;
