//! A helper process that kills the command and its children if `zk` itself is killed.
//!
//! The watchdog is this executable, run under a different [name](WATCHDOG_ARG0). It waits for EOF
//! on a pipe whose write end only `zk` keeps open. The kernel closes that end no matter how `zk`
//! exits. If the command exits first, `zk` kills the watchdog before closing the pipe, so the
//! watchdog kills nothing.
//!
//! The command is also started through this executable, in [launcher](LAUNCHER_ARG0) mode. The
//! launcher writes its pid to the pipe before it execs the command, so the watchdog always knows
//! which process group to kill.
//!
//! A parent-death signal is not used, because it is specific to Linux and does not reach the
//! command's children.

use std::env::ArgsOs;
use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, Command, Stdio};

use nix::sys::signal::{SigSet, Signal, killpg};
use nix::unistd::{self, Pid};

use crate::failure::{EXIT_CANNOT_EXECUTE, EXIT_NOT_FOUND, Failure};
use crate::values::SHELL_AUTH_VAR;

/// The watchdog's process name. It differs from `zk`, so that `killall zk` does not kill the
/// watchdog.
const WATCHDOG_ARG0: &str = "zk-watchdog";
/// The process name that the launcher uses before it execs the command.
const LAUNCHER_ARG0: &str = "zk-launcher";

/// A handle to the watchdog process. Dropping it kills the watchdog without affecting the command.
pub(super) struct Watchdog {
    process: Child,
    lifeline: ChildStdin,
}

impl Watchdog {
    pub(super) fn start() -> io::Result<Self> {
        let mut process = Command::new(self_exe()?)
            .arg0(WATCHDOG_ARG0)
            // Use a separate process group, so that the watchdog does not receive signals sent to
            // `zk`'s group (for example by the terminal). The watchdog also must not keep `zk`'s
            // working directory or output pipes open.
            .process_group(0)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let lifeline = process
            .stdin
            .take()
            .expect("stdin was configured as a pipe");
        Ok(Self { process, lifeline })
    }

    /// Spawns `command` in a new process group, with `env` added to its environment. The watchdog
    /// kills the group if this process dies.
    ///
    /// If the command cannot be executed, the launcher prints the error and exits with the same
    /// status as a shell would.
    pub(super) fn launch(
        &self,
        command: &[OsString],
        env: &[(&str, String)],
    ) -> io::Result<tokio::process::Child> {
        // Unlike the original, the duplicate is not close-on-exec, so the launcher inherits it.
        let lifeline = unistd::dup(&self.lifeline)?;
        tokio::process::Command::new(self_exe()?)
            .arg0(LAUNCHER_ARG0)
            .arg(lifeline.as_raw_fd().to_string())
            .args(command)
            .envs(env.iter().map(|(name, value)| (name, value)))
            .env_remove(SHELL_AUTH_VAR)
            .process_group(0)
            .spawn()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // Kill the watchdog before the pipe is closed, so that it never sees EOF.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Returns the path of this executable. On Linux, the path stays valid even if the file has since
/// been replaced.
fn self_exe() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") {
        return Ok("/proc/self/exe".into());
    }
    std::env::current_exe()
}

/// Runs this process as the watchdog or the launcher, depending on `argv[0]`, and returns the exit
/// status. Returns `None` for a normal `zk` invocation.
pub(crate) fn run_if_helper() -> Option<u8> {
    let mut arguments = std::env::args_os();
    let name = arguments.next()?;
    if name == WATCHDOG_ARG0 {
        run_watchdog();
        return Some(0);
    }
    (name == LAUNCHER_ARG0).then(|| run_launcher(arguments).report())
}

fn run_watchdog() {
    // Block all signals. A service manager may signal every process at once, and the watchdog must
    // keep running while the command shuts down.
    let _unblocked = SigSet::all().thread_block();
    let mut lifeline = io::stdin().lock();
    let mut pgid = [0; size_of::<u32>()];
    if lifeline.read_exact(&mut pgid).is_err() {
        // No command was launched.
        return;
    }
    // Nothing else is written to the pipe, so this blocks until `zk` exits.
    drop(io::copy(&mut lifeline, &mut io::sink()));
    if let Ok(pgid) = i32::try_from(u32::from_ne_bytes(pgid)) {
        // This fails only if the group no longer exists.
        let _no_such_group = killpg(Pid::from_raw(pgid), Signal::SIGKILL);
    }
}

/// Registers with the watchdog and execs the command. Returns only on failure.
fn run_launcher(mut arguments: ArgsOs) -> Failure {
    let lifeline = arguments.next().and_then(|fd| {
        let fd = fd.to_str()?;
        fd.parse::<RawFd>().ok()
    });
    let (Some(lifeline), Some(program)) = (lifeline, arguments.next()) else {
        return Failure::usage(format!(
            "{LAUNCHER_ARG0} is an internal helper; run `zk` instead"
        ));
    };
    let name = program.to_string_lossy();
    let pid = std::process::id().to_ne_bytes();
    let registered = OpenOptions::new()
        .write(true)
        .open(format!("/dev/fd/{lifeline}"))
        .and_then(|mut pipe| pipe.write_all(&pid))
        // The command must not inherit the pipe, or the watchdog would never see EOF.
        .and_then(|()| Ok(unistd::close(lifeline)?));
    if let Err(error) = registered {
        return watchdog_failure(&name, &error);
    }
    let error = Command::new(&program).args(arguments).exec();
    let (status, hint) = match error.kind() {
        io::ErrorKind::NotFound => (
            EXIT_NOT_FOUND,
            "give its full path or add its directory to PATH",
        ),
        _ => (
            EXIT_CANNOT_EXECUTE,
            "check that it is an executable program",
        ),
    };
    let message = format!("failed to run {name}: {error}; {hint}");
    Failure::with_status(status, message)
}

/// Returns the error to report when the watchdog cannot be set up. The command is never started
/// without a watchdog.
pub(super) fn watchdog_failure(name: &str, error: &io::Error) -> Failure {
    let message = format!(
        "{name} was not started because its watchdog could not be set up: {error}; zk must be able \
         to spawn two processes and, on Linux, access /proc"
    );
    Failure::with_status(EXIT_CANNOT_EXECUTE, message)
}
