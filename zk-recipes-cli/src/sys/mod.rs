//! The calls that differ between operating systems.
//!
//! Windows has no process groups, so `zk` cannot run a command there while it holds a resource.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;
