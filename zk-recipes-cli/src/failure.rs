//! The CLI's error type and exit statuses.

use std::fmt::Display;
use std::io::{self, IsTerminal as _, Write};

use zk_client::__private::{ClientExt as _, ErrorExt as _};
use zk_client::{Client, ErrorCode, ErrorKind, OpCode, Outcome, SessionState};

use crate::output::escape;

/// The command failed.
pub(crate) const EXIT_FAILURE: u8 = 1;
/// The command line is invalid.
pub(crate) const EXIT_USAGE: u8 = 2;
/// The exit status that `grep` and `diff` use for errors. They reserve status 1 for "no match" and
/// "differences found".
const EXIT_TROUBLE: u8 = 2;
/// A transaction log ends with an incomplete write, but has no other damage.
pub(crate) const EXIT_TORN_TAIL: u8 = 3;
/// No server was reachable or responded in time (`EX_UNAVAILABLE` in `sysexits.h`).
pub(crate) const EXIT_UNREACHABLE: u8 = 69;
/// A lock was not acquired, but a retry may succeed (`EX_TEMPFAIL` in `sysexits.h`).
pub(crate) const EXIT_NOT_ACQUIRED: u8 = 75;
/// A lock was lost while held.
pub(crate) const EXIT_LOST: u8 = 76;
/// The child command exists but could not be executed (shell convention).
pub(crate) const EXIT_CANNOT_EXECUTE: u8 = 126;
/// The child command was not found (shell convention).
#[cfg(unix)]
pub(crate) const EXIT_NOT_FOUND: u8 = 127;
/// The base exit status for a command killed by a signal. By shell convention, the signal number is
/// added to it.
pub(crate) const EXIT_SIGNAL_BASE: u8 = 128;
/// The status of a process that was killed by SIGPIPE.
pub(crate) const EXIT_BROKEN_PIPE: u8 = EXIT_SIGNAL_BASE + 13;

/// The text that error messages use to tell the user where the connect string is set.
const SERVERS_SOURCE: &str = "-s or ZK_SERVERS";
/// The client's description of a server that accepted a connection and then closed it.
const CLOSED_BY_SERVER: &str = "the server closed the connection";
/// Part of the client's description of a server that is partitioned from its quorum.
const READ_ONLY: &str = "is read-only";
/// Parts of the messages for TLS errors that retrying does not fix.
const TLS_MISMATCHES: [&str; 6] = [
    "invalid server certificate",
    "rejected the client certificate",
    "requires a client certificate",
    "TLS handshake failed",
    "this port requires TLS",
    "connect to its secureClientPort",
];
const NO_NODE_MESSAGE: &str =
    "the node does not exist (NoNode); use `ls` to list the existing nodes";
pub(crate) const REPLY_TOO_LARGE_MESSAGE: &str =
    "the node's data or list of children is too large; raise ZK_MAX_REPLY_BYTES";
const NO_AUTH_MESSAGE: &str =
    "permission denied (NoAuth); see `getAcl` and `whoami`, or use --auth SCHEME:CREDENTIALS";
/// Substitutions that make a message refer to the `--to` ensemble instead of `--servers`.
///
/// Keep each pattern in sync with the message that it matches. Some of those messages are in
/// `command::transfer`.
const TARGET_REPLACEMENTS: [(&str, &str); 5] = [
    (SERVERS_SOURCE, "--to"),
    (
        NO_AUTH_MESSAGE,
        "permission denied (NoAuth); use --to-auth SCHEME:CREDENTIALS to authenticate as another \
         user",
    ),
    ("with --auth as", "with --to-auth as"),
    ("credentials in --auth", "credentials in --to-auth"),
    (
        NO_NODE_MESSAGE,
        "the node does not exist on the --to servers (NoNode); use `ls` to list the existing nodes",
    ),
];
/// Substitutions that replace command-line hints with their `zk shell` equivalents.
const SHELL_REPLACEMENTS: [(&str, &str); 3] = [
    ("credentials in --auth", "credentials from `addauth`"),
    (
        NO_AUTH_MESSAGE,
        "permission denied (NoAuth); use `addauth SCHEME CREDENTIALS` to authenticate",
    ),
    (
        "run `zk --help` to list all commands",
        "run `help` to list all commands",
    ),
];
const NO_CHROOT_MESSAGE: &str = "the chroot in -s or ZK_SERVERS does not exist (NoNode); connect \
    without the chroot to create it";

/// What a failure means for the script that ran the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The command did its job. Its result is "no", or it has printed its help.
    Negative,
    /// The state of the tree did not allow the request, as with `NodeExists` or `NoAuth`.
    Refusal,
    Other,
}

/// A command error, consisting of a one-line message and an exit status.
#[derive(Debug)]
pub(crate) struct Failure {
    /// `None` if the process should exit without printing anything.
    message: Option<String>,
    /// Additional context, printed after the message.
    notes: String,
    status: u8,
    kind: FailureKind,
    /// Whether the command failed because the chroot node does not exist.
    is_chroot_missing: bool,
}

impl Failure {
    pub(crate) fn new(message: impl Display) -> Self {
        Self::with_status(EXIT_FAILURE, message)
    }

    pub(crate) fn with_status(status: u8, message: impl Display) -> Self {
        // Server and OS error messages can span multiple lines.
        let lines: Vec<_> = message
            .to_string()
            .lines()
            .map(|line| line.trim().to_owned())
            .collect();
        Self {
            message: Some(lines.join(" ")),
            notes: String::new(),
            status,
            kind: FailureKind::Other,
            is_chroot_missing: false,
        }
    }

    pub(crate) fn usage(message: impl Display) -> Self {
        Self::with_status(EXIT_USAGE, message)
    }

    pub(crate) fn no_node(path: &str) -> Self {
        Self::new(format!("{path}: {NO_NODE_MESSAGE}")).with_kind(FailureKind::Refusal)
    }

    pub(crate) fn missing_chroot() -> Self {
        Self {
            is_chroot_missing: true,
            ..Self::new(NO_CHROOT_MESSAGE)
        }
    }

    /// Creates a failure for an ensemble that could not be reached or did not respond.
    pub(crate) fn unreachable(reason: impl Display) -> Self {
        let reason = reason.to_string();
        // A TLS error includes its remedy.
        if is_tls_mismatch(&reason) {
            return Self::with_status(EXIT_UNREACHABLE, reason);
        }
        // A server that accepted the connection is running, so the address is probably right.
        let hint = if reason.contains(CLOSED_BY_SERVER) {
            "a member without a quorum refuses sessions, so run `zk status`; if it is \
                 read-only, --read-only allows stale reads"
        } else if reason.contains(READ_ONLY) {
            "run `zk status` to check the other members"
        } else {
            "check the connect string in -s or ZK_SERVERS"
        };
        Self::with_status(EXIT_UNREACHABLE, format!("{reason}; {hint}"))
    }

    /// Creates a failure for a wait on `path` that has timed out without a read-write server.
    pub(crate) fn no_server_in_time(client: &Client, path: &str) -> Self {
        let reason = match client.last_server() {
            Some(server) if is_read_only(client) => {
                format!("timed out waiting for a quorum, without which {server} {READ_ONLY}")
            }
            _ => "timed out waiting for a server".to_owned(),
        };
        Self::unreachable(format!("{path}: {reason}"))
    }

    /// Creates a failure that prints no message. Use this if the error was already reported or does
    /// not need to be.
    pub(crate) fn silent(status: u8) -> Self {
        Self {
            message: None,
            notes: String::new(),
            status,
            kind: FailureKind::Other,
            is_chroot_missing: false,
        }
    }

    /// Returns the message, without its notes.
    pub(crate) fn message(&self) -> &str {
        self.message.as_deref().unwrap_or_default()
    }

    pub(crate) fn kind(&self) -> FailureKind {
        self.kind
    }

    pub(crate) fn is_unreachable(&self) -> bool {
        self.status == EXIT_UNREACHABLE
    }

    pub(crate) fn with_kind(mut self, kind: FailureKind) -> Self {
        self.kind = kind;
        self
    }

    /// Prefixes the message with what it is about.
    pub(crate) fn with_context(mut self, context: impl Display) -> Self {
        if let Some(message) = &mut self.message {
            *message = format!("{context}: {message}");
        }
        self
    }

    /// Appends a note to the message.
    pub(crate) fn with_note(mut self, note: impl Display) -> Self {
        self.notes.push_str(&format!("; {note}"));
        self
    }

    /// Changes exit status 1 to 2, for commands such as `grep` and `diff` where 1 is a normal
    /// result.
    pub(crate) fn with_trouble_status(mut self) -> Self {
        if self.status == EXIT_FAILURE {
            self.status = EXIT_TROUBLE;
        }
        self
    }

    /// Appends a hint to the message if the chroot node does not exist.
    ///
    /// The hint shows `create_chroot`, the `zk` command that creates the session's chroot node.
    pub(crate) fn with_chroot_hint(mut self, create_chroot: Option<String>) -> Self {
        let command = create_chroot.filter(|_| self.is_chroot_missing);
        if let (Some(message), Some(command)) = (&mut self.message, command) {
            message.push_str(&format!(", for example with `{command}`"));
        }
        self
    }

    /// Rewrites the message to refer to the `--to` ensemble, whose chroot node `create_chroot`
    /// creates.
    pub(crate) fn for_target(self, create_chroot: Option<String>) -> Self {
        let mut failure = self.with_chroot_hint(create_chroot);
        failure.is_chroot_missing = false;
        failure.with_replacements(&TARGET_REPLACEMENTS)
    }

    /// Rewrites the hints in the message for `zk shell`.
    pub(crate) fn for_shell(self) -> Self {
        self.with_replacements(&SHELL_REPLACEMENTS)
    }

    fn with_replacements(mut self, replacements: &[(&str, &str)]) -> Self {
        for (from, to) in replacements {
            self.message = self.message.map(|message| message.replace(from, to));
            self.notes = self.notes.replace(from, to);
        }
        self
    }

    /// Prints the message to stderr and returns the exit status.
    pub(crate) fn report(&self) -> u8 {
        if let Some(message) = &self.message {
            let mut line = format!("zk: {message}{}", self.notes);
            if io::stderr().is_terminal() {
                line = escape::name(&line);
            }
            // `eprintln!` panics if stderr is closed, which would change the exit status.
            drop(writeln!(io::stderr(), "{line}"));
        }
        self.status
    }
}

/// Returns whether `reason` names a TLS error that lasts until a setting or certificate changes.
pub(crate) fn is_tls_mismatch(reason: &str) -> bool {
    TLS_MISMATCHES.iter().any(|text| reason.contains(text))
}

/// Converts an I/O error, assuming that it occurred while writing the command's output.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            // The reader closed the pipe, as `head` does. Exit silently, as if killed by SIGPIPE.
            return Self::silent(EXIT_BROKEN_PIPE);
        }
        Self::new(format!("failed to write output: {error}"))
    }
}

/// Returns whether `client` is connected to a read-only server.
pub(crate) fn is_read_only(client: &Client) -> bool {
    matches!(client.state(), SessionState::Connected { read_only, .. } if read_only)
}

impl From<zk_client::Error> for Failure {
    fn from(error: zk_client::Error) -> Self {
        if let ErrorKind::Unreachable(tried) = error.kind() {
            let failure = Self::unreachable(tried);
            return match error.outcome() {
                Outcome::Unknown => failure.with_note("the change may have been applied"),
                _ => failure,
            };
        }
        if let ErrorKind::BadPath(reason) = error.kind() {
            // Drop the byte offset, which adds little when the message already quotes the path.
            let reason = reason.to_string();
            let end = reason.rfind(" (byte ").unwrap_or(reason.len());
            return Self::new(&reason[..end]);
        }
        if let ErrorKind::AuthFailed = error.kind() {
            return Self::new(
                match error
                    .reason()
                    .filter(|reason| !reason.contains("auth scheme"))
                {
                    Some(reason) => format!("authentication failed (AuthFailed): {reason}"),
                    None => "the server rejected the credentials (AuthFailed); pass them as \
                    digest:user:password in --auth or ZK_AUTH"
                        .to_owned(),
                },
            );
        }
        let failure = match cli_message(&error) {
            Some(message) => {
                let prefix = error.path().filter(|path| !path.is_empty());
                let prefix = prefix.map(|path| format!("{path}: ")).unwrap_or_default();
                Self {
                    is_chroot_missing: message == NO_CHROOT_MESSAGE,
                    ..Self::new(format!("{prefix}{message}"))
                }
            }
            None => Self::new(&error),
        };
        let is_refusal = matches!(error.kind(), ErrorKind::Server(_))
            && error.outcome() == Outcome::NotDone
            && !error.is_temporary()
            && !failure.is_chroot_missing;
        if is_refusal {
            failure.with_kind(FailureKind::Refusal)
        } else {
            failure
        }
    }
}

impl From<zk_recipes::Error> for Failure {
    fn from(error: zk_recipes::Error) -> Self {
        // Commands check for conflicting recipes before they join the queue, so this error means
        // that another client joined after the check.
        if let zk_recipes::error::ErrorKind::RecipeConflict { node, .. } = error.kind() {
            let path = error.path();
            let message = format!(
                "{path}: not acquired because a different kind of lock or election uses this path \
                 (found {node}); use another path"
            );
            return Self::with_status(EXIT_NOT_ACQUIRED, message);
        }
        match error.client_error() {
            // Only the recipe knows the path of a lost transaction, and what to do next.
            Some(lost)
                if matches!(lost.kind(), ErrorKind::ConnectionLost)
                    && error.outcome() == Outcome::Unknown =>
            {
                Self::new(error)
            }
            Some(client_error) => client_error.clone().into(),
            None => Self::new(error),
        }
    }
}

/// Returns a CLI-specific message for `error`, if there is one.
///
/// The client library's messages suggest Rust methods. The CLI's messages suggest `zk` commands
/// instead.
fn cli_message(error: &zk_client::Error) -> Option<&'static str> {
    let is_create = matches!(
        error.op(),
        OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL
    );
    if let ErrorKind::RequestTooLarge { .. } = error.kind() {
        return Some(
            "the request exceeds the server's size limit (jute.maxbuffer); write less data at a \
             time",
        );
    }
    if let ErrorKind::ReplyTooLarge { .. } = error.kind() {
        return Some(REPLY_TOO_LARGE_MESSAGE);
    }
    let path = error.path().unwrap_or_default();
    let root_is_parent = path.rfind('/') == Some(0);
    Some(match error.code()? {
        ErrorCode::BAD_VERSION if error.op() == OpCode::RECONFIG => {
            "the configuration has another version (BadVersion); use `config` to see it"
        }
        ErrorCode::NO_AUTH if error.op() == OpCode::RECONFIG => {
            "reconfig requires write permission on /zookeeper/config (NoAuth); by default, only \
             the superuser has it, so use --auth digest:super:PASSWORD"
        }
        ErrorCode::RECONFIG_IN_PROGRESS => {
            "another reconfiguration is in progress (ReconfigInProgress); retry once `config` \
             shows its result"
        }
        // The root always exists, so the missing node must be the chroot.
        ErrorCode::NO_NODE if path == "/" || is_create && root_is_parent => NO_CHROOT_MESSAGE,
        ErrorCode::NO_NODE if is_create => {
            "the parent node does not exist (NoNode); use `create -p` to create missing parents"
        }
        ErrorCode::NO_NODE => NO_NODE_MESSAGE,
        ErrorCode::NODE_EXISTS => {
            "the node already exists (NodeExists); unless it is ephemeral, use `set` to change its \
             data"
        }
        ErrorCode::BAD_VERSION => {
            "the node's version does not match (BadVersion); use `stat` to see the current version"
        }
        ErrorCode::NOT_EMPTY => {
            "the node has children (NotEmpty); use `deleteall` to delete recursively"
        }
        ErrorCode::NO_CHILDREN_FOR_EPHEMERALS => {
            "the parent node is ephemeral and cannot have children (NoChildrenForEphemerals); use \
             a persistent parent"
        }
        ErrorCode::NO_AUTH => NO_AUTH_MESSAGE,
        ErrorCode::INVALID_ACL => {
            "the server rejected the ACL (InvalidACL); check that the server supports every \
             scheme, and authenticate first if the ACL uses the `auth` scheme"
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
