//! `zk` at a terminal of its own: what is typed there, and what a person sees.

use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZero;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex};

use nix::pty::{Winsize, openpty};
use testkit::wait::{WAIT_TIMEOUT, wait_until};
use vt100::Parser;

const ROWS: NonZero<u16> = NonZero::new(40).expect("it is not 0");
const COLUMNS: NonZero<u16> = NonZero::new(120).expect("it is not 0");

/// A process that has a terminal. Dropping it ends the process.
pub(crate) struct Terminal {
    child: Child,
    master: File,
    screen: Arc<(Mutex<Parser>, Condvar)>,
}

impl Terminal {
    /// Starts a command, whose standard streams are the terminal.
    pub(crate) fn start(command: &Command) -> Self {
        let size = Winsize {
            ws_row: ROWS.get(),
            ws_col: COLUMNS.get(),
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        let pty = openpty(&size, None).expect("a terminal");
        let stream = || File::from(pty.slave.try_clone().expect("a file descriptor"));
        // In a session of its own, so that Ctrl-C there becomes a signal for this process and its children alone.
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
        let child = child.spawn().expect("there is a setsid");
        drop(pty.slave);
        let master = File::from(pty.master);
        let mut reader = master.try_clone().expect("a file descriptor");
        let screen = Arc::new((Mutex::new(Parser::new(ROWS, COLUMNS, 0)), Condvar::new()));
        let shared_screen = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // The end is an error: the last process has closed the terminal.
            while let Ok(count @ 1..) = reader.read(&mut bytes) {
                shared_screen
                    .0
                    .lock()
                    .expect("no panic")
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

    /// Presses these keys: `\r` is Enter, `\t` Tab, `\x03` Ctrl-C, `\x04` Ctrl-D, `\x1b[A` the arrow up.
    pub(crate) fn send_keys(&mut self, keys: &str) {
        self.master
            .write_all(keys.as_bytes())
            .expect("the terminal");
    }

    /// Waits until all of this text can be seen.
    #[track_caller]
    pub(crate) fn wait_for_text(&self, text: &str) {
        self.wait_for_screen(&format!("the screen shows {text:?}"), |screen| {
            screen.contains(text)
        });
    }

    /// Waits until the screen is as it should be.
    #[track_caller]
    pub(crate) fn wait_for_screen(&self, description: &str, condition: impl Fn(&str) -> bool) {
        let (screen, redrawn) = &*self.screen;
        let parser = screen.lock().expect("no panic");
        let is_pending = |screen: &mut Parser| !condition(&screen.screen().contents());
        let (parser, result) = redrawn
            .wait_timeout_while(parser, WAIT_TIMEOUT, is_pending)
            .expect("no panic");
        let contents = parser.screen().contents();
        drop(parser);
        assert!(
            !result.timed_out(),
            "not within {WAIT_TIMEOUT:?}: {description}:\n{contents}"
        );
    }

    /// Whether something on the screen has a colour.
    pub(crate) fn has_colors(&self) -> bool {
        let screen = self.screen.0.lock().expect("no panic");
        let screen = screen.screen();
        let cells =
            (0..ROWS.get()).flat_map(|row| (0..COLUMNS.get()).map(move |column| (row, column)));
        let mut cells = cells.filter_map(|(row, column)| screen.cell(row, column));
        cells.any(|cell| cell.fgcolor() != vt100::Color::Default)
    }

    /// Waits for the end, and returns the exit status: after a signal 128 and its number, as shells do.
    #[track_caller]
    pub(crate) fn wait(mut self) -> i32 {
        let mut status = None;
        wait_until("the process has ended", || {
            status = self.child.try_wait().expect("it can be waited for");
            status.is_some()
        });
        let status = status.expect("it has ended");
        let by_signal = || status.signal().map(|signal| 128 + signal);
        status.code().or_else(by_signal).expect("it has ended")
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // It may have ended.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
