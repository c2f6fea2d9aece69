//! Tests of the server, with one module for each layer.
//!
//! Tests that measure or disturb the whole process are in the `exhaustion` target.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod embedded;
mod engine;
#[path = "../common/fixture.rs"]
mod fixture;
#[path = "../common/modes.rs"]
mod modes;
#[cfg(all(unix, feature = "bin"))]
mod process;
#[path = "../common/request.rs"]
mod request;
mod storage;
#[path = "../common/wire.rs"]
mod wire;
