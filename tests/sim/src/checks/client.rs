//! Validation of one client's replies and events against the [`History`] (I6, I8, I9, I10, I12).
//!
//! Every reply carries a zxid and must match the state at that zxid. A reply is checked as soon as
//! the transaction with that zxid is known to be committed.

use std::collections::VecDeque;

use bytes::Bytes;
use zk_proto::session::EventType;
use zk_proto::{ErrorCode, OpCode, SessionId, Stat, Zxid};

use super::history::{Children, History, parent};
use super::watches::{Event, Watches};

/// A write operation issued by a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// Creates a node.
    Create {
        /// The node's path, or its prefix if the node is sequential.
        path: String,
        /// The initial data.
        data: Bytes,
        /// Whether the node is ephemeral.
        is_ephemeral: bool,
        /// Whether the server appends a sequence number to the path.
        is_sequential: bool,
    },
    /// Deletes a node.
    Delete {
        /// The node's path.
        path: String,
        /// The expected version, or -1 for any version.
        version: i32,
    },
    /// Sets a node's data.
    Set {
        /// The node's path.
        path: String,
        /// The new data.
        data: Bytes,
        /// The expected version, or -1 for any version.
        version: i32,
    },
    /// Replaces a node's ACL with a different one that still grants full access.
    SetAcl {
        /// The node's path.
        path: String,
    },
    /// Checks a node's version without modifying it.
    Check {
        /// The node's path.
        path: String,
        /// The expected version, or -1 for any version.
        version: i32,
    },
}

/// A read operation issued by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// An `exists` request.
    Exists,
    /// A `getData` request.
    Data,
    /// A `getChildren2` request.
    Children,
}

/// A client request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// A single write.
    Write(Write),
    /// An atomic batch of writes. The writes must be independent: none may touch another write's
    /// node or that node's parent.
    Multi(Vec<Write>),
    /// A read of the given path. The flag is `true` if the read also sets a watch.
    Read(Read, String, bool),
    /// A sync, which brings the client's member up to date with the leader.
    Sync,
    /// A request for a persistent watch on the given path. The flag is `true` if the watch is
    /// recursive.
    AddWatch(String, bool),
    /// A request to restore watches after a reconnect. It includes the last zxid that the client
    /// saw.
    SetWatches(Zxid, Watches),
    /// A request to close the session.
    CloseSession,
    /// A heartbeat.
    Ping,
}

/// The decoded body of a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplyBody {
    /// No body, or one that is not checked.
    Empty,
    /// The path of the created node.
    Path(String),
    /// A node's stat, and its data if requested.
    Node(Stat, Option<Bytes>),
    /// The number of children and the sum of the hashes of their names.
    Children(usize, u64),
    /// The result of each operation in a multi.
    Multi(Vec<ErrorCode>),
}

/// A reply, paired with its request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// The request being replied to.
    pub request: Request,
    /// The highest zxid that any client had seen when the request was sent.
    pub global_zxid: Zxid,
    /// The zxid in the reply header.
    pub zxid: Zxid,
    /// The error code in the reply header.
    pub err: ErrorCode,
    /// The reply body.
    pub body: ReplyBody,
}

/// An event observed by a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// The client connected, creating or resuming this session.
    Connected(SessionId),
    /// A reply arrived.
    Reply(Box<Reply>),
    /// A watch event arrived. Its zxid is -1 if `setWatches` replayed it.
    Event(Zxid, EventType, String),
    /// The connection closed with these requests in flight, listed in send order.
    Disconnected(Vec<Request>),
    /// The server rejected a reconnect because this session has expired.
    Expired(SessionId),
}

/// The checker for one client's observations.
#[derive(Debug, Default)]
pub struct ClientChecker {
    session: SessionId,
    /// Observations that cannot be checked until the history reaches their zxid.
    unchecked: VecDeque<Observation>,
    /// The watches that the server should hold for this connection.
    watches: Watches,
    /// The zxid up to which watch events have been checked.
    events_checked_up_to: Zxid,
    /// Events received since the last reply.
    events: VecDeque<(Zxid, Event)>,
    /// The payloads of the writes that were in flight when a connection closed. There is one list
    /// per connection, in the order the writes were sent.
    lost_writes: Vec<Vec<Bytes>>,
    /// The payloads of writes whose outcome is unknown. Their connection has closed, and the
    /// session has not received any reply since then.
    in_doubt: Vec<Bytes>,
    /// The payloads of writes that must not commit after a given zxid (I12).
    ///
    /// When the session receives a reply on a newer connection, the payloads in `in_doubt` move
    /// here and are paired with the zxid of that reply.
    superseded: Vec<(Bytes, Zxid)>,
    /// Sessions that a server reported as expired.
    expired: Vec<SessionId>,
}

impl ClientChecker {
    /// Queues an observation for checking.
    pub fn observe(&mut self, observation: Observation) {
        self.unchecked.push_back(observation);
    }

    /// Checks the queued observations, stopping at the first one whose zxid is not yet in
    /// `history`.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub fn check(&mut self, history: &History) -> Result<(), String> {
        while let Some(next) = self.unchecked.front()
            && self.required_zxid(next) <= history.last_zxid()
            && let Some(next) = self.unchecked.pop_front()
        {
            self.check_observation(next, history)?;
        }
        Ok(())
    }

    /// Returns the zxid that the history must reach before `observation` can be checked.
    fn required_zxid(&self, observation: &Observation) -> Zxid {
        match observation {
            Observation::Reply(reply) => reply.zxid,
            Observation::Disconnected(_) => self.events.back().map_or(Zxid(0), |(zxid, _)| *zxid),
            _ => Zxid(0),
        }
    }

    fn check_observation(
        &mut self,
        observation: Observation,
        history: &History,
    ) -> Result<(), String> {
        match observation {
            Observation::Connected(session) => {
                if std::mem::replace(&mut self.session, session) != session {
                    self.in_doubt.clear();
                }
            }
            Observation::Event(zxid, kind, path) => self.events.push_back((zxid, (kind, path))),
            Observation::Expired(session) => self.expired.push(session),
            Observation::Reply(reply) => {
                let events_result = match &reply.request {
                    Request::SetWatches(since, watches) if reply.err == ErrorCode::OK => {
                        self.check_set_watches(history, *since, watches, reply.zxid)
                    }
                    // Without a zxid in the reply, there is no way to know which events should
                    // precede it.
                    _ if reply.zxid <= Zxid(0) => Ok(()),
                    _ => self.check_events(history, reply.zxid, false),
                };
                events_result.map_err(|reason| format!("I10: {reason} before {reply:?}"))?;
                self.check_reply(&reply, history)?;
                if reply.zxid > Zxid(0) {
                    let writes = self.in_doubt.drain(..);
                    self.superseded
                        .extend(writes.map(|data| (data, reply.zxid)));
                }
            }
            Observation::Disconnected(pending) => {
                if let Some((last, _)) = self.events.back().filter(|(zxid, _)| *zxid > Zxid(0)) {
                    self.check_events(history, *last, true)
                        .map_err(|reason| format!("I10: {reason} before the connection closed"))?;
                }
                self.events.clear();
                self.watches = Watches::default();
                self.in_doubt.extend(pending.iter().flat_map(payloads));
                let writes = pending.into_iter().filter_map(infallible_payload);
                self.lost_writes.push(writes.collect());
            }
        }
        Ok(())
    }

    /// Checks that the client received exactly the expected watch events for the changes up to
    /// `zxid`. If the client has disconnected, events at the end may be missing.
    fn check_events(
        &mut self,
        history: &History,
        zxid: Zxid,
        is_disconnected: bool,
    ) -> Result<(), String> {
        let mut expected = Vec::new();
        let after = match self.watches.is_empty() {
            true => zxid,
            false => self.events_checked_up_to,
        };
        for change in history.changes(after, zxid) {
            self.watches.trigger(change, &mut expected);
            for event in expected.drain(..) {
                match self.events.pop_front() {
                    Some((event_zxid, received))
                        if received == event && event_zxid == change.zxid => {}
                    None if is_disconnected => return Ok(()),
                    other => {
                        return Err(format!(
                            "expected event {event:?} for {}, but received {other:?}",
                            change.zxid
                        ));
                    }
                }
            }
        }
        self.events_checked_up_to = zxid;
        match self
            .events
            .front()
            .filter(|(event_zxid, _)| *event_zxid <= zxid)
        {
            Some(event) => Err(format!("received unexpected event {event:?}")),
            None => Ok(()),
        }
    }

    /// Restores the previous connection's watches and checks that the missed events were replayed.
    fn check_set_watches(
        &mut self,
        history: &History,
        since: Zxid,
        watches: &Watches,
        now: Zxid,
    ) -> Result<(), String> {
        self.watches = watches.clone();
        self.events_checked_up_to = now;
        let missed = self.watches.restore(history, since, now);
        let received: Vec<_> = self.events.drain(..).map(|(_, event)| event).collect();
        if missed != received {
            return Err(format!(
                "expected a replay of {missed:?} for changes between {since} and {now}, but \
                 received {received:?}"
            ));
        }
        Ok(())
    }

    fn check_reply(&mut self, reply: &Reply, history: &History) -> Result<(), String> {
        let Reply {
            request,
            global_zxid,
            zxid,
            err,
            body,
        } = reply;
        let zxid = *zxid;
        // The request was not processed: the session is closing or has moved to another member.
        if [ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED].contains(err) {
            return Ok(());
        }
        let is_write = matches!(
            request,
            Request::Write(_) | Request::Multi(_) | Request::CloseSession
        );
        if is_write && zxid <= *global_zxid || *request == Request::Sync && zxid < *global_zxid {
            return Err(format!(
                "linearizability violation: the reply is ordered before zxid {global_zxid}, which \
                 a client had already seen when the request was sent: {reply:?}"
            ));
        }
        if is_write && history.origin(zxid).map(|(session, _)| session) != Some(self.session) {
            return Err(format!(
                "I6: transaction {zxid} was not issued by session {}, but that session received \
                 {reply:?}",
                self.session
            ));
        }
        let expected = match request {
            Request::Write(write) => {
                let expected = expected_code(write, history, zxid);
                if expected == ErrorCode::OK && *err == ErrorCode::OK {
                    self.check_write(write, body, history, zxid)?;
                }
                expected
            }
            Request::Multi(writes) => {
                let expected = expected_multi_codes(writes, history, zxid);
                if *body != ReplyBody::Multi(expected.clone()) {
                    return Err(format!(
                        "I6: expected multi results {expected:?} at {zxid}, but received {reply:?}"
                    ));
                }
                if expected.iter().all(|code| *code == ErrorCode::OK) {
                    for write in writes {
                        self.check_write(write, &ReplyBody::Empty, history, zxid)?;
                    }
                }
                ErrorCode::OK
            }
            Request::Read(read, path, watch) => {
                let expected = self.check_read((*read, path), body, history, zxid)?;
                if *watch {
                    match (read, expected) {
                        (Read::Children, ErrorCode::OK) => &mut self.watches.child,
                        (Read::Exists, ErrorCode::NO_NODE) => &mut self.watches.exist,
                        (_, ErrorCode::OK) => &mut self.watches.data,
                        _ => return check_error_code(expected, reply),
                    }
                    .insert(path.clone());
                }
                expected
            }
            Request::AddWatch(path, is_recursive) => {
                let paths = match is_recursive {
                    true => &mut self.watches.recursive,
                    false => &mut self.watches.persistent,
                };
                paths.insert(path.clone());
                ErrorCode::OK
            }
            Request::CloseSession => {
                if history.origin(zxid) != Some((self.session, OpCode::CLOSE_SESSION)) {
                    return Err(format!(
                        "I8: transaction {zxid} does not close session {}: {reply:?}",
                        self.session
                    ));
                }
                ErrorCode::OK
            }
            Request::Sync | Request::SetWatches(..) | Request::Ping => ErrorCode::OK,
        };
        check_error_code(expected, reply)
    }

    /// Checks that an acknowledged write took effect at `zxid`.
    fn check_write(
        &self,
        write: &Write,
        body: &ReplyBody,
        history: &History,
        zxid: Zxid,
    ) -> Result<(), String> {
        let is_applied = match write {
            Write::Create {
                path,
                data,
                is_ephemeral,
                is_sequential,
            } => {
                let path = match body {
                    ReplyBody::Path(created)
                        if !is_sequential || created.starts_with(path.as_str()) =>
                    {
                        created
                    }
                    ReplyBody::Empty => path,
                    _ => return Err(format!("I6: unexpected reply body {body:?} for {write:?}")),
                };
                history.node(path, zxid).is_some_and(|node| {
                    let is_ours = node.owner == self.session;
                    node.czxid == zxid
                        && node.data.as_ref() == Some(data)
                        && is_ours == *is_ephemeral
                })
            }
            Write::Delete { path, .. } => history.node(path, zxid).is_none(),
            Write::Set { path, data, .. } => history.node(path, zxid).is_some_and(|node| {
                node.mzxid == zxid
                    && node.data.as_ref() == Some(data)
                    && match body {
                        ReplyBody::Node(stat, _) => {
                            stat.version == node.version && stat.mzxid == zxid
                        }
                        _ => true,
                    }
            }),
            Write::SetAcl { .. } | Write::Check { .. } => true,
        };
        match is_applied {
            true => Ok(()),
            false => Err(format!(
                "I6: {write:?} was acknowledged at {zxid}, but that transaction did not apply it"
            )),
        }
    }

    /// Checks a read result against the state at `zxid` and returns the expected error code.
    fn check_read(
        &self,
        (read, path): (Read, &str),
        body: &ReplyBody,
        history: &History,
        zxid: Zxid,
    ) -> Result<ErrorCode, String> {
        let Some(node) = history.node(path, zxid) else {
            return Ok(ErrorCode::NO_NODE);
        };
        let is_consistent = match body {
            ReplyBody::Node(stat, data) => {
                let stat_matches = (stat.czxid, stat.mzxid, stat.version, stat.ephemeral_owner)
                    == (node.czxid, node.mzxid, node.version, node.owner);
                stat_matches && (read != Read::Data || *data == node.data)
            }
            ReplyBody::Children(count, names) => {
                let Children {
                    count: expected_count,
                    name_hash_sum: expected_names,
                    ..
                } = history.children(path, zxid);
                (*count, *names) == (expected_count, expected_names)
            }
            // An error reply has no body; the caller checks its code.
            _ => true,
        };
        match is_consistent {
            true => Ok(ErrorCode::OK),
            false => Err(format!(
                "I9: {path} is {node:?} at {zxid}, but the read returned {body:?}"
            )),
        }
    }

    /// Runs the end-of-run checks, once the client has received all of its replies and events.
    ///
    /// # Errors
    ///
    /// Returns the first invariant violation.
    pub fn check_final(&mut self, history: &History) -> Result<(), String> {
        self.check(history)?;
        if let Some(observation) = self.unchecked.front() {
            return Err(format!(
                "I6: a client observed a transaction that never committed: {observation:?}"
            ));
        }
        self.check_events(history, history.last_zxid(), false)
            .map_err(|reason| format!("I10: {reason} by the end of the run"))?;
        self.expired
            .retain(|id| history.revoked_sessions().all(|it| it != *id));
        if let Some(session) = self.expired.iter().find(|id| history.is_live(**id)) {
            return Err(format!(
                "I8: session {session} was reported as expired, but is live at the end of the run"
            ));
        }
        for (data, seen) in &self.superseded {
            if let Some(zxid) = history.zxid_of_write(data).filter(|zxid| zxid > seen) {
                return Err(format!(
                    "I12: a write from an old connection committed at zxid {zxid}, after the same \
                     session had seen zxid {seen} on a newer connection"
                ));
            }
        }
        for writes in &self.lost_writes {
            let committed = writes.iter().map(|data| history.zxid_of_write(data));
            let committed: Vec<_> = committed.collect();
            // The committed writes must be a prefix of those sent, in the same order.
            let prefix_len = committed.iter().take_while(|zxid| zxid.is_some()).count();
            if !committed.is_sorted_by(|one, other| other.is_none() || one < other)
                || committed[prefix_len..].iter().any(Option::is_some)
            {
                return Err(format!(
                    "I9: writes on one connection did not commit in FIFO order: {committed:?}"
                ));
            }
        }
        Ok(())
    }
}

fn check_error_code(expected: ErrorCode, reply: &Reply) -> Result<(), String> {
    match expected == reply.err {
        true => Ok(()),
        false => Err(format!(
            "I9: expected error code {expected:?}, but received {reply:?}"
        )),
    }
}

/// Returns the payloads that a request writes. Payloads are unique, so they identify the request in
/// the history.
fn payloads(request: &Request) -> impl Iterator<Item = Bytes> {
    let writes = match request {
        Request::Write(write) => std::slice::from_ref(write),
        Request::Multi(writes) => writes.as_slice(),
        _ => &[],
    };
    writes.iter().filter_map(|write| match write {
        Write::Create { data, .. } | Write::Set { data, .. } => Some(data.clone()),
        _ => None,
    })
}

/// Returns the payload of `request` if it is a sequential create. Such a request cannot fail while
/// its session is live.
fn infallible_payload(request: Request) -> Option<Bytes> {
    match request {
        Request::Write(Write::Create {
            data,
            is_sequential,
            ..
        }) if is_sequential => Some(data),
        _ => None,
    }
}

/// Returns the error code that `write` should produce, given the state just before `zxid`.
fn expected_code(write: &Write, history: &History, zxid: Zxid) -> ErrorCode {
    let check_version = |path: &str, expected: i32| match history.node_before(path, zxid) {
        None => ErrorCode::NO_NODE,
        Some(node) if expected != -1 && expected != node.version => ErrorCode::BAD_VERSION,
        Some(_) => ErrorCode::OK,
    };
    match write {
        Write::Create {
            path,
            is_sequential,
            ..
        } => match history.node_before(parent(path), zxid) {
            None if parent(path) != "/" => ErrorCode::NO_NODE,
            _ if !is_sequential && history.node_before(path, zxid).is_some() => {
                ErrorCode::NODE_EXISTS
            }
            Some(parent_node) if parent_node.owner != SessionId(0) => {
                ErrorCode::NO_CHILDREN_FOR_EPHEMERALS
            }
            _ => ErrorCode::OK,
        },
        Write::Delete { path, version } => match check_version(path, *version) {
            ErrorCode::OK if history.child_count_before(path, zxid) > 0 => ErrorCode::NOT_EMPTY,
            code => code,
        },
        Write::Set { path, version, .. } | Write::Check { path, version } => {
            check_version(path, *version)
        }
        Write::SetAcl { path } => check_version(path, -1),
    }
}

/// Returns the error code that each operation of a multi should produce at `zxid`.
fn expected_multi_codes(writes: &[Write], history: &History, zxid: Zxid) -> Vec<ErrorCode> {
    let each = writes
        .iter()
        .map(|write| expected_code(write, history, zxid));
    let mut codes: Vec<_> = each.collect();
    if let Some(failed) = codes.iter().position(|code| *code != ErrorCode::OK) {
        codes[failed + 1..].fill(ErrorCode::RUNTIME_INCONSISTENCY);
    }
    codes
}
