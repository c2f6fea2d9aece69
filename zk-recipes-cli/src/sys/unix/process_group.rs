//! The process group of the command that runs while a lock or other resource is held.
//!
//! Dropping a [`ProcessGroup`] before its command has exited kills the whole group, so the command
//! cannot keep running after the resource is released.

use std::ffi::OsString;
use std::process::ExitStatus;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use rustix::process::{WaitId, WaitIdOptions, waitid};
use tokio::process::Child;
use tokio::signal::unix::{self, SignalKind};
use tokio::time::Instant;

use super::foreground::ForegroundGuard;
use super::watchdog::{self, Watchdog};
use crate::failure::Failure;

/// How long to wait for the command's children to exit when the process group is being terminated.
/// The period starts when the command itself exits.
const ORPHAN_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How often to check whether the command's children have exited. `zk` is not their parent, so it
/// gets no SIGCHLD for them.
const ORPHAN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often to check whether the terminal is available. Shells do not notify a running job when it
/// moves to the foreground.
const TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The child command and its descendants.
pub(crate) struct ProcessGroup {
    child: Child,
    pgid: Pid,
    /// Fires when a child process stops or exits.
    sigchld: unix::Signal,
    foreground: Option<ForegroundGuard>,
    /// The watchdog process, which is stopped when this value is dropped.
    _watchdog: Watchdog,
    /// Whether the command is stopped, waiting for the terminal.
    wants_terminal: bool,
    /// The command's exit time and status, once it has exited.
    exit: Option<(Instant, ExitStatus)>,
}

impl ProcessGroup {
    /// Spawns `command` with `env` added to its environment.
    pub(crate) fn spawn(command: &[OsString], env: &[(&str, String)]) -> Result<Self, Failure> {
        let name = command
            .first()
            .expect("the caller passes a non-empty command");
        let to_failure = |error| watchdog::watchdog_failure(&name.to_string_lossy(), &error);
        let sigchld = unix::signal(SignalKind::child()).map_err(to_failure)?;
        let watchdog = Watchdog::start().map_err(to_failure)?;
        let child = watchdog.launch(command, env).map_err(to_failure)?;
        let pid = child.id().and_then(|pid| i32::try_from(pid).ok());
        let pid = pid.expect("a child that has not been reaped has a pid");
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

    /// Sends `signal` to every process in the group.
    pub(crate) fn signal(&self, signal: Signal) {
        // This fails only if the group no longer exists.
        let _no_such_group = killpg(self.pgid, signal);
        // The group may be stopped because it is waiting for the terminal. Resume it, so that it
        // can handle the signal.
        let _no_such_group = killpg(self.pgid, Signal::SIGCONT);
    }

    /// Waits for the command to exit and returns its exit status, following shell conventions.
    ///
    /// If `with_children` is set, also waits for the other processes in the group. Any that are
    /// still running after [`ORPHAN_GRACE_PERIOD`] are killed.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait(&mut self, with_children: bool) -> Result<u8, Failure> {
        let (exited_at, status) = loop {
            if let Some(exit) = self.exit {
                break exit;
            }
            tokio::select! {
                biased;
                status = self.child.wait() => {
                    let status = status.map_err(|error| Failure::new(format!("failed to wait for the command: {error}")))?;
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
        Ok(super::exit_status(status))
    }

    /// Resumes the command if a signal has stopped it. A stopped command would block the clients
    /// that are waiting for it to finish.
    ///
    /// If the command was stopped for accessing the terminal, it is moved to the foreground first.
    fn resume_if_stopped(&mut self) {
        // Omit `EXITED`, so that the exit status is left for `Child::wait` to reap. Unlike nix,
        // rustix has this call on macOS.
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG;
        let stopped = rustix::process::Pid::from_raw(self.pgid.as_raw())
            .and_then(|pid| waitid(WaitId::Pid(pid), options).ok()??.stopping_signal());
        let Some(Ok(signal)) = stopped.map(Signal::try_from) else {
            return;
        };
        if matches!(signal, Signal::SIGTTIN | Signal::SIGTTOU) {
            self.move_to_foreground();
        } else {
            self.signal(Signal::SIGCONT);
        }
    }

    /// Moves the process group to the foreground and resumes it. If another job is using the
    /// terminal, the group stays stopped.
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
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if self.exit.is_none() {
            self.signal(Signal::SIGKILL);
        }
    }
}
