//! Request submission and retries.
//!
//! This module is the only interface between operations and the session task. A [`Call`] describes
//! a request: its opcode, its path and whether it is safe to retry. Sending a call encodes the body
//! and submits it to the session task. Failed calls are retried according to the view's policy and
//! the rules in [`retry`](crate::retry).
//!
//! As a result, operations never deal with xids or connections, and this module needs no
//! operation-specific logic.

use std::borrow::Cow;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::TryAcquireError;
use tokio::task::coop;
use tokio::time::Instant;
use tracing::{Instrument, Span};
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{PathRequest, PathWatchRequest};
use zk_proto::{CreateMode, ErrorCode, OpCode, SessionId, ZPathBuf, Zxid};

use crate::client::Client;
use crate::core::WatchKind;
use crate::driver::mailbox::{RawReply, Registration};
use crate::driver::request_queue::{PendingReply, Permit, Request};
use crate::error::{Error, Outcome};
use crate::metrics::RequestTimer;
use crate::retry::{RetryBudget, RetryMode, RetryWhen};
use crate::session::SessionState;
use crate::view::{SchemaAction, validate_path};

/// A validated path, available in both client and server form.
///
/// The server path includes the chroot and namespace. The client path does not.
#[derive(Clone, Debug)]
pub(crate) struct ViewPath<'p> {
    server_path: Cow<'p, str>,
    /// Length in bytes of the chroot and namespace prefix of `server_path`.
    root_len: usize,
}

impl<'p> ViewPath<'p> {
    pub(crate) fn new(client: &Client, op: OpCode, path: Cow<'p, str>) -> Result<Self, Error> {
        Self::for_create(client, op, path, CreateMode::Persistent)
    }

    /// Validates the path of a node to create. For a sequential node, the path is checked as if a
    /// digit were appended.
    pub(crate) fn for_create(
        client: &Client,
        op: OpCode,
        path: Cow<'p, str>,
        mode: CreateMode,
    ) -> Result<Self, Error> {
        let sequential = mode.is_sequential();
        validate_path(&path, sequential).map_err(|error| Error::bad_path(op, error))?;
        Ok(Self {
            server_path: client.view().server_path(path, sequential),
            root_len: client.view().root.len(),
        })
    }

    /// Wraps an absolute server path, bypassing any chroot or namespace.
    pub(crate) fn absolute(path: &'static str) -> Self {
        Self {
            server_path: Cow::Borrowed(path),
            root_len: 0,
        }
    }

    /// Returns an error if a schema configured on the client forbids `action` on this path.
    #[cfg(feature = "schema")]
    pub(crate) fn check_schema(
        &self,
        client: &Client,
        op: OpCode,
        action: SchemaAction<'_>,
    ) -> Result<(), Error> {
        let allowed = client.view().check_schema(self.client_path(), action);
        allowed.map_err(|violation| Error::invalid_request(op, self.client_path(), violation))
    }

    #[cfg(not(feature = "schema"))]
    pub(crate) fn check_schema(
        &self,
        _: &Client,
        _: OpCode,
        _: SchemaAction<'_>,
    ) -> Result<(), Error> {
        Ok(())
    }

    pub(crate) fn server_path(&self) -> &str {
        &self.server_path
    }

    pub(crate) fn client_path(&self) -> &str {
        match &self.server_path[self.root_len..] {
            "" => "/",
            below => below,
        }
    }

    /// Returns a request body that contains only this path.
    pub(crate) fn request(&self) -> PathRequest<'_> {
        PathRequest {
            path: self.server_path().into(),
        }
    }

    /// Returns the request body for reading this path without setting a watch.
    pub(crate) fn unwatched_request(&self) -> PathWatchRequest<'_> {
        PathWatchRequest {
            path: self.server_path().into(),
            watch: false,
        }
    }
}

/// A request that can be sent and retried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    client: &'a Client,
    op: OpCode,
    path: Option<&'a ViewPath<'a>>,
    retry_when: RetryWhen,
    /// Whether the request has side effects. If so, the final error must report whether an earlier
    /// attempt may have been applied.
    is_write: bool,
    watch: Option<WatchKind>,
}

impl<'a> Call<'a> {
    /// Creates a call for a write request.
    ///
    /// The request is retried only if the failed attempt was definitely not applied.
    pub(crate) fn new(client: &'a Client, op: OpCode, path: Option<&'a ViewPath<'a>>) -> Self {
        Self {
            client,
            op,
            path,
            retry_when: RetryWhen::IfNotDone,
            is_write: true,
            watch: None,
        }
    }

    /// Creates a call for a read request, which is always safe to retry.
    pub(crate) fn read(client: &'a Client, op: OpCode, path: Option<&'a ViewPath<'a>>) -> Self {
        Self {
            retry_when: RetryWhen::Always,
            is_write: false,
            ..Self::new(client, op, path)
        }
    }

    /// Makes the call register a watch of the given kind when its reply arrives.
    pub(crate) fn watch(self, kind: WatchKind) -> Self {
        Self {
            watch: Some(kind),
            ..self
        }
    }

    pub(crate) fn retry_when(self, retry_when: RetryWhen) -> Self {
        Self { retry_when, ..self }
    }

    /// Makes `error` describe this call.
    fn describe(&self, error: Error) -> Error {
        error
            .with_op_and_path(self.op, owned_client_path(self.path))
            .with_idempotence(self.retry_when == RetryWhen::Always)
    }

    /// Sends the request, retrying according to the view's retry mode.
    pub(crate) fn send<'s, R: Encode + Sync>(self, request: &'s R) -> CallFuture<'a, 's, R>
    where
        'a: 's,
    {
        let retries = &self.client.view().retries;
        if matches!(retries, RetryMode::Off) {
            return self.attempt(None, request);
        }
        let started_at = retries.start_time();
        // Most requests succeed at once, so the retry budget is only created after a failure.
        CallFuture {
            retry_state: Some((self, request, started_at)),
            ..self.attempt(retries.deadline(started_at), request)
        }
    }

    /// Like [`send`](Self::send), but counts retries against `budget`.
    ///
    /// Use this when the request is one step of a larger operation.
    pub(crate) async fn send_with_budget<R: Encode + Sync>(
        self,
        budget: &mut RetryBudget,
        request: &R,
    ) -> Result<Reply<'a>, Error> {
        match self.send_once(budget, request).await {
            Ok(reply) => Ok(reply),
            Err(error) => self.retry(budget, request, error).await,
        }
    }

    /// Runs the retry loop after the first attempt has failed with `error`.
    async fn retry<R: Encode + Sync>(
        self,
        budget: &mut RetryBudget,
        request: &R,
        mut error: Error,
    ) -> Result<Reply<'a>, Error> {
        let mut maybe_applied = false;
        loop {
            maybe_applied |= self.is_write && error.outcome() != Outcome::NotDone;
            if let Err(error) = budget.backoff(error, self.retry_when).await {
                return Err(error.with_earlier_attempts(maybe_applied));
            }
            error = match self.send_once(budget, request).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
        }
    }

    /// Sends the request once, without retrying. The request times out at the deadline of `budget`.
    pub(crate) fn send_once<'s, R: Encode + Sync>(
        &self,
        budget: &RetryBudget,
        request: &'s R,
    ) -> CallFuture<'a, 's, R>
    where
        'a: 's,
    {
        self.attempt(budget.deadline(), request)
    }

    fn attempt<'s, R: Encode + Sync>(
        &self,
        deadline: Option<Instant>,
        request: &'s R,
    ) -> CallFuture<'a, 's, R>
    where
        'a: 's,
    {
        // Record only metadata. Node data and credentials must never be logged.
        let span = tracing::debug_span!(
            "zk_request",
            op = %self.op,
            path = self.path.map(ViewPath::client_path),
            session_id = tracing::field::Empty,
            xid = tracing::field::Empty,
            zxid = tracing::field::Empty,
        );
        let attempt = Attempt::new(self, request);
        // Fast path: without a span or a deadline, the attempt does not need to be boxed.
        let inner = if span.is_disabled() && deadline.is_none() {
            CallFutureInner::Inline(attempt)
        } else {
            CallFutureInner::Boxed(Box::pin(instrumented_attempt(attempt, deadline, span)))
        };
        CallFuture {
            inner,
            retry_state: None,
        }
    }
}

/// Runs an attempt inside a tracing span, and times out at `deadline` if one is given.
async fn instrumented_attempt<'a, R: Encode + Sync>(
    attempt: Attempt<'a, '_, R>,
    deadline: Option<Instant>,
    span: Span,
) -> Result<Reply<'a>, Error> {
    let call = attempt.call;
    let attempt = attempt.instrument(span.clone());
    let result = match deadline {
        None => attempt.await,
        Some(at) => tokio::time::timeout_at(at, attempt)
            .await
            .unwrap_or_else(|_| Err(call.describe(Error::deadline_exceeded(call.op, None)))),
    };
    match &result {
        Ok(Reply { raw, .. }) => {
            span.record("session_id", tracing::field::debug(raw.session));
            span.record("xid", raw.xid.0);
            span.record("zxid", tracing::field::debug(raw.zxid));
        }
        Err(error) => tracing::debug!(parent: &span, %error, "request failed"),
    }
    result
}

fn owned_client_path(path: Option<&ViewPath<'_>>) -> Option<String> {
    path.map(|path| path.client_path().to_owned())
}

/// The future returned by [`Call::send`].
#[must_use = "a request is not sent until it is polled"]
pub(crate) struct CallFuture<'a, 's, R> {
    inner: CallFutureInner<'a, 's, R>,
    /// The state needed for a retry: the call, the request body and the optional start time.
    retry_state: Option<(Call<'a>, &'s R, Option<Instant>)>,
}

enum CallFutureInner<'a, 's, R> {
    Inline(Attempt<'a, 's, R>),
    Boxed(BoxFuture<'s, Result<Reply<'a>, Error>>),
}

impl<'a: 's, 's, R: Encode + Sync> Future for CallFuture<'a, 's, R> {
    type Output = Result<Reply<'a>, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let result = match &mut self.inner {
                CallFutureInner::Inline(attempt) => ready!(Pin::new(attempt).poll(cx)),
                CallFutureInner::Boxed(future) => ready!(future.as_mut().poll(cx)),
            };
            let (error, (call, request, started_at)) = match (result, self.retry_state.take()) {
                (Err(error), Some(retry_state)) if error.is_temporary() => (error, retry_state),
                (result, _) => return Poll::Ready(result),
            };
            let retrying = async move {
                let mut budget = call.client.retry_budget_since(started_at);
                call.retry(&mut budget, request, error).await
            };
            self.inner = CallFutureInner::Boxed(Box::pin(retrying));
        }
    }
}

/// A future that submits a request to the session task and waits for the reply.
///
/// It submits the request only once, unless the view waits out a read-only server that refuses it.
struct Attempt<'a, 's, R> {
    call: Call<'a>,
    request: &'s R,
    state: AttemptState<'a>,
    timer: RequestTimer<'a>,
}

enum AttemptState<'a> {
    /// Not yet polled.
    New,
    /// Waiting for space in the request queue. The `u64` is the value of `Client::loss_count` when
    /// this attempt was first polled.
    AwaitingPermit(BoxFuture<'a, Option<Permit<'a>>>, u64),
    Sent(PendingReply<'a>),
    /// Refused by a read-only server, and waiting to be sent to another.
    AwaitingQuorum(BoxFuture<'a, ()>),
}

/// Waits until the client has connected to a read-write server, or its session has ended.
async fn wait_out_read_only(client: &Client) {
    let is_over = |state: &SessionState| match state {
        SessionState::Connected { read_only, .. } => !read_only,
        SessionState::Suspended { .. } => false,
        _ => true,
    };
    client.state_changes().wait_for(is_over).await;
}

impl<'a, 's, R: Encode> Attempt<'a, 's, R> {
    fn new(call: &Call<'a>, request: &'s R) -> Self {
        Self {
            call: *call,
            request,
            state: AttemptState::New,
            timer: call
                .client
                .shared()
                .monitor
                .metrics()
                .request_timer(call.op),
        }
    }

    fn submit(
        &self,
        permit: Permit<'_>,
        loss_count: u64,
        waker: &Waker,
    ) -> Result<AttemptState<'a>, Error> {
        // Copy the path only for requests that set a watch. The session task does not need it
        // otherwise.
        let watch = match (self.call.watch, self.call.path) {
            (Some(kind), Some(path)) => Some((kind, path.server_path().to_owned())),
            _ => None,
        };
        let request = Request {
            op: self.call.op,
            watch,
            loss_count,
            pinned_session: self.call.client.view().pinned_session,
        };
        self.call
            .client
            .request_queue()
            .submit(permit, request, self.request, waker)
            .map(AttemptState::Sent)
            .ok_or_else(|| self.terminated_error())
    }

    fn terminated_error(&self) -> Error {
        let Call {
            client, op, path, ..
        } = self.call;
        client.terminated_error(op, owned_client_path(path))
    }

    fn poll_state(&mut self, cx: &mut Context<'_>) -> Poll<Result<Reply<'a>, Error>> {
        loop {
            self.state = match &mut self.state {
                AttemptState::New => {
                    let client = self.call.client;
                    let queue = client.request_queue();
                    let loss_count = client.loss_count();
                    match queue.try_reserve() {
                        Ok(permit) => {
                            self.state = self.submit(permit, loss_count, cx.waker())?;
                            return Poll::Pending;
                        }
                        Err(TryAcquireError::NoPermits) => {
                            AttemptState::AwaitingPermit(Box::pin(queue.reserve()), loss_count)
                        }
                        Err(TryAcquireError::Closed) => {
                            // A loop of requests on a closed client must not starve the runtime.
                            ready!(coop::poll_proceed(cx)).made_progress();
                            return Poll::Ready(Err(self.terminated_error()));
                        }
                    }
                }
                AttemptState::AwaitingPermit(reserving, loss_count) => {
                    let loss_count = *loss_count;
                    match ready!(reserving.as_mut().poll(cx)) {
                        Some(permit) => {
                            self.state = self.submit(permit, loss_count, cx.waker())?;
                            return Poll::Pending;
                        }
                        None => return Poll::Ready(Err(self.terminated_error())),
                    }
                }
                AttemptState::Sent(pending) => {
                    let result = ready!(pending.poll_reply(cx));
                    let Call {
                        client, op, path, ..
                    } = self.call;
                    let result = result.unwrap_or_else(|| {
                        // The runtime shut down and dropped the session task.
                        Err(client.closed_error(op, None, Outcome::Unknown))
                    });
                    let error = match result {
                        Ok(raw) => return Poll::Ready(Ok(Reply { raw, op, path })),
                        Err(error) => error,
                    };
                    let is_read_only = error.code() == Some(ErrorCode::NOT_READ_ONLY);
                    if !is_read_only || !client.view().waits_out_read_only {
                        return Poll::Ready(Err(self.call.describe(error)));
                    }
                    AttemptState::AwaitingQuorum(Box::pin(wait_out_read_only(client)))
                }
                AttemptState::AwaitingQuorum(waiting) => {
                    ready!(waiting.as_mut().poll(cx));
                    AttemptState::New
                }
            }
        }
    }
}

impl<'a, R: Encode> Future for Attempt<'a, '_, R> {
    type Output = Result<Reply<'a>, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.poll_state(cx));
        self.timer.finish(result.as_ref().err());
        Poll::Ready(result)
    }
}

/// A successful reply.
#[derive(Debug)]
pub(crate) struct Reply<'p> {
    raw: RawReply,
    op: OpCode,
    path: Option<&'p ViewPath<'p>>,
}

impl Reply<'_> {
    fn client_path(&self) -> Option<String> {
        owned_client_path(self.path)
    }

    /// Returns the zxid from the reply header.
    pub(crate) fn zxid(&self) -> Zxid {
        self.raw.zxid
    }

    /// Returns the session on which the reply arrived.
    pub(crate) fn session(&self) -> SessionId {
        self.raw.session
    }

    /// Returns the reply's result code: `OK`, or `NO_NODE` if the request set an exists watch on a
    /// missing node.
    pub(crate) fn code(&self) -> ErrorCode {
        self.raw.code
    }

    pub(crate) fn body(&self) -> &Bytes {
        &self.raw.body
    }

    /// Takes the watch registration out of this reply.
    ///
    /// Returns the registration and the client path of the watched node.
    pub(crate) fn take_registration(
        &mut self,
        path: &ViewPath<'_>,
    ) -> Result<(Registration, ZPathBuf), Error> {
        let path = self.checked_path(path.client_path())?;
        match self.raw.registration.take() {
            Some(registration) => Ok((*registration, path)),
            None => Err(Error::protocol(
                self.op,
                self.client_path(),
                "the requested watch was not registered",
            )),
        }
    }

    /// Decodes the body. Trailing bytes are ignored because newer servers may add fields.
    pub(crate) fn decode<'r, T: Decode<'r>>(&'r self, record: &'static str) -> Result<T, Error> {
        let mut reader = Reader::new(&self.raw.body, record);
        T::decode(&mut reader).map_err(|error| Error::decode(self.op, self.client_path(), error))
    }

    /// Validates a path received from the server.
    pub(crate) fn checked_path(&self, path: &str) -> Result<ZPathBuf, Error> {
        ZPathBuf::new(path).map_err(|_| {
            Error::protocol(
                self.op,
                self.client_path(),
                "the server sent a malformed path",
            )
        })
    }
}

/// A wildcard version that matches any node version.
pub(crate) const ANY_VERSION: i32 = -1;
