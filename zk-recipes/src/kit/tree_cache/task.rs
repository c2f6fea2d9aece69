//! The task that keeps a mirror: it asks the questions of [`ReadPlanner`], hands it events and answers, and tells others of changes.
//!
//! A server before ZooKeeper 3.6 refuses the watch that tells of all nodes. Then each read leaves a watch of its own, until the session
//! ends; in the next one the lasting watch is tried again, because servers are replaced by newer ones.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use zk_client::{Client, ErrorCode, ErrorKind, EventKind, NodeData, OneshotWatch, Stat};

use super::oneshot_watches::OneshotWatches;
use super::planner::{ReadPlanner, ReadReply, ReadRequest, WatchMode};
use super::{CacheScope, CacheStatus, Shared, SyncWaiter};
use crate::error::Error;
use crate::kit::attempt_error::AttemptError;
use crate::kit::connection::{ConnectionMonitor, ConnectionState};
use crate::kit::persistent_watch::{self, ManagedWatch};

/// How many nodes are read in one request: with data as long as servers take, the answer is still one that clients take. One that takes shorter ones
/// is given a node at a time.
const MAX_BATCH_NODES: usize = 32;
/// After so many answers other tasks have their turn.
const MAX_REPLIES_PER_POLL: usize = 32;
/// The pause after a refusal; doubles up to the longest.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(10);

pub(super) struct CacheTask {
    /// It waits for a connection.
    client: Client,
    connection: ConnectionMonitor,
    scope: CacheScope,
    shared: Arc<Shared>,
    status: watch::Sender<CacheStatus>,
    watches: Watches,
    planner: ReadPlanner,
    /// How many nodes are read in one request.
    batch_size: usize,
    /// The questions that have no answer yet, in their order.
    in_flight: VecDeque<PendingRead>,
    /// Who waits until the mirror has come to a mark.
    sync_waiters: Vec<(u64, SyncWaiter)>,
    /// Since others were told.
    has_changed: bool,
    backoff: Duration,
}

enum Watches {
    Persistent(ManagedWatch),
    Oneshot(OneshotWatches),
}

type ReadResult = Result<(ReadReply, Vec<OneshotWatch>), zk_client::Error>;

enum PendingRead {
    InFlight(Pin<Box<dyn Future<Output = ReadResult> + Send>>),
    Done(ReadResult),
}

impl CacheTask {
    pub(super) fn new(
        client: Client,
        scope: CacheScope,
        shared: Arc<Shared>,
        status: watch::Sender<CacheStatus>,
    ) -> Self {
        Self {
            connection: ConnectionMonitor::new(&client),
            watches: persistent_watches(&client, &scope),
            planner: ReadPlanner::new(scope.max_depth, scope.keep_replaced, MAX_BATCH_NODES),
            batch_size: MAX_BATCH_NODES,
            client,
            scope,
            shared,
            status,
            in_flight: VecDeque::new(),
            sync_waiters: Vec::new(),
            has_changed: false,
            backoff: INITIAL_BACKOFF,
        }
    }

    /// Until nobody calls any more, or the client is closed.
    pub(super) async fn run(mut self, mut sync_requests: mpsc::UnboundedReceiver<SyncWaiter>) {
        let mut connection = self.connection.clone();
        loop {
            let failure = tokio::select! {
                biased;
                request = sync_requests.recv() => match request {
                    Some(waiter) => {
                        self.add_sync_waiter(waiter);
                        continue;
                    }
                    None => return,
                },
                state = connection.changed() => match state {
                    ConnectionState::Closed => return,
                    state => {
                        self.on_connection_change(state);
                        continue;
                    }
                },
                failure = std::future::poll_fn(|cx| self.poll(cx)) => failure,
            };
            match failure {
                AttemptError::Closed => return,
                AttemptError::SessionEnded => {}
                AttemptError::Request(error)
                    if is_unimplemented(&error) && self.is_persistent() =>
                {
                    tracing::info!(path = %self.scope.path, "the server has no persistent watches: each node gets one-shot watches");
                    self.watches = Watches::Oneshot(OneshotWatches::default());
                    self.rescan(WatchMode::Oneshot);
                    continue;
                }
                AttemptError::Request(error)
                    if is_reply_too_large(&error)
                        && self.is_persistent()
                        && self.batch_size > 1 =>
                {
                    self.batch_size = 1;
                    self.planner = self.new_planner();
                    self.rescan(WatchMode::Persistent);
                    continue;
                }
                failure => {
                    let error = Error::from_attempt(&self.scope.path, failure);
                    let context = "a part of the tree that is to be mirrored is refused";
                    self.client.report_background_error(context, error.clone());
                    self.on_error(error);
                    tokio::select! {
                        biased;
                        () = wait_handles_dropped(&mut sync_requests, &mut self.sync_waiters) => return,
                        () = tokio::time::sleep(self.backoff) => {}
                    }
                    self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
                }
            }
            self.in_flight.clear();
            self.planner = self.new_planner();
            self.watches = persistent_watches(&self.client, &self.scope);
        }
    }

    fn new_planner(&self) -> ReadPlanner {
        ReadPlanner::new(
            self.scope.max_depth,
            self.scope.keep_replaced,
            self.batch_size,
        )
    }

    fn is_persistent(&self) -> bool {
        matches!(self.watches, Watches::Persistent(_))
    }

    fn on_connection_change(&mut self, state: ConnectionState) {
        match state {
            ConnectionState::Connected(_) if !self.is_persistent() => {
                self.planner.on_reconnect();
            }
            // The lasting watch has a gap then.
            ConnectionState::Connected(_) => {}
            _ => self.planner.on_disconnect(),
        }
    }

    /// Reads everything again, and what is not answered yet too.
    fn rescan(&mut self, mode: WatchMode) {
        self.in_flight.clear();
        let shared = Arc::clone(&self.shared);
        let tree = shared.tree.read().unwrap_or_else(PoisonError::into_inner);
        self.planner.rescan(&tree, mode);
        drop(tree);
        self.status.send_modify(CacheStatus::mark_stale);
        for (_, waiter) in std::mem::take(&mut self.sync_waiters) {
            self.add_sync_waiter(waiter);
        }
    }

    /// Tells the caller when the mirror has everything that has happened until now.
    fn add_sync_waiter(&mut self, waiter: SyncWaiter) {
        let mark = self.planner.mark();
        self.sync_waiters.push((mark, waiter));
    }

    /// Ready only when it cannot go on.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<AttemptError> {
        for _ in 0..MAX_REPLIES_PER_POLL {
            if let Err(failure) = self.drain_events(cx) {
                return Poll::Ready(failure);
            }
            self.send_reads(cx);
            let has_reply = match self.in_flight.front_mut() {
                None => false,
                Some(first) => first.poll(cx),
            };
            if !has_reply {
                self.publish();
                return Poll::Pending;
            }
            // What the server told before it answered is here by now. After a gap the answer is gone with all others.
            if let Err(failure) = self.drain_events(cx) {
                return Poll::Ready(failure);
            }
            if let Some(PendingRead::Done(result)) = self.in_flight.pop_front() {
                match result {
                    Ok((reply, watches)) => self.on_reply(reply, watches),
                    Err(error) => return Poll::Ready(error.into()),
                }
            }
        }
        self.publish();
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Takes all events that have come.
    fn drain_events(&mut self, cx: &mut Context<'_>) -> Result<(), AttemptError> {
        loop {
            let event = match &mut self.watches {
                Watches::Persistent(watch) => watch.poll_next(cx),
                Watches::Oneshot(watches) => watches.poll_next(cx).map(|event| Some(Ok(event))),
            };
            let Poll::Ready(event) = event else {
                return Ok(());
            };
            let event = event.ok_or(AttemptError::Closed)??;
            match event.kind {
                EventKind::Gap => self.rescan(WatchMode::Persistent),
                EventKind::Closed => return Err(AttemptError::SessionEnded),
                _ => {
                    let shared = Arc::clone(&self.shared);
                    let tree = shared.tree.write();
                    let mut tree = tree.unwrap_or_else(PoisonError::into_inner);
                    self.has_changed |= self.planner.on_event(&mut tree, &event);
                }
            }
        }
    }

    /// Sends what is to be read next.
    fn send_reads(&mut self, cx: &mut Context<'_>) {
        while let Some(request) = self.planner.next_request() {
            let mut read = PendingRead::InFlight(match (request, self.is_persistent()) {
                (ReadRequest::Nodes(paths), true) => {
                    Box::pin(read_nodes(self.client.clone(), self.scope.clone(), paths))
                }
                (ReadRequest::Nodes(paths), false) => Box::pin(read_and_watch_nodes(
                    self.client.clone(),
                    self.scope.clone(),
                    paths,
                )),
                (ReadRequest::Children(path), is_persistent) => {
                    Box::pin(list_children(self.client.clone(), path, !is_persistent))
                }
                (ReadRequest::Sync, _) => Box::pin(sync(
                    self.client.clone(),
                    self.connection.clone(),
                    self.scope.clone(),
                )),
            });
            // A request is sent when it is polled first.
            read.poll(cx);
            self.in_flight.push_back(read);
        }
    }

    fn on_reply(&mut self, reply: ReadReply, watches: Vec<OneshotWatch>) {
        if let Watches::Oneshot(active) = &mut self.watches {
            watches.into_iter().for_each(|watch| active.push(watch));
        }
        let shared = Arc::clone(&self.shared);
        let tree = shared.tree.write();
        let mut tree = tree.unwrap_or_else(PoisonError::into_inner);
        self.has_changed |= self.planner.on_reply(&mut tree, reply);
    }

    /// Tells others what has changed since the last time.
    fn publish(&mut self) {
        let is_live = self.planner.is_live();
        let has_changed = std::mem::take(&mut self.has_changed);
        self.status.send_if_modified(|status| {
            let should_notify = has_changed || status.is_live != is_live;
            match is_live {
                true => (status.is_live, status.error) = (true, None),
                false => status.mark_stale(),
            }
            should_notify
        });
        if is_live {
            self.backoff = INITIAL_BACKOFF;
        }
        let reached = |(mark, _): &mut (u64, SyncWaiter)| self.planner.has_reached(*mark);
        for (_, waiter) in self.sync_waiters.extract_if(.., reached) {
            // Whoever does not wait any more need not know.
            let _ = waiter.send(());
        }
    }

    fn on_error(&mut self, error: Error) {
        self.status.send_modify(|status| {
            status.mark_stale();
            status.error = Some(error);
        });
    }
}

impl PendingRead {
    /// Whether there is an answer.
    fn poll(&mut self, cx: &mut Context<'_>) -> bool {
        if let Self::InFlight(request) = self {
            let Poll::Ready(result) = request.as_mut().poll(cx) else {
                return false;
            };
            *self = Self::Done(result);
        }
        true
    }
}

/// Waits until there is no handle any more; who calls meanwhile waits for the next look.
async fn wait_handles_dropped(
    sync_requests: &mut mpsc::UnboundedReceiver<SyncWaiter>,
    sync_waiters: &mut Vec<(u64, SyncWaiter)>,
) {
    while let Some(waiter) = sync_requests.recv().await {
        sync_waiters.push((0, waiter));
    }
}

fn persistent_watches(client: &Client, scope: &CacheScope) -> Watches {
    let watch_scope = persistent_watch::WatchScope {
        recursive: scope.max_depth > 0,
        ..persistent_watch::WatchScope::recursive(scope.path.clone())
    };
    Watches::Persistent(ManagedWatch::new(client.clone(), watch_scope))
}

fn is_unimplemented(error: &zk_client::Error) -> bool {
    error.code() == Some(ErrorCode::UNIMPLEMENTED)
}

fn is_reply_too_large(error: &zk_client::Error) -> bool {
    matches!(error.kind(), ErrorKind::ReplyTooLarge { .. })
}

type NodeContent = Option<(Stat, Bytes)>;

/// What is found at a path: nothing where there is no node, or none that this client may read, or can decompress. But whoever may not read
/// the topmost one is told so.
fn skip_unreadable<T>(
    client: &Client,
    scope: &CacheScope,
    path: &str,
    read: Result<T, zk_client::Error>,
) -> Result<Option<T>, zk_client::Error> {
    match read {
        Ok(read) => Ok(Some(read)),
        Err(error) if error.is_no_node() => Ok(None),
        Err(error) if path == scope.path.as_str() => Err(error),
        Err(error) if error.code() == Some(ErrorCode::NO_AUTH) => Ok(None),
        Err(error) if matches!(error.kind(), ErrorKind::BadGzip(_)) => {
            client.report_background_error("a node is left out of a cache", error);
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn node_content(scope: &CacheScope, node: NodeData) -> (Stat, Bytes) {
    let data = if scope.cache_data {
        node.data
    } else {
        Bytes::new()
    };
    (node.stat, data)
}

async fn read_nodes(client: Client, scope: CacheScope, paths: Vec<String>) -> ReadResult {
    let mut nodes = Vec::with_capacity(paths.len());
    if let [path] = &paths[..] {
        let node = skip_unreadable(&client, &scope, path, client.get_data(path).await)?;
        nodes.push(node.map(|node| node_content(&scope, node)));
        return Ok((ReadReply::Nodes(nodes), Vec::new()));
    }
    let mut reads = client.multi_read();
    let handles: Vec<_> = paths.iter().map(|path| reads.get_data(path)).collect();
    let results = reads.commit().await?;
    for (path, handle) in paths.iter().zip(handles) {
        let node = skip_unreadable(&client, &scope, path, results.get(handle))?;
        nodes.push(node.map(|node| node_content(&scope, node.clone())));
    }
    Ok((ReadReply::Nodes(nodes), Vec::new()))
}

async fn read_and_watch_nodes(client: Client, scope: CacheScope, paths: Vec<String>) -> ReadResult {
    let reads = paths.into_iter();
    let mut reads: Vec<_> = reads
        .map(|path| {
            (
                Box::pin(read_and_watch_node(client.clone(), scope.clone(), path)),
                None,
            )
        })
        .collect();
    // All at once.
    std::future::poll_fn(|cx| {
        let mut is_done = true;
        for (read, result) in &mut reads {
            if result.is_none() {
                match read.as_mut().poll(cx) {
                    Poll::Ready(output) => *result = Some(output),
                    Poll::Pending => is_done = false,
                }
            }
        }
        if is_done {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    let (mut nodes, mut watches) = (Vec::new(), Vec::new());
    for result in reads.into_iter().filter_map(|(_, result)| result) {
        let (node, watch) = result?;
        nodes.push(node);
        watches.extend(watch);
    }
    Ok((ReadReply::Nodes(nodes), watches))
}

async fn read_and_watch_node(
    client: Client,
    scope: CacheScope,
    path: String,
) -> Result<(NodeContent, Option<OneshotWatch>), zk_client::Error> {
    loop {
        let read = client.get_data(&path).watch().send().await;
        if let Some((node, watch)) = skip_unreadable(&client, &scope, &path, read)? {
            return Ok((Some(node_content(&scope, node)), Some(watch)));
        }
        if path != scope.path.as_str() {
            return Ok((None, None));
        }
        // The topmost node may come: its parent is not watched.
        let (stat, created) = client.exists(&path).watch().send().await?;
        if stat.is_none() {
            return Ok((None, Some(created)));
        }
    }
}

async fn sync(client: Client, connection: ConnectionMonitor, scope: CacheScope) -> ReadResult {
    connection.sync(&client, scope.path.as_path()).await?;
    Ok((ReadReply::Sync, Vec::new()))
}

async fn list_children(client: Client, path: String, is_watched: bool) -> ReadResult {
    let list = client.get_children(&path);
    let read = match is_watched {
        true => list
            .watch()
            .send()
            .await
            .map(|(children, watch)| (children, Some(watch))),
        false => list.send().await.map(|children| (children, None)),
    };
    match read {
        Ok((children, watch)) => Ok((
            ReadReply::Children(Some(children.names)),
            Vec::from_iter(watch),
        )),
        Err(error) if error.is_no_node() || error.code() == Some(ErrorCode::NO_AUTH) => {
            Ok((ReadReply::Children(None), Vec::new()))
        }
        Err(error) => Err(error),
    }
}
