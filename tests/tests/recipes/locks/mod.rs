//! Mutexes, read-write locks and semaphores.

mod fence;
mod guard;
mod handle;
mod keyed_mutex;
mod multi_lock;
mod mutex;
mod read_write;
mod reentrancy;
mod semaphore;
mod shared_count;
