//! Distributed locks and semaphores.
//!
//! Each lock is created from a [`Client`](zk_client::Client) and a path. Shared code lives in
//! [`lock`] and [`kit`](crate::kit). These modules implement reentrancy:
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`grant`] | Sharing a granted node between guards |
//! | [`scope`] | Finding the guards and the owner that the caller is nested in |
//! | [`owner`] | Remembering the nodes that an explicit owner holds |
//! | [`turn`] | Excluding `with_lock` calls that share a node |
//! | [`deadlock`] | Warning when a task waits for itself |

mod deadlock;
mod grant;
mod keyed;
mod leases;
mod lock;
mod multi;
mod mutex;
mod owner;
mod pending_acquire;
mod read_write;
mod scope;
mod semaphore;
mod turn;

pub(crate) use grant::Share;
pub use keyed::KeyedMutex;
pub use leases::LeaseCount;
pub use multi::{InterProcessMultiLock, LockMember, MultiLockBuilder};
pub use mutex::{InterProcessMutex, MutexBuilder};
pub use owner::Owner;
pub use pending_acquire::PendingAcquire;
pub use read_write::{InterProcessReadWriteLock, ReadLock, ReadWriteLockBuilder, WriteLock};
pub(crate) use scope::with_guard;
pub use semaphore::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2, SemaphoreBuilder};
