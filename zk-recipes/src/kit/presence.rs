//! A node that is there for as long as this process wants it: made again in each session, and when somebody deletes it.
//!
//! [`Memory::step`] decides what to do about what is found at the path; it is pure. A task, the keeper, does it, and says in which
//! [`PresenceState`] the node is. This file does not know what the node is for. Invariants:
//!
//! * A node of this session is never deleted and made again: a lost connection alone changes nothing that others see.
//! * The node of an earlier session is replaced in one transaction, so that others never miss it.
//! * Two live clients with one path do not replace each other's node in turn: the one that came later has it.
//! * Whatever is written or deleted was looked at with the same connection, and had the version that was seen: after a lost connection
//!   the node may be that of another client.
//! * A replacement has a different version than the node that it replaces, so that a write or
//!   delete of the previous owner that is still in flight fails.
//! * Of a node's data the newest that were asked for are written once. What others write into the node stays.
//! * Data that a server refused to write into the node do not keep it from being made again.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use zk_client::{Client, CreateMode, ErrorCode, OneshotWatch, SessionId, Stat, ZPathBuf, Zxid};

use super::connection::{Connection, ConnectionState};
use super::node::MAX_DATA;
use super::report::Report;
use super::setback::Setback;
use super::views::{asking, patient};
use crate::error::{Error, ErrorKind};

/// The pause after a refusal; doubles up to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// The child that keeps a node with a time to live.
const TOUCH: &str = "touch";

const WRITE_FAILED: &str = "failed to write the data of a kept node";

/// Whether a node that this process keeps is there for others.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum PresenceState {
    /// The node is not there, or not known to be. It is made as soon as a server takes it.
    Absent,
    /// The node is there, since this transaction: a node that was made again is another state.
    Present(Zxid),
    /// The connection is lost. The node stays for as long as the session lives; that of no session stays anyway.
    Suspended,
    /// Another client has a node at this path, and came later. This one's is made again when that is gone.
    Taken,
    /// A server refuses the node, or a node of another kind is in its place. It is tried again, less and less often.
    Refused(Error),
    /// Nobody keeps the node any more: it was given up, the client is closed, or its runtime has ended.
    Closed,
}

impl PresenceState {
    /// Whether the node is there, as far as a client with a connection can know.
    pub fn is_present(&self) -> bool {
        matches!(self, Self::Present(_))
    }
}

/// Refusals are equal if their texts are.
impl PartialEq for PresenceState {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Present(one), Self::Present(other)) => one == other,
            (Self::Refused(one), Self::Refused(other)) => one.to_string() == other.to_string(),
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

/// What kind of node is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It ends with the session.
    Ephemeral,
    /// It ends when it is given up.
    Persistent,
    /// It ends when it is [closed](Presence::close), and stays if it is dropped.
    #[cfg_attr(
        not(feature = "discovery"),
        expect(dead_code, reason = "only services are permanent")
    )]
    Permanent,
    /// It ends this long after it was given up, or after this process has ended.
    Ttl(Duration),
}

/// What to do about what is found at the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Create,
    Keep,
    /// In one transaction.
    Replace,
    /// Wait until the node is gone, which belongs to somebody who came later.
    GiveWay,
    /// The same, for a node of another kind: to delete it could destroy what somebody needs.
    Refuse,
}

/// Which nodes at the path are our own.
#[derive(Debug, Default)]
struct Memory {
    /// Sessions in which we may have made a node that is still there.
    sessions: Vec<SessionId>,
    /// Our node has been there once.
    was_present: bool,
}

impl Memory {
    fn step(&self, kind: Kind, session: SessionId, found: Option<&Stat>) -> Step {
        let Some(owner) = found.map(|stat| stat.ephemeral_owner) else {
            return Step::Create;
        };
        match (kind, owner) {
            (Kind::Ephemeral, SessionId(0)) => Step::Refuse,
            (Kind::Ephemeral, owner) if owner == session => Step::Keep,
            // Before our first node is there, whatever is there is that of an earlier process.
            (Kind::Ephemeral, owner) if !self.was_present || self.sessions.contains(&owner) => {
                Step::Replace
            }
            (Kind::Ephemeral, _) => Step::GiveWay,
            (_, SessionId(0)) => Step::Keep,
            _ => Step::Refuse,
        }
    }

    /// A node is about to be made.
    fn attempt(&mut self, session: SessionId) {
        if !self.sessions.contains(&session) {
            self.sessions.push(session);
        }
    }

    /// Our node is there: none of an earlier session is.
    fn confirm(&mut self, session: SessionId) {
        self.sessions = vec![session];
        self.was_present = true;
    }
}

/// Data that were asked for, and how many were before them.
#[derive(Clone, Debug)]
struct Wanted {
    number: u64,
    data: Bytes,
    /// Whether the node is to go, not only its keeper.
    is_closed: bool,
}

/// A call of `set_data`: the number of its data, and where to send its result.
type Write = (u64, oneshot::Sender<Report>);

#[derive(Clone, Debug)]
enum At {
    Absent,
    Present(SessionId, Zxid),
    Taken,
    Refused(Error),
}

/// A node that is kept. Dropping this gives it up in the background.
#[derive(Debug)]
pub(crate) struct Presence {
    path: ZPathBuf,
    /// The keeper gives the node up when this is gone.
    wanted: watch::Sender<Wanted>,
    writes: mpsc::UnboundedSender<Write>,
    /// The result of deleting the node.
    left: oneshot::Receiver<Report>,
    watcher: PresenceWatcher,
}

/// Knows the state, and keeps nothing.
#[derive(Clone, Debug)]
pub(crate) struct PresenceWatcher {
    kind: Kind,
    told: watch::Receiver<At>,
    connection: Connection,
}

impl Presence {
    /// Starts to keep the node. Needs a runtime.
    pub(crate) fn start(client: &Client, path: ZPathBuf, kind: Kind, data: Bytes) -> Self {
        let (wanted, asked) = watch::channel(Wanted {
            number: 1,
            data,
            is_closed: false,
        });
        let (told, hears) = watch::channel(At::Absent);
        let (writes, new_writes) = mpsc::unbounded_channel();
        let (report_left, left) = oneshot::channel();
        let connection = Connection::new(client);
        let keeper = Keeper {
            client: patient(client),
            asking: asking(client),
            path: path.clone(),
            kind,
            connection: connection.clone(),
            wanted: asked,
            told,
            new_writes,
            pending_writes: VecDeque::new(),
            czxid: None,
            memory: Memory::default(),
            written: None,
            had: None,
            refused: 0,
            touched: None,
            pause: FIRST_PAUSE,
        };
        tokio::spawn(keeper.run(report_left));
        Self {
            path,
            wanted,
            writes,
            left,
            watcher: PresenceWatcher {
                kind,
                told: hears,
                connection,
            },
        }
    }

    pub(crate) fn path(&self) -> &ZPathBuf {
        &self.path
    }

    pub(crate) fn watcher(&self) -> &PresenceWatcher {
        &self.watcher
    }

    /// Waits until the node is there.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn present(&self) -> Result<(), Error> {
        let mut state = self.watcher.state();
        loop {
            match state {
                PresenceState::Present(_) => return Ok(()),
                PresenceState::Refused(error) => return Err(error),
                PresenceState::Closed => return Err(self.closed()),
                other => state = self.watcher.next_state(Some(&other)).await,
            }
        }
    }

    /// Writes the data, now or when the node is made, and waits until that is done.
    ///
    /// # Cancellation
    ///
    /// The data are still written. A failure becomes a background error.
    pub(crate) async fn set_data(&self, data: Bytes) -> Result<(), Error> {
        let (reply, result) = oneshot::channel();
        self.wanted.send_modify(|wanted| {
            wanted.number += 1;
            wanted.data = data;
            // Before the task can see the data. If the task has ended, `result` reports that.
            drop(self.writes.send((wanted.number, reply)));
        });
        result.await.map_err(|_| self.closed())?.into_result()
    }

    /// Gives the node up, and waits until that is done.
    ///
    /// # Cancellation
    ///
    /// Safe: the keeper goes on.
    pub(crate) async fn close(self) -> Result<(), Error> {
        let Self {
            wanted,
            watcher,
            left,
            ..
        } = self;
        wanted.send_modify(|wanted| wanted.is_closed = true);
        drop(wanted);
        let mut told = watcher.told;
        while told.changed().await.is_ok() {}
        // Without a report the client was closed first.
        left.await.map_or(Ok(()), Report::into_result)
    }

    fn closed(&self) -> Error {
        Error::new(self.path.as_str(), ErrorKind::Closed)
    }
}

impl PresenceWatcher {
    /// By the client's clock, too.
    pub(crate) fn state(&self) -> PresenceState {
        let now = self.connection.now();
        if now == ConnectionState::Closed || self.told.has_changed().is_err() {
            return PresenceState::Closed;
        }
        match self.told.borrow().clone() {
            At::Absent => PresenceState::Absent,
            At::Taken => PresenceState::Taken,
            At::Refused(error) => PresenceState::Refused(error),
            At::Present(session, since) => match now {
                // A new session, in which it was not made yet.
                now if self.kind == Kind::Ephemeral && now.session() != Some(session) => {
                    PresenceState::Absent
                }
                ConnectionState::Connected(_) => PresenceState::Present(since),
                _ => PresenceState::Suspended,
            },
        }
    }

    /// Waits until the state is another one than `last`.
    ///
    /// # Cancellation
    ///
    /// Safe.
    pub(crate) async fn next_state(&self, last: Option<&PresenceState>) -> PresenceState {
        let (mut told, mut connection) = (self.told.clone(), self.connection.clone());
        loop {
            told.mark_unchanged();
            connection.mark_seen();
            let state = self.state();
            if Some(&state) != last {
                return state;
            }
            // Once one of them has ended the state is `Closed`, and whoever has seen that does not ask again.
            tokio::select! {
                biased;
                _ = told.changed() => {}
                _ = connection.changed() => {}
            }
        }
    }
}

/// The task.
struct Keeper {
    client: Client,
    /// For the end of a node that no session owns: it must not wait for a server for ever.
    asking: Client,
    path: ZPathBuf,
    kind: Kind,
    connection: Connection,
    wanted: watch::Receiver<Wanted>,
    told: watch::Sender<At>,
    new_writes: mpsc::UnboundedReceiver<Write>,
    /// Calls that have no result yet, oldest first.
    pending_writes: VecDeque<Write>,
    /// The czxid of our node; `None` while there is none, or its create has no reply yet.
    czxid: Option<Zxid>,
    memory: Memory,
    /// Into which node the data with which number were written.
    written: Option<(Zxid, u64)>,
    /// The newest data that the node has had.
    had: Option<Bytes>,
    /// The number of the last that were refused.
    refused: u64,
    /// When the child of a node with a time to live was written last.
    touched: Option<Instant>,
    pause: Duration,
}

impl Keeper {
    async fn run(mut self, report_left: oneshot::Sender<Report>) {
        let mut handle = self.wanted.clone();
        let mut given_up = pin!(async move { while handle.changed().await.is_ok() {} });
        loop {
            let kept = tokio::select! {
                biased;
                () = &mut given_up => break,
                kept = self.round() => kept,
            };
            match kept {
                Ok(()) | Err(Setback::SessionEnded | Setback::NodeGone) => {}
                Err(Setback::Closed) => return,
                Err(Setback::Failed(error)) if may_pass(&error) => {}
                Err(setback) => {
                    let error = Error::setback(&self.path, setback);
                    let what = "a node that is to be kept is refused";
                    self.client.report_background_error(what, error.clone());
                    self.refused(error);
                    tokio::select! {
                        biased;
                        () = &mut given_up => break,
                        () = tokio::time::sleep(self.pause) => {}
                    }
                    self.pause = (self.pause * 2).min(LONGEST_PAUSE);
                }
            }
        }
        let left = self.leave().await;
        let left = left.map_err(|error| Error::failed(&self.path, error));
        let what = "failed to delete a node that is no longer kept";
        drop(report_left.send(Report::new(&self.client, what, left)));
    }

    fn tell(&self, at: At) {
        self.told.send_replace(at);
    }

    /// Sends `result` to the calls up to `number`, including those whose data were superseded.
    fn tell_written(&mut self, number: u64, result: &Result<(), Error>) {
        while let Ok(write) = self.new_writes.try_recv() {
            self.pending_writes.push_back(write);
        }
        let done = self.pending_writes.partition_point(|(n, _)| *n <= number);
        for (_, reply) in self.pending_writes.drain(..done) {
            drop(reply.send(Report::new(&self.client, WRITE_FAILED, result.clone())));
        }
    }

    /// The data that the node is to have.
    fn newest(&mut self) -> Wanted {
        let mut wanted = self.wanted.borrow_and_update().clone();
        if let Some(had) = self.had.clone().filter(|_| wanted.number == self.refused) {
            wanted.data = had;
        }
        wanted
    }

    fn refused(&mut self, error: Error) {
        self.tell(At::Refused(error.clone()));
        self.refused = self.wanted.borrow().number;
        self.tell_written(self.refused, &Err(error));
    }

    /// Looks at the path, does what follows from that, and waits until there is reason to look again.
    async fn round(&mut self) -> Result<(), Setback> {
        let ConnectionState::Connected(session) = self.connection.usable().await else {
            return Err(Setback::Closed);
        };
        // What is decided in one session must not be done in the next, nor after a lost connection.
        let connection = self.connection.clone();
        let looked = connection.unbroken(session, self.look(session)).await;
        looked.unwrap_or(Ok(()))
    }

    async fn look(&mut self, session: SessionId) -> Result<(), Setback> {
        let client = self.client.with_session(session);
        let (found, changed) = client.exists(&self.path).watch().send().await?;
        let step = self.memory.step(self.kind, session, found.as_ref());
        match (step, found) {
            (Step::Keep, Some(stat)) => {
                self.memory.confirm(session);
                self.czxid = Some(stat.czxid);
                self.pause = FIRST_PAUSE;
                self.tell(At::Present(session, stat.czxid));
                self.keep(&client, &stat, changed).await
            }
            (Step::Replace, Some(stat)) => self.replace(&client, session, stat.version).await,
            (Step::GiveWay, _) => {
                tracing::warn!(path = %self.path, "another client has this node now");
                self.tell(At::Taken);
                changed.await;
                Ok(())
            }
            (Step::Refuse, _) => {
                let kind = ErrorKind::InTheWay {
                    ephemeral: self.kind != Kind::Ephemeral,
                };
                // No node of ours is left to delete.
                self.memory.sessions.clear();
                self.czxid = None;
                self.wanted.mark_unchanged();
                self.refused(Error::new(self.path.as_str(), kind));
                // Whoever wants other data from now on is told of the refusal, too.
                tokio::select! {
                    biased;
                    _ = changed => {}
                    () = self.other_data() => {}
                }
                Ok(())
            }
            _ => self.create(&client, session).await,
        }
    }

    async fn create(&mut self, client: &Client, session: SessionId) -> Result<(), Setback> {
        self.tell(At::Absent);
        self.czxid = None;
        self.memory.attempt(session);
        let wanted = self.newest();
        let create = client.create(&self.path, wanted.data.clone());
        let create = match self.kind {
            Kind::Ephemeral => create.mode(CreateMode::Ephemeral),
            Kind::Persistent | Kind::Permanent => create,
            Kind::Ttl(ttl) => create.mode(CreateMode::PersistentWithTtl).ttl(ttl),
        };
        let created = create.with_container_parents().send().await?;
        self.made(session, created.stat.czxid, wanted);
        Ok(())
    }

    /// Puts our node into the place of one that is ours, too, but ends with another session.
    async fn replace(
        &mut self,
        client: &Client,
        session: SessionId,
        version: i32,
    ) -> Result<(), Setback> {
        self.memory.attempt(session);
        let wanted = self.newest();
        // A new node has version 0. If the old one has too, a write makes them differ.
        let mut bump = version == 0;
        let replaced = loop {
            let is_too_large = bump && 2 * wanted.data.len() > MAX_DATA;
            let initial = if is_too_large {
                Bytes::new()
            } else {
                wanted.data.clone()
            };
            let mut multi = client.multi();
            multi.delete(&self.path).version(version);
            multi
                .create(&self.path, initial)
                .mode(CreateMode::Ephemeral);
            if bump {
                multi.set_data(&self.path, wanted.data.clone());
            }
            match multi.commit().await {
                // The node's own ACL or schema forbids writes.
                Err(failed) if failed.failed() == Some(2) => bump = false,
                replaced => break replaced,
            }
        };
        match replaced {
            Ok(done) => self.made(session, done.zxid(), wanted),
            // It went by itself, or was changed.
            Err(error) if error.error().is_no_node() => {}
            Err(error) => return Err(error.error().clone().into()),
        }
        Ok(())
    }

    fn made(&mut self, session: SessionId, since: Zxid, with: Wanted) {
        // Also if another client has the path before the next look: that one came later.
        self.memory.confirm(session);
        self.written = Some((since, with.number));
        self.had = Some(with.data);
        self.touched = None;
        self.czxid = Some(since);
        self.tell_written(with.number, &Ok(()));
    }

    /// Does what the node needs while it is there, until it is changed.
    async fn keep(
        &mut self,
        client: &Client,
        found: &Stat,
        mut changed: OneshotWatch,
    ) -> Result<(), Setback> {
        let (since, mut version) = (found.czxid, found.version);
        loop {
            let wanted = self.newest();
            if self.written != Some((since, wanted.number)) {
                let write = client.set_data(&self.path, wanted.data.clone());
                let result = match write.version(version).send().await {
                    // The node was replaced by one with the same version.
                    Ok(stat) if stat.czxid != since => return Ok(()),
                    Ok(stat) => {
                        version = stat.version;
                        self.had = Some(wanted.data);
                        Ok(())
                    }
                    Err(error) if error.is_no_node() => return Ok(()),
                    Err(error) if may_pass(&error) => return Err(error.into()),
                    // The node is there with other data, and whoever wanted these is told.
                    Err(error) => {
                        self.refused = wanted.number;
                        Err(Error::failed(&self.path, error))
                    }
                };
                self.written = Some((since, wanted.number));
                // The initial data have no caller that could receive an error.
                if let (1, Err(error)) = (wanted.number, &result) {
                    client.report_background_error(WRITE_FAILED, error.clone());
                }
                self.tell_written(wanted.number, &result);
            }
            let next_touch = match self.kind {
                Kind::Ttl(ttl) => Some(self.touch(client, ttl).await?),
                _ => None,
            };
            let touch = async {
                match next_touch {
                    Some(time) => tokio::time::sleep_until(time).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                _ = &mut changed => return Ok(()),
                () = touch => {}
                () = self.other_data() => {}
            }
        }
    }

    /// Waits until other data are wanted than those that were looked at last.
    async fn other_data(&mut self) {
        if self.wanted.changed().await.is_err() {
            // The keeper is about to hear that from its own look at the handle.
            std::future::pending().await
        }
    }

    /// Writes the child whose presence keeps a node with a time to live, if it is time; returns when it is again. Half of the time to
    /// live is left for lost connections.
    async fn touch(&mut self, client: &Client, ttl: Duration) -> Result<Instant, Setback> {
        if let Some(next) = self.touched.map(|touched| touched + ttl / 2)
            && next > Instant::now()
        {
            return Ok(next);
        }
        let now = Instant::now();
        let child = format!("{}/{TOUCH}", self.path);
        let touch = client.create(child, client.default_data());
        let touch = touch.mode(CreateMode::PersistentWithTtl).ttl(ttl);
        match touch.or_set_data().send().await {
            Ok(_) => {}
            // The node itself is gone, as the watch says.
            Err(error) if error.is_no_node() => {}
            Err(error) => return Err(error.into()),
        }
        self.touched = Some(now);
        Ok(now + ttl / 2)
    }

    /// Deletes the node. That of a session which has ended goes without us.
    async fn leave(&mut self) -> Result<(), zk_client::Error> {
        let is_closed = self.wanted.borrow().is_closed;
        match self.kind {
            Kind::Ttl(_) => Ok(()),
            Kind::Permanent if !is_closed => Ok(()),
            Kind::Persistent | Kind::Permanent => {
                if self.memory.sessions.is_empty() {
                    // Not made by us. One from before is to go, too, if somebody says so before it was looked at.
                    let found = match is_closed {
                        true => self.asking.exists(&self.path).send().await?,
                        false => None,
                    };
                    match found.filter(|stat| stat.ephemeral_owner == SessionId(0)) {
                        Some(stat) => self.czxid = Some(stat.czxid),
                        None => return Ok(()),
                    }
                }
                let mut delete = self.asking.delete(&self.path);
                if let Some(czxid) = self.czxid {
                    delete = delete.czxid(czxid);
                }
                delete.quietly().guaranteed().send().await
            }
            Kind::Ephemeral => {
                let Some(session) = self.connection.now().session() else {
                    return Ok(());
                };
                let client = self.client.with_session(session);
                while self.connection.clear().await == ConnectionState::Connected(session) {
                    let delete = self.connection.unbroken(session, self.delete_own(&client));
                    let Some(deleted) = delete.await else {
                        continue;
                    };
                    match deleted.map_err(Setback::from) {
                        Ok(()) | Err(Setback::SessionEnded | Setback::Closed) => break,
                        Err(Setback::Failed(error)) if !may_pass(&error) => return Err(error),
                        Err(_) => {}
                    }
                }
                Ok(())
            }
        }
    }

    async fn delete_own(&self, client: &Client) -> Result<(), zk_client::Error> {
        // A create that was given up may still be under way through another server.
        client.sync(&self.path).await?;
        match client.exists(&self.path).send().await? {
            Some(stat) if self.memory.sessions.contains(&stat.ephemeral_owner) => {
                let delete = client.delete(&self.path).version(stat.version);
                delete.quietly().send().await
            }
            _ => Ok(()),
        }
    }
}

/// Whether another look at the path helps: a connection was lost, or somebody else was faster.
fn may_pass(error: &zk_client::Error) -> bool {
    let code = error.code();
    let overtaken = [
        ErrorCode::NODE_EXISTS,
        ErrorCode::BAD_VERSION,
        ErrorCode::NOT_READ_ONLY,
    ];
    error.is_transient() || code.is_some_and(|code| overtaken.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEFORE: SessionId = SessionId(1);
    const NOW: SessionId = SessionId(2);
    const OTHER: SessionId = SessionId(3);

    fn found(owner: SessionId) -> Option<Stat> {
        Some(Stat {
            ephemeral_owner: owner,
            ..Stat::default()
        })
    }

    #[test]
    fn at_first_whatever_is_there_is_replaced_and_later_only_what_is_ours() {
        let mut memory = Memory::default();
        let step =
            |memory: &Memory, owner| memory.step(Kind::Ephemeral, NOW, found(owner).as_ref());
        assert_eq!(memory.step(Kind::Ephemeral, NOW, None), Step::Create);
        assert_eq!(step(&memory, OTHER), Step::Replace);
        memory.attempt(BEFORE);
        memory.confirm(BEFORE);
        assert_eq!(step(&memory, NOW), Step::Keep);
        assert_eq!(step(&memory, BEFORE), Step::Replace);
        assert_eq!(step(&memory, OTHER), Step::GiveWay);
        // Made in a session that ended before the answer came: the next one finds it.
        memory.attempt(OTHER);
        assert_eq!(step(&memory, OTHER), Step::Replace);
        assert_eq!(step(&memory, BEFORE), Step::Replace);
    }

    #[test]
    fn a_node_of_another_kind_is_left_alone() {
        let (nobody, memory) = (SessionId(0), Memory::default());
        for (kind, owner, expected) in [
            (Kind::Ephemeral, nobody, Step::Refuse),
            (Kind::Persistent, nobody, Step::Keep),
            (Kind::Persistent, OTHER, Step::Refuse),
            (Kind::Ttl(FIRST_PAUSE), nobody, Step::Keep),
            (Kind::Ttl(FIRST_PAUSE), NOW, Step::Refuse),
        ] {
            let step = memory.step(kind, NOW, found(owner).as_ref());
            assert_eq!(step, expected, "{kind:?} {owner}");
        }
    }
}
