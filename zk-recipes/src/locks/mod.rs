//! Distributed locks and semaphores.
//!
//! * [`InterProcessMutex`] is a fair, reentrant mutex. Code inside
//!   [`with_lock`](InterProcessMutex::with_lock) or [`Guard::run`](crate::Guard::run) can acquire
//!   the same lock again, at any depth. A [`LockHandle`] lets code that is ported from Curator
//!   nest its `acquire` and `release` calls. See [Reentrancy](InterProcessMutex#reentrancy).
//! * [`KeyedMutex`] provides one mutex for each account, file name or other key.
//! * [`InterProcessReadWriteLock`] admits many readers or one writer.
//! * [`InterProcessSemaphoreV2`] limits the number of concurrent holders.
//!   [`InterProcessSemaphoreMutex`] is a semaphore with one lease.
//! * [`InterProcessMultiLock`] acquires a set of locks as a unit: either all of them or none.
//! * [`Revoker`] asks a holder to release its lock.
//!
//! Every lock has `acquire`, `acquire_timeout` and `try_acquire`, which grant a
//! [`Guard`](crate::Guard). [`participants`](InterProcessMutex::participants) lists the holders and
//! waiters, and [`explain`](InterProcessMutex::explain) returns a printable report.

mod handle;
pub(crate) mod keyed;
mod leases;
mod lock;
mod multi;
mod mutex;
mod read_write;
mod revocation;
mod section;
mod semaphore;

pub use handle::{LockAcquisition, LockHandle};
pub use keyed::KeyedMutex;
pub use leases::LeaseCount;
pub use multi::{InterProcessMultiLock, LockMember, MultiLockBuilder};
pub use mutex::{InterProcessMutex, MutexBuilder};
pub use read_write::{InterProcessReadWriteLock, ReadLock, ReadWriteLockBuilder, WriteLock};
pub use revocation::Revoker;

pub use crate::guard::revocations::REVOKE_MESSAGE;

pub use semaphore::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2, SemaphoreBuilder};
