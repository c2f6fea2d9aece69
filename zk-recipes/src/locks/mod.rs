//! Distributed locks and semaphores.
//!
//! Each lock is created from a [`Client`](zk_client::Client) and a path. Shared code lives in
//! [`lock`] and [`wait_queue`](crate::wait_queue). These modules implement reentrancy:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`grant`] | Sharing a granted node between guards |
//! | [`scope`] | Finding the guards that the caller is nested in |
//! | [`level`] | Excluding concurrent nested acquisitions |
//! | [`deadlock`] | Detecting a task that waits for itself |

mod deadlock;
mod grant;
mod keyed;
mod leases;
mod level;
mod lock;
mod multi;
mod mutex;
mod pending_acquire;
mod read_write;
pub(crate) mod revocation;
mod scope;
mod semaphore;

pub(crate) use deadlock::{Cause, InUse, WeakUsage};
pub(crate) use grant::Share;
pub use keyed::KeyedMutex;
pub(crate) use keyed::LocalTurn;
pub use leases::LeaseCount;
pub use multi::{InterProcessMultiLock, LockMember, MultiLockBuilder};
pub use mutex::{InterProcessMutex, MutexBuilder};
pub use pending_acquire::PendingAcquire;
pub use read_write::{InterProcessReadWriteLock, ReadLock, ReadWriteLockBuilder, WriteLock};
pub use revocation::{REVOKE_MESSAGE, Revocations, Revoker};
pub use scope::reentrant;
pub(crate) use scope::{call_under, poll_under};
pub use semaphore::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2, SemaphoreBuilder};
