//! `Witness`: what one client was told, against the [`History`] (I6, I8, I9, I10). An answer names a transaction, and has to be what is true there. So it is
//! judged as soon as that transaction is known to be agreed on.

use std::collections::VecDeque;

use bytes::Bytes;
use zk_proto::session::EventType;
use zk_proto::{ErrorCode, OpCode, SessionId, Stat, Zxid};

use super::history::{Children, History, parent};
use super::watching::{Event, Watching};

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
        is_numbered: bool,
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
pub enum Asked {
    /// One operation.
    Write(Write),
    /// Several as one. None of them concerns a node of another one, or its parent.
    Multi(Vec<Write>),
    /// A read, and whether it leaves a watch.
    Read(Read, String, bool),
    /// To be shown what is newest.
    Sync,
    /// A persistent watch, which may be recursive.
    Watch(String, bool),
    /// The watches of the last connection, which has shown everything up to this transaction.
    Resume(Zxid, Watching),
    /// The end of the session.
    Close,
    /// Nothing.
    Ping,
}

/// What an answer has beside its header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Got {
    /// Nothing that matters.
    Nothing,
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
pub struct Answer {
    /// To what.
    pub asked: Asked,
    /// The newest transaction that any client had seen when this was asked.
    pub newest: Zxid,
    /// What the header says is shown.
    pub zxid: Zxid,
    /// What came of it.
    pub err: ErrorCode,
    /// The rest.
    pub got: Got,
}

/// What a client hears.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
    /// A connection, which goes on with this session or begins it.
    Session(SessionId),
    /// An answer.
    Answer(Box<Answer>),
    /// An event, with its transaction, or −1 for one that was missed.
    Event(Zxid, EventType, String),
    /// The end of a connection, with what was not answered, in order.
    Lost(Vec<Asked>),
    /// The session was refused: it is over.
    Expired(SessionId),
}

/// Hears what one client hears, and judges it.
#[derive(Debug, Default)]
pub struct Witness {
    session: SessionId,
    /// Not judged yet.
    told: VecDeque<Told>,
    /// What the server has to know of what is watched here.
    watching: Watching,
    /// Everything that changed up to here has led to its events.
    up_to: Zxid,
    /// Events that came since the last answer.
    events: VecDeque<(Zxid, Event)>,
    /// Writes that have lost their connection, by connection and in order.
    unanswered: Vec<Vec<Bytes>>,
    /// The data of this session's writes that lost their connection since its last reply.
    in_doubt: Vec<Bytes>,
    /// Such writes, each with the zxid of the session's first reply on a later connection.
    superseded: Vec<(Bytes, Zxid)>,
    /// Sessions that were refused.
    expired: Vec<SessionId>,
}

impl Witness {
    /// The client was told this.
    pub fn hear(&mut self, told: Told) {
        self.told.push_back(told);
    }

    /// Judges what can be judged by now.
    ///
    /// # Errors
    /// What the client must not have been told.
    pub fn judge(&mut self, history: &History) -> Result<(), String> {
        while let Some(next) = self.told.front()
            && self.needs(next) <= history.last()
            && let Some(next) = self.told.pop_front()
        {
            self.judge_next(next, history)?;
        }
        Ok(())
    }

    /// Which transaction must be known.
    fn needs(&self, told: &Told) -> Zxid {
        match told {
            Told::Answer(answer) => answer.zxid,
            Told::Lost(_) => self.events.back().map_or(Zxid(0), |(zxid, _)| *zxid),
            _ => Zxid(0),
        }
    }

    fn judge_next(&mut self, told: Told, history: &History) -> Result<(), String> {
        match told {
            Told::Session(session) => {
                if std::mem::replace(&mut self.session, session) != session {
                    self.in_doubt.clear();
                }
            }
            Told::Event(zxid, kind, path) => self.events.push_back((zxid, (kind, path))),
            Told::Expired(session) => self.expired.push(session),
            Told::Answer(answer) => {
                let resumed = match &answer.asked {
                    Asked::Resume(since, watching) if answer.err == ErrorCode::OK => {
                        self.resume(history, *since, watching, answer.zxid)
                    }
                    // Nothing was shown.
                    _ if answer.zxid <= Zxid(0) => Ok(()),
                    _ => self.shown(history, answer.zxid, false),
                };
                resumed.map_err(|wrong| format!("I10: {wrong}, and then {answer:?}"))?;
                self.judge_answer(&answer, history)?;
                if answer.zxid > Zxid(0) {
                    let writes = self.in_doubt.drain(..);
                    self.superseded
                        .extend(writes.map(|data| (data, answer.zxid)));
                }
            }
            Told::Lost(unanswered) => {
                if let Some((last, _)) = self.events.back().filter(|(zxid, _)| *zxid > Zxid(0)) {
                    self.shown(history, *last, true)
                        .map_err(|wrong| format!("I10: {wrong}, and then no more"))?;
                }
                self.events.clear();
                self.watching = Watching::default();
                self.in_doubt.extend(unanswered.iter().flat_map(payloads));
                let writes = unanswered.into_iter().filter_map(certain);
                self.unanswered.push(writes.collect());
            }
        }
        Ok(())
    }

    /// The client sees everything up to this transaction: it has to have the events of that. Only the first of them if the connection has ended.
    fn shown(&mut self, history: &History, zxid: Zxid, is_lost: bool) -> Result<(), String> {
        let mut due = Vec::new();
        let behind = match self.watching.is_empty() {
            true => zxid,
            false => self.up_to,
        };
        for change in history.changes(behind, zxid) {
            self.watching.due(change, &mut due);
            for event in due.drain(..) {
                match self.events.pop_front() {
                    Some((its, told)) if told == event && its == change.zxid => {}
                    None if is_lost => return Ok(()),
                    other => {
                        return Err(format!(
                            "{event:?} of {} was due, and {other:?} came",
                            change.zxid
                        ));
                    }
                }
            }
        }
        self.up_to = zxid;
        match self.events.front().filter(|(its, _)| *its <= zxid) {
            Some(event) => Err(format!("{event:?} came, and nothing was due")),
            None => Ok(()),
        }
    }

    /// What was watched at the last connection is watched again.
    fn resume(
        &mut self,
        history: &History,
        since: Zxid,
        watching: &Watching,
        now: Zxid,
    ) -> Result<(), String> {
        self.watching = watching.clone();
        self.up_to = now;
        let missed = self.watching.resume(history, since, now);
        let told: Vec<_> = self.events.drain(..).map(|(_, event)| event).collect();
        if missed != told {
            return Err(format!(
                "{missed:?} was missed between {since} and {now}, and {told:?} came"
            ));
        }
        Ok(())
    }

    fn judge_answer(&mut self, answer: &Answer, history: &History) -> Result<(), String> {
        let Answer {
            asked,
            newest,
            zxid,
            err,
            got,
        } = answer;
        let zxid = *zxid;
        // The session was ending, or is at another member.
        if [ErrorCode::SESSION_EXPIRED, ErrorCode::SESSION_MOVED].contains(err) {
            return Ok(());
        }
        let is_write = matches!(asked, Asked::Write(_) | Asked::Multi(_) | Asked::Close);
        if is_write && zxid <= *newest || *asked == Asked::Sync && zxid < *newest {
            return Err(format!(
                "linearizability: {newest} was seen before this was asked: {answer:?}"
            ));
        }
        if is_write && history.asked(zxid).map(|(session, _)| session) != Some(self.session) {
            return Err(format!(
                "I6: {zxid} is not of session {}, which has {answer:?}",
                self.session
            ));
        }
        let expected = match asked {
            Asked::Write(write) => {
                let expected = outcome(write, history, zxid);
                if expected == ErrorCode::OK && *err == ErrorCode::OK {
                    self.check_write(write, got, history, zxid)?;
                }
                expected
            }
            Asked::Multi(writes) => {
                let expected = outcomes(writes, history, zxid);
                if *got != Got::Multi(expected.clone()) {
                    return Err(format!("I6: {expected:?} is true at {zxid}: {answer:?}"));
                }
                if expected.iter().all(|code| *code == ErrorCode::OK) {
                    for write in writes {
                        self.check_write(write, &Got::Nothing, history, zxid)?;
                    }
                }
                ErrorCode::OK
            }
            Asked::Read(read, path, watches) => {
                let expected = self.check_read((*read, path), got, history, zxid)?;
                if *watches {
                    match (read, expected) {
                        (Read::Children, ErrorCode::OK) => &mut self.watching.children,
                        (Read::Exists, ErrorCode::NO_NODE) => &mut self.watching.absent,
                        (_, ErrorCode::OK) => &mut self.watching.data,
                        _ => return compare(expected, answer),
                    }
                    .insert(path.clone());
                }
                expected
            }
            Asked::Watch(path, is_recursive) => {
                let watches = match is_recursive {
                    true => &mut self.watching.recursive,
                    false => &mut self.watching.persistent,
                };
                watches.insert(path.clone());
                ErrorCode::OK
            }
            Asked::Close => {
                if history.asked(zxid) != Some((self.session, OpCode::CLOSE_SESSION)) {
                    return Err(format!(
                        "I8: {zxid} does not end session {}: {answer:?}",
                        self.session
                    ));
                }
                ErrorCode::OK
            }
            Asked::Sync | Asked::Resume(..) | Asked::Ping => ErrorCode::OK,
        };
        compare(expected, answer)
    }

    /// Whether a write that was confirmed is in the history.
    fn check_write(
        &self,
        write: &Write,
        got: &Got,
        history: &History,
        zxid: Zxid,
    ) -> Result<(), String> {
        let is_done = match write {
            Write::Create {
                path,
                data,
                is_ephemeral,
                is_numbered,
            } => {
                let path = match got {
                    Got::Path(given) if !is_numbered || given.starts_with(path.as_str()) => given,
                    Got::Nothing => path,
                    _ => return Err(format!("I6: {write:?} is answered with {got:?}")),
                };
                history.node(path, zxid).is_some_and(|node| {
                    let is_ours = node.owner == self.session;
                    node.created == zxid
                        && node.data.as_ref() == Some(data)
                        && is_ours == *is_ephemeral
                })
            }
            Write::Delete { path, .. } => history.node(path, zxid).is_none(),
            Write::Set { path, data, .. } => history.node(path, zxid).is_some_and(|node| {
                node.set == zxid
                    && node.data.as_ref() == Some(data)
                    && match got {
                        Got::Node(stat, _) => stat.version == node.version && stat.mzxid == zxid,
                        _ => true,
                    }
            }),
            Write::SetAcl { .. } | Write::Check { .. } => true,
        };
        match is_done {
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
        got: &Got,
        history: &History,
        zxid: Zxid,
    ) -> Result<ErrorCode, String> {
        let Some(node) = history.node(path, zxid) else {
            return Ok(ErrorCode::NO_NODE);
        };
        let is_true = match got {
            Got::Node(stat, data) => {
                let is_it = (stat.czxid, stat.mzxid, stat.version, stat.ephemeral_owner)
                    == (node.created, node.set, node.version, node.owner);
                is_it && (read != Read::Data || *data == node.data)
            }
            Got::Children(count, names) => {
                let Children {
                    count: its_count,
                    names: its_names,
                    ..
                } = history.children(path, zxid);
                (*count, *names) == (its_count, its_names)
            }
            // An error, which is compared.
            _ => true,
        };
        match is_true {
            true => Ok(ErrorCode::OK),
            false => Err(format!(
                "I9: {path} is {node:?} at {zxid}, and {got:?} was read"
            )),
        }
    }

    /// Nothing more will come, and the client has heard everything.
    ///
    /// # Errors
    /// What does not hold.
    pub fn end(&mut self, history: &History) -> Result<(), String> {
        self.judge(history)?;
        if let Some(told) = self.told.front() {
            return Err(format!("I6: nobody has agreed on {told:?}"));
        }
        self.shown(history, history.last(), false)
            .map_err(|wrong| format!("I10: {wrong}, at the end"))?;
        if let Some(session) = self.expired.iter().find(|it| history.lives(**it)) {
            return Err(format!(
                "I8: session {session} was refused, and lives at the end"
            ));
        }
        for (data, shown) in &self.superseded {
            if let Some(zxid) = history.written(data).filter(|zxid| zxid > shown) {
                return Err(format!(
                    "I12: a write from an old connection committed as {zxid}, after a newer \
                     connection of its session had seen {shown}"
                ));
            }
        }
        for writes in &self.unanswered {
            let done = writes.iter().map(|data| history.written(data));
            let done: Vec<_> = done.collect();
            // The first ones, in their order.
            let first = done.iter().take_while(|zxid| zxid.is_some()).count();
            if !done.is_sorted_by(|one, other| other.is_none() || one < other)
                || done[first..].iter().any(Option::is_some)
            {
                return Err(format!(
                    "I9: writes of one connection were done as {done:?}"
                ));
            }
        }
        Ok(())
    }
}

fn compare(expected: ErrorCode, answer: &Answer) -> Result<(), String> {
    match expected == answer.err {
        true => Ok(()),
        false => Err(format!("I9: {expected:?} is true at that time: {answer:?}")),
    }
}

/// Returns the data that a request writes, which identifies it in the history.
fn payloads(asked: &Asked) -> impl Iterator<Item = Bytes> {
    let writes = match asked {
        Asked::Write(write) => std::slice::from_ref(write),
        Asked::Multi(writes) => writes.as_slice(),
        _ => &[],
    };
    writes.iter().filter_map(|write| match write {
        Write::Create { data, .. } | Write::Set { data, .. } => Some(data.clone()),
        _ => None,
    })
}

/// The data of a write that nothing can keep from being done, if its session lives.
fn certain(asked: Asked) -> Option<Bytes> {
    match asked {
        Asked::Write(Write::Create {
            data, is_numbered, ..
        }) if is_numbered => Some(data),
        _ => None,
    }
}

/// What comes of a write by what this transaction has found.
fn outcome(write: &Write, history: &History, zxid: Zxid) -> ErrorCode {
    let has = |path: &str, expected: i32| match history.node_before(path, zxid) {
        None => ErrorCode::NO_NODE,
        Some(node) if expected != -1 && expected != node.version => ErrorCode::BAD_VERSION,
        Some(_) => ErrorCode::OK,
    };
    match write {
        Write::Create {
            path, is_numbered, ..
        } => match history.node_before(parent(path), zxid) {
            None if parent(path) != "/" => ErrorCode::NO_NODE,
            _ if !is_numbered && history.node_before(path, zxid).is_some() => {
                ErrorCode::NODE_EXISTS
            }
            Some(above) if above.owner != SessionId(0) => ErrorCode::NO_CHILDREN_FOR_EPHEMERALS,
            _ => ErrorCode::OK,
        },
        Write::Delete { path, version } => match has(path, *version) {
            ErrorCode::OK if history.children_before(path, zxid) > 0 => ErrorCode::NOT_EMPTY,
            code => code,
        },
        Write::Set { path, version, .. } | Write::Check { path, version } => has(path, *version),
        Write::SetAcl { path } => has(path, -1),
    }
}

/// What comes of several writes as one.
fn outcomes(writes: &[Write], history: &History, zxid: Zxid) -> Vec<ErrorCode> {
    let each = writes.iter().map(|write| outcome(write, history, zxid));
    let mut codes: Vec<_> = each.collect();
    if let Some(failed) = codes.iter().position(|code| *code != ErrorCode::OK) {
        codes[failed + 1..].fill(ErrorCode::RUNTIME_INCONSISTENCY);
    }
    codes
}
