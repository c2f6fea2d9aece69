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
    process: Child,
    keys: File,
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
        let ends = openpty(&size, None).expect("a terminal");
        let stream = || File::from(ends.slave.try_clone().expect("a file descriptor"));
        // In a session of its own, so that Ctrl-C there becomes a signal for this process and its children alone.
        let mut own_session = Command::new("setsid");
        own_session.args(["--ctty", "--wait"]);
        own_session
            .arg(command.get_program())
            .args(command.get_args());
        for (name, value) in command.get_envs() {
            match value {
                Some(value) => own_session.env(name, value),
                None => own_session.env_remove(name),
            };
        }
        own_session.env("TERM", "xterm");
        let process = own_session
            .stdin(stream())
            .stdout(stream())
            .stderr(stream());
        let process = process.spawn().expect("there is a setsid");
        drop(ends.slave);
        let keys = File::from(ends.master);
        let mut shown = keys.try_clone().expect("a file descriptor");
        let screen = Arc::new((Mutex::new(Parser::new(ROWS, COLUMNS, 0)), Condvar::new()));
        let drawn = Arc::clone(&screen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            // The end is an error: the last process has closed the terminal.
            while let Ok(count @ 1..) = shown.read(&mut bytes) {
                drawn.0.lock().expect("no panic").process(&bytes[..count]);
                drawn.1.notify_all();
            }
        });
        Self {
            process,
            keys,
            screen,
        }
    }

    /// Presses these keys: `\r` is Enter, `\t` Tab, `\x03` Ctrl-C, `\x04` Ctrl-D, `\x1b[A` the arrow up.
    pub(crate) fn press(&mut self, keys: &str) {
        self.keys.write_all(keys.as_bytes()).expect("the terminal");
    }

    /// Waits until all of this text can be seen.
    #[track_caller]
    pub(crate) fn shows(&self, text: &str) {
        self.becomes(&format!("the screen shows {text:?}"), |screen| {
            screen.contains(text)
        });
    }

    /// Waits until the screen is as it should be.
    #[track_caller]
    pub(crate) fn becomes(&self, what: &str, is_so: impl Fn(&str) -> bool) {
        let (screen, drawn) = &*self.screen;
        let shown = screen.lock().expect("no panic");
        let differs = |screen: &mut Parser| !is_so(&screen.screen().contents());
        let (shown, waited) = drawn
            .wait_timeout_while(shown, WAIT_TIMEOUT, differs)
            .expect("no panic");
        let seen = shown.screen().contents();
        drop(shown);
        assert!(
            !waited.timed_out(),
            "not within {WAIT_TIMEOUT:?}: {what}:\n{seen}"
        );
    }

    /// Whether something on the screen has a colour.
    pub(crate) fn has_colours(&self) -> bool {
        let screen = self.screen.0.lock().expect("no panic");
        let screen = screen.screen();
        let cells =
            (0..ROWS.get()).flat_map(|row| (0..COLUMNS.get()).map(move |column| (row, column)));
        let mut cells = cells.filter_map(|(row, column)| screen.cell(row, column));
        cells.any(|cell| cell.fgcolor() != vt100::Color::Default)
    }

    /// Waits for the end, and returns the exit status: after a signal 128 and its number, as shells do.
    #[track_caller]
    pub(crate) fn ended(mut self) -> i32 {
        let mut status = None;
        wait_until("the process has ended", || {
            status = self.process.try_wait().expect("it can be waited for");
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
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
