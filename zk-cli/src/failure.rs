//! Why a command failed: one line that says what to do, and the exit status.

use std::fmt::Display;
use std::io::{self, Write};

use zk_client::{ErrorCode, ErrorKind, OpCode};

use crate::session::Session;

/// A command that was done, or could not be.
pub(crate) const EXIT_FAILURE: u8 = 1;
/// A command line that cannot be read.
pub(crate) const EXIT_USAGE: u8 = 2;
/// What `grep`, `diff` and their like say of a failure, because 1 is an answer there.
const EXIT_TROUBLE: u8 = 2;
/// No server could be reached, or none answered in time (`EX_UNAVAILABLE` of `sysexits.h`).
pub(crate) const EXIT_UNREACHABLE: u8 = 69;
/// A lock that was not granted (`EX_TEMPFAIL` of `sysexits.h`: try again later).
pub(crate) const EXIT_NOT_ACQUIRED: u8 = 75;
/// A lock that was lost while it was held.
pub(crate) const EXIT_LOST: u8 = 76;
/// What a shell says of a command that is there and does not start.
pub(crate) const EXIT_CANNOT_EXECUTE: u8 = 126;
/// What a shell says of a command that is not there.
pub(crate) const EXIT_NOT_FOUND: u8 = 127;
/// What a shell says of a command that a signal ended, plus the signal's number.
pub(crate) const EXIT_SIGNAL_BASE: u8 = 128;

/// How the texts call the servers that the user has named.
const SERVERS_SOURCE: &str = "-s or ZK_SERVERS";
const NO_NODE_MESSAGE: &str = "the node does not exist; ls shows which there are";
const NO_AUTH_MESSAGE: &str = "no permission; --auth SCHEME:CREDENTIALS adds credentials";
/// What is said of the servers of `--servers`, and of those of `--to`.
const TARGET_REPLACEMENTS: [(&str, &str); 4] = [
    (SERVERS_SOURCE, "--to"),
    (
        NO_AUTH_MESSAGE,
        "no permission; --to-auth SCHEME:CREDENTIALS names another user",
    ),
    ("with --auth who", "with --to-auth who"),
    (
        NO_NODE_MESSAGE,
        "the node does not exist on the servers of --to; ls shows which there are",
    ),
];
/// What commands say and lines of a shell cannot do, and what they can do.
const SHELL_REPLACEMENTS: [(&str, &str); 2] = [
    (
        NO_AUTH_MESSAGE,
        "no permission; addauth SCHEME CREDENTIALS adds credentials",
    ),
    ("zk --help lists all commands", "help lists all commands"),
];
const NO_CHROOT_MESSAGE: &str = "the path behind the servers, of -s or ZK_SERVERS, does not exist; create it without naming it there";

/// What the user is told.
#[derive(Debug)]
pub(crate) struct Failure {
    /// `None` where nobody is there to read it.
    message: Option<String>,
    /// What else there is to know, behind that.
    notes: String,
    status: u8,
    /// The path behind the servers does not exist.
    is_chroot_missing: bool,
}

impl Failure {
    pub(crate) fn new(message: impl Display) -> Self {
        Self::with_status(EXIT_FAILURE, message)
    }

    pub(crate) fn with_status(status: u8, message: impl Display) -> Self {
        // The texts of servers and of the system may have several lines.
        let lines: Vec<_> = message
            .to_string()
            .lines()
            .map(|line| line.trim().to_owned())
            .collect();
        Self {
            message: Some(lines.join(" ")),
            notes: String::new(),
            status,
            is_chroot_missing: false,
        }
    }

    pub(crate) fn usage(message: impl Display) -> Self {
        Self::with_status(EXIT_USAGE, message)
    }

    pub(crate) fn no_node(path: &str) -> Self {
        Self::new(format!("{path}: {NO_NODE_MESSAGE}"))
    }

    /// No server was reached, or none answered; `reason` says more.
    pub(crate) fn unreachable(reason: impl Display) -> Self {
        let message = format!("{reason}; check the servers of -s or ZK_SERVERS");
        Self::with_status(EXIT_UNREACHABLE, message)
    }

    /// For those who have been told, or are not there any more.
    pub(crate) fn silent(status: u8) -> Self {
        Self {
            message: None,
            notes: String::new(),
            status,
            is_chroot_missing: false,
        }
    }

    /// Adds what else the user has to know.
    pub(crate) fn with_note(mut self, note: impl Display) -> Self {
        self.notes.push_str(&format!("; {note}"));
        self
    }

    /// For commands whose status 1 is an answer, such as that of `grep` or `diff`.
    pub(crate) fn with_trouble_status(mut self) -> Self {
        if self.status == EXIT_FAILURE {
            self.status = EXIT_TROUBLE;
        }
        self
    }

    /// Adds what the user can do about it on these servers.
    pub(crate) fn with_chroot_hint(mut self, session: &Session) -> Self {
        let command = session
            .create_chroot_command()
            .filter(|_| self.is_chroot_missing);
        if let (Some(message), Some(command)) = (&mut self.message, command) {
            message.push_str(&format!(", as in {command}"));
        }
        self
    }

    /// The same, for the servers that `--to` names.
    pub(crate) fn for_target(self, target: &Session) -> Self {
        let mut failure = self.with_chroot_hint(target);
        failure.is_chroot_missing = false;
        for (from, to) in TARGET_REPLACEMENTS {
            failure.message = failure.message.map(|message| message.replace(from, to));
        }
        failure
    }

    /// The same with other words.
    pub(crate) fn replace_in_message(mut self, from: &str, to: &str) -> Self {
        self.message = self.message.map(|message| message.replace(from, to));
        self
    }

    /// The same for a line of a shell.
    pub(crate) fn for_shell(mut self) -> Self {
        for (from, to) in SHELL_REPLACEMENTS {
            self = self.replace_in_message(from, to);
        }
        self
    }

    /// Adds where in a script it was.
    pub(crate) fn at_line(mut self, number: usize) -> Self {
        if let Some(message) = &mut self.message {
            *message = format!("line {number}: {message}");
        }
        self
    }

    /// Tells the user, and returns the exit status.
    pub(crate) fn report(&self) -> u8 {
        if let Some(message) = &self.message {
            // The status counts, also where nobody reads the text: `eprintln!` would panic there.
            drop(writeln!(io::stderr(), "zk: {message}{}", self.notes));
        }
        self.status
    }
}

/// Of what was printed.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader has seen enough, as `head` does. Other commands end by the signal then.
            let signal = u8::try_from(nix::sys::signal::Signal::SIGPIPE as i32).unwrap_or_default();
            return Self::silent(EXIT_SIGNAL_BASE + signal);
        }
        Self::new(format!("the output cannot be written: {error}"))
    }
}

impl From<zk_client::Error> for Failure {
    fn from(error: zk_client::Error) -> Self {
        if let ErrorKind::Unreachable(tried) = error.kind() {
            return Self::unreachable(tried);
        }
        if let ErrorKind::BadPath(reason) = error.kind() {
            // Where in the path it is can be seen.
            let reason = reason.to_string();
            let end = reason.rfind(" (byte ").unwrap_or(reason.len());
            return Self::new(&reason[..end]);
        }
        match cli_message(&error) {
            Some(message) => {
                let prefix = error.path().filter(|path| !path.is_empty());
                let prefix = prefix.map(|path| format!("{path}: ")).unwrap_or_default();
                Self {
                    is_chroot_missing: message == NO_CHROOT_MESSAGE,
                    ..Self::new(format!("{prefix}{message}"))
                }
            }
            None => Self::new(error),
        }
    }
}

impl From<zk_recipes::Error> for Failure {
    fn from(error: zk_recipes::Error) -> Self {
        // Commands look for others before they queue. These came at the same time.
        if let zk_recipes::ErrorKind::RecipeConflict { node } = error.kind() {
            let path = error.path();
            let message = format!(
                "{path}: not granted, because another kind of lock or election uses the path, as {node} shows; take another path"
            );
            return Self::with_status(EXIT_NOT_ACQUIRED, message);
        }
        match error.client_error() {
            Some(client_error) => client_error.clone().into(),
            None => Self::new(error),
        }
    }
}

/// The library's texts name its methods; here are those that name commands.
fn cli_message(error: &zk_client::Error) -> Option<&'static str> {
    let is_create = matches!(
        error.op(),
        OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL
    );
    if let ErrorKind::AuthFailed = error.kind() {
        return Some(
            "the servers refuse the credentials; they are written as digest:user:password, with --auth or in ZK_AUTH",
        );
    }
    if let ErrorKind::RequestTooLarge { .. } = error.kind() {
        return Some(
            "more than the servers take in one request (their jute.maxbuffer); write less at once",
        );
    }
    let path = error.path().unwrap_or_default();
    let root_is_parent = path.rfind('/') == Some(0);
    Some(match error.code()? {
        // Only a chroot can be missing there.
        ErrorCode::NO_NODE if path == "/" || is_create && root_is_parent => NO_CHROOT_MESSAGE,
        ErrorCode::NO_NODE if is_create => {
            "the parent node does not exist; create -p creates it, too"
        }
        ErrorCode::NO_NODE => NO_NODE_MESSAGE,
        ErrorCode::NODE_EXISTS => "the node exists already; set changes its data",
        ErrorCode::BAD_VERSION => "the node has another version; stat shows which",
        ErrorCode::NOT_EMPTY => "the node has children; deleteall deletes them, too",
        ErrorCode::NO_CHILDREN_FOR_EPHEMERALS => {
            "its parent is ephemeral and cannot have children; choose another parent"
        }
        ErrorCode::NO_AUTH => NO_AUTH_MESSAGE,
        ErrorCode::INVALID_ACL => {
            "the servers refuse the access list; auth: needs credentials, and each scheme must be one that they know"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiline_message_is_joined_into_one_line() {
        let failure = Failure::new("two\n  lines");
        assert_eq!(failure.message.as_deref(), Some("two lines"));
    }
}
