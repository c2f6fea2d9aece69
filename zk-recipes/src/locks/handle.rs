//! A handle that counts its acquisitions of a mutex, as a Java thread does.
//!
//! There is no mutable counter. Each acquisition owns a clone of the guard and a handle whose count
//! is one higher, so dropping it in any way undoes exactly that acquisition.

use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::task::coop;

use super::lock::{QueueLock, WaitMode};
use crate::debug::debug_fields;
use crate::error::Error;
use crate::guard::Guard;
use crate::operation::Operation;

/// A handle that can acquire a mutex again while it holds it. It stands for one Java thread.
///
/// Each call to [`acquire`](Self::acquire) returns a [`LockAcquisition`], which dereferences to the
/// handle. A function that takes `&mut LockHandle` can therefore be called with or without the lock
/// held. The lock is released with the outermost acquisition.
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
///     let held = lock.acquire().await?;
///     println!("{line}");
///     held.release().await
/// }
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let mut lock = mutex.handle();
/// append(&mut lock, "title").await?; // acquires and releases the lock
///
/// let mut held = lock.acquire().await?;
/// append(&mut held, "header").await?; // reenters without a request
/// append(&mut held, "body").await?;
/// held.release().await?;
/// # Ok(()) }
/// ```
///
/// Two futures cannot use one handle at the same time. Give each a new handle, and they exclude
/// each other as two threads would.
///
/// ```compile_fail,E0499
/// # use zk_recipes::{Error, locks::LockHandle};
/// # async fn append(lock: &mut LockHandle, line: &str) -> Result<(), Error> { Ok(()) }
/// # async fn f(mut lock: LockHandle) -> Result<((), ()), Error> {
/// tokio::try_join!(append(&mut lock, "header"), append(&mut lock, "body"))
/// # }
/// ```
///
/// * As in Java, the code between `acquire` and `release` keeps running if the lock is lost. To
///   stop it in time, call it inside [`with_lock`](crate::InterProcessMutex::with_lock), which the
///   outermost acquisition [reenters](crate::InterProcessMutex#reentrancy).
/// * Code that has the mutex but not the handle reenters through [`LockAcquisition::guard`] and
///   [`Guard::run`]. Any other call waits for the acquisition, even in the same `with_lock`.
/// * An acquisition borrows its handle. Methods that share a lock in a field should use nested
///   `with_lock` calls instead. To acquire in one method and release in another, keep a [`Guard`].
#[must_use = "a handle does not hold the lock until `acquire` is called"]
#[doc(alias("reentrant", "thread"))]
pub struct LockHandle {
    lock: QueueLock,
    /// Set in the handle that an acquisition dereferences to.
    guard: Option<Guard>,
    count: u64,
}

debug_fields!(LockHandle, |handle| {
    path: handle.lock.path(),
    count: handle.count
});

impl LockHandle {
    pub(super) fn new(lock: &QueueLock) -> Self {
        Self {
            lock: lock.clone(),
            guard: None,
            count: 0,
        }
    }

    /// Acquires the lock, or reenters it without a request if this handle holds it.
    ///
    /// # Errors
    ///
    /// The errors of [`InterProcessMutex::acquire`](crate::InterProcessMutex::acquire). If this
    /// handle's lock is or may be lost, the call fails as [`Guard::run`] does. Release the outer
    /// acquisitions before acquiring the lock again.
    ///
    /// # Panics
    ///
    /// Same as [`InterProcessMutex::acquire`](crate::InterProcessMutex::acquire).
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the caller loses its place in the queue. Outer
    /// acquisitions are not affected.
    pub async fn acquire(&mut self) -> Result<LockAcquisition<'_>, Error> {
        self.acquire_with(WaitMode::Forever).await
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
    pub async fn acquire_timeout(
        &mut self,
        timeout: Duration,
    ) -> Result<LockAcquisition<'_>, Error> {
        self.acquire_with(WaitMode::Timeout(timeout)).await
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
    pub fn try_acquire(&mut self) -> Operation<'_, LockAcquisition<'_>> {
        let queue = &self.lock.queue;
        let attempt = self.acquire_with(WaitMode::NoWait);
        Operation::read(&queue.user_client, queue.path.as_str(), attempt)
    }

    /// Returns the number of acquisitions that this handle is nested in, which is zero if it does
    /// not hold the lock. The lock may have been lost since.
    #[doc(alias("getHoldCount", "isOwnedByCurrentThread"))]
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Acquires or reenters the lock.
    ///
    /// This takes `&self` so that `try_acquire` can borrow the queue too. Every public caller must
    /// take `&mut self`, or two acquisitions could use one handle at the same time.
    fn acquire_with(&self, mode: WaitMode) -> BoxFuture<'_, Result<LockAcquisition<'_>, Error>> {
        Box::pin(async move {
            coop::consume_budget().await;
            let guard = match &self.guard {
                Some(guard) => {
                    self.lock.check_reentry(&guard.shares()[0])?;
                    guard.clone()
                }
                None => self.lock.acquire_with(mode).await?,
            };
            let handle = Self {
                lock: self.lock.clone(),
                guard: Some(guard.clone()),
                count: self.count + 1,
            };
            Ok(LockAcquisition {
                guard,
                handle,
                outer: PhantomData,
            })
        })
    }
}

/// One acquisition of a mutex through a [`LockHandle`].
///
/// It borrows the handle mutably and dereferences to it, so acquire the lock again through this
/// value. [`release`](Self::release) undoes the acquisition and reports the result. Dropping it
/// does the same in the background, which takes the place of Java's `finally`: an early return, a
/// panic or a canceled future cannot leave the lock held.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let mut lock = mutex.handle();
/// let mut outer = lock.acquire().await?;
/// let inner = outer.acquire().await?;
/// assert_eq!(inner.count(), 2);
///
/// drop(inner); // still held
/// assert_eq!(outer.count(), 1);
/// outer.release().await?;
/// assert_eq!(lock.count(), 0);
/// # Ok(()) }
/// ```
///
/// The handle must outlive the acquisition, so bind it first:
///
/// ```compile_fail,E0716
/// # async fn f(mutex: zk_recipes::InterProcessMutex) -> Result<(), zk_recipes::Error> {
/// let _held = mutex.handle().acquire().await?;
/// # Ok(()) }
/// ```
///
/// As with any Rust guard, `let _ = ...` and `is_ok()` drop the acquisition at once, and
/// [`mem::forget`](std::mem::forget) keeps the lock held until the session ends.
#[derive(Debug)]
#[must_use = "dropping the acquisition releases it immediately"]
pub struct LockAcquisition<'a> {
    /// `handle` has a clone of this guard, but the caller can replace `handle` through `DerefMut`.
    guard: Guard,
    /// The handle that this acquisition dereferences to.
    handle: LockHandle,
    outer: PhantomData<&'a mut LockHandle>,
}

impl<'a> LockAcquisition<'a> {
    /// Returns the guard that holds the lock, for its fencing token and state, and to run helpers
    /// that acquire the mutex themselves.
    ///
    /// Clones of the guard, and the tasks that it [spawns](Guard::spawn), keep the lock held after
    /// the outermost acquisition is released. The handle's next `acquire` waits for them.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// let mut lock = mutex.handle();
    /// let held = lock.acquire().await?;
    /// let helper = mutex.with_lock(async |_| println!("reentered"));
    /// held.guard().run(helper).await??;
    /// held.release().await?;
    /// # Ok(()) }
    /// ```
    pub fn guard(&self) -> &Guard {
        &self.guard
    }

    /// Undoes this acquisition. If it is the outermost one, this releases the lock as
    /// [`Guard::release`] does. Otherwise no request is sent.
    ///
    /// # Errors
    ///
    /// The errors of [`Guard::release`], including the loss of the lock at any depth. The
    /// acquisition is undone even then.
    ///
    /// # Cancellation
    ///
    /// Cancel safe. If the future is dropped, the background worker completes the release.
    pub fn release(self) -> Operation<'a, ()> {
        // Only the last clone of a guard deletes the node, so drop this acquisition's clones first.
        let guard = self.guard.clone();
        drop(self);
        guard.release()
    }
}

impl Deref for LockAcquisition<'_> {
    type Target = LockHandle;

    fn deref(&self) -> &LockHandle {
        &self.handle
    }
}

impl DerefMut for LockAcquisition<'_> {
    fn deref_mut(&mut self) -> &mut LockHandle {
        &mut self.handle
    }
}

/// Keeps the outer handle borrowed until the acquisition is dropped, instead of until its last use.
/// Otherwise a second `acquire` on the outer handle would compile, and wait for this one forever.
impl Drop for LockAcquisition<'_> {
    fn drop(&mut self) {}
}

/// Misuse must not compile. The first example shows that the others fail for no other reason.
///
/// ```no_run
/// #![deny(unused_must_use)]
/// # async fn f(mutex: zk_recipes::InterProcessMutex) -> Result<(), zk_recipes::Error> {
/// let mut lock = mutex.handle();
/// let mut first = lock.acquire().await?;
/// let mut second = first.acquire_timeout(std::time::Duration::ZERO).await?;
/// let third = second.try_acquire().await?;
/// third.release().await
/// # }
/// ```
///
/// Discarding any form of acquisition:
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # async fn f(mutex: zk_recipes::InterProcessMutex) -> Result<(), zk_recipes::Error> {
/// mutex.handle().acquire().await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # async fn f(mutex: zk_recipes::InterProcessMutex) -> Result<(), zk_recipes::Error> {
/// mutex.handle().acquire_timeout(std::time::Duration::ZERO).await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail
/// #![deny(unused_must_use)]
/// # async fn f(mutex: zk_recipes::InterProcessMutex) -> Result<(), zk_recipes::Error> {
/// mutex.handle().try_acquire().await?;
/// # Ok(()) }
/// ```
///
/// Acquiring beside an acquisition, even one that is never used again:
///
/// ```compile_fail,E0499
/// # async fn f(mut lock: zk_recipes::locks::LockHandle) -> Result<(), zk_recipes::Error> {
/// let _first = lock.acquire().await?;
/// let _second = lock.try_acquire().await?;
/// # Ok(()) }
/// ```
///
/// Acquiring before an earlier release has been awaited or dropped:
///
/// ```compile_fail,E0499
/// # async fn f(mut lock: zk_recipes::locks::LockHandle) -> Result<(), zk_recipes::Error> {
/// let _release = lock.acquire().await?.release();
/// let _second = lock.acquire().await?;
/// # Ok(()) }
/// ```
///
/// Releasing twice, or out of order:
///
/// ```compile_fail,E0382
/// # async fn f(mut lock: zk_recipes::locks::LockHandle) -> Result<(), zk_recipes::Error> {
/// let held = lock.acquire().await?;
/// held.release().await?;
/// held.release().await
/// # }
/// ```
///
/// ```compile_fail,E0505
/// # async fn f(mut lock: zk_recipes::locks::LockHandle) -> Result<(), zk_recipes::Error> {
/// let mut outer = lock.acquire().await?;
/// let _inner = outer.acquire().await?;
/// outer.release().await
/// # }
/// ```
#[cfg(doctest)]
struct Misuse;
