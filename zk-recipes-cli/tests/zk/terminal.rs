//! A pseudoterminal harness that sends keystrokes to a process and inspects the rendered screen.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex};

use nix::pty::{Winsize, openpty};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use vt100::Parser;

const ROWS: NonZero<u16> = NonZero::new(40).expect("40 is nonzero");
const COLUMNS: NonZero<u16> = NonZero::new(120).expect("120 is nonzero");

/// A process attached to a pseudoterminal. The process is killed on drop.
pub(crate) struct Terminal {
    child: Child,
    master: File,
    screen: Arc<(Mutex<Parser>, Condvar)>,
}

impl Terminal {
    /// Spawns `command` with its standard streams connected to a new terminal.
    pub(crate) fn start(command: &Command) -> Self {
        let size = Winsize {
            ws_row: ROWS.get(),
            ws_col: COLUMNS.get(),
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let pty = openpty(&size, None).expect("a pty is available");
        let stream = || File::from(pty.slave.try_clone().expect("the pty can be duplicated"));
        // Start a new session so that Ctrl-C signals only this process and its children.
        let mut setsid = Command::new("setsid");
        setsid.args(["--ctty", "--wait"]);
        setsid.arg(command.get_program()).args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => setsid.env(name, value),
                None => setsid.env_remove(name),
            };
        }
        setsid.env("TERM", "xterm");
        let child = setsid.stdin(stream()).stdout(stream()).stderr(stream());
        let child = child.spawn().expect("setsid is installed");
        drop(pty.slave);
        let master = File::from(pty.master);
        let mut reader = master.try_clone().expect("the pty can be duplicated");
        let screen = Arc::new((Mutex::new(Parser::new(ROWS, COLUMNS, 0)), Condvar::new()));
        let shared_screen = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // The read fails once the last process has closed the terminal.
            while let Ok(count @ 1..) = reader.read(&mut bytes) {
                shared_screen
                    .0
                    .lock()
                    .expect("the lock is not poisoned")
                    .process(&bytes[..count]);
                shared_screen.1.notify_all();
            }
        });
        Self {
            child,
            master,
            screen,
        }
    }

    /// Sends `keys` as keyboard input. `\r` is Enter, `\t` is Tab, `\x03` is Ctrl-C, `\x04` is
    /// Ctrl-D and `\x1b[A` is the up arrow.
    pub(crate) fn send_keys(&mut self, keys: &str) {
        self.send_bytes(keys.as_bytes());
    }

    pub(crate) fn send_bytes(&mut self, bytes: &[u8]) {
        self.master.write_all(bytes).expect("the pty is writable");
    }

    /// Waits until the screen contains `text`.
    #[track_caller]
    pub(crate) fn wait_for_text(&self, text: &str) {
        self.wait_for_screen(&format!("the screen shows {text:?}"), |screen| {
            screen.contains(text)
        });
    }

    /// Waits until the screen contents satisfy `condition`.
    #[track_caller]
    pub(crate) fn wait_for_screen(&self, description: &str, condition: impl Fn(&str) -> bool) {
        let (screen, redrawn) = &*self.screen;
        let parser = screen.lock().expect("the lock is not poisoned");
        let is_pending = |screen: &mut Parser| !condition(&screen.screen().contents());
        let (parser, result) = redrawn
            .wait_timeout_while(parser, WAIT_TIMEOUT, is_pending)
            .expect("the lock is not poisoned");
        let contents = parser.screen().contents();
        drop(parser);
        assert!(
            !result.timed_out(),
            "timed out after {WAIT_TIMEOUT:?} waiting until {description}; the screen shows:\n{contents}"
        );
    }

    /// Returns whether any cell has a non-default foreground color.
    pub(crate) fn has_colors(&self) -> bool {
        let screen = self.screen.0.lock().expect("the lock is not poisoned");
        let screen = screen.screen();
        let cells =
            (0..ROWS.get()).flat_map(|row| (0..COLUMNS.get()).map(move |column| (row, column)));
        let mut cells = cells.filter_map(|(row, column)| screen.cell(row, column));
        cells.any(|cell| cell.fgcolor() != vt100::Color::Default)
    }

    /// Waits for the process to exit and returns its status, or 128 plus the signal number if it
    /// was killed.
    #[track_caller]
    pub(crate) fn wait(mut self) -> i32 {
        let mut status = None;
        wait_until("the process exits", || {
            status = self.child.try_wait().expect("the process can be polled");
            status.is_some()
        });
        let status = status.expect("the process has exited");
        let by_signal = || status.signal().map(|signal| 128 + signal);
        status
            .code()
            .or_else(by_signal)
            .expect("the process exited or was killed by a signal")
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // The process may already have exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
