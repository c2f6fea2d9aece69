//! Handles that count their acquisitions of a lock, as a Java thread does.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::coop;
use zk_client::__private::BoxFuture;

use super::lock::{QueueLock, WaitMode};
use crate::error::{Error, LockError};
use crate::guard::Guard;
use crate::guard::share::LockKind;
use crate::operation::Operation;

/// A counted claim to a lock, which stands for one Java thread.
///
/// A handle can acquire its lock again while it holds it, and the matching number of releases frees
/// the lock. Pass it down as `&mut`, and code that is written for Curator ports line by line:
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::LockHandle;
/// use zk_recipes::{Error, InterProcessMutex};
///
/// async fn append(lock: &mut LockHandle, line: &str) -> Result<(), Error> {
///     lock.acquire().await?; // reenters without a request
///     println!("{line}");
///     lock.release().await // still held
/// }
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let mut lock = mutex.handle();
/// lock.acquire().await?;
/// append(&mut lock, "header").await?;
/// append(&mut lock, "body").await?;
/// lock.release().await?;
/// # Ok(()) }
/// ```
///
/// Two futures cannot use one handle at the same time. Give each its own, and they exclude each
/// other as two threads would.
///
/// ```compile_fail,E0499
/// # use zk_recipes::{Error, locks::LockHandle};
/// # async fn append(lock: &mut LockHandle, line: &str) -> Result<(), Error> { Ok(()) }
/// # async fn f(mut lock: LockHandle) -> Result<((), ()), Error> {
/// tokio::try_join!(append(&mut lock, "header"), append(&mut lock, "body"))
/// # }
/// ```
///
/// * The first acquisition [reenters](crate::InterProcessMutex#reentrancy) an enclosing
///   `with_lock`. Use one to stop the code if the lock may be lost. Otherwise it continues, as in
///   Java.
/// * Code that has the mutex but not the handle reenters through [`guard`](Self::guard) and
///   [`Guard::run`]. Any other acquisition waits for the handle, even in the same `with_lock`.
/// * Dropping the handle releases all its counts in the background, including those of a helper
///   that failed or was canceled before its release. Clones of its guard, and their tasks, keep the
///   lock until they are gone.
#[derive(Debug)]
#[must_use = "dropping the handle releases the lock"]
#[doc(alias("reentrant", "thread"))]
pub struct LockHandle {
    side: Side,
    /// The other side of a read-write lock.
    other: Option<Side>,
}

/// A lock, and one handle's acquisitions of it.
#[derive(Debug)]
struct Side {
    lock: QueueLock,
    /// Set while the count is not zero.
    guard: Option<Guard>,
    count: u64,
}

impl Side {
    fn new(lock: &QueueLock) -> Self {
        Self {
            lock: lock.clone(),
            guard: None,
            count: 0,
        }
    }
}

impl LockHandle {
    pub(super) fn new(lock: &QueueLock) -> Self {
        Self {
            side: Side::new(lock),
            other: None,
        }
    }

    /// Acquires the lock, or increments the count without a request if this handle holds it.
    ///
    /// # Errors
    ///
    /// The errors of [`InterProcessMutex::acquire`](crate::InterProcessMutex::acquire). If this
    /// handle's lock is or may be lost, the call fails as [`Guard::run`] does. An error leaves the
    /// count unchanged.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The count changes only when the call completes.
    pub async fn acquire(&mut self) -> Result<(), Error> {
        self.increment(WaitMode::Forever).await
    }

    /// Like [`acquire`](Self::acquire), but leaves the queue and fails after `timeout`.
    ///
    /// # Errors
    ///
    /// The errors of [`acquire`](Self::acquire) and
    /// [`InterProcessMutex::acquire_timeout`](crate::InterProcessMutex::acquire_timeout).
    ///
    /// # Cancellation
    ///
    /// Same as [`acquire`](Self::acquire).
    pub async fn acquire_timeout(&mut self, timeout: Duration) -> Result<(), Error> {
        self.increment(WaitMode::Timeout(timeout)).await
    }

    /// Like [`acquire`](Self::acquire), but never waits for other contenders.
    ///
    /// # Errors
    ///
    /// The errors of [`acquire`](Self::acquire) and
    /// [`InterProcessMutex::try_acquire`](crate::InterProcessMutex::try_acquire).
    ///
    /// # Cancellation
    ///
    /// Same as [`acquire`](Self::acquire).
    pub fn try_acquire(&mut self) -> Operation<'_, ()> {
        let queue = Arc::clone(&self.side.lock.queue);
        Operation::read(
            &queue.user_client,
            queue.path.to_string(),
            self.increment(WaitMode::NoWait),
        )
    }

    fn increment(&mut self, mode: WaitMode) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            coop::consume_budget().await;
            let Side { lock, guard, count } = &mut self.side;
            if let Some(guard) = guard {
                lock.check_reentry(&guard.shares()[0])?;
            } else {
                let own = self.other.as_ref().and_then(|other| other.guard.as_ref());
                *guard = Some(lock.acquire_with(own, mode).await?);
            }
            *count += 1;
            Ok(())
        })
    }

    /// Decrements the count. At zero, this releases the handle's guard as [`Guard::release`] does.
    ///
    /// # Errors
    ///
    /// * [`NotHeld`](LockError::NotHeld) if the count is already zero.
    /// * The errors of [`Guard::release`], including the loss of the lock at any count. The count
    ///   is decremented even then.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. The call decrements the count, and if the future is dropped, the background
    /// worker completes the release.
    pub fn release(&mut self) -> Operation<'_, ()> {
        let Side { lock, guard, count } = &mut self.side;
        *count = count.saturating_sub(1);
        match guard.take_if(|_| *count == 0).or_else(|| guard.clone()) {
            Some(guard) => guard.release(),
            None => {
                let not_held = std::future::ready(Err(lock.error(LockError::NotHeld)));
                Operation::read(&lock.queue.user_client, lock.queue.path.as_str(), not_held)
            }
        }
    }

    /// Returns the guard with which this handle holds the lock, for its fencing token and state,
    /// and to run helpers that acquire the mutex themselves.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// let mut lock = mutex.handle();
    /// lock.acquire().await?;
    /// let helper = mutex.with_lock(async |_| println!("reentered"));
    /// lock.guard()?.run(helper).await??;
    /// lock.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`NotHeld`](LockError::NotHeld) if the count is zero.
    pub fn guard(&self) -> Result<&Guard, Error> {
        let not_held = || self.side.lock.error(LockError::NotHeld);
        self.side.guard.as_ref().ok_or_else(not_held)
    }

    /// Returns the number of acquisitions that have not been released. The lock may have been lost
    /// since.
    #[doc(alias("getHoldCount", "isOwnedByCurrentThread"))]
    pub fn count(&self) -> u64 {
        self.side.count
    }
}

/// A [`LockHandle`] for both sides of an
/// [`InterProcessReadWriteLock`](crate::locks::InterProcessReadWriteLock).
///
/// Each side has its own count. As in Curator, a writer can acquire the read lock, and downgrades
/// by then releasing the write lock. A reader [cannot upgrade](LockError::UpgradeWouldDeadlock).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::locks::InterProcessReadWriteLock;
///
/// let mut lock = InterProcessReadWriteLock::new(&client, "/locks/catalog")?.handle();
/// lock.write_lock().acquire().await?;
/// lock.read_lock().acquire().await?;
/// lock.write_lock().release().await?; // other readers may enter now
/// lock.read_lock().release().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping the handle releases the lock"]
pub struct ReadWriteHandle(LockHandle);

impl ReadWriteHandle {
    pub(super) fn new(read: &QueueLock, write: &QueueLock) -> Self {
        Self(LockHandle {
            side: Side::new(read),
            other: Some(Side::new(write)),
        })
    }

    /// Returns the handle's read side.
    #[doc(alias = "readLock")]
    pub fn read_lock(&mut self) -> &mut LockHandle {
        self.select(LockKind::Read)
    }

    /// Returns the handle's write side.
    #[doc(alias = "writeLock")]
    pub fn write_lock(&mut self) -> &mut LockHandle {
        self.select(LockKind::Write)
    }

    /// Brings one side to the front. The borrow keeps it there for as long as it is in use.
    fn select(&mut self, kind: LockKind) -> &mut LockHandle {
        let LockHandle { side, other } = &mut self.0;
        if let Some(other) = other.as_mut().filter(|other| other.lock.kind() == kind) {
            std::mem::swap(side, other);
        }
        &mut self.0
    }
}
