//! A process that kills the command and its children where `zk` cannot do so any more, because it was killed itself.
//!
//! It is this program again, under another [name](WATCHDOG_ARG0), and waits for the end of a pipe that only `zk` keeps open: the system
//! closes it however `zk` ends. When the command has ended, `zk` ends the watchdog first, which then does nothing.
//!
//! The command begins as this program, too, as a [launcher](LAUNCHER_ARG0): it writes its number into the pipe before it becomes the command. So at no
//! time there is a command that the watchdog does not know.
//!
//! It does without a parent-death signal, which Linux alone has and which does not reach the children of the command.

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

/// What lists of processes show. `killall zk` does not mean it.
const WATCHDOG_ARG0: &str = "zk-watchdog";
/// The name of a command that is about to be one.
const LAUNCHER_ARG0: &str = "zk-launcher";

/// The process, as `zk` sees it. Dropping this ends it without consequences.
pub(super) struct Watchdog {
    process: Child,
    lifeline: ChildStdin,
}

impl Watchdog {
    pub(super) fn start() -> io::Result<Self> {
        let mut process = Command::new(self_exe()?)
            .arg0(WATCHDOG_ARG0)
            // Signals to this group, as from a terminal, do not mean it; nor does it keep a folder or a pipe in use.
            .process_group(0)
            .current_dir("/")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let lifeline = process.stdin.take().expect("it was asked for");
        Ok(Self { process, lifeline })
    }

    /// Starts a command, with more variables in its environment, in a process group of its own that does not outlive this process.
    /// A program that cannot be started reports that itself, and ends with the status that shells give it.
    pub(super) fn launch(
        &self,
        command: &[OsString],
        env: &[(&str, String)],
    ) -> io::Result<tokio::process::Child> {
        // In contrast to the original, a duplicate stays open in the processes that are started meanwhile: this one.
        let lifeline = unistd::dup(&self.lifeline)?;
        tokio::process::Command::new(self_exe()?)
            .arg0(LAUNCHER_ARG0)
            .arg(lifeline.as_raw_fd().to_string())
            .args(command)
            .envs(env.iter().map(|(name, value)| (name, value)))
            .process_group(0)
            .spawn()
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // The pipe is closed after this: a process that is killed does not see it any more.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

/// Also where its file was replaced by a newer one since it was started.
fn self_exe() -> io::Result<PathBuf> {
    if cfg!(target_os = "linux") {
        return Ok("/proc/self/exe".into());
    }
    std::env::current_exe()
}

/// Does what this process was started for, if that is a duty of this page. Returns the exit status.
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
    // Whoever ends all processes of a service one after the other ends the command as well, which may take its time.
    let _unblocked = SigSet::all().thread_block();
    let mut lifeline = io::stdin().lock();
    let mut pgid = [0; size_of::<u32>()];
    if lifeline.read_exact(&mut pgid).is_err() {
        // There is no command.
        return;
    }
    // Nobody writes more: this ends with `zk`.
    drop(io::copy(&mut lifeline, &mut io::sink()));
    if let Ok(pgid) = i32::try_from(u32::from_ne_bytes(pgid)) {
        // The only failure is that nobody is left.
        let _no_such_group = killpg(Pid::from_raw(pgid), Signal::SIGKILL);
    }
}

/// Becomes the command. Returns why not.
fn run_launcher(mut arguments: ArgsOs) -> Failure {
    let lifeline = arguments.next().and_then(|fd| {
        let fd = fd.to_str()?;
        fd.parse::<RawFd>().ok()
    });
    let (Some(lifeline), Some(program)) = (lifeline, arguments.next()) else {
        return Failure::usage(format!("{LAUNCHER_ARG0} is no command; run zk"));
    };
    let name = program.to_string_lossy();
    let pid = std::process::id().to_ne_bytes();
    let registered = OpenOptions::new()
        .write(true)
        .open(format!("/dev/fd/{lifeline}"))
        .and_then(|mut pipe| pipe.write_all(&pid))
        // The command must not keep it open: the watchdog waits for its end.
        .and_then(|()| Ok(unistd::close(lifeline)?));
    if let Err(error) = registered {
        return watchdog_failure(&name, &error);
    }
    let error = Command::new(&program).args(arguments).exec();
    let (status, hint) = match error.kind() {
        io::ErrorKind::NotFound => (EXIT_NOT_FOUND, "write its path, or add its folder to PATH"),
        _ => (EXIT_CANNOT_EXECUTE, "make it a program that can be run"),
    };
    let message = format!("{name} does not start: {error}; {hint}");
    Failure::with_status(status, message)
}

/// A command that nothing would end in time is not started.
pub(super) fn watchdog_failure(name: &str, error: &io::Error) -> Failure {
    let message = format!(
        "{name} is not started, because nothing can watch over it: {error}; it takes two processes, and on Linux /proc"
    );
    Failure::with_status(EXIT_CANNOT_EXECUTE, message)
}
