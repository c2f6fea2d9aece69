//! Processes that are stopped and killed, to show what the others make of it. For tests and
//! demonstrations only.

use std::io::{self, Read as _};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::process::{Child, ChildStdin, Command};
use zk_client::Client;

/// What is added to the time that servers take to end a session, for all that follows: the next
/// process gets a watch event, asks the server once or twice, and begins to work. It takes
/// milliseconds, and much longer on a machine that has too much to do.
const ALLOWANCE: Duration = Duration::from_secs(5);

/// How long it takes at most until others have taken over from a process that was killed, if its
/// session was asked for as this client's.
///
/// Servers end a session when its timeout has passed since they last heard of it, at the next of
/// their ticks. They grant no timeout below two ticks, unless they are told to, so a tick is half
/// of what they granted, or less.
#[must_use]
pub fn takeover(client: &Client) -> Duration {
    let timeout = client.session_timeout();
    timeout + timeout / 2 + ALLOWANCE
}

/// Ends this process when the one ends that has started it as a [`Process`], however that ends.
/// Otherwise a demonstration that is killed would leave its processes behind.
pub fn end_with_parent() {
    std::thread::spawn(|| {
        // Nothing is ever written: this returns when the other end is closed.
        let _ = io::stdin().read(&mut [0]);
        std::process::exit(1);
    });
}

/// A running process, killed when it is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    /// See [`end_with_parent`]. Waiting for the process would close it if it were left in `child`.
    _stdin: Option<ChildStdin>,
}

impl Process {
    /// Starts it.
    ///
    /// # Errors
    /// The program cannot be run.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub fn start(command: std::process::Command) -> io::Result<Self> {
        let mut command = Command::from(command);
        let mut child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn()?;
        let _stdin = child.stdin.take();
        Ok(Self { child, _stdin })
    }

    /// Sends it a signal.
    ///
    /// # Errors
    /// It has ended before.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        // No other process can have the number yet: nobody has waited for this one.
        let id = self.child.id().ok_or(io::ErrorKind::NotFound)?;
        Ok(kill(Pid::from_raw(id.cast_signed()), signal)?)
    }

    /// Ends it with a signal, and waits until it has ended: SIGTERM is how a service manager does
    /// it, SIGKILL is like a crash.
    ///
    /// # Errors
    /// It has ended before.
    ///
    /// # Cancellation
    /// The process is killed.
    pub async fn end(mut self, signal: Signal) -> io::Result<ExitStatus> {
        self.signal(signal)?;
        self.child.wait().await
    }

    /// Waits until it has ended by itself.
    ///
    /// # Errors
    /// It cannot be waited for.
    ///
    /// # Cancellation
    /// The process is killed.
    pub async fn wait(mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }
}
