//! What a multi yields: handles to its operations, their results, and which of them failed.
//!
//! A [`Handle`] knows the type of its result, so no caller counts indices or matches on kinds. It must not know the transport.

use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::{AtomicU64, Ordering};

use zk_proto::{ErrorCode, Stat, ZPathBuf, Zxid};

use crate::error::Error;

/// Distinguishes the handles of one multi from those of all others in the process.
static NEXT_MULTI_ID: AtomicU64 = AtomicU64::new(0);

/// Refers to one operation of one multi, and knows the type of its result.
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

    /// Position of the operation in its multi, from 0.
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

/// What a create inside a multi yields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MultiCreated {
    /// The node's path, with its sequence number if it has one.
    pub path: ZPathBuf,
    /// The new node's metadata; servers older than 3.9 do not send it.
    pub stat: Option<Stat>,
}

/// Nothing: the result of a delete or a check that went well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Done;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpResult {
    Created(MultiCreated),
    Set(Stat),
    Done(Done),
}

/// The results of a multi that succeeded. Ask with the handles: `results[handle]`.
#[derive(Debug, PartialEq, Eq)]
#[doc(alias("OpResult", "CuratorTransactionResult"))]
pub struct MultiResults {
    pub(super) id: u64,
    pub(super) results: Vec<OpResult>,
    pub(super) zxid: Zxid,
}

impl MultiResults {
    /// The one zxid of all its changes.
    pub fn zxid(&self) -> Zxid {
        self.zxid
    }

    /// How many results there are: one for each operation.
    pub fn len(&self) -> usize {
        self.results.len()
    }

    /// Whether the multi was empty.
    pub fn is_empty(&self) -> bool {
        self.results.is_empty()
    }

    /// The result of one operation; `None` for a handle of another multi.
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

    /// # Panics
    ///
    /// If the handle belongs to another multi, as an index out of bounds does.
    fn index(&self, handle: Handle<T>) -> &T {
        self.get(handle)
            .expect("the handle came from the multi that was committed")
    }
}

/// The types that operations of a multi yield: [`MultiCreated`], [`Stat`], [`Done`]. Not for others to implement.
pub trait MultiOutcome: sealed::Sealed + Sized {
    #[doc(hidden)]
    fn of(results: &MultiResults, index: usize) -> Option<&Self>;
}

mod sealed {
    /// Closes [`MultiOutcome`](super::MultiOutcome).
    pub trait Sealed {}
    impl Sealed for super::MultiCreated {}
    impl Sealed for super::Stat {}
    impl Sealed for super::Done {}
}

macro_rules! outcome {
    ($type:ty, $variant:ident) => {
        impl MultiOutcome for $type {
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

/// A multi that changed nothing, or of which nothing is known (see [`Error::outcome`]).
#[derive(Clone)]
#[doc(alias = "RolledBackError")]
pub struct MultiError {
    pub(super) id: u64,
    pub(super) error: Error,
    pub(super) failed_index: Option<usize>,
    pub(super) codes: Vec<ErrorCode>,
}

/// As that of [`Error`].
impl fmt::Debug for MultiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() {
            f.debug_struct("MultiError")
                .field("error", &self.error)
                .field("failed", &self.failed_index)
                .field("codes", &self.codes)
                .finish_non_exhaustive()
        } else {
            fmt::Display::fmt(self, f)
        }
    }
}

impl MultiError {
    /// What went wrong: with the failed operation, or with the whole request.
    pub fn error(&self) -> &Error {
        &self.error
    }

    /// Index of the operation that failed, from 0; `None` where the request as a whole did.
    pub fn failed_index(&self) -> Option<usize> {
        self.failed_index
    }

    /// Whether the operation of `handle` is the one that failed.
    pub fn is_caused_by<T>(&self, handle: Handle<T>) -> bool {
        handle.belongs_to(self.id) && self.failed_index == Some(handle.index)
    }

    /// The code of the failed operation.
    pub fn code(&self) -> Option<ErrorCode> {
        self.error.code()
    }

    /// The server's code for each operation: `OK` before the failed one, `RUNTIME_INCONSISTENCY` after it. Empty where the
    /// server did not answer each.
    pub fn codes(&self) -> &[ErrorCode] {
        &self.codes
    }
}

impl From<MultiError> for Error {
    fn from(multi: MultiError) -> Self {
        multi.error
    }
}

impl fmt::Display for MultiError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

/// Without a source: the text is that of [`error`](MultiError::error) already.
impl std::error::Error for MultiError {}
