//! Running work under a [`Guard`].
//!
//! Whatever is generic over the work is compiled again for each call site in the user's crate. The
//! rules therefore live in a [`Supervisor`], which sees the work only as a callback.
//!
//! Invariants:
//!
//! * The clock is checked before each poll of the work and after it completes. A missed deadline is
//!   therefore always detected, even after a process pause or a blocking call.
//! * Closing the client does not end the session during a poll of the work, which may block.
//! * The work is dropped before its supervisor, which may be what keeps the lock held.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::coop;
use tokio::time::{Instant, Sleep, sleep};
#[cfg(doc)]
use zk_client::Client;
use zk_client::{BoxFuture, Outcome};

use crate::error::{Error, ErrorKind, LockError, LossReason};
use crate::guard::hold::HoldWatcher;
use crate::guard::reentrancy::{self, CountedWork, Scope, Share};
use crate::guard::state::StopReason;
use crate::guard::{Guard, GuardWatcher, LockState, StopWhen};
use crate::session::{ConnectionMonitor, ConnectionState};
use crate::sync::Mutex;

impl Guard {
    /// Runs `work`, canceling it before another client can acquire the lock.
    ///
    /// If `work` is canceled, it is dropped at its current await point, and the returned error
    /// explains why. `work` can be any [`IntoFuture`], including a client request.
    ///
    /// If this guard holds a mutex, a read lock or a write lock, `work` can
    /// [acquire it again](crate::InterProcessMutex#reentrancy) without waiting.
    ///
    /// A connection loss alone does not interrupt the work. The work is canceled at the session's
    /// [safety deadline](Client::safe_for), the earliest time at which the ensemble could expire
    /// the session. Use [`run_until`](Self::run_until) to cancel earlier or later.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// let guard = mutex.acquire().await?;
    /// let token = guard.fencing_token();
    /// let report = guard.run(async { format!("written under {token}") }).await?;
    /// guard.release().await?;
    /// # assert!(report.starts_with("written"));
    /// # Ok(()) }
    /// ```
    ///
    /// Work can only be canceled at an await point. If it blocks its thread past the deadline, its
    /// output is discarded and an error is returned, because another client may have held the lock
    /// in the meantime.
    ///
    /// Tasks that the work starts with `tokio::spawn`, `spawn_blocking` or a `JoinSet` can outlive
    /// the lock. Use [`spawn`](Self::spawn) and [`spawn_blocking`](Self::spawn_blocking) instead.
    ///
    /// The deadline is valid under any network partition, subject to the assumptions listed in
    /// [`Client::safe_for`]. Operations that must never happen twice also need a [fencing
    /// token](Self::fencing_token).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// # client.create("/config", "on").await?;
    /// # let guard = mutex.acquire().await?;
    /// // The outer error comes from the lock, the inner error from the request.
    /// let config = guard.run(client.get_data("/config")).await??;
    /// assert_eq!(&config.data[..], b"on");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// The error's [outcome](Error::outcome) is `Unknown`, because operations that the work had
    /// already started may have taken effect. It is `NotDone` only if `work` was never polled.
    ///
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired) if the safety deadline passed, so another
    ///   client may now hold the lock. Call [`verify`](Self::verify) and, if it
    ///   succeeds, resume the work under this guard. Alternatively, drop the guard and acquire the
    ///   lock again.
    /// * [`Lost`](ErrorKind::Lost) if the lock is no longer held. Acquire it again.
    /// * [`ConcurrentWork`](LockError::ConcurrentWork) if another guard of the same
    ///   [`reentrant`](crate::locks::reentrant#concurrency) scope has unfinished work.
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is. Dropping the future drops `work`.
    pub async fn run<F: IntoFuture>(&self, work: F) -> Result<F::Output, Error> {
        let mut runner = Runner::new(self);
        Supervised(&mut runner, pin!(work.into_future())).await
    }

    /// Runs `work` like [`run`](Self::run), but lets you choose when it is canceled.
    ///
    /// Depending on `when`, the work is canceled as soon as the lock is suspended, at the safety
    /// deadline, or only once the lock is known to be lost.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// use zk_recipes::guard::StopWhen;
    ///
    /// let guard = mutex.acquire().await?;
    /// // The store rejects stale tokens, so the work can continue until the loss is certain.
    /// guard.run_until(StopWhen::Lost, async { /* write, with the token */ }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`run`](Self::run). With [`StopWhen::Suspended`], this also returns
    /// [`Suspended`](ErrorKind::Suspended) as soon as the guard is suspended.
    ///
    /// # Panics
    ///
    /// Panics unless called within a tokio runtime that has timers enabled.
    ///
    /// # Cancellation
    ///
    /// Cancel safe if `work` is. Dropping the future drops `work`.
    pub async fn run_until<F: IntoFuture>(
        &self,
        when: StopWhen,
        work: F,
    ) -> Result<F::Output, Error> {
        let mut runner = Runner::with(self.watcher(), Some(self.clone()), when);
        Supervised(&mut runner, pin!(work.into_future())).await
    }

    pub(super) fn counted_work(&self) -> impl Iterator<Item = &Arc<Mutex<CountedWork>>> {
        self.shares().iter().filter_map(|share| share.work.as_ref())
    }

    /// Returns the guard that new work runs under.
    pub(super) fn for_work(&self) -> Result<Self, Error> {
        let path = self.recipe_path();
        match self.shares().iter().map(Share::for_work).collect() {
            Some(shares) => Ok(Self::from_shares(path, shares)),
            None => Err(Error::new(path, ErrorKind::Lock(LockError::ConcurrentWork))),
        }
    }
}

/// Polls the user's work once. The output stays with the generic caller.
pub(crate) type PollWork<'a> = &'a mut dyn FnMut(&mut Context<'_>) -> Poll<()>;

/// Decides when the user's work may be polled, and when it must stop.
pub(crate) trait Supervisor {
    /// Polls `work` unless it must stop. Returns `Ok` only if `work` has just completed.
    fn poll(&mut self, cx: &mut Context<'_>, work: PollWork<'_>) -> Poll<Result<(), Error>>;
}

/// Work and its supervisor. It is `Send` if both are.
pub(crate) struct Supervised<'a, S, F>(pub(crate) &'a mut S, pub(crate) Pin<&'a mut F>);

impl<S: Supervisor, F: Future> Future for Supervised<'_, S, F> {
    type Output = Result<F::Output, Error>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self(supervisor, work) = self.get_mut();
        poll_supervised(*supervisor, cx, work.as_mut())
    }
}

/// Polls `work` through `supervisor`. Call sites with the same output type share this code.
pub(crate) fn poll_supervised<T>(
    supervisor: &mut dyn Supervisor,
    cx: &mut Context<'_>,
    mut work: Pin<&mut dyn Future<Output = T>>,
) -> Poll<Result<T, Error>> {
    let mut output = None;
    let result = supervisor.poll(cx, &mut |cx| {
        output = Some(ready!(work.as_mut().poll(cx)));
        Poll::Ready(())
    });
    Poll::Ready(match (ready!(result), output) {
        (Ok(()), Some(output)) => Ok(output),
        (Ok(()), None) => unreachable!("a supervisor succeeds only if its work has completed"),
        (Err(error), _) => Err(error),
    })
}

/// The supervisor that stops work before another client can acquire its lock.
pub(crate) struct Runner {
    stopped: BoxFuture<'static, StopReason>,
    watcher: GuardWatcher,
    when: StopWhen,
    /// The guard that the work can reenter.
    guard: Option<Guard>,
    /// Inside a `reentrant` scope, the work gets a scope of its own. Its acquisitions must exclude
    /// the guard's tasks, and are not concurrent with those of a sibling that waits for the guard.
    scope: Option<Scope>,
    has_started: bool,
    /// `NotDone` until the work has been polled.
    outcome: Outcome,
}

impl Runner {
    pub(crate) fn new(guard: &Guard) -> Self {
        Self::with(guard.watcher(), Some(guard.clone()), StopWhen::default())
    }

    /// Without a `guard`, the caller must keep the node alive.
    pub(crate) fn with(watcher: GuardWatcher, guard: Option<Guard>, when: StopWhen) -> Self {
        Self {
            stopped: Box::pin(watcher.hold_set.clone().stopped(when)),
            watcher,
            when,
            guard,
            scope: None,
            has_started: false,
            outcome: Outcome::NotDone,
        }
    }

    fn poll_start(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        if let Some(guard) = &mut self.guard {
            if guard.counted_work().next().is_some() {
                *guard = guard.for_work()?;
            }
            self.scope = reentrancy::is_counting().then(Scope::new);
        }
        ready!(coop::poll_proceed(cx)).made_progress();
        self.has_started = true;
        Poll::Ready(Ok(()))
    }

    fn poll_work(
        &mut self,
        cx: &mut Context<'_>,
        work: PollWork<'_>,
    ) -> Poll<Result<(), StopReason>> {
        if let Poll::Ready(stop) = self.stopped.as_mut().poll(cx) {
            return Poll::Ready(Err(stop));
        }
        let holds = &self.watcher.hold_set;
        let mut close_guards = holds.holds().iter().map(|hold| hold.client.defer_close());
        // The first guard is kept apart, so that a single lock does not allocate.
        let first = close_guards.next().flatten();
        let Some(_close_guards) = first.zip(close_guards.collect::<Option<Vec<_>>>()) else {
            return Poll::Ready(Err(StopReason::Lost(LossReason::ClientClosed)));
        };
        self.outcome = Outcome::Unknown;
        {
            let _guard = self.guard.as_ref().map(reentrancy::enter);
            let _scope = self.scope.as_ref().map(Scope::enter);
            ready!(work(cx));
        }
        if let Some(scope) = self.scope.take() {
            scope.close();
        }
        Poll::Ready(holds.time_until_stop(self.when).map(drop))
    }
}

impl Supervisor for Runner {
    fn poll(&mut self, cx: &mut Context<'_>, work: PollWork<'_>) -> Poll<Result<(), Error>> {
        if !self.has_started {
            ready!(self.poll_start(cx))?;
        }
        let result = ready!(self.poll_work(cx, work));
        Poll::Ready(result.map_err(|stop| self.watcher.stop_error(stop, self.outcome)))
    }
}

/// One or more locks or leases that must all be held. Cheap to clone.
///
/// The timer of a wait runs on the caller's runtime, which may differ from the monitoring task's.
/// It is set for the deadline itself, and the client reports when a suspend makes it late.
#[derive(Clone, Debug)]
pub(crate) struct HoldSet(Arc<[HoldWatcher]>);

/// The result of checking whether a wait is over.
///
/// * `Err(value)`: the condition is met, so return `value`.
/// * `Ok(Some(delay))`: check again after `delay`.
/// * `Ok(None)`: check again when the state changes.
type CheckResult<T> = Result<Option<Duration>, T>;

impl HoldSet {
    /// Creates a set from `holds`, which must not be empty.
    pub(crate) fn new(holds: impl Iterator<Item = HoldWatcher>) -> Self {
        Self(holds.collect())
    }

    pub(crate) fn holds(&self) -> &[HoldWatcher] {
        &self.0
    }

    /// Returns the most severe state of any lock in the set.
    pub(crate) fn state(&self) -> LockState {
        let states = self.0.iter().map(HoldWatcher::state);
        states.fold(LockState::Held, LockState::worst)
    }

    /// Returns how much longer every lock in the set is guaranteed to be held.
    ///
    /// Returns zero if any lock has been lost or released.
    pub(crate) fn safe_for(&self) -> Duration {
        let holds = self.0.iter().map(|hold| {
            // Read the deadline before the state. If the state shows that our session is still
            // current, the deadline belongs to that session too.
            let (_, safe_for) = hold.connection.time_left();
            match hold.state() {
                LockState::Held | LockState::Suspended => safe_for,
                LockState::Lost(_) | LockState::Released => Duration::ZERO,
            }
        });
        holds.min().unwrap_or_default()
    }

    /// Waits until the stop condition `when` is met. Each poll checks the clock.
    pub(crate) async fn stopped(self, when: StopWhen) -> StopReason {
        self.wait_until(|| self.time_until_stop(when)).await
    }

    /// Returns how long work may continue before any lock in the set meets the stop condition
    /// `when`.
    ///
    /// Returns `Ok(None)` if there is no deadline, or the reason to stop if the condition is
    /// already met.
    pub(crate) fn time_until_stop(&self, when: StopWhen) -> CheckResult<StopReason> {
        let mut earliest = None;
        for hold in &*self.0 {
            // Read the deadlines before the state. If the state shows that our session is still
            // current, the deadlines belong to that session too.
            let (until_suspended, safe_for) = hold.connection.time_left();
            let remaining = when.time_until_stop(hold.state(), until_suspended, safe_for)?;
            earliest = earliest.into_iter().chain(remaining).min();
        }
        Ok(earliest)
    }

    /// Waits until `predicate` returns `Some` for the current state.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn wait_for_state<T>(&self, predicate: impl Fn(LockState) -> Option<T>) -> T {
        coop::consume_budget().await;
        self.wait_until(|| predicate(self.state()).map_or(Ok(None), Err))
            .await
    }

    /// Waits until the state differs from `last`.
    ///
    /// # Cancellation
    ///
    /// Cancel safe.
    pub(crate) async fn next_state(&self, last: Option<LockState>) -> LockState {
        coop::consume_budget().await;
        self.wait_until(|| match self.state() {
            state if Some(state) != last => Err(state),
            LockState::Held => self
                .time_until_stop(StopWhen::Suspended)
                .or(Ok(Some(Duration::ZERO))),
            _ => Ok(None),
        })
        .await
    }

    /// Waits until `check` returns `Err(value)`, then returns `value`.
    ///
    /// `check` is called on every poll and on every state change. If it returns a delay, it is also
    /// called after that delay.
    async fn wait_until<T>(&self, check: impl Fn() -> CheckResult<T>) -> T {
        let mut listeners: Vec<_> = self.0.iter().map(ChangeListener::new).collect();
        let mut timer = pin!(None);
        loop {
            let mut changed = pin!(any_changed(&mut listeners));
            let woken = std::future::poll_fn(|cx| {
                // Every poll postpones the timer, so it rarely wakes a task that has other timers.
                match (check()?, timer.as_mut().as_pin_mut()) {
                    (Some(delay), Some(timer)) => Sleep::reset(timer, Instant::now() + delay),
                    (delay, _) => timer.set(delay.map(sleep)),
                }
                match timer.as_mut().as_pin_mut().map(|timer| timer.poll(cx)) {
                    Some(Poll::Ready(())) => Poll::Ready(Ok(())),
                    _ => changed.as_mut().poll(cx).map(Ok),
                }
            });
            if let Err(found) = woken.await {
                return found;
            }
        }
    }
}

/// A listener for the events that can change the state of one lock in a [`HoldSet`].
struct ChangeListener {
    state: watch::Receiver<LockState>,
    deadline_jumps: watch::Receiver<()>,
    connection: ConnectionMonitor,
    is_closed: bool,
}

impl ChangeListener {
    fn new(hold: &HoldWatcher) -> Self {
        Self {
            state: hold.state.clone(),
            deadline_jumps: hold.client.deadline_jumps(),
            connection: hold.connection.clone(),
            is_closed: false,
        }
    }

    async fn changed(&mut self) {
        tokio::select! {
            biased;
            Ok(()) = self.state.changed() => {}
            state = self.connection.changed(), if !self.is_closed => {
                self.is_closed = state == ConnectionState::Closed;
            }
            // This cannot fail, because `connection` keeps the client alive.
            _ = self.deadline_jumps.changed() => {}
        }
    }
}

/// Waits until any of `listeners` sees a change.
async fn any_changed(listeners: &mut [ChangeListener]) {
    if let [listener] = listeners {
        return listener.changed().await;
    }
    let mut futures: Vec<_> = listeners
        .iter_mut()
        .map(|listener| Box::pin(listener.changed()))
        .collect();
    std::future::poll_fn(|cx| {
        let ready = futures
            .iter_mut()
            .any(|future| future.as_mut().poll(cx).is_ready());
        if ready {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}
