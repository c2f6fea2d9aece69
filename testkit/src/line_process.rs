//! A child process that takes commands on its standard input and answers on its standard output, line by line.
//!
//! A thread reads its output, so a test can wait for an answer with a deadline. The process is killed when the value is
//! dropped.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use crate::wait::WAIT_TIMEOUT;

/// A running program.
#[derive(Debug)]
pub struct LineProcess {
    name: String,
    child: Child,
    commands: ChildStdin,
    lines: Receiver<String>,
}

impl LineProcess {
    /// Starts `command`; `name` is for messages. What it writes to standard error goes where the test's goes.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn start(name: &str, command: &mut Command) -> Result<Self, String> {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{name}: {error}"))?;
        let (Some(commands), Some(output)) = (child.stdin.take(), child.stdout.take()) else {
            return Err(format!("{name}: no pipes"));
        };
        let (sender, lines) = channel();
        // Ends with the process: its output closes.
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

    /// Sends one command and does not wait.
    ///
    /// # Panics
    /// When the program has ended.
    #[track_caller]
    pub fn send(&mut self, command: &str) {
        if let Err(error) = writeln!(self.commands, "{command}") {
            panic!("{} does not take `{command}`: {error}", self.name);
        }
    }

    /// The next line, if one comes in time.
    ///
    /// # Panics
    /// When the program has ended.
    #[track_caller]
    pub fn recv_timeout(&mut self, timeout: Duration) -> Option<String> {
        match self.lines.recv_timeout(timeout) {
            Ok(line) => Some(line),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => panic!("{} has ended", self.name),
        }
    }

    /// The next line.
    ///
    /// # Panics
    /// When none comes.
    #[track_caller]
    pub fn recv(&mut self) -> String {
        match self.recv_timeout(WAIT_TIMEOUT) {
            Some(line) => line,
            None => panic!("{} said nothing within {WAIT_TIMEOUT:?}", self.name),
        }
    }

    /// Sends a command and expects an answer that begins with `prefix`; returns the rest of it.
    ///
    /// # Panics
    /// When the answer is another one, or none comes.
    #[track_caller]
    pub fn call(&mut self, command: &str, prefix: &str) -> String {
        self.send(command);
        self.expect(prefix)
    }

    /// Expects the next line to begin with `prefix`; returns the rest of it.
    ///
    /// # Panics
    /// When it is another one, or none comes.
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
        // Errors mean that it has ended by itself.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
