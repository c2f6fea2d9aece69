//! The calls that differ between operating systems.

#[cfg(unix)]
pub use unix::*;
#[cfg(windows)]
pub use windows::*;

#[cfg(unix)]
mod unix {
    use std::io;

    pub use nix::sys::signal::Signal;
    use nix::unistd::Pid;
    use tokio::process::Child;
    use tokio::signal::unix::{SignalKind, signal};

    /// Handles SIGTERM and SIGINT from now on, and returns a future that waits for either.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        Ok(async move {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        })
    }

    pub(crate) fn send_signal(child: &Child, signal: Signal) -> io::Result<()> {
        // The pid cannot have been reused, because the child has not been reaped.
        let id = child.id().ok_or(io::ErrorKind::NotFound)?;
        Ok(nix::sys::signal::kill(
            Pid::from_raw(id.cast_signed()),
            signal,
        )?)
    }
}

#[cfg(windows)]
mod windows {
    use std::io;

    use tokio::process::Child;

    /// The Unix signals that the examples send. Only SIGKILL has an equivalent on Windows.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[expect(missing_docs, reason = "the names are standard")]
    pub enum Signal {
        SIGCONT,
        SIGINT,
        SIGKILL,
        SIGSTOP,
        SIGTERM,
    }

    /// Handles Ctrl-C from now on, and returns a future that waits for it.
    ///
    /// # Errors
    /// Fails if the handler cannot be installed.
    pub fn shutdown_signal() -> io::Result<impl Future<Output = ()>> {
        let mut interrupt = tokio::signal::windows::ctrl_c()?;
        Ok(async move {
            interrupt.recv().await;
        })
    }

    pub(crate) fn send_signal(_child: &Child, _signal: Signal) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
