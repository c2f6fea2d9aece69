//! Linux, macOS and other Unix systems.
//!
//! [`process_group`] manages a child command and its children, [`foreground`] gives them access to
//! the terminal, and [`watchdog`] kills them if `zk` is killed.

mod foreground;
mod process_group;
mod terminal;
mod watchdog;

use std::ffi::OsString;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};

pub(crate) use nix::sys::signal::Signal;
use tokio::process::Command;
pub(crate) use tokio::signal::unix::Signal as SignalStream;
use tokio::signal::unix::SignalKind;

use crate::failure::{EXIT_FAILURE, EXIT_SIGNAL_BASE, Failure};
pub(crate) use process_group::ProcessGroup;
pub(crate) use terminal::{TerminalGuard, discard_typed_input};
pub(crate) use watchdog::run_if_helper;

pub(crate) const DEFAULT_EDITOR: &str = "vi";

/// Signals that are forwarded to the child command, in addition to the shutdown signals.
///
/// SIGTSTP is included because it would otherwise stop `zk` and let the session expire. If the
/// forwarded signal stops the command, `zk` resumes it.
pub(crate) const FORWARDED_SIGNALS: [Signal; 5] = [
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGTSTP,
    Signal::SIGCONT,
];

/// Runs `main` with a stack of 8 MiB, which the main thread has by default.
pub(crate) fn with_large_stack(main: fn() -> ExitCode) -> ExitCode {
    main()
}

/// Installs a handler for `signal`, which then no longer terminates the process.
pub(crate) fn listen(signal: Signal) -> io::Result<SignalStream> {
    tokio::signal::unix::signal(SignalKind::from_raw(signal as i32))
}

/// Returns whether this process ignores `signal`. Only Linux exposes this.
pub(crate) fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal as u32 - 1)) != 0)
}

/// Fails if this platform cannot run a [`ProcessGroup`].
pub(crate) fn check_can_supervise() -> Result<(), Failure> {
    Ok(())
}

/// Converts a child's status as a shell would.
pub(crate) fn exit_status(status: ExitStatus) -> u8 {
    let by_signal = || Some(i32::from(EXIT_SIGNAL_BASE) + status.signal()?);
    let code = status.code().or_else(by_signal);
    code.and_then(|code| u8::try_from(code).ok())
        .unwrap_or(EXIT_FAILURE)
}

/// Returns a command that opens `file` in `editor`.
pub(crate) fn editor_command(editor: &str, file: &Path) -> Command {
    // Run the editor through `sh`, because the setting may include arguments ("code --wait") and
    // leading variable assignments. Use `exec`, so that Ctrl-C does not kill an intermediate shell.
    let mut command = Command::new("sh");
    let script = format!("exec env {editor} \"$@\"");
    command.args(["-c", &script, editor]).arg(file);
    command
}

/// Returns a handle to standard input that shares its position.
pub(crate) fn stdin_file() -> io::Result<File> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

pub(crate) fn host_name() -> OsString {
    nix::unistd::gethostname().unwrap_or_default()
}

/// Returns the default of `XDG_STATE_HOME`.
pub(crate) fn state_dir() -> Option<PathBuf> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty())?;
    Some(Path::new(&home).join(".local/state"))
}

/// Creates a directory and its parents for their owner only.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Makes the terminal on stdout interpret escape sequences, and returns whether it does.
pub(crate) fn enable_ansi() -> bool {
    !console::is_dumb()
}
