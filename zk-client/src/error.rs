//! The one error of this crate: which operation, on which path, why, and what is known of its outcome.
//!
//! Pure. It must not know requests or connections; who makes an error says what it means. Its words are in `display`.

use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;

use zk_proto::{DecodeError, ErrorCode, OpCode, PathError};

use crate::hosts::HostsError;

mod display;

pub(crate) use display::MethodName;

/// What is known of a failed operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It did not happen and will not.
    NotDone,
    /// It may have happened, or may still: the request was on its way when the connection was lost.
    Unknown,
    /// It happened: the server said so, and only what else it said is not known.
    Done,
}

/// Why an operation failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The server answered with this code.
    Server(ErrorCode),
    /// The connection was lost before the answer. The session may live on.
    #[doc(alias("ConnectionLossException", "ConnectionLoss", "ConnectionDropped"))]
    ConnectionLost,
    /// No server took the session for as long as a request may [wait](crate::ClientBuilder::connection_timeout). With what
    /// was tried, host by host, for people to read.
    Unreachable(Arc<str>),
    /// The session ended before the answer.
    #[doc(alias("SessionExpiredException", "SessionExpiredError"))]
    SessionExpired,
    /// A server refused the client's credentials; the client is of no further use.
    #[doc(alias("AuthFailedException", "AuthFailedError"))]
    AuthFailed,
    /// The client is closed.
    #[doc(alias = "ConnectionClosedError")]
    Closed,
    /// The caller's deadline came first.
    #[doc(alias("OperationTimeoutException", "OperationTimeoutError"))]
    DeadlineExceeded,
    /// The path is malformed; nothing was sent.
    #[doc(alias = "IllegalArgumentException")]
    BadPath(PathError),
    /// The request is longer than a server takes, which would close the connection; it was not sent. In bytes, with the
    /// limit: [`max_request_bytes`](crate::ClientBuilder::max_request_bytes).
    RequestTooLarge {
        /// The request; for a read that watches, at least what it takes to set the watch again after a reconnect.
        bytes: usize,
        /// The longest that is sent.
        limit: usize,
    },
    /// The answer is longer than this client takes; it was passed over, and the connection goes on. In bytes, with the
    /// limit: [`max_reply_bytes`](crate::ClientBuilder::max_reply_bytes).
    ReplyTooLarge {
        /// The answer.
        bytes: usize,
        /// The longest that is taken.
        limit: usize,
    },
    /// The data of the node are compressed, and cannot be decompressed, for this reason. Of a [view](crate::Client) that does so, with the
    /// feature `gzip`.
    BadGzip(Arc<str>),
    /// The request contradicts itself; nothing was sent.
    InvalidRequest(Arc<dyn StdError + Send + Sync>),
    /// The connect string is malformed.
    BadHosts(HostsError),
    /// The server broke the protocol.
    Protocol(&'static str),
    /// The answer cannot be decoded.
    Decode(DecodeError),
}

/// Why an operation failed, and what became of it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::Outcome;
/// use zk_server_lite::{AfterDrop, Operation};
///
/// // The server executes the next create, and the connection ends before the reply.
/// server.drop_next_reply(Operation::Create, AfterDrop::Close);
/// let error = client.create("/order-7", "paid").await.unwrap_err();
/// assert_eq!(error.outcome(), Outcome::Unknown); // look before you repeat it
///
/// let error = client.create("no path", "").await.unwrap_err();
/// assert_eq!(error.outcome(), Outcome::NotDone);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[doc(alias("KeeperException", "KazooException", "ZookeeperError"))]
pub struct Error(Box<ErrorInner>);

/// On the heap, so that what goes well need not carry room for it.
#[derive(Clone, Debug)]
struct ErrorInner {
    op: OpCode,
    path: Option<String>,
    kind: ErrorKind,
    outcome: Outcome,
    /// Why the connection was lost, in words.
    reason: Option<Arc<str>>,
    /// No repetition can do better: the client, or the only session that the request was for, is over.
    permanent: bool,
    /// Which operation of a multi it was, from 0, and of how many.
    multi_position: Option<(usize, usize)>,
    hints: Hints,
}

/// What is known of the cause beside the server's code.
#[derive(Clone, Debug, Default)]
struct Hints {
    /// The method, where the operation's code does not tell.
    method: Option<&'static str>,
    /// The version that was asked for.
    expected_version: Option<i64>,
    /// As whom the client is known to servers; empty for nobody.
    identities: Option<Vec<String>>,
    /// The chroot, if it is that which does not exist.
    missing_chroot: Option<String>,
}

/// The same text as with `{}`: it is what `unwrap`, and a `main` that returns the error, print. `{:#?}` shows the parts.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            self.0.fmt(f)
        } else {
            fmt::Display::fmt(self, f)
        }
    }
}

impl Error {
    /// The operation.
    pub fn op(&self) -> OpCode {
        self.0.op
    }

    /// The path that the operation was given, as the view shows it; `None` for operations without one.
    pub fn path(&self) -> Option<&str> {
        self.0.path.as_deref()
    }

    /// Why.
    pub fn kind(&self) -> &ErrorKind {
        &self.0.kind
    }

    /// The server's code, where it was the server that refused.
    #[doc(alias = "Code")]
    pub fn code(&self) -> Option<ErrorCode> {
        match self.0.kind {
            ErrorKind::Server(code) => Some(code),
            _ => None,
        }
    }

    /// Whether the server answered that there is no such node; for a create: that its parent is missing.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let config = match client.get_data("/config").await {
    ///     Ok(node) => Some(node.data),
    ///     Err(error) if error.is_no_node() => None,
    ///     Err(error) => return Err(error.into()),
    /// };
    /// assert!(config.is_none());
    /// # Ok(()) }
    /// ```
    #[doc(alias("NoNodeException", "NoNodeError"))]
    pub fn is_no_node(&self) -> bool {
        self.code() == Some(ErrorCode::NO_NODE)
    }

    /// Whether the server answered that the node to create exists already.
    #[doc(alias("NodeExistsException", "NodeExistsError"))]
    pub fn is_node_exists(&self) -> bool {
        self.code() == Some(ErrorCode::NODE_EXISTS)
    }

    /// Whether the server answered that the version is not the one that the request expects: somebody else wrote first.
    #[doc(alias("BadVersionException", "BadVersionError"))]
    pub fn is_bad_version(&self) -> bool {
        self.code() == Some(ErrorCode::BAD_VERSION)
    }

    /// Whether the same operation may succeed later by itself (Curator's list: connection lost or not there, session expired or
    /// moved, timeouts of the server, and a throttled request). Not with a client that [ends](crate::ExpiryPolicy::Close) with its
    /// session. Whether it may be *repeated* depends on [`outcome`](Self::outcome) as well.
    pub fn is_transient(&self) -> bool {
        match self.0.kind {
            _ if self.0.permanent => false,
            ErrorKind::ConnectionLost | ErrorKind::Unreachable(_) | ErrorKind::SessionExpired => {
                true
            }
            ErrorKind::Server(code) => matches!(
                code,
                ErrorCode::CONNECTION_LOSS
                    | ErrorCode::OPERATION_TIMEOUT
                    | ErrorCode::REQUEST_TIMEOUT
                    | ErrorCode::SESSION_EXPIRED
                    | ErrorCode::SESSION_MOVED
                    | ErrorCode::THROTTLED_OP
            ),
            _ => false,
        }
    }

    /// Whether the operation is known not to have happened.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    /// Of a create, in a view's own words.
    fn is_create(&self) -> bool {
        matches!(
            self.op(),
            OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL
        )
    }

    /// Whether the parent of what was to be created is the view's root.
    pub(crate) fn is_create_below_root(&self) -> bool {
        self.is_create() && self.path().is_some_and(|path| path.rfind('/') == Some(0))
    }

    pub(crate) fn new(op: OpCode, path: Option<String>, kind: ErrorKind, outcome: Outcome) -> Self {
        Self(Box::new(ErrorInner {
            op,
            path,
            kind,
            outcome,
            reason: None,
            permanent: false,
            multi_position: None,
            hints: Hints::default(),
        }))
    }

    /// Of a client whose runtime has ended.
    pub(crate) fn with_runtime_shutdown_reason(self) -> Self {
        let reason = "the runtime on which it was started has ended, as each #[tokio::test] has one of its own; start a client on the \
                   runtime that uses it";
        self.with_reason(Some(reason.into()))
    }

    /// That no repetition can mend.
    pub(crate) fn permanent(mut self) -> Self {
        self.0.permanent = true;
        self
    }

    /// As the error of one operation of a multi, from 0, of so many.
    pub(crate) fn with_multi_position(mut self, index: usize, count: usize) -> Self {
        self.0.multi_position = Some((index, count));
        self
    }

    /// As the error of a method that is no operation of its own.
    pub(crate) fn with_method(mut self, method: &'static str) -> Self {
        self.0.hints.method = Some(method);
        self
    }

    /// Of an operation that was to find this version; -1 is any.
    pub(crate) fn with_expected_version(mut self, version: impl Into<i64>) -> Self {
        self.0.hints.expected_version = Some(version.into());
        self
    }

    /// From a client that servers know as these.
    pub(crate) fn with_identities(mut self, identities: Vec<String>) -> Self {
        self.0.hints.identities = Some(identities);
        self
    }

    /// What is missing is the chroot itself.
    pub(crate) fn with_missing_chroot(mut self, chroot: String) -> Self {
        self.0.hints.missing_chroot = Some(chroot);
        self
    }

    /// With the reason of a lost connection.
    pub(crate) fn with_reason(mut self, reason: Option<Arc<str>>) -> Self {
        self.0.reason = reason;
        self
    }

    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.outcome = outcome;
        self
    }

    /// As the last word on several attempts: an earlier one of `maybe_applied` outcome may have worked, whatever became of this one.
    pub(crate) fn with_earlier_attempts(self, maybe_applied: bool) -> Self {
        match self.outcome() {
            Outcome::NotDone if maybe_applied => self.with_outcome(Outcome::Unknown),
            _ => self,
        }
    }

    /// With the operation as its caller knows it, and the path that it was given, as the view shows it.
    pub(crate) fn with_op_and_path(mut self, op: OpCode, path: Option<String>) -> Self {
        (self.0.op, self.0.path) = (op, path);
        self
    }

    pub(crate) fn bad_path(op: OpCode, error: PathError) -> Self {
        let path = Some(error.path.clone());
        Self::new(op, path, ErrorKind::BadPath(error), Outcome::NotDone)
    }

    pub(crate) fn invalid_request(
        op: OpCode,
        path: &str,
        cause: impl StdError + Send + Sync + 'static,
    ) -> Self {
        let path = Some(path.to_owned());
        Self::new(
            op,
            path,
            ErrorKind::InvalidRequest(Arc::new(cause)),
            Outcome::NotDone,
        )
    }

    pub(crate) fn server(op: OpCode, path: Option<String>, code: ErrorCode) -> Self {
        // A server that gave up in the middle does not know either.
        let outcome = match code {
            ErrorCode::CONNECTION_LOSS
            | ErrorCode::OPERATION_TIMEOUT
            | ErrorCode::REQUEST_TIMEOUT
            | ErrorCode::SYSTEM_ERROR
            | ErrorCode::DATA_INCONSISTENCY => Outcome::Unknown,
            _ => Outcome::NotDone,
        };
        Self::new(op, path, ErrorKind::Server(code), outcome)
    }

    pub(crate) fn protocol(op: OpCode, path: Option<String>, message: &'static str) -> Self {
        Self::new(op, path, ErrorKind::Protocol(message), Outcome::Unknown)
    }

    pub(crate) fn decode(op: OpCode, path: Option<String>, error: DecodeError) -> Self {
        Self::new(op, path, ErrorKind::Decode(error), Outcome::Unknown)
    }

    pub(crate) fn deadline_exceeded(op: OpCode, path: Option<String>) -> Self {
        Self::new(op, path, ErrorKind::DeadlineExceeded, Outcome::Unknown)
    }

    pub(crate) fn connection_lost(op: OpCode, path: Option<String>, outcome: Outcome) -> Self {
        Self::new(op, path, ErrorKind::ConnectionLost, outcome)
    }

    pub(crate) fn bad_hosts(error: HostsError) -> Self {
        let kind = ErrorKind::BadHosts(error);
        Self::new(OpCode::CREATE_SESSION, None, kind, Outcome::NotDone)
    }
}

/// Without a source: the text has the cause in it, and a report of the whole chain would say it twice. The cause itself is
/// in [`kind`](Error::kind).
impl StdError for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    fn server_error(op: OpCode, path: &str, code: ErrorCode) -> Error {
        Error::server(op, Some(path.to_owned()), code)
    }

    #[test]
    fn errors_are_clone_send_sync() {
        fn assert_traits<T: Clone + Send + Sync + StdError + 'static>() {}
        assert_traits::<Error>();
        assert_traits::<crate::MultiError>();
        assert_traits::<HostsError>();
    }

    #[test]
    fn each_predicate_matches_one_code() {
        for (code, expected) in [
            (ErrorCode::NO_NODE, [true, false, false]),
            (ErrorCode::NODE_EXISTS, [false, true, false]),
            (ErrorCode::BAD_VERSION, [false, false, true]),
            (ErrorCode::NO_AUTH, [false; 3]),
        ] {
            let error = server_error(OpCode::MULTI, "/a", code);
            let actual = [
                error.is_no_node(),
                error.is_node_exists(),
                error.is_bad_version(),
            ];
            assert_eq!(actual, expected, "{code}");
        }
    }
}
