//! Starts, signals and kills child processes. For tests and demonstrations only.

use std::io::{self, Read as _};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, ChildStdin, Command};
use zk_recipes::zk_client::Client;

use crate::sys::{self, Signal};

/// Extra time for another process to receive its watch event and take over during failover. The
/// margin is generous to allow for heavily loaded machines.
const FAILOVER_MARGIN: Duration = Duration::from_secs(5);

/// Returns an upper bound on the failover time after a process is killed.
///
/// This assumes that the killed process has the same session timeout as `client`. Servers check for
/// expired sessions once per tick, so expiry can be up to one tick late. With the default settings,
/// a tick is at most half of the session timeout.
#[must_use]
pub fn max_failover_time(client: &Client) -> Duration {
    let timeout = client.session_timeout();
    timeout + timeout / 2 + FAILOVER_MARGIN
}

/// Makes this process exit when its parent exits or is killed.
///
/// The parent must have started this process with [`Process::start`].
pub fn exit_with_parent() {
    std::thread::spawn(|| {
        // The parent never writes to this pipe, so the read returns only when the pipe is closed.
        let _ = io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// The write end of the child's stdin pipe. A child that has called [`exit_with_parent`] exits
    /// when this pipe is closed. The pipe is stored outside `child` because `Child::wait` would
    /// otherwise close it.
    _stdin: Option<ChildStdin>,
}

impl Process {
    /// Spawns `command`.
    ///
    /// # Errors
    /// Fails if the program cannot be started.
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub fn start(command: std::process::Command) -> io::Result<Self> {
        let mut command = Command::from(command);
        let mut child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
        let _stdin = child.stdin.take();
        Ok(Self { child, _stdin })
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// Fails if the process has already exited, and on Windows.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        sys::send_signal(&self.child, signal)
    }

    /// Sends a signal and waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the process has already exited. Windows supports only SIGKILL.
    ///
    /// # Cancellation
    /// Dropping the future kills the process.
    pub async fn stop(mut self, signal: Signal) -> io::Result<ExitStatus> {
        match signal {
            Signal::SIGKILL => self.child.start_kill()?,
            _ => self.signal(signal)?,
        }
        self.child.wait().await
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// Fails if the exit status cannot be collected.
    ///
    /// # Cancellation
    /// Dropping the future kills the process.
    pub async fn wait(mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }
}
