//! The calls that differ between operating systems.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::io;

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// Adds the open file limit to an error that was caused by it.
pub(crate) fn explain_fd_limit(error: io::Error) -> io::Error {
    // The number is the same on Linux, macOS and the BSDs. It has no `ErrorKind`.
    const EMFILE: i32 = 24;
    match fd_limit() {
        Some(limit) if error.raw_os_error() == Some(EMFILE) => io::Error::other(format!(
            "{error}; the process has reached its open file limit of {limit} (ulimit -n)"
        )),
        _ => error,
    }
}
