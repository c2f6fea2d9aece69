//! The guard: whoever has it holds what a recipe has acquired.
//!
//! The guards of one acquisition share what was acquired, which may be several nodes (leases, the members of a multi-lock). The last
//! of them releases it. A [`GuardWatcher`] knows what a guard knows and does not keep the hold. This file does not know how anything is
//! acquired.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use zk_client::{Client, Multi};
use zk_proto::{SessionId, ZPath, ZPathBuf, Zxid};

use crate::error::{Error, ErrorKind};
use crate::kit::attempt_error::AttemptError;
use crate::kit::hold::{Hold, HoldWatcher};
use crate::kit::hold_set::HoldSet;
use crate::kit::hold_state::{HoldState, LossReason};
use crate::kit::node::ANY_VERSION;
use crate::kit::stop::StopWhen;
use crate::kit::stream::{Unfold, stream};
use crate::revocation::Revocations;

/// A number that grows with every grant. From [`Guard::fencing_token`].
///
/// Give it to the resource that is protected, and let that refuse a smaller one than it has seen: then a holder that was paused
/// beyond its session cannot do harm when it wakes. It is the zxid that created the holder's node.
///
/// Tokens therefore restart when an ensemble is wiped, and go back when it is restored from a
/// backup. Stop all holders and reset the resource's largest token as part of such a restore.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// let earlier = guard.fencing_token();
/// guard.release().await?;
///
/// let guard = mutex.acquire().await?;
/// assert!(guard.fencing_token() > earlier);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FencingToken(Zxid);

impl FencingToken {
    pub(crate) fn new(czxid: Zxid) -> Self {
        Self(czxid)
    }

    /// The number.
    pub fn get(self) -> u64 {
        // Zxids are never negative: their upper half is an epoch that starts at 0.
        self.0.0.cast_unsigned()
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

/// Something that is held: a lock, a side of one, leases.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::InterProcessMutex;
///
/// let mutex = InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// assert!(guard.is_held());
///
/// // The server ends the session, as it does after the session timeout without a connection.
/// server.expire_session(client.session_id());
/// guard.lost().await;
/// assert!(guard.release().await.is_err_and(|error| error.is_lost()));
/// # Ok(()) }
/// ```
///
/// # Letting go
///
/// * [`release`](Self::release) deletes the holder's node and reports what came of it.
/// * Dropping the guard hands the node to a background worker, which deletes it, through lost connections too. Nothing
///   blocks; others may have to wait a moment longer.
/// * When the process dies, the server deletes the node once the session expires.
///
/// With [`reenter`](Self::reenter) there may be several guards of one acquisition; the last one lets go.
///
/// # Holding is not knowing
///
/// A session can end while your code runs, and then another process holds. What tells you:
///
/// * [`state`](Self::state): `GuardInner`, `Suspended` (the connection is lost: in doubt) or `Lost` (over, for good);
/// * [`run`](Self::run), which ends your work before another can hold;
/// * [`safe_for`](Self::safe_for), which work that blocks its thread asks before each step;
/// * [`lost`](Self::lost), a future that resolves when the loss is certain: later, when others may have been at work;
/// * [`fencing_token`](Self::fencing_token) for the resource itself, the only protection against a paused process; inside
///   ZooKeeper, [`fenced_multi`](Self::fenced_multi).
///
/// A task that does not own the guard asks a [`watcher`](Self::watcher).
///
/// # Panics
///
/// Whatever asks a server ([`release`](Self::release), [`verify`](Self::verify), [`wait_resolved`](Self::wait_resolved)) pauses after a lost
/// connection before it asks again: outside of a tokio runtime with a timer that panics. To drop a guard needs none.
#[derive(Debug)]
#[must_use = "a guard that is dropped lets go"]
#[doc(alias = "MutexGuard")]
#[doc(alias = "Lease")]
pub struct Guard {
    inner: Arc<GuardInner>,
}

/// What the guards of one acquisition share. Dropping it lets go.
#[derive(Debug)]
pub(crate) struct GuardInner {
    holds: Vec<Hold>,
    watcher: GuardWatcher,
}

impl GuardInner {
    fn new(path: &str, holds: Vec<Hold>) -> Self {
        let watchers = holds.iter().map(|hold| hold.watcher().clone());
        let last = holds.last().expect("a guard holds at least one node");
        let checks = holds
            .iter()
            .map(|hold| (hold.path().to_owned(), ANY_VERSION));
        let watcher = GuardWatcher {
            path: path.into(),
            hold_set: HoldSet::new(watchers),
            fence: Fence::new(last.watcher(), checks.collect()),
        };
        Self { holds, watcher }
    }

    pub(crate) fn state(&self) -> HoldState {
        self.watcher.state()
    }
}

impl Guard {
    pub(crate) fn new(inner: Arc<GuardInner>) -> Self {
        Self { inner }
    }

    /// `path` is the recipe's; there must be at least one hold.
    pub(crate) fn from_holds(path: impl AsRef<str>, holds: Vec<Hold>) -> Self {
        Self::new(Arc::new(GuardInner::new(path.as_ref(), holds)))
    }

    /// Both as one, under a new path. They must have been acquired just now: nobody shares them.
    pub(crate) fn merge(self, next: Self, path: &str) -> Self {
        let holds = [self, next].map(|guard| Arc::into_inner(guard.inner));
        let holds = holds.into_iter().flatten().flat_map(|inner| inner.holds);
        Self::from_holds(path, holds.collect())
    }

    pub(crate) fn holds(&self) -> &[Hold] {
        &self.inner.holds
    }

    /// Ends the work under all guards of this acquisition, because somebody else is to have it next. The last guard lets go, as always.
    pub(crate) fn hand_over(&self) {
        self.holds().iter().for_each(Hold::hand_over);
    }

    pub(crate) fn weak_inner(&self) -> Weak<GuardInner> {
        Arc::downgrade(&self.inner)
    }

    fn hold_set(&self) -> &HoldSet {
        &self.inner.watcher.hold_set
    }

    /// Another guard of the same acquisition, without a request: it is let go when the last one is.
    ///
    /// What was lost gives guards that are lost.
    pub fn reenter(&self) -> Self {
        Self {
            inner: Arc::clone(&self.inner),
        }
    }

    /// What is known of this, without a part in it: for tasks that do not own the guard. Clones are cheap.
    pub fn watcher(&self) -> GuardWatcher {
        self.inner.watcher.clone()
    }

    /// The holder's node; of several the last that was made.
    pub fn path(&self) -> ZPath<'_> {
        self.inner.watcher.last_hold().path.as_path()
    }

    /// The session that holds.
    pub fn session_id(&self) -> SessionId {
        self.inner.watcher.session_id()
    }

    /// A number greater than that of every earlier holder, where there is one at a time.
    pub fn fencing_token(&self) -> FencingToken {
        self.inner.watcher.fencing_token()
    }

    /// The token of each node that this guard holds, in the order in which they were acquired. For the guard of an
    /// [`InterProcessMultiLock`](crate::InterProcessMultiLock) that is one token for each lock: a resource that one of the locks protects must
    /// get the token of that lock, since those of the others grow by themselves.
    pub fn fencing_tokens(&self) -> Vec<FencingToken> {
        let holds = self.holds().iter();
        holds.map(|hold| FencingToken(hold.token())).collect()
    }

    /// Whether this is held, as far as this client knows at this moment.
    pub fn state(&self) -> HoldState {
        self.inner.state()
    }

    /// Whether the state is `GuardInner`: neither in doubt nor lost.
    #[doc(alias = "isAcquiredInThisProcess")]
    #[doc(alias = "isOwnedByCurrentThread")]
    pub fn is_held(&self) -> bool {
        self.state() == HoldState::Held
    }

    /// For how much longer nobody else can hold this, even if no server answers any more; zero once another client may hold it, and
    /// once it is lost. Quorum heartbeats keep it above a third of the session timeout, so check it
    /// again before each step of the work.
    ///
    /// It makes no request and never waits: it can be asked on any thread. This is how work that blocks its thread, which
    /// [`run`](Self::run) cannot stop, learns that it has to stop. `is_held` is stricter, since it is false at every lost connection.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// # fn write_page(_page: u32) {}
    /// use std::time::Duration;
    ///
    /// let guard = mutex.acquire().await?;
    /// let watcher = guard.watcher();
    /// let written = tokio::task::spawn_blocking(move || {
    ///     for page in 0..100 {
    ///         // A page takes less than a second.
    ///         if watcher.safe_for() < Duration::from_secs(1) {
    ///             return page;
    ///         }
    ///         write_page(page);
    ///     }
    ///     100
    /// })
    /// .await?;
    /// assert_eq!(written, 100);
    /// guard.release().await?;
    /// # Ok(()) }
    /// ```
    ///
    /// The session of this guard counts, not a later one of the same client. The limits are those of [`run`](Self::run).
    pub fn safe_for(&self) -> Duration {
        self.inner.watcher.safe_for()
    }

    /// Follows the state, for a `select!` on more than the loss: a stream that yields the present one first.
    pub fn state_changes(&self) -> HoldStateChanges {
        self.inner.watcher.state_changes()
    }

    /// Fails unless this is held, without a request.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost), or [`Suspended`](ErrorKind::Suspended) while in doubt.
    pub fn check_held(&self) -> Result<(), Error> {
        self.state_to_result(self.state())
    }

    /// Waits until there is no doubt: this is held, or lost. For ever, if somebody changes the node's access list so that
    /// this session may not read it any more; [`verify`](Self::verify) says so.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn wait_resolved(&self) -> Result<(), Error> {
        let resolved = || {
            self.hold_set()
                .wait_for_state(|state| (state != HoldState::Suspended).then_some(state))
        };
        loop {
            tokio::select! {
                biased;
                state = resolved() => return self.state_to_result(state),
                // A doubt that is mere silence changes no state, and ends with an answer, for which somebody must ask.
                verified = self.verify_all() => if let Err(error) = verified {
                    tracing::debug!(%error, "nothing more can be asked");
                    return self.state_to_result(resolved().await);
                }
            }
        }
    }

    /// Asks the server: reads the holder's node and checks that it is there and belongs to this session. Waits for a
    /// connection while there is none.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost); [`Request`](ErrorKind::Request) if the server refuses to let us read our node.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn verify(&self) -> Result<(), Error> {
        let state = self.verify_all().await?;
        self.state_to_result(state)
    }

    async fn verify_all(&self) -> Result<HoldState, Error> {
        let mut state = HoldState::Held;
        for hold in &self.inner.holds {
            let result = hold.verify().await;
            state =
                state.worst(result.map_err(|error| Error::from_client(self.recipe_path(), error))?);
        }
        Ok(state)
    }

    /// The recipe's path.
    fn recipe_path(&self) -> &str {
        &self.inner.watcher.path
    }

    fn state_to_result(&self, state: HoldState) -> Result<(), Error> {
        let path = self.recipe_path();
        match state {
            HoldState::Held => Ok(()),
            HoldState::Suspended => Err(Error::new(path, ErrorKind::Suspended)),
            HoldState::Lost(loss) => {
                Err(self.inner.watcher.add_loss_detail(Error::lost(path, loss)))
            }
            // A guard exists, so nobody released; the only way here is a release that was refused by the server.
            HoldState::Released => Err(Error::lost(path, LossReason::NodeDeleted)),
        }
    }

    /// Waits until the loss is certain. Never resolves if this is not lost. Work that must not go on beside that of the
    /// next holder has to end before: see [`run`](Self::run).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn lost(&self) -> LossReason {
        let loss = |state| match state {
            HoldState::Lost(loss) => Some(loss),
            _ => None,
        };
        self.hold_set().wait_for_state(loss).await
    }

    /// Runs `work` for as long as nobody else can hold this; then drops it, at the await point where it is, and says why. A request
    /// of the client can be given as it is.
    ///
    /// A lost connection alone interrupts nothing. The work stops at the session's
    /// [safety deadline](Client::safe_for), the earliest moment at which the ensemble could expire
    /// it. [`run_until`](Self::run_until) stops it earlier or later.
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
    /// Work stops where it awaits, and nowhere else: what blocks its thread blocks that, too. What came of work that passed the
    /// moment in this way is dropped, and the error returned, for somebody else may have worked meanwhile. What the work has
    /// spawned is not stopped at all, neither tasks nor `spawn_blocking`: abort it from a value that is dropped with the work
    /// (a `JoinSet`, say), or have it ask [`safe_for`](Self::safe_for) of a [`watcher`](Self::watcher) before each step.
    ///
    /// The deadline holds through any partition, under [some assumptions](Client::safe_for).
    /// What must never happen twice also needs the [token](Self::fencing_token).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// # client.create("/config", "on").await?;
    /// # let guard = mutex.acquire().await?;
    /// // The outer error is that of the lock, the inner one that of the request.
    /// let config = guard.run(client.get_data("/config")).await??;
    /// assert_eq!(&config.data[..], b"on");
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Whatever the work had begun elsewhere may have happened.
    ///
    /// * [`MayHaveExpired`](ErrorKind::MayHaveExpired): somebody else may hold from now on; whether that is so is not known yet.
    ///   [`wait_resolved`](Self::wait_resolved) waits until it is, and then the work can be taken up again under this guard. Or drop the guard
    ///   and acquire again.
    /// * [`Lost`](ErrorKind::Lost): this is not held any more. Acquire it again.
    ///
    /// # Panics
    ///
    /// Outside of a tokio runtime with a timer.
    ///
    /// # Cancellation
    ///
    /// As the work's own.
    pub async fn run<F: IntoFuture>(&self, work: F) -> Result<F::Output, Error> {
        self.run_until(StopWhen::default(), work).await
    }

    /// As [`run`](Self::run), with another moment at which the work ends: at the first doubt, or only when the loss is certain.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let server = zk_server_lite::ZkServer::start().await?;
    /// # let client = zk_client::Client::connect(server.connect_string()).await?;
    /// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
    /// use zk_recipes::StopWhen;
    ///
    /// let guard = mutex.acquire().await?;
    /// // Each write carries the token, and the store refuses smaller ones: the work may go on until the lock is known to be lost.
    /// guard.run_until(StopWhen::Lost, async { /* write, with the token */ }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run); [`Suspended`](ErrorKind::Suspended) at the first doubt.
    ///
    /// # Panics
    ///
    /// As [`run`](Self::run).
    ///
    /// # Cancellation
    ///
    /// As the work's own.
    pub async fn run_until<F: IntoFuture>(
        &self,
        when: StopWhen,
        work: F,
    ) -> Result<F::Output, Error> {
        self.inner.watcher.run_until(when, work.into_future()).await
    }

    /// A transaction that the server refuses unless the holder's node is still there: for writes to ZooKeeper itself, safe even
    /// if this process was paused since. `NO_NODE` at one of its first operations (there is one for each node held) means that
    /// this is lost.
    ///
    /// It is sent only in the holder's session. After that session has ended, it fails with
    /// [`SessionExpired`](zk_client::ErrorKind::SessionExpired).
    pub fn fenced_multi(&self) -> Multi<'_> {
        self.inner.watcher.fenced_multi()
    }

    /// Requests by others to let go; see [`Revoker`](crate::Revoker). Each call gives a stream of its own, which starts with
    /// the request that stands, if one does.
    #[doc(alias = "makeRevocable")]
    pub fn revocations(&self) -> Revocations {
        let hold = self.inner.watcher.last_hold();
        Revocations::new(hold.data.clone(), hold.state.clone())
    }

    /// The client whose session holds.
    pub fn client(&self) -> &Client {
        &self.inner.watcher.last_hold().client
    }

    /// Lets go and waits until that is certain: the holder's node is deleted, however many connections it takes. It ends with the
    /// session at the latest, whether or not a server answers by then. With other guards of the same acquisition left, nothing
    /// happens yet. Several nodes are let go in the reverse of the order in which they were acquired.
    ///
    /// # Errors
    ///
    /// Of several the first one; the others are let go all the same.
    ///
    /// * [`Lost`](ErrorKind::Lost): the session ended before a server confirmed it, or this had been lost before. Nothing is left
    ///   to be done: the node goes with its session, and the background worker sees to it should the client be back first. But
    ///   somebody else may have held before this was let go.
    /// * [`Request`](ErrorKind::Request): the server refuses to delete the node, which then blocks others until the session ends.
    ///
    /// # Cancellation
    ///
    /// Safe: the background worker goes on.
    pub async fn release(self) -> Result<(), Error> {
        // Of several that are released at the same time exactly one is the last.
        let Some(inner) = Arc::into_inner(self.inner) else {
            return Ok(());
        };
        let path = &inner.watcher.path;
        let mut released = Ok(());
        for hold in inner.holds.iter().rev() {
            let result = match hold.watcher().state() {
                // Until this moment the node kept the next leader waiting for the end of the work.
                HoldState::Lost(loss) if loss != LossReason::HandedOver => {
                    Err(Error::lost(path, loss))
                }
                _ => hold.release().await.map_err(|error| match error {
                    AttemptError::Closed => Error::lost(path, LossReason::ClientClosed),
                    error => Error::from_attempt(path, error),
                }),
            };
            released = released.and(result);
        }
        released.map_err(|error| inner.watcher.add_loss_detail(error))
    }
}

/// What is known of something that is held, without a part in it: it is let go when its [guards](Guard) are, whoever watches. From
/// [`Guard::watcher`]. Clones are cheap.
///
/// It is a handle of its client, which ends with the last of them.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// # let mutex = zk_recipes::InterProcessMutex::new(&client, "/locks/report")?;
/// let guard = mutex.acquire().await?;
/// let watcher = guard.watcher();
/// let helper = tokio::spawn(async move {
///     while watcher.is_held() {
///         // one step
///         tokio::task::yield_now().await;
///     }
///     watcher.state()
/// });
/// guard.release().await?;
/// assert_eq!(helper.await?, zk_recipes::HoldState::Released);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct GuardWatcher {
    /// The recipe's, or several.
    path: Arc<str>,
    hold_set: HoldSet,
    fence: Arc<Fence>,
}

/// The conditions of a fenced multi.
#[derive(Debug)]
struct Fence {
    /// Bound to the holder's session.
    client: Client,
    /// Nodes that must exist, with their versions.
    checks: Vec<(ZPathBuf, i32)>,
}

impl Fence {
    fn new(hold: &HoldWatcher, checks: Vec<(ZPathBuf, i32)>) -> Arc<Self> {
        let client = hold.client.with_session(hold.session);
        Arc::new(Self { client, checks })
    }
}

impl GuardWatcher {
    /// Watches a node that has no [`Guard`]. A fenced multi checks the nodes and versions in
    /// `checks`.
    pub(crate) fn from_hold(hold: HoldWatcher, checks: Vec<(ZPathBuf, i32)>) -> Self {
        Self {
            path: hold.path.as_str().into(),
            fence: Fence::new(&hold, checks),
            hold_set: HoldSet::new(std::iter::once(hold)),
        }
    }

    /// The last that was acquired: its transaction is the newest.
    fn last_hold(&self) -> &HoldWatcher {
        let holds = self.hold_set.holds();
        holds.last().expect("a guard holds at least one node")
    }

    /// With what the client says of the session, where that is why this is lost.
    fn add_loss_detail(&self, error: Error) -> Error {
        let hold = self.last_hold();
        error.with_loss_detail(&hold.client, hold.session)
    }

    /// As [`Guard::state`]; `Released` once the last guard is gone.
    pub fn state(&self) -> HoldState {
        self.hold_set.state()
    }

    /// As [`Guard::is_held`].
    pub fn is_held(&self) -> bool {
        self.state() == HoldState::Held
    }

    /// As [`Guard::safe_for`]; zero once the last guard is gone.
    pub fn safe_for(&self) -> Duration {
        self.hold_set.safe_for()
    }

    /// As [`Guard::state_changes`].
    pub fn state_changes(&self) -> HoldStateChanges {
        let source = (self.hold_set.clone(), None);
        HoldStateChanges {
            items: Unfold::new(source, |source| Box::pin(next_state(source))),
        }
    }

    /// As [`Guard::run`]. Not for users: nothing keeps the guard from being released while the work runs.
    pub(crate) async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        self.run_until(StopWhen::default(), work).await
    }

    async fn run_until<F: Future>(&self, when: StopWhen, work: F) -> Result<F::Output, Error> {
        let result = self.hold_set.run(when, work).await;
        result.map_err(|stop| self.add_loss_detail(Error::from_stop(&self.path, stop)))
    }

    /// Waits until the state is another one than `from`, and returns it.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn changed(&self, from: HoldState) -> HoldState {
        self.hold_set.next_state(Some(from)).await
    }

    /// Waits for the end: [`Released`](HoldState::Released) or [`Lost`](HoldState::Lost).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn ended(&self) -> HoldState {
        let final_state = |state: HoldState| state.is_final().then_some(state);
        self.hold_set.wait_for_state(final_state).await
    }

    /// As [`Guard::path`].
    pub fn path(&self) -> ZPath<'_> {
        self.last_hold().path.as_path()
    }

    /// As [`Guard::session_id`].
    pub fn session_id(&self) -> SessionId {
        self.last_hold().session
    }

    /// As [`Guard::fencing_token`].
    pub fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.last_hold().token)
    }

    /// As [`Guard::fenced_multi`].
    pub fn fenced_multi(&self) -> Multi<'_> {
        let mut multi = self.fence.client.multi();
        for (path, version) in &self.fence.checks {
            multi.check(path).version(*version);
        }
        multi
    }
}

/// The states of something that is held: the present one, then each that follows, up to `Lost` or `Released`, after which the
/// stream is over. From [`Guard::state_changes`]. States that are over before the next one is asked for are left out.
#[derive(Debug)]
#[must_use = "a stream does nothing unless polled"]
pub struct HoldStateChanges {
    items: Unfold<(HoldSet, Option<HoldState>), HoldState>,
}

stream! {
    /// The next state; `None` after the last.
    HoldStateChanges, HoldState
}

impl HoldStateChanges {
    /// Waits for a state that is `predicate`, and returns it: the present one, if it is and was not yielded yet. `None` if the hold
    /// ends first.
    ///
    /// # Cancellation
    ///
    /// States that were passed over stay so.
    pub async fn wait_for(
        &mut self,
        mut predicate: impl FnMut(&HoldState) -> bool,
    ) -> Option<HoldState> {
        loop {
            let state = self.next().await?;
            if predicate(&state) {
                return Some(state);
            }
        }
    }
}

async fn next_state(
    (hold_set, last): (HoldSet, Option<HoldState>),
) -> Option<(HoldState, (HoldSet, Option<HoldState>))> {
    if last.is_some_and(HoldState::is_final) {
        return None;
    }
    let state = hold_set.next_state(last).await;
    Some((state, (hold_set, Some(state))))
}
