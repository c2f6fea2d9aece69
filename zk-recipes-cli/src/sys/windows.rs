//! Windows, where console events stand in for signals.

use std::ffi::OsString;
use std::fs::File;
use std::os::windows::io::AsHandle as _;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus};
use std::task::{Context, Poll};
use std::{fmt, io, panic, thread};

use tokio::process::Command;
use tokio::signal::windows::{self, CtrlBreak, CtrlC, CtrlClose};

use crate::failure::{EXIT_CANNOT_EXECUTE, EXIT_FAILURE, Failure};

pub(crate) const DEFAULT_EDITOR: &str = "notepad";
pub(crate) const FORWARDED_SIGNALS: [Signal; 0] = [];

/// The Unix signals that `zk` refers to. Their numbers determine exit statuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::upper_case_acronyms, reason = "the names match those in nix")]
pub(crate) enum Signal {
    SIGHUP = 1,
    SIGINT = 2,
    SIGQUIT = 3,
    SIGKILL = 9,
    SIGTERM = 15,
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::SIGINT => "Ctrl-C",
            Self::SIGHUP => "the closing of the console",
            _ => "Ctrl-Break",
        })
    }
}

pub(crate) enum SignalStream {
    Interrupt(CtrlC),
    Break(CtrlBreak),
    Close(CtrlClose),
}

impl SignalStream {
    pub(crate) fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Option<()>> {
        match self {
            Self::Interrupt(events) => events.poll_recv(cx),
            Self::Break(events) => events.poll_recv(cx),
            Self::Close(events) => events.poll_recv(cx),
        }
    }

    pub(crate) async fn recv(&mut self) -> Option<()> {
        std::future::poll_fn(|cx| self.poll_recv(cx)).await
    }
}

/// Runs `main` with a stack of 8 MiB. The main thread has 1 or 2 MiB, which a debug build overflows.
pub(crate) fn with_large_stack(main: fn() -> ExitCode) -> ExitCode {
    match thread::Builder::new().stack_size(8 << 20).spawn(main) {
        Ok(thread) => thread
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload)),
        Err(_) => main(),
    }
}

pub(crate) fn listen(signal: Signal) -> io::Result<SignalStream> {
    match signal {
        Signal::SIGINT => windows::ctrl_c().map(SignalStream::Interrupt),
        Signal::SIGHUP => windows::ctrl_close().map(SignalStream::Close),
        _ => windows::ctrl_break().map(SignalStream::Break),
    }
}

pub(crate) fn is_ignored(_signal: Signal) -> bool {
    false
}

pub(crate) fn check_can_supervise() -> Result<(), Failure> {
    Err(cannot_supervise())
}

fn cannot_supervise() -> Failure {
    let message = "running a command after -- is not supported on Windows, because zk could not \
        stop it if ownership were lost; omit the command, or run zk in WSL";
    Failure::with_status(EXIT_CANNOT_EXECUTE, message)
}

pub(crate) enum ProcessGroup {}

impl ProcessGroup {
    pub(crate) fn spawn(_command: &[OsString], _env: &[(&str, String)]) -> Result<Self, Failure> {
        Err(cannot_supervise())
    }

    pub(crate) fn signal(&self, _signal: Signal) {
        match *self {}
    }

    pub(crate) async fn wait(&mut self, _with_children: bool) -> Result<u8, Failure> {
        match *self {}
    }
}

pub(crate) fn run_if_helper() -> Option<u8> {
    None
}

/// Has nothing to restore, because shells reset the console's mode at each prompt.
pub(crate) struct TerminalGuard;

impl Drop for TerminalGuard {
    fn drop(&mut self) {}
}

impl TerminalGuard {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self)
    }
}

pub(crate) fn exit_status(status: ExitStatus) -> u8 {
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    code.unwrap_or(EXIT_FAILURE)
}

pub(crate) fn editor_command(editor: &str, file: &Path) -> Command {
    // The setting may include arguments. `/s` removes only the outer quotes.
    let mut command = Command::new("cmd");
    command.raw_arg(format!("/d /s /c \"{editor} \"{}\"\"", file.display()));
    command
}

/// Returns a handle to standard input that shares its position.
pub(crate) fn stdin_file() -> io::Result<File> {
    Ok(io::stdin().as_handle().try_clone_to_owned()?.into())
}

/// Does nothing, because a console delivers characters rather than bytes.
pub(crate) fn discard_typed_input() -> io::Result<()> {
    Ok(())
}

pub(crate) fn host_name() -> OsString {
    std::env::var_os("COMPUTERNAME").unwrap_or_default()
}

pub(crate) fn state_dir() -> Option<PathBuf> {
    std::env::var_os("LOCALAPPDATA").map(PathBuf::from)
}

/// Creates a directory. The user's profile is private already.
pub(crate) fn create_private_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir)
}

pub(crate) fn enable_ansi() -> bool {
    // The check also switches the console to virtual terminal processing.
    console::Term::stdout().features().colors_supported()
}
