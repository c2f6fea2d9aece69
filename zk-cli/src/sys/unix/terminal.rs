//! Saves the terminal settings when the shell starts and restores them when it exits.
//!
//! While a line is being edited, the terminal is in raw mode with echo disabled. If a signal ended
//! the shell at that point without restoring the settings, later input would be invisible.

use std::io::{self, IsTerminal, Stdin};

use nix::libc::_POSIX_VDISABLE;
use nix::sys::termios::{SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};

/// Values of `TERM` that do not support line editing.
const UNSUPPORTED_TERMS: [&str; 3] = ["dumb", "cons25", "emacs"];

/// A guard that restores the original terminal settings on drop.
pub(super) struct TerminalGuard {
    stdin: Stdin,
    saved: Termios,
}

/// Returns whether stdin and stdout are connected to a terminal that supports line editing.
pub(super) fn can_edit() -> bool {
    let is_unsupported =
        std::env::var("TERM").is_ok_and(|terminal| UNSUPPORTED_TERMS.contains(&&*terminal));
    io::stdin().is_terminal() && io::stdout().is_terminal() && !is_unsupported
}

impl TerminalGuard {
    /// Saves the terminal settings and disables Ctrl-Z.
    ///
    /// Ctrl-Z is disabled because a suspended shell would lose its session and ephemeral nodes.
    pub(super) fn new() -> io::Result<Self> {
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
