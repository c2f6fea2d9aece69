//! Inputs and outputs of the session core.
//!
//! The type parameter `S` is the driver's reply slot. The core carries it from a request to its
//! reply and only ever checks whether it was abandoned.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use zk_proto::session::{EventType, KeeperState, Secret};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid, Zxid};

use crate::error::Error;
use crate::session::SessionState;

/// Milliseconds since an origin chosen by the driver.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Time(pub(crate) u64);

impl Time {
    pub(crate) fn plus(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }
}

/// The destination of a reply.
pub(crate) trait ReplyTo {
    /// Returns whether the caller has stopped waiting, in which case an unsent request is skipped.
    fn is_abandoned(&self) -> bool;
}

/// The kind of watch that a request sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchKind {
    Data,
    /// Registered as `Data` if the node exists.
    Exists,
    Child,
    Persistent,
    Recursive,
}

impl WatchKind {
    /// Returns whether the watch is removed after its first event.
    pub(crate) fn is_oneshot(self) -> bool {
        matches!(self, Self::Data | Self::Exists | Self::Child)
    }
}

/// The unique id of a registered watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct WatcherId(pub(crate) u64);

/// A registered watcher, with the details needed to unregister it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watcher {
    pub(crate) id: WatcherId,
    pub(crate) kind: WatchKind,
    pub(crate) path: Arc<str>,
}

/// An event delivered to a watcher. The path is a full server-side path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SessionEvent {
    pub(crate) kind: EventType,
    pub(crate) state: KeeperState,
    pub(crate) path: String,
    pub(crate) zxid: Option<Zxid>,
}

/// A request submitted by the application.
#[derive(Debug)]
pub(crate) struct Submission<'a> {
    pub(crate) op: OpCode,
    /// The path to watch. Also included in errors when present.
    pub(crate) path: Option<String>,
    /// The encoded body, copied only if the request has to be queued.
    pub(crate) body: Cow<'a, [u8]>,
    pub(crate) watch: Option<WatchKind>,
    /// If set, the request may only be sent in this session.
    pub(crate) pinned_session: Option<SessionId>,
}

/// Returns whether `op` may change server state. Other operations are always safe to retry.
pub(crate) fn is_write(op: OpCode) -> bool {
    !matches!(
        op,
        OpCode::EXISTS
            | OpCode::GET_DATA
            | OpCode::GET_ACL
            | OpCode::GET_CHILDREN
            | OpCode::GET_CHILDREN2
            | OpCode::GET_EPHEMERALS
            | OpCode::GET_ALL_CHILDREN_NUMBER
            | OpCode::MULTI_READ
            | OpCode::SYNC
            | OpCode::WHO_AM_I
            | OpCode::CHECK_WATCHES
            | OpCode::ADD_WATCH
    )
}

/// A successful reply. The code is OK, or `NoNode` for an `exists` that sets a watch.
#[derive(Debug, PartialEq)]
pub(crate) struct ServerReply {
    pub(crate) zxid: Zxid,
    pub(crate) xid: Xid,
    pub(crate) session: SessionId,
    pub(crate) code: ErrorCode,
    pub(crate) body: Bytes,
    pub(crate) watcher: Option<Watcher>,
}

/// An input to the session core, always passed with the time at which it occurred.
#[derive(Debug)]
pub(crate) enum Input<'a, S> {
    /// A request to send. Requests are sent in submission order.
    Submit(Submission<'a>, S),
    /// Credentials to send on the current connection and on every later one.
    AddAuth {
        scheme: String,
        auth: Secret,
        slot: S,
    },
    /// The application dropped this watcher.
    Unwatch(Watcher),
    /// The transport requested by [`Output::Connect`] is open.
    Opened,
    /// Bytes arrived. The core consumes complete frames from the front of the buffer.
    Received(&'a mut BytesMut),
    /// The transport failed to open or was closed, for the given reason.
    Disconnected(String),
    /// The server closed the transport with an explicit reason, such as a TLS alert.
    Refused(String),
    /// The result of an [`Output::Probe`].
    Probed { host: usize, writable: bool },
    /// A new, non-empty host list. Invalidates any probe in flight.
    UpdateHosts(Vec<String>),
    /// Whether anything relies on the safety deadline, and so needs quorum heartbeats.
    Holding(bool),
    /// Close the session after the requests submitted so far.
    Close,
    /// The last client handle was dropped.
    HandlesDropped,
    /// The session timed out and was reported as expired from outside the session task.
    DeclaredExpired,
    /// The driver is shutting down. The core stops checking deadlines.
    ShuttingDown,
    /// The driver was dropped and performs no more I/O.
    DriverDropped,
    /// Time has passed, with no other input.
    Tick,
}

/// An action that the driver must perform, in order.
///
/// Bytes to send are in [`SessionCore::outgoing`](super::SessionCore::outgoing).
#[derive(Debug)]
pub(crate) enum Output<S> {
    /// Open a transport to the host at this index within `timeout_ms`.
    Connect { host: usize, timeout_ms: u64 },
    /// Drop the transport or connection attempt, and discard buffered input and output.
    ///
    /// `writes_lost` means that in-flight writes were lost or that the client has terminated.
    /// Requests submitted before this point may depend on those writes and must not be sent after
    /// them.
    Disconnect { writes_lost: bool },
    /// The requests waiting for a connection timed out. Other requests submitted before this point
    /// must not be sent either.
    ConnectionTimedOut,
    /// Check whether this host is read-only (`isro`).
    Probe { host: usize },
    /// Complete a request.
    Reply(S, Result<ServerReply, Error>),
    /// Deliver an event to a watcher. `last` marks the watcher's final event.
    Event {
        watcher: WatcherId,
        event: SessionEvent,
        last: bool,
    },
    /// Publish a new session state.
    State(SessionState),
    /// The core has terminated. `confirmed` means the session is known to have ended.
    Terminated { confirmed: bool },
}
