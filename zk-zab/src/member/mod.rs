//! `Member`: one member's part in the ensemble, from the election to the broadcast of transactions. It is ZAB, in the words of Apache ZooKeeper.
//!
//! A member looks for a leader. Then it leads, or learns from the leader, until a connection, the disk's answers or the time say that this is over,
//! and it looks again. Each part has a place: [`leader`] and [`learner`]. Here is what they share, and the way from one to the next.
//!
//! # For whoever connects it
//!
//! Tell the member what happens, with the time. After each call take [outputs](Member::next_output) until there are none, and do them in their
//! order. Call [`tick`](Member::tick) when it [wants to be woken](Member::wakes).
//!
//! | what happens | call | what comes of it |
//! |---|---|---|
//! | the election port | [`connected`](Member::connected), [`receive_vote`](Member::receive_vote) | [`Vote`](Output::Vote) |
//! | the quorum port | [`next_link`](Member::next_link), [`linked`](Member::linked), [`receive`](Member::receive), [`image_goes_on`](Member::image_goes_on), [`image_sent`](Member::image_sent), [`image_read`](Member::image_read), [`unlinked`](Member::unlinked) | [`Dial`](Output::Dial), [`Send`](Output::Send), [`SendImage`](Output::SendImage), [`Close`](Output::Close) |
//! | the disk | [`written`](Member::written), [`log_read`](Member::log_read), [`log_lacks`](Member::log_lacks) | [`Write`](Output::Write), [`ReadLog`](Output::ReadLog) |
//! | the replica | [`differs`](Member::differs) | [`Deliver`](Output::Deliver), [`Rebuild`](Output::Rebuild), [`UseImage`](Output::UseImage) |
//! | a client writes, or begins or ends a session | [`forward`](Member::forward) | [`Deliver`](Output::Deliver) of its transaction |
//! | a client syncs | [`sync`](Member::sync) | [`Synced`](Output::Synced) |
//! | a client comes with the session that it had at another member | [`revalidate`](Member::revalidate) | [`Revalidated`](Output::Revalidated) |
//! | a client is heard from | [`touch`](Member::touch) | |
//! | on a leader, the preparation | [`propose`](Member::propose), [`answer_revalidation`](Member::answer_revalidation) | [`Asked`](Output::Asked), [`Revalidate`](Output::Revalidate), [`Touched`](Output::Touched) |
//!
//! A leader asks its own clients' requests of itself: for them it is a member like the others.
//!
//! **Requests.** `Asked` gives a leader's preparation every request in the order in which its connection has it. The answer to each is exactly one
//! transaction, with the session and the number of the request in its header, also if it is refused or makes no sense. It may be proposed at once
//! or later, but in the order of the requests; what came on a connection that is [gone](Member::is_linked) by then is void. Transactions of the leader itself (a session is over) may come between them. If there is
//! [no number](Member::next_zxid) for one, the role ends soon, and the request with it.
//!
//! **Order.** `Deliver` has the order of the history. On a learner, `Synced` has its place in it: behind all that the member has forwarded before,
//! and before all that it forwards later. So a learner finds the request that a transaction or a sync answers at the head of one queue. On a
//! leader, later transactions may come out before `Synced`, which still needs the word of the others; earlier ones never come behind it.
//!
//! **The disk.** Writes are done one after the other. One that fails ends the member: start it again, with what the disk has then. The member never
//! waits for the disk itself, so that it answers others while a write takes long.
//!
//! **The end of a role.** [`Role(Looking)`](Output::Role) means that nobody answers any more what was asked before: no `Synced` and no
//! `Revalidated` of that time will come, and what came with `Asked` and is not proposed is void. Ask again in the next role. What comes out
//! before `Role` is of the old role, and whoever has answers for that one may still give them: they are ignored.
//!
//! **Clients that stay over a change of leaders.** When the next role begins, each write that was forwarded before has come with `Deliver`, or is
//! [undecided](Member::undecided) and will, or was lost and can be forwarded again (Q7). Only if [`UseImage`](Output::UseImage) or
//! [`Rebuild`](Output::Rebuild) came between, nobody knows. Before a member forwards something for a
//! session that it has kept, it has to `revalidate` it: to a new leader, or on a new connection, the session belongs to nobody.
//!
//! # Invariants
//!
//! * The history in memory is that of the log, with what is being written.
//! * A part ends only when everything that it has asked to be written is. So a vote tells what is on disk.
//! * What is [delivered](Output::Deliver) is committed: a quorum has it, and every later leader will. The one exception is the end of a log from
//!   which the replica is built, when a member starts or by [`Output::Rebuild`]: it may be forgotten again.

mod core;
mod early;
mod leader;
mod learner;
mod output;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use zk_proto::quorum::{
    ForwardedRequest, Notification, QuorumMessage, ServerId, TouchedSession, Vote,
};
use zk_proto::{OpCode, SessionId, Zxid};

use crate::disk::{Disk, Ticket, Written};
use crate::election::{Action, Candidate, Election, RECONFIGURABLE};
use crate::ensemble::Ensemble;
use crate::history::{History, Txn};
use core::Core;
use early::Early;
use leader::Leader;
use learner::Learner;
pub use output::{Counters, Followers, Found, Link, Output, Role};

/// What our members say behind the greetings of Apache ZooKeeper, whose members ignore it.
const OURS: Bytes = Bytes::from_static(b"zk-zab 1");

/// Later ones may say another number, and more behind it.
fn is_ours(more: &[u8]) -> bool {
    more.starts_with(b"zk-zab ")
}

/// The last epoch: zxids beyond it would be negative.
const MAX_EPOCH: u32 = i32::MAX.cast_unsigned();

/// How long things may take, as in `zoo.cfg`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// `tickTime`.
    pub tick: Duration,
    /// `initLimit`: how many ticks a leader and its learners have to agree on a history.
    pub init: u32,
    /// `syncLimit`: after how many ticks of silence one is given up.
    pub sync: u32,
}

/// One member's part in the ensemble.
#[derive(Debug)]
pub struct Member {
    core: Core,
    election: Election,
    part: Part,
    early: Early,
}

#[derive(Debug)]
enum Part {
    /// The last part is over, and the disk is not done with it.
    Ending,
    Looking,
    Leading(Leader),
    Learning(Learner),
}

/// What clients want of the leader, at whichever member they are.
#[derive(Debug)]
enum Ask {
    Request(ForwardedRequest),
    Sync(u64),
    Revalidate(TouchedSession),
}

/// Why a part is over: see [`Output::Over`].
type Over = &'static str;

impl Member {
    /// Starts, and looks for a leader. `config` is the text of the ensemble's members.
    #[must_use]
    pub fn start(
        now: Duration,
        me: ServerId,
        ensemble: Ensemble,
        config: Bytes,
        limits: Limits,
        found: Found,
    ) -> Self {
        let history = History::new(found.floor, found.txns);
        let written = Written {
            accepted_epoch: found.accepted_epoch,
            current_epoch: found.current_epoch,
            last: history.last(),
        };
        let mut member = Self {
            election: Election::new(me, ensemble.clone(), config.clone()),
            core: Core {
                me,
                ensemble,
                limits,
                config,
                disk: Disk::new(written),
                whole: found.whole,
                applied: history.last(),
                history,
                is_blank: found.is_blank,
                last_counter: u32::MAX - 1,
                is_unfit: found.differs,
                doubted: None,
                imaged: 0,
                back: None,
                links: 0,
                counters: Counters::default(),
                touched: BTreeMap::new(),
                outputs: VecDeque::new(),
            },
            part: Part::Ending,
            early: Early::default(),
        };
        member.go_on(now);
        member
    }

    /// Ends epochs that this member leads behind this counter, and not at the end of all numbers: so a test sees what happens there.
    pub fn end_epochs_at(&mut self, last_counter: u32) {
        self.core.last_counter = last_counter;
    }

    /// What is to be done next; `None` if nothing is.
    pub fn next_output(&mut self) -> Option<Output> {
        self.core.outputs.pop_front()
    }

    /// What this member does.
    #[must_use]
    pub fn role(&self) -> Role {
        match &self.part {
            Part::Leading(leader) => leader.role(),
            Part::Learning(learner) => learner.role(),
            _ => Role::Looking,
        }
    }

    /// Who follows this member; `None` if it does not lead.
    #[must_use]
    pub fn followers(&self) -> Option<Followers> {
        match &self.part {
            Part::Leading(leader) if self.role() != Role::Looking => {
                Some(leader.followers(&self.core))
            }
            _ => None,
        }
    }

    /// Returns the counters since start-up or the last [reset](Self::reset_counters).
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.core.counters
    }

    /// Resets the [counters](Self::counters) to zero.
    pub fn reset_counters(&mut self) {
        self.core.counters = Counters::default();
    }

    /// The text of the ensemble's members that it was started with.
    #[must_use]
    pub fn config(&self) -> &Bytes {
        &self.core.config
    }

    /// Whether it has a vote. Others only observe.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.core.is_voter(Some(self.core.me))
    }

    /// There is a connection to the election port of this member, or from it; or there is none any more.
    pub fn connected(&mut self, now: Duration, peer: ServerId, is_up: bool) {
        self.election.connected(now, peer, is_up);
        self.go_on(now);
    }

    /// This member says so on the election port.
    pub fn receive_vote(&mut self, now: Duration, from: ServerId, said: &Notification) {
        self.election.receive(now, from, said);
        self.go_on(now);
    }

    /// There is a connection on the quorum port: one that was [dialled](Output::Dial), or one of a learner, with a number above all before.
    pub fn linked(&mut self, now: Duration, link: Link) {
        match &mut self.part {
            Part::Learning(learner) if learner.is_dialling(link) => {
                learner.linked(&mut self.core);
            }
            Part::Leading(leader) => leader.linked(now, link),
            // P10
            Part::Ending | Part::Looking if self.early.linked(now, link) => {}
            _ => self.core.close(link),
        }
        self.go_on(now);
    }

    /// A number for a connection that somebody has made to the quorum port.
    pub fn next_link(&mut self) -> Link {
        self.core.next_link()
    }

    /// There is no such connection any more, or it could not be made.
    pub fn unlinked(&mut self, now: Duration, link: Link) {
        let over = match &mut self.part {
            Part::Leading(leader) => leader.unlinked(&mut self.core, link),
            Part::Learning(learner) => learner.unlinked(now, link),
            _ => {
                self.early.unlinked(link);
                Ok(())
            }
        };
        self.go_on_or_end(now, over);
    }

    /// This came on the quorum port.
    pub fn receive(&mut self, now: Duration, link: Link, message: QuorumMessage) {
        let over = match &mut self.part {
            Part::Leading(leader) => leader.receive(&mut self.core, now, link, message),
            Part::Learning(learner) if learner.is_linked(link) => {
                learner.receive(&mut self.core, now, message)
            }
            Part::Ending | Part::Looking => {
                if !self.early.receive(link, message) {
                    self.core.close(link);
                }
                Ok(())
            }
            _ => Ok(()),
        };
        self.go_on_or_end(now, over);
    }

    /// A piece of an image was taken by the connection, or has come on it. Large ones take long: both sides have as much time again.
    pub fn image_goes_on(&mut self, now: Duration, link: Link) {
        match &mut self.part {
            Part::Leading(leader) => leader.image_goes_on(&self.core, now, link),
            Part::Learning(learner) if learner.is_linked(link) => {
                learner.image_goes_on(&self.core, now);
            }
            _ => {}
        }
    }

    /// All of the image is sent that [`SendImage`](Output::SendImage) has asked for.
    pub fn image_sent(&mut self, now: Duration, link: Link) {
        if let Part::Leading(leader) = &mut self.part {
            leader.image_goes_on(&self.core, now, link);
            leader.image_sent(&mut self.core, link);
        }
        self.go_on(now);
    }

    /// Whether this member waits for the image behind a [`Snap`](QuorumMessage::Snap) on this connection. If not, what has come of it is of no use
    /// any more, whoever has ended the connection.
    #[must_use]
    pub fn expects_image(&self, link: Link) -> bool {
        matches!(&self.part, Part::Learning(learner) if learner.expects_image(link))
    }

    /// The image behind a [`Snap`](QuorumMessage::Snap) has been read, and is whole. False if it came too late or had no place, so that no
    /// [`UseImage`](Output::UseImage) follows.
    pub fn image_read(&mut self, now: Duration, link: Link) -> bool {
        let over = match &mut self.part {
            Part::Learning(learner) if learner.is_linked(link) => {
                learner.image_goes_on(&self.core, now);
                learner.image_read(&mut self.core)
            }
            _ => return false,
        };
        let is_used = over.is_ok();
        self.go_on_or_end(now, over);
        is_used
    }

    /// This write and all before it are durable.
    pub fn written(&mut self, now: Duration, ticket: Ticket) {
        self.core.disk.done(ticket);
        self.go_on(now);
    }

    /// Passes on what a client of this member wants: a write, or the beginning or end of a session. Its transaction comes with
    /// [`Deliver`](Output::Deliver), and names the same session and number. So the number has to be the server's own: a client begins its numbers
    /// anew with each connection. False if there is no leader now: nothing was sent.
    pub fn forward(&mut self, request: ForwardedRequest) -> bool {
        assert_ne!(request.op, OpCode::SYNC, "`sync` asks for that");
        self.ask(Ask::Request(request))
    }

    /// Asks for [`Synced`](Output::Synced) with this token, once the replica has all that any client had an answer to. False if there is no
    /// leader now.
    pub fn sync(&mut self, now: Duration, token: u64) -> bool {
        let is_asked = self.ask(Ask::Sync(token));
        self.go_on(now);
        is_asked
    }

    /// Asks whether this session lives, which a client wants to go on with at this member, with this timeout in milliseconds.
    /// [`Revalidated`](Output::Revalidated) is the answer. False if there is no leader now.
    pub fn revalidate(&mut self, session: SessionId, timeout: i32) -> bool {
        self.ask(Ask::Revalidate(TouchedSession {
            id: session,
            timeout,
        }))
    }

    /// The answer to [`Revalidate`](Output::Revalidate). If the session lives, it belongs to this connection from now on.
    pub fn answer_revalidation(&mut self, from: Link, session: SessionId, lives: bool) {
        if let Part::Leading(leader) = &self.part {
            leader.revalidated(&mut self.core, from, session, lives);
        }
    }

    /// A client of this member was heard from, whose session has this timeout in milliseconds. The leader's [`Touched`](Output::Touched) has it
    /// soon.
    pub fn touch(&mut self, session: SessionId, timeout: i32) {
        if self.role() != Role::Looking {
            self.core.touched.insert(session, timeout);
        }
    }

    /// Whether a connection of a learner is still there, for [`Asked`](Output::Asked) that is done later than it came out. What came on one that
    /// is gone must not become a transaction: the learner asks again on the next one.
    #[must_use]
    pub fn is_linked(&self, link: Link) -> bool {
        match &self.part {
            Part::Leading(leader) => link == Link::OWN || leader.is_linked(link),
            _ => false,
        }
    }

    /// Returns whether this member leads, and the member at `link` runs this crate.
    #[must_use]
    pub fn is_ours(&self, link: Link) -> bool {
        match &self.part {
            Part::Leading(leader) => link == Link::OWN || leader.learner_is_ours(link),
            _ => false,
        }
    }

    /// Returns whether this member has a role in `epoch`, and its leader runs this crate.
    #[must_use]
    pub fn leader_is_ours(&self, epoch: u32) -> bool {
        match (&self.part, self.role()) {
            (Part::Learning(learner), Role::Following(current, _)) => {
                current == epoch && learner.leader_is_ours
            }
            (_, role) => role == Role::Leading(epoch),
        }
    }

    /// Transactions that are in the log, or on their way there, and that the ensemble has not agreed on. When a member begins to serve, a request
    /// that it has passed on before may be among them. Then it must not ask for it again. An observer knows this of leaders of this crate alone:
    /// others do not wait until what it has asked for before is committed.
    pub fn undecided(&self) -> impl Iterator<Item = &Txn> {
        self.core.history.after(self.core.applied)
    }

    /// The number of the next transaction; `None` if this member does not lead, or the epoch has no more numbers, which ends it soon.
    #[must_use]
    pub fn next_zxid(&self) -> Option<Zxid> {
        match &self.part {
            Part::Leading(leader) => leader.next_zxid(&self.core),
            _ => None,
        }
    }

    /// Proposes a transaction with this number; false if it is not the [next one](Self::next_zxid).
    pub fn propose(&mut self, txn: Txn) -> bool {
        if self.next_zxid() != Some(txn.zxid) {
            return false;
        }
        if let Part::Leading(leader) = &mut self.part {
            leader.propose(&mut self.core, txn);
        }
        // There is nothing to go on with before the disk or a learner has answered.
        true
    }

    /// The answer to [`ReadLog`](Output::ReadLog): transactions of the log, without a gap, that go on beyond the one that was asked for. `floor` is
    /// the one before them, and not behind that one.
    pub fn log_read(&mut self, now: Duration, link: Link, floor: Zxid, txns: Vec<Txn>) {
        if let Part::Leading(leader) = &mut self.part {
            leader.log_read(&mut self.core, link, Some((floor, txns)));
        }
        self.go_on(now);
    }

    /// The answer to [`ReadLog`](Output::ReadLog) if that part of the log is not there, or not whole, or if an image is shorter.
    pub fn log_lacks(&mut self, now: Duration, link: Link) {
        if let Part::Leading(leader) = &mut self.part {
            leader.log_read(&mut self.core, link, None);
        }
        self.go_on(now);
    }

    /// The replica has another digest than the transaction that was [delivered](Output::Deliver) last. A learner gives up, and goes back to its leader
    /// for an image; a leader gives up, and looks for the next one. False if it does not: it has an image of this epoch already, so that another one
    /// would not help, or it has just begun to lead after such a doubt.
    pub fn differs(&mut self, now: Duration) -> bool {
        // Whatever this member does next, it does not go on with this replica if that can be helped.
        self.core.is_unfit = true;
        let over = match &self.part {
            Part::Learning(learner) => learner.differs(&mut self.core),
            Part::Leading(_) => self.core.doubt(now),
            _ => Ok(()),
        };
        let gives_up = over.is_err();
        self.go_on_or_end(now, over);
        gives_up
    }

    /// The time has come to which [`wakes`](Self::wakes) has pointed.
    pub fn tick(&mut self, now: Duration) {
        self.election.tick(now);
        let over = match &mut self.part {
            Part::Leading(leader) => leader.tick(&mut self.core, now),
            Part::Learning(learner) => learner.tick(&mut self.core, now),
            _ => Ok(()),
        };
        self.go_on_or_end(now, over);
        for link in self.early.tick(now) {
            self.core.close(link);
        }
    }

    /// When to call [`tick`](Self::tick), if nothing happens before.
    #[must_use]
    pub fn wakes(&self) -> Option<Duration> {
        let part = match &self.part {
            Part::Ending => None,
            Part::Looking => self.election.wakes(),
            Part::Leading(leader) => Some(leader.wakes()),
            Part::Learning(learner) => Some(learner.wakes()),
        };
        part.into_iter().chain(self.early.wakes()).min()
    }

    fn ask(&mut self, ask: Ask) -> bool {
        let serves = self.role() != Role::Looking;
        match &mut self.part {
            Part::Leading(leader) if serves => leader.ask(&mut self.core, Link::OWN, ask),
            Part::Learning(learner) if serves => learner.ask(&mut self.core, ask),
            _ => {}
        }
        serves
    }

    fn go_on_or_end(&mut self, now: Duration, over: Result<(), Over>) {
        if let Err(why) = over {
            self.core.outputs.push_back(Output::Over(why));
            self.end();
        }
        self.go_on(now);
    }

    /// Ends the part. What it was doing on disk goes on. Q6: with it goes all that was asked.
    fn end(&mut self) {
        let served = self.role() != Role::Looking;
        match std::mem::replace(&mut self.part, Part::Ending) {
            Part::Leading(leader) => leader.close(&mut self.core),
            Part::Learning(learner) => learner.close(&mut self.core),
            _ => {}
        }
        self.core.touched.clear();
        if served {
            self.core.outputs.push_back(Output::Role(Role::Looking));
        }
    }

    /// Does what has become possible.
    fn go_on(&mut self, now: Duration) {
        let is_over = matches!(self.part, Part::Ending) && self.core.disk.is_idle();
        if is_over && let Some(leader) = self.core.back.take() {
            // H10
            self.part = Part::Learning(Learner::new(&mut self.core, now, leader));
        } else if is_over {
            // W5
            let written = self.core.disk.written();
            self.part = Part::Looking;
            self.core.counters.elections += 1;
            self.election.look(
                now,
                Candidate {
                    epoch: written.current_epoch.into(),
                    last: written.last,
                    is_blank: self.core.is_blank,
                },
            );
        }
        while let Some(action) = self.election.next_action() {
            match action {
                Action::Send(to, said) => self.core.outputs.push_back(Output::Vote(to, said)),
                Action::Elected(vote) => self.elected(now, vote),
                Action::Reconfigurable(_) => {
                    self.core.outputs.push_back(Output::Over(RECONFIGURABLE));
                }
            }
        }
        match &mut self.part {
            Part::Leading(leader) => leader.go_on(&mut self.core, now),
            Part::Learning(learner) => learner.go_on(&mut self.core),
            _ => {}
        }
        match self.role() {
            Role::Leading(epoch) | Role::Following(epoch, _) => {
                self.election.established(epoch.into());
            }
            Role::Looking => {}
        }
    }

    fn elected(&mut self, now: Duration, vote: Vote) {
        let early = self.early.take();
        if vote.leader != self.core.me {
            early.iter().for_each(|(link, _)| self.core.close(*link));
            self.part = Part::Learning(Learner::new(&mut self.core, now, vote.leader));
            return;
        }
        if std::mem::take(&mut self.core.is_unfit) {
            // H11: nobody can give it an image now. What is on disk is its best.
            self.core.rebuild();
        }
        self.part = Part::Leading(Leader::new(&self.core, now));
        for (link, said) in early {
            self.linked(now, link);
            if let Some(said) = said {
                self.receive(now, link, said);
            }
        }
    }
}
