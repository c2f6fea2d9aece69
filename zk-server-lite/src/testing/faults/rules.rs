//! Rules that decide which requests and replies a fault affects. This module uses no I/O, clocks or
//! locks.
//!
//! The driver consults the rules for each request that the engine accepts, and before sending each
//! output buffer. It then performs the returned action.
//!
//! The type parameter `F` is the driver's handle for a fault. The rules only store the handle and
//! return it when the fault applies.

use std::time::Duration;

use bytes::Bytes;
use zk_proto::jute::{Decode as _, Reader};
use zk_proto::session::{ConnectRequest, QUORUM_HEARTBEAT, Request, RequestHeader};
use zk_proto::{ErrorCode, OpCode, SessionId, Xid};

use super::AfterDrop;
use super::filter::RequestFilter;
use crate::engine::ConnId;

/// What a fault does, and which requests or sessions it affects.
#[derive(Debug)]
pub(super) enum Effect {
    /// Drops the next matching request, and the later ones on its connection. Fires once.
    DropRequest(RequestFilter, AfterDrop),
    /// Drops the reply to the next matching request. Fires once.
    DropReply(RequestFilter, AfterDrop),
    /// Delays the replies to matching requests.
    Delay(RequestFilter, Duration),
    /// Stops all reads and writes for the given session. `None` pauses the whole server.
    Pause(Option<SessionId>),
    /// Refuses connections that try to resume the given session. `None` refuses all new
    /// connections.
    Refuse(Option<SessionId>),
}

#[derive(Debug)]
struct Rule<F> {
    id: u64,
    effect: Effect,
    fault: F,
}

/// A request that matched at least one rule and is awaiting its reply.
#[derive(Debug)]
struct TrackedRequest {
    conn_id: ConnId,
    xid: Xid,
    rule_ids: Vec<u64>,
}

/// The action to take on an incoming frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Admission<F> {
    /// Pass the frame to the engine.
    Accept,
    /// Stop reading from the connection until the fault is cleared.
    Blackhole(F),
    /// Close the connection.
    Refuse(F),
}

/// The faults to apply to a buffer of output.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct OutputAction<F> {
    /// If set, output is delayed starting at a byte offset. Holds the offset, the delay and the
    /// fault.
    pub(super) delay: Option<(usize, Duration, F)>,
    /// If set, all output is dropped starting at a byte offset. Holds the offset, the action to
    /// take afterward and the fault.
    pub(super) drop: Option<(usize, AfterDrop, F)>,
}

/// The active faults of a server.
#[derive(Debug)]
pub(super) struct Rules<F> {
    rules: Vec<Rule<F>>,
    tracked: Vec<TrackedRequest>,
    /// The connections that have lost a request. As with TCP, no later request may overtake it.
    cut_off: Vec<(ConnId, AfterDrop, F)>,
    next_id: u64,
}

impl<F> Default for Rules<F> {
    fn default() -> Self {
        Self {
            rules: Vec::new(),
            tracked: Vec::new(),
            cut_off: Vec::new(),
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

    pub(super) fn remove_if(&mut self, should_remove: impl Fn(&Effect, &F) -> bool) {
        self.retain(|rule| !should_remove(&rule.effect, &rule.fault));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rules.is_empty() && self.cut_off.is_empty()
    }

    fn retain(&mut self, keep: impl Fn(&Rule<F>) -> bool) {
        self.rules.retain(keep);
        if self.rules.is_empty() {
            // The driver does not report replies or disconnects while there are no rules. Clear the
            // tracked requests now, or they would never be removed.
            self.tracked.clear();
        }
    }

    /// Returns the fault that pauses the whole server, if any.
    pub(super) fn server_pause(&self) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Pause(None)))
    }

    /// Returns the fault that pauses `session`, if any.
    pub(super) fn session_pause(&self, session: SessionId) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Pause(Some(paused)) if *paused == session))
    }

    /// Returns the fault that refuses all new connections, if any.
    pub(super) fn connection_refusal(&self) -> Option<F> {
        self.find(|effect| matches!(effect, Effect::Refuse(None)))
    }

    fn find(&self, predicate: impl Fn(&Effect) -> bool) -> Option<F> {
        let mut rules = self.rules.iter();
        let rule = rules.find(|rule| predicate(&rule.effect))?;
        Some(rule.fault.clone())
    }

    /// Decides whether a frame may reach the engine.
    ///
    /// `session` is `None` for a connection's first frame, in which case the session id is taken
    /// from the `ConnectRequest`.
    pub(super) fn admit(
        &mut self,
        conn_id: ConnId,
        session: Option<SessionId>,
        frame: &Bytes,
    ) -> Admission<F> {
        if let Some(session) = session {
            return match self.session_pause(session) {
                Some(fault) => Admission::Blackhole(fault),
                None => self.admit_request(conn_id, session, frame),
            };
        }
        let requested = ConnectRequest::decode(&mut Reader::new(frame, "ConnectRequest"))
            .map(|request| request.session_id);
        // Let the engine reject a malformed handshake.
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

    fn admit_request(
        &mut self,
        conn_id: ConnId,
        session: SessionId,
        frame: &Bytes,
    ) -> Admission<F> {
        if self.cut_off.iter().all(|(conn, ..)| *conn != conn_id)
            && let Some((_, rule_ids)) = self.matching(session, frame)
            && let Some((id, after, fault)) = self.rules.iter().find_map(|rule| match rule.effect {
                Effect::DropRequest(_, after) if rule_ids.contains(&rule.id) => {
                    Some((rule.id, after, rule.fault.clone()))
                }
                _ => None,
            })
        {
            self.cut_off.push((conn_id, after, fault));
            self.retain(|rule| rule.id != id);
        }
        match self.cut_off.iter().find(|(conn, ..)| *conn == conn_id) {
            Some((_, AfterDrop::Close, fault)) => Admission::Refuse(fault.clone()),
            Some((_, AfterDrop::Blackhole, fault)) => Admission::Blackhole(fault.clone()),
            None => Admission::Accept,
        }
    }

    /// Starts tracking an accepted request if a drop or delay rule matches it.
    pub(super) fn on_request(&mut self, conn_id: ConnId, session: SessionId, frame: &Bytes) {
        if let Some((xid, rule_ids)) = self.matching(session, frame) {
            self.tracked.push(TrackedRequest {
                conn_id,
                xid,
                rule_ids,
            });
        }
    }

    /// Returns a request's xid and the ids of the rules whose filters match it, if there are any.
    fn matching(&self, session: SessionId, frame: &Bytes) -> Option<(Xid, Vec<u64>)> {
        let mut reader = Reader::new(frame, "Request");
        let header = RequestHeader::decode(&mut reader).ok()?;
        // A handshake starts with the protocol version 0, and clients count xids from 1.
        if header.xid == Xid(0) {
            return None;
        }
        if header.op == OpCode::MULTI && frame[reader.position()..] == *QUORUM_HEARTBEAT {
            return None;
        }
        let mut request = None;
        let matching = self.rules.iter().filter(|rule| {
            let (Effect::DropRequest(filter, _)
            | Effect::DropReply(filter, _)
            | Effect::Delay(filter, _)) = &rule.effect
            else {
                return false;
            };
            // Decode lazily and at most once. A malformed request is treated as having no path.
            let request = request.get_or_insert_with(|| {
                Request::decode(header.op, &mut reader).unwrap_or(Request::Empty)
            });
            filter.matches(session, header.op, request)
        });
        let rule_ids: Vec<_> = matching.map(|rule| rule.id).collect();
        (!rule_ids.is_empty()).then_some((header.xid, rule_ids))
    }

    /// Decides which replies in `out` to delay or drop. Stops at the first dropped reply.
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

    /// Stops tracking a connection's requests after it closes, since they will never get a reply.
    pub(super) fn on_disconnect(&mut self, conn_id: ConnId) {
        self.tracked.retain(|tracked| tracked.conn_id != conn_id);
        self.cut_off.retain(|(conn, ..)| *conn != conn_id);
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
