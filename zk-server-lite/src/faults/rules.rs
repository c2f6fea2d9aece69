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

use super::AfterDrop;
use super::filter::RequestFilter;
use crate::pipeline::ConnId;

/// What goes wrong, and for whom.
#[derive(Debug)]
pub(super) enum Effect {
    /// The next reply to such a request is not sent. Once.
    DropReply(RequestFilter, AfterDrop),
    /// Replies to such requests are sent later.
    Delay(RequestFilter, Duration),
    /// Nothing is read of this session, and nothing sent to it; of everybody, if there is none.
    Pause(Option<SessionId>),
    /// A connection that wants to attach this session is closed; every new one, if there is none.
    Refuse(Option<SessionId>),
}

#[derive(Debug)]
struct Rule<F> {
    id: u64,
    effect: Effect,
    fault: F,
}

/// A request whose reply some rule waits for.
#[derive(Debug)]
struct TrackedRequest {
    conn_id: ConnId,
    xid: Xid,
    /// The rules that cover it, by number.
    rule_ids: Vec<u64>,
}

/// What becomes of a connection's frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission<F> {
    /// The engine takes it.
    Accept,
    /// Nothing is read until the fault ends.
    Blackhole(F),
    /// The connection is closed.
    Refuse(F),
}

/// What happens to a piece of output.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputAction<F> {
    /// From this byte on the output is held back for so long.
    pub(super) delay: Option<(usize, Duration, F)>,
    /// From this byte on nothing is sent any more.
    pub(super) drop: Option<(usize, AfterDrop, F)>,
}

/// The faults that a server was asked for and that are not over.
#[derive(Debug)]
pub(super) struct Rules<F> {
    rules: Vec<Rule<F>>,
    tracked: Vec<TrackedRequest>,
    next_id: u64,
}

impl<F> Default for Rules<F> {
    fn default() -> Self {
        Self {
            rules: Vec::new(),
            tracked: Vec::new(),
            next_id: 0,
        }
    }
}

impl<F: Clone> Rules<F> {
    pub(super) fn add(&mut self, effect: Effect, fault: F) {
        self.rules.push(Rule {
            id: self.next_id,
            effect,
            fault,
        });
        self.next_id += 1;
    }

    /// Ends the faults for which `should_remove` holds.
    pub(super) fn remove_if(&mut self, should_remove: impl Fn(&Effect, &F) -> bool) {
        self.retain(|rule| !should_remove(&rule.effect, &rule.fault));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty()
    }

    fn retain(&mut self, keep: impl Fn(&Rule<F>) -> bool) {
        self.rules.retain(keep);
        if self.rules.is_empty() {
            // From now on nobody tells of replies and of connections that are gone.
            self.tracked.clear();
        }
    }

    /// The fault that has the whole server stand still.
    pub(super) fn server_pause(&self) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Pause(None)))
    }

    /// The fault that has the server stand still for this session.
    pub(super) fn session_pause(&self, session: SessionId) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Pause(Some(paused)) if *paused == session))
    }

    /// The fault that closes every new connection.
    pub(super) fn connection_refusal(&self) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Refuse(None)))
    }

    fn find(&self, predicate: impl Fn(&Effect) -> bool) -> Option<F> {
        let mut rules = self.rules.iter();
        let rule = rules.find(|rule| predicate(&rule.effect))?;
        Some(rule.fault.clone())
    }

    /// Decides about a request that the engine has not seen yet. The first one of a connection has no session; it says which
    /// session it wants.
    pub(super) fn admit(&self, session: Option<SessionId>, frame: &Bytes) -> Admission<F> {
        if let Some(session) = session {
            return match self.session_pause(session) {
                Some(fault) => Admission::Blackhole(fault),
                None => Admission::Accept,
            };
        }
        let requested = ConnectRequest::decode(&mut Reader::new(frame, "ConnectRequest"))
            .map(|request| request.session_id);
        // What is no handshake is for the engine to refuse.
        let Ok(requested) = requested else {
            return Admission::Accept;
        };
        let refused = self.find(
            |effect| matches!(effect, Effect::Refuse(Some(session)) if *session == requested),
        );
        match (refused, self.session_pause(requested)) {
            (Some(fault), _) => Admission::Refuse(fault),
            (None, Some(fault)) => Admission::Blackhole(fault),
            (None, None) => Admission::Accept,
        }
    }

    /// The engine has taken a request.
    pub(super) fn on_request(&mut self, conn_id: ConnId, session: SessionId, frame: &Bytes) {
        let mut reader = Reader::new(frame, "Request");
        let Ok(header) = RequestHeader::decode(&mut reader) else {
            return;
        };
        if header.op == OpCode::MULTI && frame[reader.position()..] == *QUORUM_HEARTBEAT {
            return;
        }
        let mut request = None;
        let matching = self.rules.iter().filter(|rule| {
            let (Effect::DropReply(filter, _) | Effect::Delay(filter, _)) = &rule.effect else {
                return false;
            };
            // Read once, and only if somebody wants to know. A malformed one names no path.
            let request = request.get_or_insert_with(|| {
                Request::decode(header.op, &mut reader).unwrap_or(Request::Empty)
            });
            filter.matches(session, header.op, request)
        });
        let rule_ids: Vec<_> = matching.map(|rule| rule.id).collect();
        if !rule_ids.is_empty() {
            let xid = header.xid;
            self.tracked.push(TrackedRequest {
                conn_id,
                xid,
                rule_ids,
            });
        }
    }

    /// Decides about replies that are about to be sent. Replies after a swallowed one are not looked at.
    pub(super) fn on_output(&mut self, conn_id: ConnId, out: &[u8]) -> OutputAction<F> {
        let mut action = OutputAction {
            delay: None,
            drop: None,
        };
        let mut offset = 0;
        while let (Some(length), Some(xid), Some(err)) = (
            read_i32(out, offset),
            read_i32(out, offset + 4),
            read_i32(out, offset + 16),
        ) {
            let tracked = self
                .tracked
                .iter()
                .position(|tracked| tracked.conn_id == conn_id && tracked.xid.0 == xid);
            if let Some(tracked) = tracked.map(|index| self.tracked.remove(index)) {
                self.apply_to_reply(&tracked, offset, err == ErrorCode::OK.0, &mut action);
                if action.drop.is_some() {
                    break;
                }
            }
            offset += 4 + usize::try_from(length).unwrap_or(0);
        }
        action
    }

    fn apply_to_reply(
        &mut self,
        tracked: &TrackedRequest,
        offset: usize,
        succeeded: bool,
        action: &mut OutputAction<F>,
    ) {
        let mut fired_rule = None;
        for rule in &self.rules {
            if !tracked.rule_ids.contains(&rule.id) {
                continue;
            }
            match &rule.effect {
                Effect::Delay(filter, delay) if filter.matches_outcome(succeeded) => {
                    action
                        .delay
                        .get_or_insert_with(|| (offset, *delay, rule.fault.clone()));
                }
                Effect::DropReply(filter, after) if filter.matches_outcome(succeeded) => {
                    action.drop = Some((offset, *after, rule.fault.clone()));
                    fired_rule = Some(rule.id);
                    break;
                }
                _ => {}
            }
        }
        if fired_rule.is_some() {
            self.retain(|rule| Some(rule.id) != fired_rule);
        }
    }

    /// A connection is gone: what it asked for is not answered.
    pub(super) fn on_disconnect(&mut self, conn_id: ConnId) {
        self.tracked.retain(|tracked| tracked.conn_id != conn_id);
    }
}

fn read_i32(bytes: &[u8], offset: usize) -> Option<i32> {
    bytes
        .get(offset..)?
        .first_chunk()
        .map(|chunk| i32::from_be_bytes(*chunk))
}

#[cfg(test)]
mod tests;
