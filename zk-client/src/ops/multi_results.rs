//! Handle, result and error types for multi transactions.
//!
//! A [`Handle`] is generic over the result type of its operation, so callers do not have to track
//! indices or match on result kinds.

use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

use zk_proto::{ErrorCode, Stat, ZPathBuf, Zxid};

use crate::error::{Error, Outcome};

/// A global counter that gives each multi a unique id. Handles store the id of the multi that
/// created them.
static NEXT_MULTI_ID: AtomicU64 = AtomicU64::new(0);

/// A typed reference to the result of one operation in a multi or a batch of reads.
pub struct Handle<T> {
    multi_id: u64,
    index: usize,
    result: PhantomData<fn() -> T>,
}

impl<T> Handle<T> {
    pub(super) fn new(multi_id: u64, index: usize) -> Self {
        Self {
            multi_id,
            index,
            result: PhantomData,
        }
    }

    /// Returns the zero-based position of the operation in its multi.
    pub fn index(&self) -> usize {
        self.index
    }

    pub(super) fn belongs_to(&self, multi_id: u64) -> bool {
        self.multi_id == multi_id
    }
}

impl<T> Clone for Handle<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Handle<T> {}

impl<T> fmt::Debug for Handle<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Handle({})", self.index)
    }
}

pub(super) fn next_id() -> u64 {
    NEXT_MULTI_ID.fetch_add(1, Ordering::Relaxed)
}

/// The result of a create in a multi.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct MultiCreated {
    /// The node's path, including any sequence number.
    pub path: ZPathBuf,
    /// The new node's metadata, or `None` on servers older than 3.9.
    pub stat: Option<Stat>,
    pub(super) sequence: Option<i32>,
}

impl MultiCreated {
    /// Returns the node's [sequence number](crate::Created::sequence), if it is sequential.
    pub fn sequence(&self) -> Option<i32> {
        self.sequence
    }
}

/// The empty result of a successful delete or check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, Hash)]
pub struct Done;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OpResult {
    Created(MultiCreated),
    Set(Stat),
    Done(Done),
}

/// The results of a successful multi, indexed by handle: `results[handle]`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias("OpResult", "CuratorTransactionResult"))]
pub struct MultiResults {
    pub(super) id: u64,
    pub(super) results: Vec<OpResult>,
    pub(super) zxid: Zxid,
}

impl MultiResults {
    /// Returns the zxid shared by all changes in the transaction.
    pub fn zxid(&self) -> Zxid {
        self.zxid
    }

    /// Returns the number of results, which equals the number of operations.
    pub fn len(&self) -> usize {
        self.results.len()
    }

    /// Returns `true` if the multi had no operations.
    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    /// Returns the result of an operation, or `None` if the handle belongs to a different multi.
    pub fn get<T: MultiOutcome>(&self, handle: Handle<T>) -> Option<&T> {
        if handle.belongs_to(self.id) {
            T::of(self, handle.index)
        } else {
            None
        }
    }
}

impl<T: MultiOutcome> std::ops::Index<Handle<T>> for MultiResults {
    type Output = T;

    /// Returns the result of an operation.
    ///
    /// # Panics
    ///
    /// Panics if the handle belongs to a different multi.
    fn index(&self, handle: Handle<T>) -> &T {
        self.get(handle)
            .expect("the handle must belong to this multi")
    }
}

/// The result type of an operation in a multi: [`MultiCreated`], [`Stat`] or [`Done`].
///
/// This trait is sealed and cannot be implemented outside this crate.
pub trait MultiOutcome: sealed::Sealed {}

mod sealed {
    /// Seals [`MultiOutcome`](super::MultiOutcome).
    pub trait Sealed: Sized {
        fn of(results: &super::MultiResults, index: usize) -> Option<&Self>;
    }
}

macro_rules! outcome {
    ($type:ty, $variant:ident) => {
        impl MultiOutcome for $type {}
        impl sealed::Sealed for $type {
            fn of(results: &MultiResults, index: usize) -> Option<&Self> {
                match results.results.get(index)? {
                    OpResult::$variant(value) => Some(value),
                    _ => None,
                }
            }
        }
    };
}
outcome!(MultiCreated, Created);
outcome!(Stat, Set);
outcome!(Done, Done);

/// The error returned when a multi fails.
///
/// Either nothing was changed or the outcome is unknown. Use [`Error::outcome`] to distinguish the
/// two cases.
#[derive(Clone, thiserror::Error)]
#[error("{error}")]
#[doc(alias = "RolledBackError")]
pub struct MultiError {
    pub(super) id: u64,
    pub(super) error: Error,
    pub(super) failed_index: Option<usize>,
    pub(super) codes: Vec<ErrorCode>,
}

/// Like [`Error`], this type prints its message with `{:?}` and its fields with `{:#?}`.
impl fmt::Debug for MultiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            f.debug_struct("MultiError")
                .field("error", &self.error)
                .field("failed_index", &self.failed_index)
                .field("codes", &self.codes)
                .finish_non_exhaustive()
        } else {
            fmt::Display::fmt(self, f)
        }
    }
}

impl MultiError {
    /// Returns the underlying error, which applies either to one operation or to the whole request.
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// Returns the zero-based index of the failed operation, or `None` if the whole request failed.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// let mut multi = client.multi();
    /// multi.create("/new", "");
    /// multi.delete("/missing");
    /// let error = multi.commit().await.unwrap_err();
    /// assert!(error.is_no_node());
    /// assert_eq!((error.failed_index(), error.outcome()), (Some(1), zk_client::Outcome::NotDone));
    /// # Ok(()) }
    /// ```
    pub fn failed_index(&self) -> Option<usize> {
        self.failed_index
    }

    /// Returns whether `handle` refers to the operation that failed.
    pub fn is_caused_by<T>(&self, handle: Handle<T>) -> bool {
        handle.belongs_to(self.id) && self.failed_index == Some(handle.index)
    }

    /// Returns the server's error code, if there is one.
    pub fn code(&self) -> Option<ErrorCode> {
        self.error.code()
    }

    /// Returns true if the multi was fenced by a lock, leadership or claim that is now lost.
    ///
    /// Such a multi comes from `fenced_multi` in `zk-recipes`. Either the server rejected it because
    /// the holder's node is gone, or the holder's session has expired. Neither counts as
    /// [`is_no_node`](Self::is_no_node) or [`is_bad_version`](Self::is_bad_version), which are about
    /// your own operations.
    ///
    /// An expiry while the multi is in flight usually appears as a lost connection instead. Either
    /// way, the [`outcome`](Self::outcome) is then unknown: it may have committed before the loss.
    pub fn is_fenced(&self) -> bool {
        self.error.is_fenced()
    }

    /// Returns true if an operation failed with [`NoNode`](Error::is_no_node).
    pub fn is_no_node(&self) -> bool {
        self.error.is_no_node()
    }

    /// Returns true if an operation failed with [`NodeExists`](Error::is_node_exists).
    pub fn is_node_exists(&self) -> bool {
        self.error.is_node_exists()
    }

    /// Returns true if an operation failed with [`BadVersion`](Error::is_bad_version).
    pub fn is_bad_version(&self) -> bool {
        self.error.is_bad_version()
    }

    /// Returns true if an operation failed with [`NotEmpty`](Error::is_not_empty).
    pub fn is_not_empty(&self) -> bool {
        self.error.is_not_empty()
    }

    /// Returns true if an operation failed with [`NoAuth`](Error::is_no_auth).
    pub fn is_no_auth(&self) -> bool {
        self.error.is_no_auth()
    }

    /// Returns whether the transaction took effect, as far as the client knows.
    pub fn outcome(&self) -> Outcome {
        self.error.outcome()
    }

    /// Returns the server's result code for each operation.
    ///
    /// The code is `OK` for operations that precede the failed operation, and
    /// `RUNTIME_INCONSISTENCY` for those that follow it. The slice is empty if the server did not
    /// return per-operation results.
    pub fn codes(&self) -> &[ErrorCode] {
        &self.codes
    }
}

impl From<MultiError> for Error {
    fn from(multi: MultiError) -> Self {
        multi.error
    }
}
