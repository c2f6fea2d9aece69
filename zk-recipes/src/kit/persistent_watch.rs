//! A persistent watch that goes on in each new session.
//!
//! Whatever may have gone by unseen shows as one [`Gap`](EventKind::Gap): while the connection was lost, between two sessions, and
//! when more events came than wait for a reader. Whoever looks at the nodes after a gap has missed no last state. No task stands
//! behind this: an event costs what it costs the client.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream as _;
use zk_client::{Client, EventKind, PersistentWatch, WatchedEvent};
use zk_proto::{ZPath, ZPathBuf};

use super::attempt_error::AttemptError;

/// How many events wait for a reader, unless a recipe says otherwise: some megabytes.
pub(crate) const DEFAULT_BUFFER_EVENTS: usize = 10_000;

type RegisterFuture = Pin<Box<dyn Future<Output = Result<PersistentWatch, AttemptError>> + Send>>;

/// What is watched, and how.
#[derive(Clone, Debug)]
pub(crate) struct WatchScope {
    pub(crate) path: ZPathBuf,
    pub(crate) recursive: bool,
    pub(crate) buffer: usize,
}

impl WatchScope {
    /// A path and everything below it.
    pub(crate) fn recursive(path: ZPathBuf) -> Self {
        Self {
            path,
            recursive: true,
            buffer: DEFAULT_BUFFER_EVENTS,
        }
    }
}

/// Dropping this removes the watch.
pub(crate) struct ManagedWatch {
    client: Client,
    scope: WatchScope,
    state: WatchState,
}

enum WatchState {
    Active(PersistentWatch),
    Registering(RegisterFuture),
    Closed,
}

impl ManagedWatch {
    /// Is set when it is asked for the first event, which is a gap. `client` must be one that waits for a connection.
    pub(crate) fn new(client: Client, scope: WatchScope) -> Self {
        let state = WatchState::Registering(Box::pin(register(client.clone(), scope.clone())));
        Self {
            client,
            scope,
            state,
        }
    }

    /// Is set now: everything from now on is told.
    ///
    /// # Cancellation
    ///
    /// Safe: no watch is left behind.
    pub(crate) async fn start(client: Client, scope: WatchScope) -> Result<Self, AttemptError> {
        let state = WatchState::Active(register(client.clone(), scope.clone()).await?);
        Ok(Self {
            client,
            scope,
            state,
        })
    }

    pub(crate) fn path(&self) -> ZPath<'_> {
        self.scope.path.as_path()
    }

    /// The next event, never an [`Closed`](EventKind::Closed). An error is the last item.
    pub(crate) fn poll_next(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<WatchedEvent, AttemptError>>> {
        loop {
            match &mut self.state {
                WatchState::Active(watch) => {
                    let event = ready!(Pin::new(watch).poll_next(cx));
                    if let Some(event) = event.filter(|event| event.kind != EventKind::Closed) {
                        return Poll::Ready(Some(Ok(event)));
                    }
                    let future = register(self.client.clone(), self.scope.clone());
                    self.state = WatchState::Registering(Box::pin(future));
                }
                WatchState::Registering(future) => match ready!(future.as_mut().poll(cx)) {
                    Ok(watch) => {
                        self.state = WatchState::Active(watch);
                        let gap = WatchedEvent::gap(self.scope.path.clone());
                        return Poll::Ready(Some(Ok(gap)));
                    }
                    Err(error) => {
                        self.state = WatchState::Closed;
                        return Poll::Ready(Some(Err(error)));
                    }
                },
                WatchState::Closed => return Poll::Ready(None),
            }
        }
    }
}

/// Sets the watch, in whatever session there is.
async fn register(client: Client, scope: WatchScope) -> Result<PersistentWatch, AttemptError> {
    loop {
        let watch = client.watch(&scope.path).buffer(scope.buffer);
        let watch = match scope.recursive {
            true => watch.recursive(),
            false => watch,
        };
        match watch.send().await {
            Ok(watch) => return Ok(watch),
            // The client's retries pause before the next attempt.
            Err(error) if error.is_transient() => {}
            Err(error) => {
                return Err(match error.into() {
                    // The client ends with its session.
                    AttemptError::SessionEnded => AttemptError::Closed,
                    other => other,
                });
            }
        }
    }
}

impl fmt::Debug for ManagedWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LastingWatch")
            .field("scope", &self.scope)
            .field("is_set", &matches!(self.state, WatchState::Active(_)))
            .finish_non_exhaustive()
    }
}
