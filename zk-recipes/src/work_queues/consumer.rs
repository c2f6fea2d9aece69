//! `QueueConsumer`: the items of a queue, one after the other. A task claims them; the user's side is a shelf on which they lie.
//!
//! What to claim is decided in [`backlog`](super::backlog), and how much of it in [`pace`](super::pace). Here are the reasons to look: a
//! user who asks, an event of the queue, a claim that is given back, and time.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use zk_client::{EventKind, WatchedEvent};
use zk_proto::ZPathBuf;

use super::backlog::{Backlog, Now};
use super::claim::{Attempt, Claims, Returned};
use super::delivery::Delivery;
use super::in_order::InOrder;
use super::items::Items;
use super::names::{Place, millis};
use super::shelf::{Over, Shelf};
use crate::error::Error;
use crate::kit::connection::{Connection, ConnectionState};
use crate::kit::lasting_watch::{LastingWatch, Scope};
use crate::kit::listing::child;
use crate::kit::setback::Setback;

/// How often to look whether other consumers have given items back, or have died. No event tells it: each consumer would have to be told of
/// each claim of all others.
const CLAIMS: Duration = Duration::from_secs(1);

/// The items of a queue, each as soon as it can be worked on: a stream. From `consume` of the queue.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = zk_server_lite::ZkServer::start().await?;
/// # let client = zk_client::Client::connect(server.connect_string()).await?;
/// use zk_recipes::DistributedQueue;
///
/// let jobs = DistributedQueue::new(&client, "/jobs")?;
/// jobs.put_all(["17.png", "18.png"]).await?;
///
/// let mut consumer = jobs.consume();
/// for expected in ["17.png", "18.png"] {
///     let job = consumer.next().await.ok_or("the client is closed")??;
///     assert_eq!(job.data(), expected);
///     job.ack().await?;
/// }
/// # Ok(()) }
/// ```
///
/// Errors come between the items: [`BadItem`](crate::ErrorKind::BadItem) for one that cannot be read,
/// [`TakenInDoubt`](crate::ErrorKind::TakenInDoubt) for one that may have been taken, [`Request`](crate::ErrorKind::Request) for one that this
/// client may not read. The stream goes on after them. It ends after an error that leaves nothing to wait for: the client is closed, or a
/// server refuses what a consumer has to do.
///
/// # Several at a time
///
/// To work on several items at a time, take the next one before the last is acknowledged. Where the work on an item takes a few
/// milliseconds at most, the consumer claims some items ahead, so that nobody waits for a server. What is not asked for within a second is
/// given back, except by a consumer that [takes items first](super::DistributedQueue::consume_at_most_once). The repository's `docs/recipes.md` has
/// a worker with four at a time, which ends with them when it is asked to stop.
///
/// A consumer takes the items in their order. Where several consumers are busy at the same queue, each of them begins a little behind the
/// first item, unless that is more urgent, because all would try the same one otherwise.
///
/// # Cancellation
///
/// Dropping this gives back the items that it has not delivered; deliveries are not affected. An
/// at-most-once consumer has to put them back in the background, which fails if the client is
/// closed first, so end it with [`close`](Self::close). Errors that were never returned become
/// [background errors](zk_client::Client::background_errors).
#[derive(Debug)]
#[must_use = "a consumer that is dropped takes nothing"]
#[doc(alias = "BlockingQueueConsumer")]
pub struct QueueConsumer {
    shelf: Arc<Shelf>,
    at_most_once: bool,
}

impl QueueConsumer {
    pub(super) fn start(items: &Arc<Items>, at_most_once: bool) -> Self {
        let shelf = Arc::new(Shelf::new());
        let (returned, returns) = mpsc::unbounded_channel();
        let claims = Claims {
            items: Arc::clone(items),
            connection: Connection::new(&items.client),
            returned,
        };
        let scope = Scope::below(items.path.clone());
        let worker = Worker {
            backlog: Backlog::new(items.kind),
            watch: LastingWatch::new(items.client.clone(), scope),
            shelf: Arc::clone(&shelf),
            claims,
            returns,
            at_most_once,
            is_stale: false,
            looked: Instant::now(),
            warned: false,
        };
        let over = Over(Arc::clone(&shelf));
        tokio::spawn(worker.run(over));
        Self {
            shelf,
            at_most_once,
        }
    }

    pub(super) fn poll(&self, cx: &mut Context<'_>) -> Poll<Option<Result<Delivery, Error>>> {
        self.shelf.poll(cx)
    }

    /// The next item.
    ///
    /// # Cancellation
    ///
    /// Safe. An at-most-once consumer starts a delete only while a call is waiting, so a future
    /// that is polled once and dropped never causes one. If the call is cancelled during the
    /// delete, the item goes to the next call or to [`close`](Self::close).
    pub async fn next(&mut self) -> Option<Result<Delivery, Error>> {
        let _waiting = self.at_most_once.then(|| Waiting(&self.shelf));
        std::future::poll_fn(|cx| self.poll(cx)).await
    }

    /// Stops taking items, and returns what would otherwise be lost: errors that
    /// [`next`](Self::next) has not returned, and items that an at-most-once consumer has removed
    /// from the queue but not delivered. Process those items or [requeue](Delivery::requeue) them.
    /// Claims on prefetched items are released in the background. Afterwards `next` returns `None`.
    ///
    /// If a delete or a claim is in flight, this waits for its result, which needs a connection.
    ///
    /// # Cancellation
    ///
    /// Safe: call it again to get the items.
    #[must_use = "these items are no longer in the queue"]
    pub async fn close(&mut self) -> Vec<Result<Delivery, Error>> {
        self.shelf.close();
        std::future::poll_fn(|cx| self.shelf.poll_leftovers(cx)).await
    }
}

/// Unregisters a call of `next` when it ends or is cancelled.
struct Waiting<'s>(&'s Shelf);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.state().waiting = None;
    }
}

impl futures_core::Stream for QueueConsumer {
    type Item = Result<Delivery, Error>;

    fn poll_next(self: std::pin::Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll(cx)
    }
}

impl Drop for QueueConsumer {
    fn drop(&mut self) {
        self.shelf.state().is_dropped = true;
        self.shelf.close();
    }
}

/// The task.
struct Worker {
    backlog: Backlog,
    watch: LastingWatch,
    shelf: Arc<Shelf>,
    claims: Claims,
    returns: mpsc::UnboundedReceiver<Returned>,
    at_most_once: bool,
    /// The queue has to be listed.
    is_stale: bool,
    /// When the claims were looked at last.
    looked: Instant,
    warned: bool,
}

impl Worker {
    /// `over` is dropped with the task, whatever ends it.
    async fn run(mut self, over: Over) {
        if let Err(setback) = self.work().await
            && !(matches!(setback, Setback::Closed) && self.shelf.state().is_closed)
        {
            self.shelf
                .fail(Error::setback(&self.claims.items.path, setback));
        }
        drop(over);
        let Self {
            mut claims,
            mut returns,
            watch,
            shelf,
            at_most_once,
            ..
        } = self;
        drop(watch);
        // After an error the user may still take what is on the shelf.
        while !shelf.state().is_dropped {
            let unasked = tidy(&shelf, at_most_once);
            tokio::select! {
                biased;
                Some(returned) = returns.recv() => claims.give_back(&returned).await,
                () = shelf.asked.notified() => {}
                () = sleep(unasked) => {}
            }
        }
        for error in shelf
            .take_errors()
            .into_iter()
            .filter(|error| !error.is_closed())
        {
            let what = "a queue consumer was dropped before it returned this error";
            claims.items.client.report_background_error(what, error);
        }
        for delivery in shelf.clear() {
            delivery.give_back().await;
        }
        // Each delivery has a sender. When the last one is gone, so is this task.
        claims.returned = mpsc::unbounded_channel().0;
        while let Some(returned) = returns.recv().await {
            claims.give_back(&returned).await;
        }
    }

    async fn work(&mut self) -> Result<(), Setback> {
        let mut wait = Some(Duration::ZERO);
        loop {
            let shelf = Arc::clone(&self.shelf);
            tokio::select! {
                biased;
                () = shelf.asked.notified() => {}
                event = std::future::poll_fn(|cx| self.watch.poll_next(cx)) => {
                    self.note(event.ok_or(Setback::Closed)??);
                }
                Some(returned) = self.returns.recv() => self.take_back(returned).await,
                () = sleep(wait) => {}
            }
            if let Ok(returned) = self.returns.try_recv() {
                self.take_back(returned).await;
            }
            self.note_waiting()?;
            if shelf.state().is_closed {
                return Ok(());
            }
            if self.is_stale {
                self.list().await?;
            }
            let is_asked = shelf.is_asked();
            if is_asked && self.looked.elapsed() >= CLAIMS && self.backlog.others_have_some() {
                self.look_at_claims().await?;
            }
            let ran_dry = self.fill().await?;
            // After `fill`, so that the timer covers what it prefetched.
            let unasked = tidy(&shelf, self.at_most_once);
            let others = is_asked && self.backlog.others_have_some();
            let others = others.then(|| CLAIMS.saturating_sub(self.looked.elapsed()));
            // Measured from the same instant, or an item that became due since would get no timer.
            let later = ran_dry.and_then(|now| self.backlog.next_in(now));
            wait = [unasked, others, later].into_iter().flatten().min();
        }
    }

    fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Now {
            wall: millis(wall.unwrap_or_default()),
            steady: self.shelf.now(),
        }
    }

    /// Takes in what has come already.
    fn note_waiting(&mut self) -> Result<(), Setback> {
        let mut now = Context::from_waker(Waker::noop());
        while let Poll::Ready(event) = self.watch.poll_next(&mut now) {
            self.note(event.ok_or(Setback::Closed)??);
        }
        Ok(())
    }

    fn note(&mut self, event: WatchedEvent) {
        let below = child(self.claims.items.path(), "");
        let name = event.path.as_str().strip_prefix(&below);
        let name = name.filter(|name| !name.is_empty() && !name.contains('/'));
        match (event.kind, name) {
            (EventKind::Gap, _) => self.is_stale = true,
            (EventKind::Created, Some(name)) => self.backlog.added(name),
            (EventKind::Deleted, Some(name)) => self.backlog.removed(name),
            _ => {}
        }
    }

    /// Gives back a claim, and all others that wait for it, in one round trip.
    async fn take_back(&mut self, first: Returned) {
        let mut under_way = JoinSet::new();
        let mut next = Some(first);
        while let Some(returned) = next {
            let claims = self.claims.clone();
            under_way.spawn(async move {
                claims.give_back(&returned).await;
                returned
            });
            next = self.returns.try_recv().ok();
        }
        while let Some(given_back) = under_way.join_next().await {
            if let Some(returned) = unless_aborted(given_back) {
                let now = self.now();
                self.backlog.returned(returned.place, returned.handed, now);
            }
        }
    }

    async fn list(&mut self) -> Result<(), Setback> {
        let items = Arc::clone(&self.claims.items);
        let names = names(&self.shelf, &items, &items.path).await?;
        self.is_stale = false;
        if let (Some(child), false) = (self.backlog.listed(&names), self.warned) {
            self.warned = true;
            tracing::warn!(path = %items.path, child, "a child that is no item is ignored");
        }
        Ok(())
    }

    async fn look_at_claims(&mut self) -> Result<(), Setback> {
        let items = Arc::clone(&self.claims.items);
        let names = names(&self.shelf, &items, &items.lock_path).await?;
        self.looked = Instant::now();
        self.backlog.claimed(&names);
        Ok(())
    }

    /// Claims as many items as the user wants. If there are too few, returns when none was available.
    async fn fill(&mut self) -> Result<Option<Now>, Setback> {
        loop {
            let now = self.shelf.now();
            let mut wanted = self.shelf.state().wanted(now);
            if self.at_most_once {
                // What nobody has asked for would be lost with this process.
                wanted = wanted.min(1) * usize::from(self.shelf.state().waiting.is_some());
            }
            if wanted == 0 {
                return Ok(None);
            }
            let random = fastrand::u32(..) as usize;
            let now = self.now();
            let next = self.backlog.next(wanted, now, random);
            if next.is_empty() {
                return Ok(Some(now));
            }
            self.claim(next).await?;
        }
    }

    async fn claim(&mut self, places: Vec<Place>) -> Result<(), Setback> {
        let mut connection = self.claims.connection.clone();
        let connected = self.shelf.unless_closed(connection.usable()).await?;
        let ConnectionState::Connected(session) = connected else {
            return Err(Setback::Closed);
        };
        let mut in_order = InOrder::new(&places);
        let mut attempts = JoinSet::new();
        for place in places {
            let (claims, at_most_once) = (self.claims.clone(), self.at_most_once);
            let shelf = Arc::clone(&self.shelf);
            attempts.spawn(async move {
                let attempt = if at_most_once {
                    claims.take(place.clone(), &shelf).await
                } else {
                    claims.claim(place.clone(), session).await
                };
                (place, attempt)
            });
        }
        let (mut won, mut refused) = (0, 0);
        let mut failed = None;
        while let Some(attempt) = attempts.join_next().await {
            let Some((place, mut attempt)) = unless_aborted(attempt) else {
                return Err(Setback::Closed);
            };
            let brought = match &mut attempt {
                Ok(Attempt::Won(deliveries)) => std::mem::take(deliveries),
                _ => Vec::new(),
            };
            let free = in_order.ended(&place, brought);
            if !free.is_empty() {
                self.shelf.put(free);
            }
            match attempt {
                Ok(Attempt::Won(_)) => won += 1,
                Ok(Attempt::Refused(place)) => {
                    refused += 1;
                    self.backlog.refused(place);
                }
                Ok(Attempt::Unwanted(place)) => {
                    let now = self.now();
                    self.backlog.returned(place, false, now);
                }
                Ok(Attempt::Gone(place)) => self.backlog.gone(&place),
                Ok(Attempt::Bad(place, errors)) => {
                    self.backlog.gone(&place);
                    for error in errors {
                        self.shelf.fail(error);
                    }
                }
                // It is tried again in the next session.
                Err(Setback::SessionEnded) => {
                    let now = self.now();
                    self.backlog.returned(place, false, now);
                }
                // The others go on: a claim whose answer nobody waits for would stay as long as the session.
                Err(setback) => failed = Some(setback),
            }
        }
        self.backlog.tried(won, refused);
        failed.map_or(Ok(()), Err)
    }
}

/// Gives back prefetched items that the user has not taken, and returns when to check again.
fn tidy(shelf: &Shelf, at_most_once: bool) -> Option<Duration> {
    // An item that was already taken out of the queue would lose its place.
    if at_most_once { None } else { shelf.tidy() }
}

/// Sleeps forever on `None`.
async fn sleep(duration: Option<Duration>) {
    match duration {
        Some(duration) => tokio::time::sleep(duration).await,
        None => std::future::pending().await,
    }
}

/// The names of the children; there are none where the path is missing.
async fn names(shelf: &Shelf, items: &Items, path: &ZPathBuf) -> Result<Vec<String>, Setback> {
    let list = items.client.get_children(path).send();
    match shelf.unless_closed(list).await? {
        Ok(children) => Ok(children.names),
        Err(error) if error.is_no_node() => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// What a task has returned; `None` if the runtime ends.
pub(super) fn unless_aborted<T>(ended: Result<T, JoinError>) -> Option<T> {
    match ended.map_err(JoinError::try_into_panic) {
        Ok(returned) => Some(returned),
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => None,
    }
}
