//! Saves the terminal settings when the shell starts and restores them when it exits.
//!
//! While a line is being edited, the terminal is in raw mode with echo disabled. If a signal ended
//! the shell at that point without restoring the settings, later input would be invisible.

use std::io::{self, Stdin};

use nix::libc::_POSIX_VDISABLE;
use nix::sys::termios::{SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};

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
