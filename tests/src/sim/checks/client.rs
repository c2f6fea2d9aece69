//! `ClientChecker`: what one client was told, against the [`History`] (I6, I8, I9, I10). An answer names a transaction, and has to be what is true there. So it is
//! judged as soon as that transaction is known to be agreed on.

use std::collections::VecDeque;

use bytes::Bytes;
use zk_proto::session::EventType;
use zk_proto::{ErrorCode, OpCode, SessionId, Stat, Zxid};

use super::history::{Children, History, parent};
use super::watches::{Event, Watches};

/// What a client writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Write {
    /// A new node. With `numbered` the server appends a number.
    Create {
        /// Where.
        path: String,
        /// Its data.
        data: Bytes,
        /// Whether it goes with its session.
        is_ephemeral: bool,
        /// Whether the path is a beginning.
        is_sequential: bool,
    },
    /// A node less.
    Delete {
        /// Which.
        path: String,
        /// Its version, or −1.
        version: i32,
    },
    /// New data.
    Set {
        /// Of which node.
        path: String,
        /// What.
        data: Bytes,
        /// The version before, or −1.
        version: i32,
    },
    /// A new access list, which lets in everybody as well.
    SetAcl {
        /// Of which node.
        path: String,
    },
    /// Nothing, if the node has this version.
    Check {
        /// Which node.
        path: String,
        /// Its version.
        version: i32,
    },
}

/// What a client reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Read {
    /// Whether the node is there.
    Exists,
    /// Its data.
    Data,
    /// The names of its children.
    Children,
}

/// What a client has asked for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// One operation.
    Write(Write),
    /// Several as one. None of them concerns a node of another one, or its parent.
    Multi(Vec<Write>),
    /// A read, and whether it leaves a watch.
    Read(Read, String, bool),
    /// To be shown what is newest.
    Sync,
    /// A persistent watch, which may be recursive.
    AddWatch(String, bool),
    /// The watches of the last connection, which has shown everything up to this transaction.
    SetWatches(Zxid, Watches),
    /// The end of the session.
    CloseSession,
    /// Nothing.
    Ping,
}

/// What an answer has beside its header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplyBody {
    /// Nothing that matters.
    Empty,
    /// The path of a new node.
    Path(String),
    /// A node, and its data if they were asked for.
    Node(Stat, Option<Bytes>),
    /// Children.
    Children(usize, u64),
    /// What came of each operation.
    Multi(Vec<ErrorCode>),
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    /// To what.
    pub request: Request,
    /// The newest transaction that any client had seen when this was asked.
    pub global_zxid: Zxid,
    /// What the header says is shown.
    pub zxid: Zxid,
    /// What came of it.
    pub err: ErrorCode,
    /// The rest.
    pub body: ReplyBody,
}

/// What a client hears.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// A connection, which goes on with this session or begins it.
    Connected(SessionId),
    /// An answer.
    Reply(Box<Reply>),
    /// An event, with its transaction, or −1 for one that was missed.
    Event(Zxid, EventType, String),
    /// The end of a connection, with what was not answered, in order.
    Disconnected(Vec<Request>),
    /// The session was refused: it is over.
    Expired(SessionId),
}

/// Hears what one client hears, and judges it.
#[derive(Debug, Default)]
pub struct ClientChecker {
    session: SessionId,
    /// Not judged yet.
    unchecked: VecDeque<Observation>,
    /// What the server has to know of what is watched here.
    watches: Watches,
    /// Everything that changed up to here has led to its events.
    events_checked_up_to: Zxid,
    /// Events that came since the last answer.
    events: VecDeque<(Zxid, Event)>,
    /// Writes that have lost their connection, by connection and in order.
    lost_writes: Vec<Vec<Bytes>>,
    /// The data of this session's writes that lost their connection since its last reply.
    in_doubt: Vec<Bytes>,
    /// Such writes, each with the zxid of the session's first reply on a later connection.
    superseded: Vec<(Bytes, Zxid)>,
    /// Sessions that were refused.
    expired: Vec<SessionId>,
}

impl ClientChecker {
    /// The client was told this.
    pub fn observe(&mut self, observation: Observation) {
        self.unchecked.push_back(observation);
    }

    /// Judges what can be judged by now.
    ///
    /// # Errors
    /// What the client must not have been told.
    pub fn check(&mut self, history: &History) -> Result<(), String> {
        while let Some(next) = self.unchecked.front()
            && self.required_zxid(next) <= history.last_zxid()
            && let Some(next) = self.unchecked.pop_front()
        {
            self.check_observation(next, history)?;
        }
        Ok(())
    }

    /// Which transaction must be known.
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
                    // Nothing was shown.
                    _ if reply.zxid <= Zxid(0) => Ok(()),
                    _ => self.check_events(history, reply.zxid, false),
                };
                events_result.map_err(|reason| format!("I10: {reason}, and then {reply:?}"))?;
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
                        .map_err(|reason| format!("I10: {reason}, and then no more"))?;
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

    /// The client sees everything up to this transaction: it has to have the events of that. Only the first of them if the connection has ended.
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
                            "{event:?} of {} was due, and {other:?} came",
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
            Some(event) => Err(format!("{event:?} came, and nothing was due")),
            None => Ok(()),
        }
    }

    /// What was watched at the last connection is watched again.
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
                "{missed:?} was missed between {since} and {now}, and {received:?} came"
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
        // The session was ending, or is at another member.
        if [ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED].contains(err) {
            return Ok(());
        }
        let is_write = matches!(
            request,
            Request::Write(_) | Request::Multi(_) | Request::CloseSession
        );
        if is_write && zxid <= *global_zxid || *request == Request::Sync && zxid < *global_zxid {
            return Err(format!(
                "linearizability: {global_zxid} was seen before this was asked: {reply:?}"
            ));
        }
        if is_write && history.origin(zxid).map(|(session, _)| session) != Some(self.session) {
            return Err(format!(
                "I6: {zxid} is not of session {}, which has {reply:?}",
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
                    return Err(format!("I6: {expected:?} is true at {zxid}: {reply:?}"));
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
                        "I8: {zxid} does not end session {}: {reply:?}",
                        self.session
                    ));
                }
                ErrorCode::OK
            }
            Request::Sync | Request::SetWatches(..) | Request::Ping => ErrorCode::OK,
        };
        check_error_code(expected, reply)
    }

    /// Whether a write that was confirmed is in the history.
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
                    _ => return Err(format!("I6: {write:?} is answered with {body:?}")),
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
                "I6: {write:?} was confirmed as {zxid}, which has not done it"
            )),
        }
    }

    /// Whether what was read is what was true, and what should have come of it.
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
            // An error, which is compared.
            _ => true,
        };
        match is_consistent {
            true => Ok(ErrorCode::OK),
            false => Err(format!(
                "I9: {path} is {node:?} at {zxid}, and {body:?} was read"
            )),
        }
    }

    /// Nothing more will come, and the client has heard everything.
    ///
    /// # Errors
    /// What does not hold.
    pub fn check_final(&mut self, history: &History) -> Result<(), String> {
        self.check(history)?;
        if let Some(observation) = self.unchecked.front() {
            return Err(format!("I6: nobody has agreed on {observation:?}"));
        }
        self.check_events(history, history.last_zxid(), false)
            .map_err(|reason| format!("I10: {reason}, at the end"))?;
        if let Some(session) = self.expired.iter().find(|id| history.is_live(**id)) {
            return Err(format!(
                "I8: session {session} was refused, and lives at the end"
            ));
        }
        for (data, seen) in &self.superseded {
            if let Some(zxid) = history.zxid_of_write(data).filter(|zxid| zxid > seen) {
                return Err(format!(
                    "I12: a write from an old connection committed as {zxid}, after a newer \
                     connection of its session had seen {seen}"
                ));
            }
        }
        for writes in &self.lost_writes {
            let committed = writes.iter().map(|data| history.zxid_of_write(data));
            let committed: Vec<_> = committed.collect();
            // The first ones, in their order.
            let prefix_len = committed.iter().take_while(|zxid| zxid.is_some()).count();
            if !committed.is_sorted_by(|one, other| other.is_none() || one < other)
                || committed[prefix_len..].iter().any(Option::is_some)
            {
                return Err(format!(
                    "I9: writes of one connection were done as {committed:?}"
                ));
            }
        }
        Ok(())
    }
}

fn check_error_code(expected: ErrorCode, reply: &Reply) -> Result<(), String> {
    match expected == reply.err {
        true => Ok(()),
        false => Err(format!("I9: {expected:?} is true at that time: {reply:?}")),
    }
}

/// Returns the data that a request writes, which identifies it in the history.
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

/// The data of a write that nothing can keep from being done, if its session lives.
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

/// What comes of a write by what this transaction has found.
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

/// What comes of several writes as one.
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
