//! A child process controlled through a line-based protocol on stdin and stdout.
//!
//! A background thread reads the output, so tests can wait for a reply with a timeout.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use crate::wait::WAIT_TIMEOUT;

/// A handle to the child process. Dropping it kills the process.
#[derive(Debug)]
pub struct LineProcess {
    name: String,
    child: Child,
    commands: ChildStdin,
    lines: Receiver<String>,
}

impl LineProcess {
    /// Spawns `command`. `name` identifies the process in error messages.
    ///
    /// By default, the process inherits the test's stderr.
    ///
    /// # Errors
    /// If the process cannot be spawned.
    pub fn start(name: &str, command: &mut Command) -> Result<Self, String> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("failed to spawn {name}: {error}"))?;
        let (Some(commands), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(format!("failed to open the stdin and stdout of {name}"));
        };
        let (sender, lines) = channel();
        // The thread stops at EOF, when the process exits.
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines() {
                let Ok(line) = line else { return };
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            name: name.to_owned(),
            child,
            commands,
            lines,
        })
    }

    /// Sends a command without waiting for a reply.
    ///
    /// # Panics
    /// If the process has exited.
    #[track_caller]
    pub fn send(&mut self, command: &str) {
        if let Err(error) = writeln!(self.commands, "{command}") {
            panic!("failed to send `{command}` to {}: {error}", self.name);
        }
    }

    /// Returns the next line of output, or `None` if no line arrives within `timeout`.
    ///
    /// # Panics
    /// If the process has exited.
    #[track_caller]
    pub fn recv_timeout(&mut self, timeout: Duration) -> Option<String> {
        match self.lines.recv_timeout(timeout) {
            Ok(line) => Some(line),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => panic!("{} exited unexpectedly", self.name),
        }
    }

    /// Returns the next line of output.
    ///
    /// # Panics
    /// If the process has exited or prints nothing within [`WAIT_TIMEOUT`].
    #[track_caller]
    pub fn recv(&mut self) -> String {
        match self.recv_timeout(WAIT_TIMEOUT) {
            Some(line) => line,
            None => panic!("no output from {} within {WAIT_TIMEOUT:?}", self.name),
        }
    }

    /// Sends a command, asserts that the reply starts with `prefix` and returns the rest of the
    /// reply.
    ///
    /// # Panics
    /// If the reply does not match or does not arrive in time.
    #[track_caller]
    pub fn call(&mut self, command: &str, prefix: &str) -> String {
        self.send(command);
        self.expect(prefix)
    }

    /// Reads the next line of output, asserts that it starts with `prefix` and returns the rest of
    /// the line.
    ///
    /// # Panics
    /// If the line does not match or does not arrive in time.
    #[track_caller]
    pub fn expect(&mut self, prefix: &str) -> String {
        let line = self.recv();
        match line.strip_prefix(prefix) {
            Some(rest) => rest.trim_start().to_owned(),
            None => panic!("{}: expected `{prefix}`, got `{line}`", self.name),
        }
    }
}

impl Drop for LineProcess {
    fn drop(&mut self) {
        // `kill` and `wait` fail only if the process has already exited.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
