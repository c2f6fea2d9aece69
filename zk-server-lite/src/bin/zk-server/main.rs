//! The `zk-server` binary, which runs a standalone server or an ensemble member in the foreground.
//!
//! Invoke it as `zk-server <zoo.cfg>` or `zk-server --data-dir <DIR>`. The exit status is 0 after a
//! requested shutdown, 1 if the server fails during or after startup, and 2 if the command line or
//! configuration is invalid.

#[cfg(unix)]
mod unix;

use std::process::ExitCode;

#[cfg(unix)]
fn main() -> ExitCode {
    unix::main()
}

#[cfg(not(unix))]
fn main() -> ExitCode {
    eprintln!(
        "zk-server does not run on this platform, where it cannot fsync directories and so could \
         lose acknowledged writes; run it in WSL or a container, or embed ZkServer in your tests"
    );
    ExitCode::FAILURE
}
