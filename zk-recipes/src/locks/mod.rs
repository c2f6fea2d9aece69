//! Distributed locks and semaphores.
//!
//! Each lock is created from a [`Client`](zk_client::Client) and a path. Shared code lives in
//! [`lock`] and [`kit`](crate::kit).

mod leases;
mod lock;
mod multi;
mod mutex;
mod owner;
mod read_write;
mod semaphore;

pub use leases::LeaseCount;
pub use multi::{InterProcessMultiLock, LockMember, MultiLockBuilder};
pub use mutex::{InterProcessMutex, MutexBuilder};
pub use owner::Owner;
pub use read_write::{InterProcessReadWriteLock, ReadLock, ReadWriteLockBuilder, WriteLock};
pub use semaphore::{InterProcessSemaphoreMutex, InterProcessSemaphoreV2, SemaphoreBuilder};
