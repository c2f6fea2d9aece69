//! Saves the terminal settings when the shell starts and restores them when it exits.
//!
//! While a line is being edited, the terminal is in raw mode with echo disabled. If a signal ended
//! the shell at that point without restoring the settings, later input would be invisible.

use std::io::{self, Stdin};
use std::os::fd::AsFd as _;

use nix::libc::_POSIX_VDISABLE;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::termios::{
    FlushArg, SetArg, SpecialCharacterIndices, Termios, tcflush, tcgetattr, tcsetattr,
};

/// How long the terminal must be quiet before a paste counts as complete.
const PASTE_PAUSE_MS: u16 = 100;

/// A guard that restores the original terminal settings on drop.
pub(crate) struct TerminalGuard {
    stdin: Stdin,
    saved: Termios,
}

impl TerminalGuard {
    /// Saves the terminal settings and disables Ctrl-Z.
    ///
    /// Ctrl-Z is disabled because a suspended shell would lose its session and ephemeral nodes.
    pub(crate) fn new() -> io::Result<Self> {
        let stdin = io::stdin();
        let saved = tcgetattr(&stdin)?;
        let mut without_suspend = saved.clone();
        without_suspend.control_chars[SpecialCharacterIndices::VSUSP as usize] = _POSIX_VDISABLE;
        tcsetattr(&stdin, SetArg::TCSANOW, &without_suspend)?;
        Ok(Self { stdin, saved })
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        // Ignore errors: the terminal may have been closed.
        let _ = tcsetattr(&self.stdin, SetArg::TCSANOW, &self.saved);
    }
}

/// Discards the input that has been typed but not read, including the rest of a paste.
pub(crate) fn discard_typed_input() -> io::Result<()> {
    let stdin = io::stdin();
    loop {
        let mut fds = [PollFd::new(stdin.as_fd(), PollFlags::POLLIN)];
        let is_quiet = poll(&mut fds, PASTE_PAUSE_MS) == Ok(0);
        tcflush(&stdin, FlushArg::TCIFLUSH)?;
        if is_quiet {
            return Ok(());
        }
    }
}
