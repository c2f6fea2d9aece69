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
use crate::kit::hold::{Hold, HoldWatcher};
use crate::kit::hold_state::{HoldState, Loss};
use crate::kit::node::ANY_VERSION;
use crate::kit::run::Watched;
use crate::kit::series::{Series, stream};
use crate::kit::setback::Setback;
use crate::kit::stop::StopWhen;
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
/// * [`state`](Self::state): `Held`, `Suspended` (the connection is lost: in doubt) or `Lost` (over, for good);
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
/// Whatever asks a server ([`release`](Self::release), [`verify`](Self::verify), [`settled`](Self::settled)) pauses after a lost
/// connection before it asks again: outside of a tokio runtime with a timer that panics. To drop a guard needs none.
#[derive(Debug)]
#[must_use = "a guard that is dropped lets go"]
#[doc(alias = "MutexGuard")]
#[doc(alias = "Lease")]
pub struct Guard {
    held: Arc<Held>,
}

/// What the guards of one acquisition share. Dropping it lets go.
#[derive(Debug)]
pub(crate) struct Held {
    holds: Vec<Hold>,
    watcher: GuardWatcher,
}

impl Held {
    fn new(path: &str, holds: Vec<Hold>) -> Self {
        let watchers = holds.iter().map(|hold| hold.watcher().clone());
        let last = holds.last().expect("a guard holds at least one node");
        let checks = holds
            .iter()
            .map(|hold| (hold.path().to_owned(), ANY_VERSION));
        let watcher = GuardWatcher {
            path: path.into(),
            watched: Watched::new(watchers),
            fence: Fence::new(last.watcher(), checks.collect()),
        };
        Self { holds, watcher }
    }

    pub(crate) fn state(&self) -> HoldState {
        self.watcher.state()
    }
}

impl Guard {
    pub(crate) fn new(held: Arc<Held>) -> Self {
        Self { held }
    }

    /// `path` is the recipe's; there must be at least one hold.
    pub(crate) fn of(path: impl AsRef<str>, holds: Vec<Hold>) -> Self {
        Self::new(Arc::new(Held::new(path.as_ref(), holds)))
    }

    /// Both as one, under a new path. They must have been acquired just now: nobody shares them.
    pub(crate) fn and(self, next: Self, path: &str) -> Self {
        let holds = [self, next].map(|guard| Arc::into_inner(guard.held));
        let holds = holds.into_iter().flatten().flat_map(|held| held.holds);
        Self::of(path, holds.collect())
    }

    pub(crate) fn holds(&self) -> &[Hold] {
        &self.held.holds
    }

    /// Ends the work under all guards of this acquisition, because somebody else is to have it next. The last guard lets go, as always.
    pub(crate) fn hand_over(&self) {
        self.holds().iter().for_each(Hold::hand_over);
    }

    pub(crate) fn held_weakly(&self) -> Weak<Held> {
        Arc::downgrade(&self.held)
    }

    fn watched(&self) -> &Watched {
        &self.held.watcher.watched
    }

    /// Another guard of the same acquisition, without a request: it is let go when the last one is.
    ///
    /// What was lost gives guards that are lost.
    pub fn reenter(&self) -> Self {
        Self {
            held: Arc::clone(&self.held),
        }
    }

    /// What is known of this, without a part in it: for tasks that do not own the guard. Clones are cheap.
    pub fn watcher(&self) -> GuardWatcher {
        self.held.watcher.clone()
    }

    /// The holder's node; of several the last that was made.
    pub fn path(&self) -> ZPath<'_> {
        self.held.watcher.node().path.as_path()
    }

    /// The session that holds.
    pub fn session_id(&self) -> SessionId {
        self.held.watcher.session_id()
    }

    /// A number greater than that of every earlier holder, where there is one at a time.
    pub fn fencing_token(&self) -> FencingToken {
        self.held.watcher.fencing_token()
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
        self.held.state()
    }

    /// Whether the state is `Held`: neither in doubt nor lost.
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
        self.held.watcher.safe_for()
    }

    /// Follows the state, for a `select!` on more than the loss: a stream that yields the present one first.
    pub fn state_changes(&self) -> HoldChanges {
        self.held.watcher.state_changes()
    }

    /// Fails unless this is held, without a request.
    ///
    /// # Errors
    ///
    /// [`Lost`](ErrorKind::Lost), or [`Suspended`](ErrorKind::Suspended) while in doubt.
    pub fn ensure(&self) -> Result<(), Error> {
        self.judge(self.state())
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
    pub async fn settled(&self) -> Result<(), Error> {
        let clear = || {
            self.watched()
                .until_state(|state| (state != HoldState::Suspended).then_some(state))
        };
        loop {
            tokio::select! {
                biased;
                state = clear() => return self.judge(state),
                // A doubt that is mere silence changes no state, and ends with an answer, for which somebody must ask.
                asked = self.look() => if let Err(error) = asked {
                    tracing::debug!(%error, "nothing more can be asked");
                    return self.judge(clear().await);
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
        let state = self.look().await?;
        self.judge(state)
    }

    async fn look(&self) -> Result<HoldState, Error> {
        let mut state = HoldState::Held;
        for hold in &self.held.holds {
            let seen = hold.verify().await;
            state = state.and(seen.map_err(|error| Error::failed(self.recipe(), error))?);
        }
        Ok(state)
    }

    /// The recipe's path.
    fn recipe(&self) -> &str {
        &self.held.watcher.path
    }

    fn judge(&self, state: HoldState) -> Result<(), Error> {
        let path = self.recipe();
        match state {
            HoldState::Held => Ok(()),
            HoldState::Suspended => Err(Error::new(path, ErrorKind::Suspended)),
            HoldState::Lost(loss) => Err(self.held.watcher.explain(Error::lost(path, loss))),
            // A guard exists, so nobody released; the only way here is a release that was refused by the server.
            HoldState::Released => Err(Error::lost(path, Loss::NodeDeleted)),
        }
    }

    /// Waits until the loss is certain. Never resolves if this is not lost. Work that must not go on beside that of the
    /// next holder has to end before: see [`run`](Self::run).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn lost(&self) -> Loss {
        let loss = |state| match state {
            HoldState::Lost(loss) => Some(loss),
            _ => None,
        };
        self.watched().until_state(loss).await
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
    /// * [`Unsafe`](ErrorKind::Unsafe): somebody else may hold from now on; whether that is so is not known yet.
    ///   [`settled`](Self::settled) waits until it is, and then the work can be taken up again under this guard. Or drop the guard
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
        self.held.watcher.run_until(when, work.into_future()).await
    }

    /// A transaction that the server refuses unless the holder's node is still there: for writes to ZooKeeper itself, safe even
    /// if this process was paused since. `NO_NODE` at one of its first operations (there is one for each node held) means that
    /// this is lost.
    ///
    /// It is sent only in the holder's session. After that session has ended, it fails with
    /// [`SessionExpired`](zk_client::ErrorKind::SessionExpired).
    pub fn fenced_multi(&self) -> Multi<'_> {
        self.held.watcher.fenced_multi()
    }

    /// Requests by others to let go; see [`Revoker`](crate::Revoker). Each call gives a stream of its own, which starts with
    /// the request that stands, if one does.
    #[doc(alias = "makeRevocable")]
    pub fn revocations(&self) -> Revocations {
        let node = self.held.watcher.node();
        Revocations::new(node.data.clone(), node.state.clone())
    }

    /// The client whose session holds.
    pub fn client(&self) -> &Client {
        &self.held.watcher.node().client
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
        let Some(held) = Arc::into_inner(self.held) else {
            return Ok(());
        };
        let path = &held.watcher.path;
        let mut released = Ok(());
        for hold in held.holds.iter().rev() {
            let one = match hold.watcher().state() {
                // Until this moment the node kept the next leader waiting for the end of the work.
                HoldState::Lost(loss) if loss != Loss::HandedOver => Err(Error::lost(path, loss)),
                _ => hold.release().await.map_err(|setback| match setback {
                    Setback::Closed => Error::lost(path, Loss::ClientClosed),
                    setback => Error::setback(path, setback),
                }),
            };
            released = released.and(one);
        }
        released.map_err(|error| held.watcher.explain(error))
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
    watched: Watched,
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
    pub(crate) fn of(hold: HoldWatcher, checks: Vec<(ZPathBuf, i32)>) -> Self {
        Self {
            path: hold.path.as_str().into(),
            fence: Fence::new(&hold, checks),
            watched: Watched::new(std::iter::once(hold)),
        }
    }

    /// The last that was acquired: its transaction is the newest.
    fn node(&self) -> &HoldWatcher {
        let holds = self.watched.holds();
        holds.last().expect("a guard holds at least one node")
    }

    /// With what the client says of the session, where that is why this is lost.
    fn explain(&self, error: Error) -> Error {
        let node = self.node();
        error.in_session(&node.client, node.session)
    }

    /// As [`Guard::state`]; `Released` once the last guard is gone.
    pub fn state(&self) -> HoldState {
        self.watched.state()
    }

    /// As [`Guard::is_held`].
    pub fn is_held(&self) -> bool {
        self.state() == HoldState::Held
    }

    /// As [`Guard::safe_for`]; zero once the last guard is gone.
    pub fn safe_for(&self) -> Duration {
        self.watched.safe_for()
    }

    /// As [`Guard::state_changes`].
    pub fn state_changes(&self) -> HoldChanges {
        let source = (self.watched.clone(), None);
        HoldChanges {
            items: Series::new(source, |source| Box::pin(next_state(source))),
        }
    }

    /// As [`Guard::run`]. Not for users: nothing keeps the guard from being released while the work runs.
    pub(crate) async fn run<F: Future>(&self, work: F) -> Result<F::Output, Error> {
        self.run_until(StopWhen::default(), work).await
    }

    async fn run_until<F: Future>(&self, when: StopWhen, work: F) -> Result<F::Output, Error> {
        let done = self.watched.run(when, work).await;
        done.map_err(|stop| self.explain(Error::stopped(&self.path, stop)))
    }

    /// Waits until the state is another one than `from`, and returns it.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn changed(&self, from: HoldState) -> HoldState {
        self.watched.next_state(Some(from)).await
    }

    /// Waits for the end: [`Released`](HoldState::Released) or [`Lost`](HoldState::Lost).
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub async fn ended(&self) -> HoldState {
        let end = |state: HoldState| state.is_final().then_some(state);
        self.watched.until_state(end).await
    }

    /// As [`Guard::path`].
    pub fn path(&self) -> ZPath<'_> {
        self.node().path.as_path()
    }

    /// As [`Guard::session_id`].
    pub fn session_id(&self) -> SessionId {
        self.node().session
    }

    /// As [`Guard::fencing_token`].
    pub fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.node().token)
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
pub struct HoldChanges {
    items: Series<(Watched, Option<HoldState>), HoldState>,
}

stream! {
    /// The next state; `None` after the last.
    HoldChanges, HoldState
}

impl HoldChanges {
    /// Waits for a state that is `wanted`, and returns it: the present one, if it is and was not yielded yet. `None` if the hold
    /// ends first.
    ///
    /// # Cancellation
    ///
    /// States that were passed over stay so.
    pub async fn wait_for(
        &mut self,
        mut wanted: impl FnMut(&HoldState) -> bool,
    ) -> Option<HoldState> {
        loop {
            let state = self.next().await?;
            if wanted(&state) {
                return Some(state);
            }
        }
    }
}

async fn next_state(
    (watched, last): (Watched, Option<HoldState>),
) -> Option<(HoldState, (Watched, Option<HoldState>))> {
    if last.is_some_and(HoldState::is_final) {
        return None;
    }
    let state = watched.next_state(last).await;
    Some((state, (watched, Some(state))))
}
