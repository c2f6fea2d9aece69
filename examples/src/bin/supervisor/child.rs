//! A child process that cannot outlive its handle.

use std::io::{self, Write as _};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// How often to check whether the descendants have exited, which only their parent can await.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often to repeat SIGKILL. It fails once only processes that cannot be signaled are left.
const KILL_INTERVAL: Duration = Duration::from_secs(1);

/// A process and its descendants, in a process group of their own.
pub(crate) struct Child {
    process: tokio::process::Child,
    group: Pid,
}

impl Child {
    pub(crate) fn start(command: &mut Command) -> io::Result<Self> {
        // Reading from a terminal would suspend a background process group.
        let process = command.stdin(Stdio::null()).process_group(0).spawn()?;
        let id = process.id().expect("the child has not been awaited");
        let group = Pid::from_raw(id.cast_signed());
        Ok(Self { process, group })
    }

    /// Waits for the process to exit. Its descendants may still run.
    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }

    /// Asks the group to stop, and kills it once `must_kill` completes.
    ///
    /// Returns only after the whole group has exited, even if a process is stuck in the kernel.
    pub(crate) async fn stop(mut self, must_kill: impl Future<Output = ()>) -> ExitStatus {
        let result = tokio::select! {
            biased;
            () = must_kill => self.kill().await,
            result = self.terminate() => result,
        };
        result.unwrap_or_else(|error| self.give_up(&error))
    }

    async fn terminate(&mut self) -> io::Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait_for_group().await
    }

    async fn kill(&mut self) -> io::Result<ExitStatus> {
        loop {
            self.signal(Signal::SIGKILL)?;
            match timeout(KILL_INTERVAL, self.wait_for_group()).await {
                Ok(result) => return result,
                Err(_) => tracing::warn!(group = %self.group, "a killed process still exists"),
            }
        }
    }

    #[expect(clippy::disallowed_methods, reason = "a destructor cannot await")]
    fn kill_blocking(&mut self) -> io::Result<()> {
        while self.process.try_wait()?.is_none() || self.has_descendants() {
            self.signal(Signal::SIGKILL)?;
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    async fn wait_for_group(&mut self) -> io::Result<ExitStatus> {
        let status = self.wait().await?;
        while self.has_descendants() {
            sleep(POLL_INTERVAL).await;
        }
        Ok(status)
    }

    /// Returns whether the group still exists. Call it only after the process itself has exited.
    fn has_descendants(&self) -> bool {
        // As the first process of a container, the supervisor inherits the orphans and has to reap
        // them. Anywhere else, this finds none.
        let members = Pid::from_raw(-self.group.as_raw());
        let _ = waitpid(members, Some(WaitPidFlag::WNOHANG));
        killpg(self.group, None) != Err(Errno::ESRCH)
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        match killpg(self.group, signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Exits while the guard exists. Returning from `main` would release leadership at once, but
    /// this keeps it until the session expires, which gives systemd time to kill the child.
    fn give_up(&self, error: &io::Error) -> ! {
        // `exit` would not wait for the logging thread, and `eprintln!` can panic.
        let _ = writeln!(
            io::stderr(),
            "failed to stop the child: {error}; kill process group {} before the session expires",
            self.group
        );
        std::process::exit(1)
    }
}

impl Drop for Child {
    /// Covers a panic or a cancellation of the supervisor itself, which drops the guard next.
    fn drop(&mut self) {
        if let Err(error) = self.kill_blocking() {
            self.give_up(&error);
        }
    }
}
