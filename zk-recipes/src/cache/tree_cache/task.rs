//! The background task that keeps a cache up to date.
//!
//! The task sends the requests that a [`ReadPlanner`] schedules, and passes watch events and
//! replies back to the planner. It also notifies subscribers of changes.

use std::cmp::Reverse;
use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::{BoxFuture, Either, FutureExt as _, MaybeDone, maybe_done};
use tokio::sync::{mpsc, watch};
use tokio::task::{coop, yield_now};
use tokio::time::{Instant, sleep_until};
use zk_client::__private::ClientExt as _;
use zk_client::{Client, ErrorCode, ErrorKind, EventKind, NodeData, ZPathBuf};

use super::planner::{Found, Names, Read, ReadPlanner, ReadRequest};
use super::tree::Tree;
use super::{CacheScope, CacheStatus, Command, SyncWaiter};
use crate::error::Error;
use crate::session::backoff::{Backoff, MAX_DELAY, pause};
use crate::session::{AttemptError, ConnectionMonitor, ConnectionState};
use crate::sync::RwLock;
use crate::znode::batch::is_batch_too_large;
use crate::znode::commit_marker::is_commit_marker;
use crate::znode::persistent_watch::{ManagedWatch, WatchScope};

/// The maximum number of reads in one request.
///
/// This keeps the reply within the client's default size limit, even if every node has the maximum
/// data size. If a reply is too large anyway, the task falls back to one read per request.
const MAX_BATCH_NODES: usize = 32;
/// The number of replies to process before yielding to other tasks.
const MAX_REPLIES_PER_POLL: usize = 4;
/// The number of listed names to process before yielding to other tasks.
const MAX_NAMES_PER_POLL: usize = 10_000;
/// The maximum number of unreadable nodes that are read again periodically.
const MAX_DENIED_NODES: usize = 1024;

pub(super) struct CacheTask {
    /// A client view whose requests wait indefinitely for a connection.
    client: Client,
    connection: ConnectionMonitor,
    scope: CacheScope,
    tree: Arc<RwLock<Tree>>,
    status: watch::Sender<CacheStatus>,
    watch: ManagedWatch,
    planner: ReadPlanner,
    /// The current limit on reads per request.
    batch_size: usize,
    /// Requests whose replies have not been processed yet, in the order they were sent.
    in_flight: VecDeque<MaybeDone<BoxFuture<'static, ReadResult>>>,
    /// The pending `sync` calls. Each is paired with the value that [`ReadPlanner::mark`] returned
    /// for it, which is used to check whether the sync has completed.
    sync_waiters: Vec<(u64, SyncWaiter)>,
    /// Whether the tree has changed since the last `publish`.
    has_changed: bool,
    /// Whether the watch overflowed during the current scan, which must therefore be repeated.
    is_rescan_due: bool,
    /// The number of deletion and `Gap` events so far.
    deletion_count: u64,
    /// The nodes to read again, because their ACL has denied the last read.
    denied: BTreeSet<ZPathBuf>,
    has_reported_denial: bool,
    backoff: Backoff,
}

type ReadResult = Result<Vec<Found>, zk_client::Error>;

impl CacheTask {
    pub(super) fn new(
        client: Client,
        scope: CacheScope,
        tree: Arc<RwLock<Tree>>,
        status: watch::Sender<CacheStatus>,
    ) -> Self {
        Self {
            connection: ConnectionMonitor::new(&client),
            watch: new_watch(&client, &scope),
            planner: ReadPlanner::new(scope.max_depth, scope.keep_replaced, MAX_BATCH_NODES),
            batch_size: MAX_BATCH_NODES,
            client,
            scope,
            tree,
            status,
            in_flight: VecDeque::new(),
            sync_waiters: Vec::new(),
            has_changed: false,
            is_rescan_due: false,
            deletion_count: 0,
            denied: BTreeSet::new(),
            has_reported_denial: false,
            backoff: Backoff::new(),
        }
    }

    /// Runs until the cache or the client is closed, or every `TreeCache` handle is dropped.
    pub(super) async fn run(mut self, mut commands: mpsc::UnboundedReceiver<Command>) {
        let mut connection = self.connection.clone();
        let mut reread_at = Instant::now() + MAX_DELAY;
        loop {
            let failure = tokio::select! {
                biased;
                command = commands.recv() => match command {
                    Some(Command::Sync(waiter)) => {
                        self.add_sync_waiter(waiter);
                        continue;
                    }
                    Some(Command::Close) | None => return,
                },
                state = connection.changed() => {
                    match state {
                        state if state.is_final() => return,
                        // The watch yields a `Gap` event on reconnect, which triggers a rescan.
                        ConnectionState::Connected(_) => {}
                        _ => self.planner.on_disconnect(),
                    }
                    continue;
                }
                () = sleep_until(reread_at) => {
                    reread_at = Instant::now() + MAX_DELAY;
                    self.reread_hidden_nodes();
                    continue;
                }
                failure = std::future::poll_fn(|cx| self.poll(cx)) => failure,
            };
            match failure {
                AttemptError::Closed => return,
                AttemptError::SessionEnded => {}
                AttemptError::Request(error)
                    if is_batch_too_large(&error) && self.batch_size > 1 =>
                {
                    self.batch_size = 1;
                    self.planner = self.new_planner();
                    self.rescan();
                    continue;
                }
                failure => {
                    self.on_error(Error::from_attempt(&self.client, &self.scope.path, failure));
                    tokio::select! {
                        biased;
                        () = wait_stopped(&mut commands, &mut self.sync_waiters) => return,
                        should_retry = pause(&self.client, self.backoff.next_delay()) => {
                            if !should_retry {
                                return;
                            }
                        }
                    }
                }
            }
            self.in_flight.clear();
            self.planner = self.new_planner();
            self.watch = new_watch(&self.client, &self.scope);
        }
    }

    /// Reads the nodes whose ACL may have changed, which triggers no watch event.
    fn reread_hidden_nodes(&mut self) {
        if !self.planner.is_live() {
            return;
        }
        let mut tree = self.tree.write();
        if self.scope.poll_missing_root && tree.root().is_none() {
            self.denied.insert(self.scope.path.clone());
        }
        for path in std::mem::take(&mut self.denied) {
            let mut event = zk_client::__private::gap_event(path);
            event.kind = EventKind::Created;
            self.planner.on_event(&mut tree, &event);
        }
    }

    fn new_planner(&self) -> ReadPlanner {
        ReadPlanner::new(
            self.scope.max_depth,
            self.scope.keep_replaced,
            self.batch_size,
        )
    }

    /// Abandons in-flight reads and reloads the whole tree. Pending `sync` calls are restarted.
    fn rescan(&mut self) {
        self.is_rescan_due = false;
        self.connection.mark_seen();
        self.in_flight.clear();
        self.planner.rescan(&self.tree.read());
        self.status.send_modify(CacheStatus::mark_stale);
        for (_, waiter) in std::mem::take(&mut self.sync_waiters) {
            self.add_sync_waiter(waiter);
        }
    }

    /// Registers `waiter` to be notified once the cache reflects every change made so far.
    fn add_sync_waiter(&mut self, waiter: SyncWaiter) {
        if !waiter.is_closed() {
            let mark = self.planner.mark();
            self.sync_waiters.push((mark, waiter));
        }
    }

    /// Processes events and replies. Returns `Ready` only on failure.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<AttemptError> {
        for _ in 0..MAX_REPLIES_PER_POLL {
            if let Err(failure) = self.drain_events(cx) {
                return Poll::Ready(failure);
            }
            self.send_reads(cx);
            if self.is_rescan_due && self.planner.is_live() {
                self.rescan();
                continue;
            }
            let has_reply = match self.in_flight.front_mut() {
                None => false,
                Some(first) => first.poll_unpin(cx).is_ready(),
            };
            if !has_reply {
                self.publish();
                return Poll::Pending;
            }
            // Any event that the server sent before this reply has arrived by now and must be
            // applied first. A `Gap` event can discard all in-flight reads, including this one.
            if let Err(failure) = self.drain_events(cx) {
                return Poll::Ready(failure);
            }
            // Without cooperative budget, the watch appears empty even if events remain.
            if !coop::has_budget_remaining() {
                break;
            }
            if let Some(MaybeDone::Done(result)) = self.in_flight.pop_front() {
                match result {
                    Ok(reply) => self.on_reply(reply),
                    Err(error) => return Poll::Ready(error.into()),
                }
            }
        }
        self.publish();
        // Unlike an immediate wakeup, this lets the runtime poll its timers and sockets first.
        let _ = pin!(yield_now()).poll(cx);
        Poll::Pending
    }

    /// Applies all watch events received so far.
    fn drain_events(&mut self, cx: &mut Context<'_>) -> Result<(), AttemptError> {
        loop {
            let Poll::Ready(event) = self.watch.poll_next(cx) else {
                return Ok(());
            };
            let event = event.ok_or(AttemptError::Closed)??;
            if matches!(event.kind, EventKind::Deleted | EventKind::Gap) {
                self.deletion_count += 1;
            }
            match event.kind {
                // Restarting the scan at each overflow could keep it from ever finishing.
                EventKind::Gap if self.planner.is_scanning() && self.has_stayed_connected() => {
                    self.is_rescan_due = true;
                }
                EventKind::Gap => self.rescan(),
                _ => self.has_changed |= self.planner.on_event(&mut self.tree.write(), &event),
            }
        }
    }

    /// Returns `true` if the connection has not changed since the scan started.
    fn has_stayed_connected(&self) -> bool {
        let session = self.client.session_id();
        self.connection.has_stayed_connected(session)
    }

    /// Sends all requests that the planner has scheduled, up to its in-flight limit.
    fn send_reads(&mut self, cx: &mut Context<'_>) {
        while let Some(request) = self.next_request() {
            let client = self.client.clone();
            let scope = self.scope.clone();
            let mut read = maybe_done(match request {
                ReadRequest::Reads(reads) => read_all(client, scope, reads).boxed(),
                ReadRequest::Sync => sync(client, scope).boxed(),
            });
            // The first poll sends the request, so poll now to preserve the order.
            let _ = read.poll_unpin(cx);
            self.in_flight.push_back(read);
        }
    }

    fn next_request(&mut self) -> Option<ReadRequest> {
        self.planner.next_request(&self.tree.read())
    }

    fn on_reply(&mut self, reply: Vec<Found>) {
        for found in &reply {
            if let Found::Unreadable { error, .. } = found
                && error.is_no_auth()
                && self.denied.len() < MAX_DENIED_NODES
            {
                if let Some(path) = error.path().and_then(|path| ZPathBuf::new(path).ok()) {
                    self.denied.insert(path);
                }
                if !std::mem::replace(&mut self.has_reported_denial, true) {
                    let context = "omitting nodes from a cache until their ACLs allow reading";
                    self.client.report_background_error(context, error.clone());
                }
            }
        }
        self.has_changed |= self.planner.on_reply(&mut self.tree.write(), reply);
    }

    /// Notifies subscribers of any changes, and wakes the callers whose `sync` has completed.
    fn publish(&mut self) {
        let is_live = self.planner.is_live() && !self.is_rescan_due;
        let has_changed = std::mem::take(&mut self.has_changed);
        self.status.send_if_modified(|status| {
            status.deletion_count = self.deletion_count;
            let should_notify = has_changed || status.is_live != is_live;
            if is_live {
                status.is_live = true;
                status.error = None;
            } else {
                status.mark_stale();
            }
            should_notify
        });
        if is_live {
            self.backoff.reset();
        }
        let reached = |(mark, waiter): &mut (u64, SyncWaiter)| {
            (is_live && self.planner.has_reached(*mark)) || waiter.is_closed()
        };
        for (_, waiter) in self.sync_waiters.extract_if(.., reached) {
            // The caller may have stopped waiting.
            let _ = waiter.send(());
        }
    }

    fn on_error(&mut self, error: Error) {
        // An outdated server is reported once. Further attempts fail locally until it is upgraded.
        let is_outdated = |error: &Error| error.code() == Some(ErrorCode::UNIMPLEMENTED);
        let was_outdated = self.status.borrow().error.as_ref().is_some_and(is_outdated);
        if !(was_outdated && is_outdated(&error)) {
            let context = "failed to read or watch the cached subtree; retrying";
            self.client.report_background_error(context, error.clone());
        }
        self.sync_waiters.retain(|(_, waiter)| !waiter.is_closed());
        self.status.send_modify(|status| {
            status.mark_stale();
            status.error = Some(error);
        });
    }
}

/// Waits until the cache is closed or every `TreeCache` handle is dropped. Any `sync` calls that
/// arrive in the meantime are queued until the next rescan.
async fn wait_stopped(
    commands: &mut mpsc::UnboundedReceiver<Command>,
    sync_waiters: &mut Vec<(u64, SyncWaiter)>,
) {
    while let Some(Command::Sync(waiter)) = commands.recv().await {
        sync_waiters.push((0, waiter));
    }
}

fn new_watch(client: &Client, scope: &CacheScope) -> ManagedWatch {
    let watch_scope = WatchScope {
        recursive: scope.max_depth > 0,
        ..WatchScope::recursive(scope.path.clone())
    };
    ManagedWatch::new(client.clone(), watch_scope)
}

fn is_reply_too_large(error: &zk_client::Error) -> bool {
    matches!(error.kind(), ErrorKind::ReplyTooLarge { .. })
}

/// Turns the error of one read into a result if the node is missing, its ACL denies access, its
/// data cannot be decompressed, or the reply is too large.
///
/// For the cache's root node, every error except `NoNode` is returned to the caller.
async fn skip_unreadable(
    client: &Client,
    scope: &CacheScope,
    path: &str,
    read: Result<Found, zk_client::Error>,
) -> Result<Found, zk_client::Error> {
    let error = match read {
        Err(error) if error.is_no_node() => return Ok(Found::Nothing),
        Err(error) if path != scope.path.as_str() => error,
        read => return read,
    };
    if matches!(error.kind(), ErrorKind::BadGzip(_)) || is_reply_too_large(&error) {
        let context = "failed to read a node; omitting it from the cache";
        client.report_background_error(context, error.clone());
    } else if !error.is_no_auth() {
        return Err(error);
    }
    let is_marked = scope.mark_unreadable && may_be_persistent(client, path).await?;
    Ok(Found::Unreadable { error, is_marked })
}

/// Returns `false` if the unreadable node at `path` is known to be ephemeral or gone.
async fn may_be_persistent(client: &Client, path: &str) -> Result<bool, zk_client::Error> {
    let name = path.rsplit_once('/').map_or(path, |(_, name)| name);
    if is_commit_marker(name) {
        return Ok(false);
    }
    match client.exists(path).await {
        Ok(stat) => Ok(stat.is_some_and(|stat| stat.ephemeral_owner.0 == 0)),
        // Newer servers also hide the metadata.
        Err(error) if error.is_no_auth() => Ok(true),
        Err(error) => Err(error),
    }
}

fn node_content(scope: &CacheScope, node: NodeData) -> Found {
    let data = if scope.cache_data {
        node.data
    } else {
        Bytes::new()
    };
    Found::Node(node.stat, data)
}

async fn read_all(client: Client, scope: CacheScope, reads: Vec<Read>) -> ReadResult {
    if let [read] = &reads[..] {
        let found = match read {
            Read::Node(path) => client
                .get_data(path)
                .await
                .map(|node| node_content(&scope, node)),
            Read::Children(path) => list_children(&client, path).await,
        };
        let found = skip_unreadable(&client, &scope, read.path(), found).await?;
        return Ok(vec![found]);
    }
    let mut batch = client.multi_read();
    let handles: Vec<_> = reads
        .iter()
        .map(|read| match read {
            Read::Node(path) => Either::Left(batch.get_data(path)),
            Read::Children(path) => Either::Right(batch.get_children(path)),
        })
        .collect();
    let results = batch.commit().await?;
    let mut reply = Vec::with_capacity(reads.len());
    for (read, handle) in reads.iter().zip(handles) {
        let found = match handle {
            Either::Left(node) => results
                .get(node)
                .map(|node| node_content(&scope, node.clone())),
            Either::Right(names) => results
                .get(names)
                .map(|names| Found::Children(names.iter().cloned().map(Reverse).collect())),
        };
        reply.push(skip_unreadable(&client, &scope, read.path(), found).await?);
    }
    Ok(reply)
}

async fn list_children(client: &Client, path: &str) -> Result<Found, zk_client::Error> {
    let listed = client.get_children(path).await?.names;
    let mut names = Names::with_capacity(listed.len());
    for name in listed {
        names.push(Reverse(name));
        if names.len().is_multiple_of(MAX_NAMES_PER_POLL) {
            yield_now().await;
        }
    }
    Ok(Found::Children(names))
}

async fn sync(client: Client, scope: CacheScope) -> ReadResult {
    client.sync(scope.path.as_path()).await?;
    Ok(Vec::new())
}
