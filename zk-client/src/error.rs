//! The client's error type.
//!
//! An error records the operation that failed, its path, the cause of the failure, and whether the
//! operation took effect. This module does not depend on requests or connections. The code that
//! creates an error chooses its `Outcome`. Messages are formatted in `display`.

use std::error::Error as StdError;
use std::fmt;
use std::io;
use std::sync::Arc;

use zk_proto::{DecodeError, ErrorCode, OpCode, PathError};

use crate::hosts::HostsError;

mod display;

pub(crate) use display::MethodName;

/// Whether a failed operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum Outcome {
    /// The operation did not take effect and never will.
    ///
    /// There is one exception, on Apache ZooKeeper. If an attempt lost its reply, and the client
    /// then found that it had not been applied, a stalled follower can still make it commit late.
    NotDone,
    /// The operation may have taken effect, or may take effect later.
    ///
    /// This typically means that the connection was lost while the request was in flight.
    Unknown,
    /// The server confirmed that the operation took effect, but the client could not read the
    /// result, for example because the reply was too large.
    Done,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NotDone => "not done",
            Self::Unknown => "unknown",
            Self::Done => "done",
        })
    }
}

/// The cause of an [`Error`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The server replied with this error code.
    ///
    /// Once a server has replied `UNIMPLEMENTED` because it is too old for an operation, the client
    /// returns that code without sending the request. On ClickHouse Keeper, which is unsupported,
    /// it does so for everything but basic reads.
    Server(ErrorCode),
    /// The connection was lost before the reply arrived. The session may still be alive.
    #[doc(alias("ConnectionLossException", "ConnectionLoss", "ConnectionDropped"))]
    ConnectionLost,
    /// The client could not connect to any server within the [connection
    /// timeout](crate::ClientBuilder::connection_timeout).
    ///
    /// Contains a human-readable summary of the last attempt for each host.
    Unreachable(Arc<str>),
    /// The session expired before the reply arrived.
    #[doc(alias("SessionExpiredException", "SessionExpiredError"))]
    SessionExpired,
    /// The server rejected a [fenced](Error::is_fenced) multi, because the holder's node is gone.
    Fenced,
    /// A server or the KDC rejected the client's credentials, or a server requires credentials and
    /// the client has none. The client can no longer be used.
    #[doc(alias("AuthFailedException", "AuthFailedError"))]
    AuthFailed,
    /// The client is closed.
    #[doc(alias = "ConnectionClosedError")]
    Closed,
    /// The client was closed before the server had confirmed all queue items that existed only in
    /// the client. They may be lost. Only [`close`](crate::Client::close) returns this.
    #[non_exhaustive]
    UnconfirmedItems {
        /// The number of such items.
        count: usize,
    },
    /// The caller's deadline passed before the operation completed.
    #[doc(alias("OperationTimeoutException", "OperationTimeoutError"))]
    DeadlineExceeded,
    /// The path is malformed. The request was not sent.
    #[doc(alias = "IllegalArgumentException")]
    BadPath(PathError),
    /// The request exceeds [`max_request_bytes`](crate::ClientBuilder::max_request_bytes).
    ///
    /// It was not sent, because a server would have closed the connection.
    #[non_exhaustive]
    RequestTooLarge {
        /// The request size in bytes.
        ///
        /// If the request sets a watch, the client needs a second request to restore that watch
        /// after a reconnect. In that case, this is the size of the larger of the two requests.
        bytes: usize,
        /// The maximum request size in bytes.
        limit: usize,
    },
    /// The server replies to small requests, but closes the connection on every request of this
    /// size. The request was not sent.
    ///
    /// The usual cause is a server whose `jute.maxbuffer` is lower than
    /// [`max_request_bytes`](crate::ClientBuilder::max_request_bytes). The client tests the size
    /// again after a reconnect, or after a delay of 30 seconds to eight minutes.
    #[non_exhaustive]
    RequestClosesConnection {
        /// The request size in bytes.
        bytes: usize,
    },
    /// The reply exceeds [`max_reply_bytes`](crate::ClientBuilder::max_reply_bytes).
    ///
    /// It was discarded, and the connection remains usable.
    #[non_exhaustive]
    ReplyTooLarge {
        /// The reply size in bytes.
        bytes: usize,
        /// The maximum reply size in bytes.
        limit: usize,
    },
    /// The create would take the session's ephemeral nodes over
    /// [`max_ephemeral_bytes`](crate::ClientBuilder::max_ephemeral_bytes). It was not sent.
    #[non_exhaustive]
    TooManyEphemerals {
        /// The size of the existing nodes' paths, in bytes.
        bytes: usize,
        /// The maximum size in bytes.
        limit: usize,
    },
    /// The node's data is gzip-compressed but could not be decompressed. Contains the reason.
    ///
    /// Only views created with `Client::with_gzip` (feature `gzip`) return this error.
    BadGzip(Arc<str>),
    /// The request is invalid, for example because its options conflict. It was not sent.
    InvalidRequest(Arc<dyn StdError + Send + Sync>),
    /// The connect string is malformed.
    BadHosts(HostsError),
    /// The server violated the protocol.
    Protocol(&'static str),
    /// The reply could not be decoded.
    Decode(DecodeError),
}

/// An error returned by a client operation.
///
/// It describes why the operation failed and whether the operation took effect. Match the common
/// causes with a predicate, and the others with [`code`](Self::code) or [`kind`](Self::kind):
///
/// ```
/// # async fn remove(client: zk_client::Client) -> Result<(), zk_client::Error> {
/// use zk_client::ErrorCode;
///
/// match client.delete("/jobs").await {
///     Err(error) if error.is_no_node() => println!("already deleted"),
///     Err(error) if error.is_not_empty() => println!("still in use"),
///     Err(error) if error.code() == Some(ErrorCode::NOT_READ_ONLY) => println!("no quorum"),
///     result => drop(result?),
/// }
/// # Ok(()) }
/// ```
///
/// Check the [`outcome`](Self::outcome) before you retry a write:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_client::Outcome;
/// use zk_server_lite::{AfterDrop, Operation};
///
/// // The server applies the next create, then closes the connection instead of replying.
/// server.drop_next_reply(Operation::Create, AfterDrop::Close);
/// let error = client.create("/order-7", "paid").await.unwrap_err();
/// assert_eq!(error.outcome(), Outcome::Unknown); // Check the node before retrying.
///
/// let error = client.create("no path", "").await.unwrap_err();
/// assert_eq!(error.outcome(), Outcome::NotDone);
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[doc(alias("KeeperException", "KazooException", "ZookeeperError"))]
pub struct Error(Box<ErrorInner>);

/// The fields of an `Error`, boxed to keep `Result<T, Error>` small.
#[derive(Clone, Debug)]
struct ErrorInner {
    op: OpCode,
    path: Option<String>,
    kind: ErrorKind,
    outcome: Outcome,
    /// A human-readable explanation of why the connection or session was lost, why the client was
    /// closed, or why the server is unsupported.
    reason: Option<Arc<str>>,
    /// Whether the error is permanent and must not be retried. This is the case if the client is
    /// closed, or if the request was pinned to a session that has ended.
    permanent: bool,
    /// Whether the call may be repeated even if it has taken effect.
    is_idempotent: bool,
    /// The zero-based index of the failed operation in a multi, and the total operation count.
    multi_position: Option<(usize, usize)>,
    /// Whether a fenced multi failed because its sender has lost ownership.
    is_fenced: bool,
    hints: Hints,
    /// The I/O error that ended the connection or the latest connection attempt.
    io_cause: Option<Arc<io::Error>>,
}

/// Extra client-side details to include in the message for a server error.
#[derive(Clone, Debug, Default)]
struct Hints {
    /// The name of the client method that failed, if it cannot be inferred from the opcode.
    method: Option<&'static str>,
    expected_version: Option<i64>,
    /// The client's authenticated identities; empty if it has no credentials.
    identities: Option<Vec<String>>,
    /// The chroot path, if the request failed because the chroot node does not exist.
    missing_chroot: Option<String>,
}

/// Prints the same message as `Display`, so that the output is readable when `unwrap` panics or
/// `main` returns the error. Use `{:#?}` to see the fields.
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
    /// Returns the operation that failed.
    pub fn op(&self) -> OpCode {
        self.0.op
    }

    /// Returns the path that the operation was called with, or `None` if the operation has no path.
    ///
    /// The path is relative to the client's chroot and namespace.
    pub fn path(&self) -> Option<&str> {
        self.0.path.as_deref()
    }

    /// Returns the cause of the failure.
    pub fn kind(&self) -> &ErrorKind {
        &self.0.kind
    }

    /// Returns the server's error code, or `None` if the error did not come from the server.
    #[doc(alias = "Code")]
    pub fn code(&self) -> Option<ErrorCode> {
        match self.0.kind {
            ErrorKind::Server(code) => Some(code),
            _ => None,
        }
    }

    /// Returns true if the server replied with `NoNode`.
    ///
    /// This means that the node does not exist. For a create, it means that the parent does not
    /// exist.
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

    /// Returns true if the server replied with `NodeExists`, meaning that the node already exists.
    #[doc(alias("NodeExistsException", "NodeExistsError"))]
    pub fn is_node_exists(&self) -> bool {
        self.code() == Some(ErrorCode::NODE_EXISTS)
    }

    /// Returns true if the server replied with `BadVersion`.
    ///
    /// The node's version differs from the expected one, usually because another client wrote to it
    /// first.
    #[doc(alias("BadVersionException", "BadVersionError"))]
    pub fn is_bad_version(&self) -> bool {
        self.code() == Some(ErrorCode::BAD_VERSION)
    }

    /// Returns true if the server replied with `NotEmpty`, because the node to delete has children.
    #[doc(alias("NotEmptyException", "NotEmptyError"))]
    pub fn is_not_empty(&self) -> bool {
        self.code() == Some(ErrorCode::NOT_EMPTY)
    }

    /// Returns true if the server replied with `NoAuth`, because an ACL denies the operation.
    ///
    /// Rejected credentials are [`ErrorKind::AuthFailed`] instead.
    #[doc(alias("NoAuthException", "NoAuthError"))]
    pub fn is_no_auth(&self) -> bool {
        self.code() == Some(ErrorCode::NO_AUTH)
    }

    /// Returns true if a fenced multi failed because its sender has lost ownership. See
    /// [`MultiError::is_fenced`](crate::MultiError::is_fenced).
    pub fn is_fenced(&self) -> bool {
        self.0.is_fenced
    }

    /// Returns true if the failure is temporary, and it is safe to repeat the call.
    ///
    /// As in Curator, the temporary failures are connection loss, an unreachable ensemble, an
    /// expired or moved session, a server-side timeout and throttling. Session expiry is not
    /// temporary if the client [closes on expiry](crate::ExpiryPolicy::Close).
    ///
    /// A repeat is safe if the [`outcome`](Self::outcome) is `NotDone`, or if the call is a read, a
    /// write that is marked as `idempotent`, or the `protected` create of an ephemeral node.
    pub fn is_transient(&self) -> bool {
        self.is_temporary() && (self.outcome() == Outcome::NotDone || self.is_idempotent())
    }

    pub(crate) fn is_idempotent(&self) -> bool {
        self.0.is_idempotent
    }

    /// Like [`is_transient`](Self::is_transient), whether or not a repeat is safe.
    pub(crate) fn is_temporary(&self) -> bool {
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

    /// Returns why the connection, session or login failed, if known. `Display` includes this text.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.0.reason.as_deref()
    }

    /// Returns the underlying I/O error, if any. If no server is reachable, this is the most recent
    /// one.
    pub fn io_error(&self) -> Option<&io::Error> {
        match &self.0.kind {
            ErrorKind::InvalidRequest(cause) if cause.is::<io::Error>() => cause.downcast_ref(),
            _ => self.0.io_cause.as_deref(),
        }
    }

    /// Returns whether the operation took effect, as far as the client knows.
    pub fn outcome(&self) -> Outcome {
        self.0.outcome
    }

    fn is_create(&self) -> bool {
        matches!(
            self.op(),
            OpCode::CREATE | OpCode::CREATE2 | OpCode::CREATE_CONTAINER | OpCode::CREATE_TTL
        )
    }

    /// Returns true if the operation tried to create a direct child of the view's root.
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
            is_idempotent: false,
            multi_position: None,
            is_fenced: false,
            hints: Hints::default(),
            io_cause: None,
        }))
    }

    /// Adds a message explaining that the client closed because its runtime shut down.
    pub(crate) fn with_runtime_shutdown_reason(self) -> Self {
        let reason = "the runtime that started the client has shut down (each #[tokio::test] has \
            its own runtime); start the client on the runtime where it will be used";
        self.with_reason(Some(reason.into()))
    }

    /// Marks the error as not retryable.
    pub(crate) fn permanent(mut self) -> Self {
        self.0.permanent = true;
        self
    }

    /// Records whether the call may be repeated even if it has taken effect. An operation that
    /// sends several requests overrides what each of them has recorded.
    pub(crate) fn with_idempotence(mut self, is_idempotent: bool) -> Self {
        self.0.is_idempotent = is_idempotent;
        self
    }

    /// Records which operation of a multi failed. `index` is zero-based, and `count` is the total
    /// number of operations.
    pub(crate) fn with_multi_position(mut self, index: usize, count: usize) -> Self {
        self.0.multi_position = Some((index, count));
        self
    }

    /// Marks the error of a multi that `node` fences, if it proves that ownership is lost.
    ///
    /// `is_from_fence` says whether the operation that failed is one of the fence's checks.
    pub(crate) fn with_fence(mut self, node: &str, is_from_fence: bool) -> Self {
        match self.0.kind {
            ErrorKind::Server(ErrorCode::NO_NODE | ErrorCode::BAD_VERSION) if is_from_fence => {
                self.0.kind = ErrorKind::Fenced;
            }
            ErrorKind::SessionExpired | ErrorKind::Server(ErrorCode::SESSION_EXPIRED) => {
                self.0.path = Some(node.to_owned());
                self.0.permanent = true;
            }
            _ => return self,
        }
        self.0.is_fenced = true;
        self
    }

    /// Sets the method name to show in the error message. This is used for methods that have no
    /// opcode of their own.
    pub(crate) fn with_method(mut self, method: &'static str) -> Self {
        self.0.hints.method = Some(method);
        self
    }

    /// Records the version that the request expected; -1 matches any version.
    pub(crate) fn with_expected_version(mut self, version: impl Into<i64>) -> Self {
        self.0.hints.expected_version = Some(version.into());
        self
    }

    pub(crate) fn with_identities(mut self, identities: Vec<String>) -> Self {
        self.0.hints.identities = Some(identities);
        self
    }

    /// Records that the request failed because the chroot node does not exist.
    pub(crate) fn with_missing_chroot(mut self, chroot: String) -> Self {
        self.0.hints.missing_chroot = Some(chroot);
        self
    }

    pub(crate) fn is_missing_chroot(&self) -> bool {
        self.0.hints.missing_chroot.is_some()
    }

    pub(crate) fn with_reason(mut self, reason: Option<Arc<str>>) -> Self {
        self.0.reason = reason;
        self
    }

    pub(crate) fn with_io_cause(mut self, cause: Option<Arc<io::Error>>) -> Self {
        self.0.io_cause = cause;
        self
    }

    pub(crate) fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.0.outcome = outcome;
        self
    }

    /// Adjusts the outcome of a retried operation to account for its earlier attempts.
    ///
    /// If an earlier attempt may have been applied, the outcome is unknown even if the last attempt
    /// had no effect.
    pub(crate) fn with_earlier_attempts(self, maybe_applied: bool) -> Self {
        match self.outcome() {
            Outcome::NotDone if maybe_applied => self.with_outcome(Outcome::Unknown),
            _ => self,
        }
    }

    /// Replaces the error's operation and path, so that the error refers to the call that the user
    /// made.
    ///
    /// `path` is relative to the caller's view.
    pub(crate) fn with_op_and_path(mut self, op: OpCode, path: Option<String>) -> Self {
        self.0.op = op;
        self.0.path = path;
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
        // These codes mean that the server gave up partway through the request. The request may
        // have been applied despite the error.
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

    pub(crate) fn unconfirmed_items(count: usize) -> Self {
        let kind = ErrorKind::UnconfirmedItems { count };
        Self::new(OpCode::CLOSE_SESSION, None, kind, Outcome::Unknown)
    }

    pub(crate) fn bad_hosts(error: HostsError) -> Self {
        let kind = ErrorKind::BadHosts(error);
        Self::new(OpCode::CREATE_SESSION, None, kind, Outcome::NotDone)
    }
}

/// The message includes every cause, so there is no source. Use [`kind`](Error::kind) and
/// [`io_error`](Error::io_error) to inspect them.
impl StdError for Error {}

/// Formats an error and its chain of causes on one line.
pub fn describe_chain(error: &dyn StdError) -> String {
    let mut message = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        // Some errors include their source in their own message.
        if !format!(": {message}: ").contains(&format!(": {cause}: ")) {
            message = format!("{message}: {cause}");
        }
    }
    message
}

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
    fn each_error_predicate_matches_only_one_error_code() {
        for (code, expected) in [
            (ErrorCode::NO_NODE, [true, false, false, false, false]),
            (ErrorCode::NODE_EXISTS, [false, true, false, false, false]),
            (ErrorCode::BAD_VERSION, [false, false, true, false, false]),
            (ErrorCode::NOT_EMPTY, [false, false, false, true, false]),
            (ErrorCode::NO_AUTH, [false, false, false, false, true]),
            (ErrorCode::AUTH_FAILED, [false; 5]),
        ] {
            let error = server_error(OpCode::MULTI, "/a", code);
            let actual = [
                error.is_no_node(),
                error.is_node_exists(),
                error.is_bad_version(),
                error.is_not_empty(),
                error.is_no_auth(),
            ];
            assert_eq!(actual, expected, "{code}");
        }
    }
}
