//! The calls that differ between operating systems.

#[cfg(unix)]
pub(crate) use unix::*;
#[cfg(windows)]
pub(crate) use windows::*;

/// The name of a signal that requests a shutdown, or the error that a signal reports.
type Shutdown = Result<&'static str, &'static str>;

#[cfg(unix)]
mod unix {
    use std::io;
    use std::os::unix::process::CommandExt as _;
    use std::path::Path;
    use std::process::Command;

    use nix::libc;
    use nix::unistd::{AccessFlags, access};
    use rlimit::Resource;
    use tokio::signal::unix::{SignalKind, signal};

    /// Replaces this process. Returns only on failure.
    pub(crate) fn exec(mut command: Command) -> io::Error {
        command.exec()
    }

    pub(crate) fn check_writable(dir: &Path) -> Result<(), &'static str> {
        // The trailing `.` makes the call fail for anything but a directory.
        access(&dir.join("."), AccessFlags::W_OK | AccessFlags::X_OK).map_err(|error| error.desc())
    }

    pub(crate) fn log_limits() {
        if let Ok((limit, _)) = Resource::NOFILE.get() {
            tracing::info!(
                limit,
                "each client connection counts toward the open file limit"
            );
        }
        if let Ok((limit, _)) = Resource::FSIZE.get()
            && limit != rlimit::INFINITY
        {
            tracing::warn!(
                limit,
                "a file size limit is set (ulimit -f); writes will fail if a transaction log or \
                 snapshot file reaches this size"
            );
        }
    }

    /// Installs the signal handlers, and returns a future that waits for one to fire.
    pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = super::Shutdown>> {
        let handle = |number| signal(SignalKind::from_raw(number));
        let (mut terminate, mut interrupt) = (handle(libc::SIGTERM)?, handle(libc::SIGINT)?);
        let mut cpu_limit = handle(libc::SIGXCPU)?;
        // With a SIGXFSZ handler, a write past the file size limit returns an error instead of
        // killing the process. The handler stays installed after the stream is dropped.
        drop(handle(libc::SIGXFSZ)?);
        Ok(async move {
            tokio::select! {
                biased;
                _ = terminate.recv() => Ok("SIGTERM"),
                _ = interrupt.recv() => Ok("SIGINT"),
                _ = cpu_limit.recv() => Err("CPU time limit exceeded (ulimit -t); shutting down"),
            }
        })
    }
}

#[cfg(windows)]
mod windows {
    use std::io;
    use std::path::Path;
    use std::process::Command;

    pub(crate) fn exec(_command: Command) -> io::Error {
        io::ErrorKind::Unsupported.into()
    }

    /// Does not check the directory's ACL.
    pub(crate) fn check_writable(dir: &Path) -> Result<(), &'static str> {
        dir.is_dir().then_some(()).ok_or("Not a directory")
    }

    pub(crate) fn log_limits() {
        tracing::warn!(
            "on Windows, zk-server is for development only: it does not fsync directories, so a \
             power loss can lose acknowledged writes; use Apache ZooKeeper in production"
        );
    }

    pub(crate) fn shutdown_signal() -> io::Result<impl Future<Output = super::Shutdown>> {
        let mut interrupt = tokio::signal::windows::ctrl_c()?;
        Ok(async move {
            interrupt.recv().await;
            Ok("Ctrl-C")
        })
    }
}
