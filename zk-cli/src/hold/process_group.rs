//! A command that runs while something is held, with its children: one process group.
//!
//! Dropping a [`ProcessGroup`] whose command has not ended kills it: nothing of it runs on without the hold.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::Instant;

use super::terminal::ForegroundGuard;
use super::watchdog::{self, Watchdog};
use crate::failure::{EXIT_FAILURE, EXIT_SIGNAL_BASE, Failure};

/// How long children that were told to end may outlive the command.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How often to look whether they are still there: nobody tells.
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often to look whether the terminal can be had: a shell does not tell a job that runs that it is in the foreground.
const TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The command and its children.
pub(super) struct ProcessGroup {
    child: Child,
    pgid: Pid,
    /// Children that stop or end.
    sigchld: unix::Signal,
    foreground: Option<ForegroundGuard>,
    /// Ended with this.
    _watchdog: Watchdog,
    /// Stopped until it can have the terminal.
    wants_terminal: bool,
    /// When the command ended, and how.
    exit: Option<(Instant, ExitStatus)>,
}

impl ProcessGroup {
    /// Starts it, with these variables in its environment.
    pub(super) fn spawn(command: &[OsString], env: &[(&str, String)]) -> Result<Self, Failure> {
        let name = command.first().expect("the caller has one");
        let to_failure = |error| watchdog::watchdog_failure(&name.to_string_lossy(), &error);
        let sigchld = unix::signal(SignalKind::child()).map_err(to_failure)?;
        let watchdog = Watchdog::start().map_err(to_failure)?;
        let child = watchdog.launch(command, env).map_err(to_failure)?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let pid = pid.expect("a command that was not waited for has a number");
        Ok(Self {
            child,
            pgid: Pid::from_raw(pid),
            sigchld,
            foreground: None,
            _watchdog: watchdog,
            wants_terminal: false,
            exit: None,
        })
    }

    /// Sends a signal to all of them.
    pub(super) fn signal(&self, signal: Signal) {
        // The only failure is that nobody is left.
        let _no_such_group = killpg(self.pgid, signal);
        // A group that waits for the terminal is stopped, and would take no notice.
        let _no_such_group = killpg(self.pgid, Signal::SIGCONT);
    }

    /// Waits until the command has ended, and `with_children` until they have, too, or were killed. The exit status is that of a
    /// shell.
    ///
    /// # Cancellation
    /// Safe.
    pub(super) async fn wait(&mut self, with_children: bool) -> Result<u8, Failure> {
        let (exited_at, status) = loop {
            if let Some(exit) = self.exit {
                break exit;
            }
            tokio::select! {
                biased;
                status = self.child.wait() => {
                    let status = status.map_err(|error| Failure::new(format!("the command cannot be waited for: {error}")))?;
                    self.exit = Some((Instant::now(), status));
                }
                _ = self.sigchld.recv() => self.resume_if_stopped(),
                () = tokio::time::sleep(TERMINAL_POLL_INTERVAL), if self.wants_terminal => self.move_to_foreground(),
            }
        };
        if with_children {
            while exited_at.elapsed() < ORPHAN_GRACE_PERIOD && killpg(self.pgid, None).is_ok() {
                tokio::time::sleep(ORPHAN_POLL_INTERVAL).await;
            }
            self.signal(Signal::SIGKILL);
        }
        let code = status
            .code()
            .or_else(|| Some(i32::from(EXIT_SIGNAL_BASE) + status.signal()?));
        Ok(code
            .and_then(|code| u8::try_from(code).ok())
            .unwrap_or(EXIT_FAILURE))
    }

    /// Lets a command go on that was stopped: others wait for it. If it wants the terminal, it gets it.
    #[cfg(target_os = "linux")]
    fn resume_if_stopped(&mut self) {
        use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};

        // Leaves the end of the command to be waited for.
        let stopped = waitid(
            Id::Pid(self.pgid),
            WaitPidFlag::WSTOPPED | WaitPidFlag::WNOHANG,
        );
        let Ok(WaitStatus::Stopped(_, signal)) = stopped else {
            return;
        };
        if matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU) {
            self.move_to_foreground();
        } else {
            self.signal(Signal::SIGCONT);
        }
    }

    /// Gives it the terminal, and lets it go on. While another job has the terminal it waits, as any job does.
    fn move_to_foreground(&mut self) {
        self.foreground = None;
        match ForegroundGuard::new(self.pgid) {
            Ok(foreground) => {
                self.foreground = Some(foreground);
                self.wants_terminal = false;
                self.signal(Signal::SIGCONT);
            }
            Err(_) => self.wants_terminal = true,
        }
    }

    /// Here the system does not tell of a stop without taking the end away.
    #[cfg(not(target_os = "linux"))]
    fn run_batch(&mut self) {}
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if self.exit.is_none() {
            self.signal(Signal::SIGKILL);
        }
    }
}
