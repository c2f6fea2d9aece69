//! `TerminalGuard`: the settings of the terminal, as they were before the shell.
//!
//! While somebody types, keys come one by one and are not shown by the terminal. A signal could end the shell then, and whoever types next would see
//! nothing.

use std::io::{self, IsTerminal, Stdin};

use nix::libc::_POSIX_VDISABLE;
use nix::sys::termios::{SetArg, SpecialCharacterIndices, Termios, tcgetattr, tcsetattr};

/// Terminals on which no line can be edited.
const UNSUPPORTED_TERMS: [&str; 3] = ["dumb", "cons25", "emacs"];

/// Dropping it brings the settings back.
pub(super) struct TerminalGuard {
    stdin: Stdin,
    saved: Termios,
}

/// Whether somebody types lines, and can edit them there.
pub(super) fn can_edit() -> bool {
    let is_unsupported =
        std::env::var("TERM").is_ok_and(|terminal| UNSUPPORTED_TERMS.contains(&&*terminal));
    io::stdin().is_terminal() && io::stdout().is_terminal() && !is_unsupported
}

impl TerminalGuard {
    /// Ctrl-Z does nothing from now on: a shell that stands still would lose its session, with all ephemeral nodes.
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
        // A terminal that is gone has no settings.
        let _ = tcsetattr(&self.stdin, SetArg::TCSANOW, &self.saved);
    }
}
