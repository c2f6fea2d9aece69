//! A child process that cannot outlive its handle.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use tokio::process::Command;

/// How often to check whether the descendants have exited, which only their parent can await.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A process and its descendants, in a process group of their own.
pub(crate) struct Child {
    process: tokio::process::Child,
    group: Pid,
    is_stopped: bool,
}

impl Child {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        // Reading from a terminal would suspend a background process group.
        let process = command.stdin(Stdio::null()).process_group(0).spawn()?;
        let id = process.id().expect("the child has not been awaited");
        Ok(Self {
            process,
            group: Pid::from_raw(id.cast_signed()),
            is_stopped: false,
        })
    }

    /// Waits for the process to exit. Its descendants may still run.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }

    /// Asks the group to stop, and kills it once `must_kill` completes.
    ///
    /// Returns only after the process has exited, even if it is stuck in the kernel.
    pub(crate) async fn stop(mut self, must_kill: impl Future<Output = ()>) -> ExitStatus {
        let stop = async {
            tokio::select! {
                biased;
                () = must_kill => {}
                result = self.terminate() => result?,
            }
            self.kill()?;
            self.wait().await
        };
        let status = stop.await.unwrap_or_else(|error| self.give_up(&error));
        self.is_stopped = true;
        status
    }

    /// Sends SIGTERM, and waits until the whole group has exited.
    async fn terminate(&mut self) -> io::Result<()> {
        self.signal_group(Signal::SIGTERM)?;
        self.wait().await?;
        while killpg(self.group, None).is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn kill(&mut self) -> io::Result<()> {
        self.signal_group(Signal::SIGKILL)?;
        // Signaling a group succeeds if it reaches any member, which may not be the process itself.
        self.process.start_kill()
    }

    fn kill_and_block(&mut self) -> io::Result<()> {
        self.kill()?;
        if self.process.try_wait()?.is_none() {
            // The process leads the group, so they have the same id.
            waitpid(self.group, None)?;
        }
        Ok(())
    }

    fn signal_group(&self, signal: Signal) -> io::Result<()> {
        match killpg(self.group, signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Exits while the guard exists. Returning from `main` would release leadership at once, but
    /// this keeps it until the session expires, which gives systemd time to kill the child.
    fn give_up(&self, error: &io::Error) -> ! {
        tracing::error!(
            group = %self.group,
            %error,
            "failed to stop the child; kill its process group before the session expires"
        );
        std::process::exit(1)
    }
}

impl Drop for Child {
    /// Covers a panic or a cancellation of the supervisor itself, which drops the guard next.
    fn drop(&mut self) {
        if !self.is_stopped
            && let Err(error) = self.kill_and_block()
        {
            self.give_up(&error);
        }
    }
}
