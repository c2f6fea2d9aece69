//! The error of all recipes. *Lost* (another client may hold it now) is a different kind from a request that failed. A time-out is
//! no error.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use zk_client::{Client, ErrorCode, Outcome};
use zk_proto::{PathError, SessionId};

use crate::contenders::RecipeKind;
use crate::kit::attempt_error::AttemptError;
use crate::kit::hold_state::LossReason;
use crate::kit::stop::StopReason;

/// What went wrong, and at which path. Its text says what to do next.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// server.expire_session(client.session_id());
/// let stopped = guard.run(std::future::pending::<()>()).await.unwrap_err();
/// assert!(stopped.is_lost());
/// println!("{stopped}");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Error {
    path: String,
    kind: ErrorKind,
    /// What the client says of a session that was lost, or is not heard of.
    loss_detail: Option<Arc<str>>,
    /// What to do next, where that is not to acquire it again.
    hint: Option<&'static str>,
}

/// The same text as with `{}`: it is what `unwrap`, and a `main` that returns the error, print. `{:#?}` shows the parts.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            f.debug_struct("Error")
                .field("path", &self.path)
                .field("kind", &self.kind)
                .finish()
        } else {
            fmt::Display::fmt(self, f)
        }
    }
}

/// Why a recipe failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Something was held, or waited for by a recipe that is told to fail then, and is no more: this client does not have it, and
    /// another one may.
    Lost(LossReason),
    /// The safety deadline has passed, so another client may hold this now. Whether this client
    /// still does is not known yet; [`wait_resolved`](crate::Guard::wait_resolved) waits until it is.
    MayHaveExpired,
    /// Whether something is held is in doubt, because the connection is lost. See
    /// [`HoldState::Suspended`](crate::HoldState::Suspended).
    Suspended,
    /// The client was closed: with it nothing can be asked any more.
    Closed,
    /// A request failed for good: the server refused it, or there was none. Nothing is held then, and a node that was made for it
    /// is being removed. With what the client says of it.
    Request(zk_client::Error),
    /// The node of a [`SharedCount`](crate::SharedCount) or a [`DistributedAtomicLong`](crate::DistributedAtomicLong) holds so many bytes,
    /// which are less than a number has.
    InvalidCounter {
        /// How many there are.
        bytes: usize,
        /// How many a number has.
        needed: usize,
    },
    /// The sum is greater or less than the numbers of its kind can be. Nothing was changed.
    OutOfRange,
    /// The version of a node has come to -1, after 2^32 - 1 writes. Servers take that for any version: what is set now could undo the
    /// write of somebody else. Nothing was sent. A write of another kind gives the node another version.
    VersionWrapped,
    /// The data of a node are no value of the program's type, or those of several nodes together make none: this is why, and what to do. Of a
    /// `Configuration`, the error's path is that of the node that is to blame.
    Deserialize(Arc<str>),
    /// A value cannot be written in the format of its node, for this reason. Nothing was sent.
    Serialize(Arc<str>),
    /// More leases were asked for than there ever are, or none. Nothing was sent.
    InvalidLeaseCount {
        /// How many were asked for.
        requested: u32,
        /// How many there are.
        max_leases: u32,
    },
    /// The locks of a multi-lock or the paths of a queue do not go together, or a barrier is for nobody. Nothing was sent.
    InvalidArgument(&'static str),
    /// A member of a [`CyclicBarrier`](crate::CyclicBarrier) was lost before all had arrived, and all are told so. Whoever waits again does
    /// so for the next generation.
    #[doc(alias = "BrokenBarrierException")]
    BarrierBroken {
        /// The generation that nobody passed.
        generation: u64,
    },
    /// The members of a [`CyclicBarrier`](crate::CyclicBarrier) do not agree with whoever wants to join. He did not.
    BarrierConfigMismatch {
        /// How many members it is for, as those say who are there.
        members: usize,
        /// Whether the loss of a member breaks a generation.
        break_on_loss: bool,
    },
    /// A transaction with this id is not finished yet. Nothing was begun.
    TransactionExists,
    /// There is no such transaction any more: its coordinator has finished it, or somebody has deleted its node.
    TransactionNotFound,
    /// A participant has said no to a transaction, and another process has said yes for it before. That yes counts.
    ConflictingVote,
    /// Another process has begun to coordinate transactions at this path. This one began nothing.
    NotCoordinator,
    /// The node of a transaction holds something else, or what a newer version has written.
    InvalidTransaction,
    /// An owner holds the lock for reading and asked for it for writing: it would wait for itself. Nothing was sent. Release it
    /// first.
    #[doc(alias = "upgrade")]
    UpgradeWouldDeadlock,
    /// A node is in the place of one that is to be kept, and is of another kind: it could hold what somebody needs, and is left alone.
    /// Delete it, or choose another path.
    NodeKindConflict {
        /// Whether it is an ephemeral one.
        ephemeral: bool,
    },
    /// The path is used by another recipe, of this crate, Curator or kazoo: the nodes of the two do not wait for each other, and both would
    /// hold. This one came second, and does not take part. See [`InterProcessMutex`](crate::InterProcessMutex#other-recipes-on-the-same-path).
    RecipeConflict {
        /// The node of the other one that shows it: a child of the path, or `leases/` and the name of a lease.
        node: String,
    },
    /// Leadership is handed over by whoever has it, and this one does not lead, or not any more. The queue is as it was.
    NotLeader,
    /// Nobody who waits behind the leader has this id. The queue is as it was.
    ParticipantNotFound {
        /// The id that was asked for.
        id: String,
    },
    /// Between the leader and the one who is to lead next somebody waits who may not queue again if it were moved to the end: a Java
    /// program, a mutex, or an older version of this crate. The queue is as it was.
    NotMovable {
        /// The name of its node.
        node: String,
    },
    /// The work of a [`LeaderSelector`](crate::LeaderSelector) was dropped, because somebody called
    /// [`interrupt_leadership`](crate::LeaderSelector::interrupt_leadership).
    Interrupted,
    /// The node is that of a leader latch, which nobody may write to: others that wait for its end would not notice it any more. Nothing
    /// was sent.
    NotRevocable,
    /// The guard is not one of this lock, held for writing. Nothing was sent.
    WriteLockNotHeld,
    /// The recipe's path, or with a node's name that node's path, is malformed. Nothing was sent.
    BadPath(PathError),
    /// Nodes of this name, with a sequence number behind it, could not be told from others: it is empty, has a slash, or
    /// is dashes only. Nothing was sent.
    BadName(String),
    /// More items are to be put at once than there may be in the queue. Nothing was sent.
    TooManyItems {
        /// How many.
        items: usize,
        /// How many there may be.
        limit: u32,
    },
    /// The node of a queue holds something that no queue has put there. It was set aside, and the consumer goes on.
    InvalidItem {
        /// The name of the node.
        node: String,
        /// What is wrong with it.
        reason: &'static str,
    },
    /// The session ended while an item was being taken out of a queue: this process may be the one that has it, or the item is in the queue
    /// still. Whoever must not lose an item works on it; it may be done twice then.
    TakeOutcomeUnknown {
        /// The item.
        data: Bytes,
    },
    /// The recipe's nodes are to hold so many bytes that a server, as it comes, closes the connection on which they are sent: the
    /// create would be repeated for ever. Nothing was sent.
    TooLarge {
        /// How many.
        bytes: usize,
        /// How many there may be.
        limit: usize,
    },
}

impl Error {
    pub(crate) fn new(path: impl Into<String>, kind: ErrorKind) -> Self {
        let path = path.into();
        Self {
            path,
            kind,
            loss_detail: None,
            hint: None,
        }
    }

    /// Says this instead of "acquire it again" where something was held that nobody acquires.
    pub(crate) fn with_hint(mut self, hint: &'static str) -> Self {
        self.hint = Some(hint);
        self
    }

    /// With the reason that this client knows, where the cause is the end or the silence of this session.
    pub(crate) fn with_loss_detail(mut self, client: &Client, session: SessionId) -> Self {
        if matches!(
            self.kind,
            ErrorKind::Lost(LossReason::SessionEnded) | ErrorKind::MayHaveExpired
        ) {
            self.loss_detail = client.loss_reason(session);
        }
        self
    }

    /// The recipe's path; of a multi-lock all of them.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Why.
    pub fn kind(&self) -> &ErrorKind {
        &self.kind
    }

    /// What the client says, where a request failed: which one, and about which node.
    pub fn client_error(&self) -> Option<&zk_client::Error> {
        match &self.kind {
            ErrorKind::Request(error) => Some(error),
            _ => None,
        }
    }

    /// The server's code, where it was the server that refused.
    pub fn code(&self) -> Option<ErrorCode> {
        self.client_error()?.code()
    }

    /// Whether something that was held, or waited for, is known to be lost: this client does not have it any more, and another one
    /// may.
    pub fn is_lost(&self) -> bool {
        matches!(self.kind, ErrorKind::Lost(_))
    }

    /// Whether it is not known if something is held still: [`Suspended`](ErrorKind::Suspended) or
    /// [`MayHaveExpired`](ErrorKind::MayHaveExpired).
    pub fn is_in_doubt(&self) -> bool {
        matches!(self.kind, ErrorKind::Suspended | ErrorKind::MayHaveExpired)
    }

    /// Whether the client was closed.
    pub fn is_closed(&self) -> bool {
        matches!(self.kind, ErrorKind::Closed)
    }

    pub(crate) fn lost(path: impl AsRef<str>, loss: LossReason) -> Self {
        Self::new(path.as_ref(), ErrorKind::Lost(loss))
    }

    pub(crate) fn from_stop(path: impl AsRef<str>, stop: StopReason) -> Self {
        let kind = match stop {
            StopReason::Suspended => ErrorKind::Suspended,
            StopReason::MayHaveExpired => ErrorKind::MayHaveExpired,
            StopReason::Lost(loss) => ErrorKind::Lost(loss),
        };
        Self::new(path.as_ref(), kind)
    }

    pub(crate) fn from_attempt(path: impl AsRef<str>, error: AttemptError) -> Self {
        let kind = match error {
            AttemptError::SessionEnded => ErrorKind::Lost(LossReason::SessionEnded),
            AttemptError::NodeGone => ErrorKind::Lost(LossReason::NodeDeleted),
            AttemptError::Closed => ErrorKind::Closed,
            AttemptError::RecipeConflict(node) => ErrorKind::RecipeConflict { node },
            AttemptError::Request(error) => ErrorKind::Request(error),
        };
        Self::new(path.as_ref(), kind)
    }

    /// Of a write that may have been done: also where the client was closed, its error says so.
    pub(crate) fn from_write(path: impl AsRef<str>, error: zk_client::Error) -> Self {
        match error.outcome() {
            Outcome::Unknown => Self::new(path.as_ref(), ErrorKind::Request(error)),
            _ => Self::from_client(path, error),
        }
    }

    /// Of a request on which nothing hangs.
    pub(crate) fn from_client(path: impl AsRef<str>, error: zk_client::Error) -> Self {
        let kind = match error.kind() {
            zk_client::ErrorKind::Closed => ErrorKind::Closed,
            _ => ErrorKind::Request(error),
        };
        Self::new(path.as_ref(), kind)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        let loss_detail = self
            .loss_detail
            .as_ref()
            .map(|loss_detail| format!(" ({loss_detail})"));
        let loss_detail = loss_detail.unwrap_or_default();
        match &self.kind {
            ErrorKind::Lost(loss) => {
                let default_hint = match loss {
                    LossReason::ClientClosed => "to go on, acquire it again with another client",
                    _ => "to go on, acquire it again",
                };
                let hint = self.hint.unwrap_or(default_hint);
                write!(
                    f,
                    "what was held at {path} is lost: {loss}{loss_detail}; {hint}"
                )
            }
            ErrorKind::MayHaveExpired => {
                let default_hint = "wait until that is settled, or acquire it again";
                let hint = self.hint.unwrap_or(default_hint);
                write!(
                    f,
                    "{path} may be lost: no quorum confirmed the session before its safety deadline{loss_detail}; {hint}"
                )
            }
            ErrorKind::Suspended => write!(
                f,
                "what is held at {path} is in doubt: the connection is lost; wait until that is settled"
            ),
            ErrorKind::Closed => write!(f, "{path}: the client is closed; use another one"),
            ErrorKind::Request(error) => write!(f, "{path}: {error}"),
            ErrorKind::InvalidCounter { bytes, needed } => write!(
                f,
                "{path}: the node holds {bytes} bytes, and a number here has {needed}; set() it, or choose another path"
            ),
            ErrorKind::OutOfRange => write!(
                f,
                "{path}: the sum is out of the range of such numbers, and nothing was changed; with try_update() you decide what comes then"
            ),
            ErrorKind::VersionWrapped => write!(
                f,
                "{path}: the node's version is -1, which servers take for any; set() it once, and read it again"
            ),
            ErrorKind::Deserialize(reason) => write!(
                f,
                "{path}: what is written there cannot be read as a value of this program: {reason}"
            ),
            ErrorKind::Serialize(reason) => write!(
                f,
                "{path}: the value cannot be written, and nothing was changed: {reason}"
            ),
            ErrorKind::InvalidLeaseCount {
                requested,
                max_leases,
            } => write!(
                f,
                "{path}: {requested} leases were asked for, and there are {max_leases}; ask for 1 to {max_leases}"
            ),
            ErrorKind::InvalidArgument(reason) => write!(f, "{path}: {reason}"),
            ErrorKind::BarrierBroken { generation } => write!(
                f,
                "{path}: generation {generation} is broken, because a member was lost before all had arrived; do its step again, and \
                 wait for the next one"
            ),
            ErrorKind::BarrierConfigMismatch {
                members,
                break_on_loss,
            } => {
                let broken = if *break_on_loss { "does" } else { "does not" };
                write!(
                    f,
                    "{path}: the members of this barrier have agreed that there are {members} of them, and that a loss {broken} break \
                     a generation; do as they do, or choose another path"
                )
            }
            ErrorKind::TransactionExists => write!(
                f,
                "{path}: there is a transaction with this id, which is not finished; resume() it, or take another id"
            ),
            ErrorKind::TransactionNotFound => write!(
                f,
                "{path}: the transaction is not there any more: it was finished, or somebody has deleted its node"
            ),
            ErrorKind::ConflictingVote => write!(
                f,
                "{path}: another process has said yes for this participant before, and that counts; let one process at a time take part"
            ),
            ErrorKind::NotCoordinator => write!(
                f,
                "{path}: another process coordinates transactions here by now, and nothing was begun; let one at a time do so, with a new \
                 TransactionCoordinator"
            ),
            ErrorKind::InvalidTransaction => write!(
                f,
                "{path}: the node holds no transaction that this version can read; use the version that has written it, or another path"
            ),
            ErrorKind::UpgradeWouldDeadlock => write!(
                f,
                "{path}: the owner holds this lock for reading, and would wait for itself; release that first"
            ),
            ErrorKind::NodeKindConflict { ephemeral } => {
                let kind = if *ephemeral {
                    "an ephemeral"
                } else {
                    "a persistent"
                };
                write!(
                    f,
                    "{path}: {kind} node of somebody else is in the way; delete it, or choose another path"
                )
            }
            ErrorKind::RecipeConflict { node } => {
                let kind = RecipeKind::from_conflicting_node(node);
                let other =
                    kind.map_or_else(|| "another recipe".to_owned(), |kind| format!("a {kind}"));
                write!(
                    f,
                    "{path}: not granted, because the path is used by {other}, {node}, which this recipe does not exclude; give each of the \
                     two a path of its own"
                )?;
                if kind == Some(RecipeKind::KazooLock) {
                    f.write_str(
                        ", or build an InterProcessMutex with lock_name(\"__lock__\") and respect(\"__rlock__\"), which waits for kazoo's",
                    )?;
                }
                Ok(())
            }
            ErrorKind::NotLeader => write!(
                f,
                "{path}: the leadership can only be handed over by who has it, and this is not the leader; ask the leader's process"
            ),
            ErrorKind::ParticipantNotFound { id } => write!(
                f,
                "{path}: nobody who waits to lead has the id {id:?}; see participants()"
            ),
            ErrorKind::NotMovable { node } => write!(
                f,
                "{path}: {node} waits ahead of the one who is to lead next, and is of Java Curator, a mutex or an older version, which may \
                 not queue again if it is moved to the end; end that one first, or name it"
            ),
            ErrorKind::Interrupted => write!(
                f,
                "{path}: the leadership was interrupted, and its work dropped; run() takes part again"
            ),
            ErrorKind::NotRevocable => write!(
                f,
                "{path}: a leader latch cannot be asked to let go; close it, or delete this node to end its term"
            ),
            ErrorKind::WriteLockNotHeld => write!(
                f,
                "{path}: the guard is not one of this lock's write_lock()"
            ),
            ErrorKind::BadPath(error) => write!(f, "{error}"),
            ErrorKind::BadName(name) => write!(
                f,
                "{path}: {name:?} is no name for its nodes, which could not be told from others; a name has a letter and no slash"
            ),
            ErrorKind::TooManyItems { items, limit } => write!(
                f,
                "{path}: {items} items are too many to be put at once; there may be {limit} in the queue"
            ),
            ErrorKind::InvalidItem { node, reason } => write!(
                f,
                "{path}: {node} is no item of a queue: {reason}; it was set aside, where its bytes can be looked at"
            ),
            ErrorKind::TakeOutcomeUnknown { data } => write!(
                f,
                "{path}: the session ended while this item of {} bytes was being taken, and nobody else may have it; work on it, or look \
                 whether it is in the queue still",
                data.len()
            ),
            ErrorKind::TooLarge { bytes, limit } => write!(
                f,
                "{path}: {bytes} bytes are too many for its nodes; there may be {limit}"
            ),
        }
    }
}

/// Without a source: the text says all that the client's error does.
impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use zk_proto::ZPath;

    use super::*;

    fn text(kind: ErrorKind) -> String {
        Error::new("/locks/a", kind).to_string()
    }

    #[test]
    fn display_includes_cause_and_hint() {
        let lost = "what was held at /locks/a is lost";
        for (kind, expected) in [
            (
                ErrorKind::Lost(LossReason::SessionEnded),
                format!("{lost}: the session ended; to go on, acquire it again"),
            ),
            (
                ErrorKind::Lost(LossReason::ClientClosed),
                format!(
                    "{lost}: the client was closed; to go on, acquire it again with another client"
                ),
            ),
            (
                ErrorKind::Suspended,
                "what is held at /locks/a is in doubt: the connection is lost; wait until that is settled".to_owned(),
            ),
            (
                ErrorKind::MayHaveExpired,
                "/locks/a may be lost: no quorum confirmed the session before its safety deadline; \
                 wait until that is settled, or acquire it again"
                    .to_owned(),
            ),
            (
                ErrorKind::Closed,
                "/locks/a: the client is closed; use another one".to_owned(),
            ),
            (
                ErrorKind::BadPath(ZPath::new("locks").unwrap_err()),
                "path \"locks\" does not start with '/' (byte 0)".to_owned(),
            ),
            (
                ErrorKind::ParticipantNotFound { id: "web-5".to_owned() },
                "/locks/a: nobody who waits to lead has the id \"web-5\"; see participants()".to_owned(),
            ),
            (
                ErrorKind::TooLarge { bytes: 7, limit: 5 },
                "/locks/a: 7 bytes are too many for its nodes; there may be 5".to_owned(),
            ),
        ] {
            assert_eq!(text(kind), expected);
        }
        let item =
            Error::lost("/jobs/queue-1", LossReason::NodeDeleted).with_hint("it comes again");
        assert_eq!(
            item.to_string(),
            "what was held at /jobs/queue-1 is lost: its node was deleted; it comes again"
        );
    }

    #[test]
    fn predicates_match_error_kind() {
        for (kind, expected) in [
            (
                ErrorKind::Lost(LossReason::NodeDeleted),
                [true, false, false],
            ),
            (ErrorKind::Suspended, [false, true, false]),
            (ErrorKind::MayHaveExpired, [false, true, false]),
            (ErrorKind::Closed, [false, false, true]),
            (ErrorKind::BadName(String::new()), [false; 3]),
        ] {
            let error = Error::new("/a", kind);
            let actual = [error.is_lost(), error.is_in_doubt(), error.is_closed()];
            assert_eq!(actual, expected, "{error}");
        }
    }

    #[test]
    fn error_is_clone_send_sync_and_static() {
        fn assert_bounds<T: Clone + Send + Sync + 'static>() {}
        assert_bounds::<Error>();
    }
}
