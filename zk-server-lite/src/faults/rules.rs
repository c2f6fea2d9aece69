//! Decides which requests and replies each fault concerns. It knows requests and sessions, but no socket, no clock and no
//! lock.
//!
//! The driver reports every request that the engine takes and all output before it is sent, and then does what the rules
//! decide. `F` is the driver's own value for a fault; the rules only keep it and return it.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::jute::{Decode as _, Reader};
use zk_proto::session::{ConnectRequest, QUORUM_HEARTBEAT, Request, RequestHeader};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid};

use super::AfterSwallow;
use super::requests::Requests;
use crate::pipeline::ConnId;

/// What goes wrong, and for whom.
#[derive(Debug)]
pub(super) enum Effect {
    /// The next reply to such a request is not sent. Once.
    Swallow(Requests, AfterSwallow),
    /// Replies to such requests are sent later.
    Delay(Requests, Duration),
    /// Nothing is read of this session, and nothing sent to it; of everybody, if there is none.
    Freeze(Option<SessionId>),
    /// A connection that wants to attach this session is closed; every new one, if there is none.
    Refuse(Option<SessionId>),
}

#[derive(Debug)]
struct Rule<F> {
    number: u64,
    effect: Effect,
    fault: F,
}

/// A request whose reply some rule waits for.
#[derive(Debug)]
struct Asked {
    conn: ConnId,
    xid: Xid,
    /// The rules that cover it, by number.
    rules: Vec<u64>,
}

/// What becomes of a connection's frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Entry<F> {
    /// The engine takes it.
    Served,
    /// Nothing is read until the fault ends.
    Silence(F),
    /// The connection is closed.
    Refused(F),
}

/// What happens to a piece of output.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Passage<F> {
    /// From this byte on the output is held back for so long.
    pub(super) delay: Option<(usize, Duration, F)>,
    /// From this byte on nothing is sent any more.
    pub(super) swallow: Option<(usize, AfterSwallow, F)>,
}

/// The faults that a server was asked for and that are not over.
#[derive(Debug)]
pub(super) struct Rules<F> {
    rules: Vec<Rule<F>>,
    asked: Vec<Asked>,
    next: u64,
}

impl<F> Default for Rules<F> {
    fn default() -> Self {
        Self {
            rules: Vec::new(),
            asked: Vec::new(),
            next: 0,
        }
    }
}

impl<F: Clone> Rules<F> {
    pub(super) fn add(&mut self, effect: Effect, fault: F) {
        self.rules.push(Rule {
            number: self.next,
            effect,
            fault,
        });
        self.next += 1;
    }

    /// Ends the faults for which `over` holds.
    pub(super) fn end(&mut self, over: impl Fn(&Effect, &F) -> bool) {
        self.retain(|rule| !over(&rule.effect, &rule.fault));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    fn retain(&mut self, keep: impl Fn(&Rule<F>) -> bool) {
        self.rules.retain(keep);
        if self.rules.is_empty() {
            // From now on nobody tells of replies and of connections that are gone.
            self.asked.clear();
        }
    }

    /// The fault that has the whole server stand still.
    pub(super) fn frozen(&self) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Freeze(None)))
    }

    /// The fault that has the server stand still for this session.
    pub(super) fn frozen_for(&self, session: SessionId) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Freeze(Some(frozen)) if *frozen == session))
    }

    /// The fault that closes every new connection.
    pub(super) fn refuses(&self) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Refuse(None)))
    }

    fn find(&self, meant: impl Fn(&Effect) -> bool) -> Option<F> {
        let mut rules = self.rules.iter();
        let rule = rules.find(|rule| meant(&rule.effect))?;
        Some(rule.fault.clone())
    }

    /// Decides about a request that the engine has not seen yet. The first one of a connection has no session; it says which
    /// session it wants.
    pub(super) fn entry(&self, session: Option<SessionId>, frame: &Bytes) -> Entry<F> {
        if let Some(session) = session {
            return match self.frozen_for(session) {
                Some(fault) => Entry::Silence(fault),
                None => Entry::Served,
            };
        }
        let wanted = ConnectRequest::decode(&mut Reader::new(frame, "ConnectRequest"))
            .map(|request| request.session_id);
        // What is no handshake is for the engine to refuse.
        let Ok(wanted) = wanted else {
            return Entry::Served;
        };
        let refused = self
            .find(|effect| matches!(effect, Effect::Refuse(Some(session)) if *session == wanted));
        match (refused, self.frozen_for(wanted)) {
            (Some(fault), _) => Entry::Refused(fault),
            (None, Some(fault)) => Entry::Silence(fault),
            (None, None) => Entry::Served,
        }
    }

    /// The engine has taken a request.
    pub(super) fn request(&mut self, conn: ConnId, session: SessionId, frame: &Bytes) {
        let mut reader = Reader::new(frame, "Request");
        let Ok(header) = RequestHeader::decode(&mut reader) else {
            return;
        };
        if header.op == OpCode::MULTI && frame[reader.position()..] == *QUORUM_HEARTBEAT {
            return;
        }
        let mut request = None;
        let covering = self.rules.iter().filter(|rule| {
            let (Effect::Swallow(requests, _) | Effect::Delay(requests, _)) = &rule.effect else {
                return false;
            };
            // Read once, and only if somebody wants to know. A malformed one names no path.
            let request = request.get_or_insert_with(|| {
                Request::decode(header.op, &mut reader).unwrap_or(Request::Empty)
            });
            requests.covers(session, header.op, request)
        });
        let rules: Vec<_> = covering.map(|rule| rule.number).collect();
        if !rules.is_empty() {
            let xid = header.xid;
            self.asked.push(Asked { conn, xid, rules });
        }
    }

    /// Decides about replies that are about to be sent. Replies after a swallowed one are not looked at.
    pub(super) fn replies(&mut self, conn: ConnId, out: &[u8]) -> Passage<F> {
        let mut passage = Passage {
            delay: None,
            swallow: None,
        };
        let mut at = 0;
        while let (Some(length), Some(xid), Some(err)) =
            (word(out, at), word(out, at + 4), word(out, at + 16))
        {
            let asked = self
                .asked
                .iter()
                .position(|asked| asked.conn == conn && asked.xid.0 == xid);
            if let Some(asked) = asked.map(|place| self.asked.remove(place)) {
                self.reply(&asked, at, err == ErrorCode::OK.0, &mut passage);
                if passage.swallow.is_some() {
                    break;
                }
            }
            at += 4 + usize::try_from(length).unwrap_or(0);
        }
        passage
    }

    fn reply(&mut self, asked: &Asked, at: usize, succeeded: bool, passage: &mut Passage<F>) {
        let mut spent = None;
        for rule in &self.rules {
            if !asked.rules.contains(&rule.number) {
                continue;
            }
            match &rule.effect {
                Effect::Delay(requests, delay) if requests.counts(succeeded) => {
                    passage
                        .delay
                        .get_or_insert_with(|| (at, *delay, rule.fault.clone()));
                }
                Effect::Swallow(requests, after) if requests.counts(succeeded) => {
                    passage.swallow = Some((at, *after, rule.fault.clone()));
                    spent = Some(rule.number);
                    break;
                }
                _ => {}
            }
        }
        if spent.is_some() {
            self.retain(|rule| Some(rule.number) != spent);
        }
    }

    /// A connection is gone: what it asked for is not answered.
    pub(super) fn gone(&mut self, conn: ConnId) {
        self.asked.retain(|asked| asked.conn != conn);
    }
}

fn word(bytes: &[u8], at: usize) -> Option<i32> {
    bytes
        .get(at..)?
        .first_chunk()
        .map(|word| i32::from_be_bytes(*word))
}

#[cfg(test)]
mod tests;
