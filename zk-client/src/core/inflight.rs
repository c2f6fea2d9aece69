//! Requests: those not sent yet, and those sent and not answered, in the order of sending.
//!
//! Replies arrive in request order, except for a few rejections, so a reply must match the oldest
//! xid. A request is sent once, on one connection; if that is lost, the request fails with an
//! unknown outcome (fs C1). This module is independent of watches.

use std::collections::VecDeque;

use bytes::{BufMut, BytesMut};
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode;
use zk_proto::{OpCode, Xid};

use super::event::{Submission, Time, WatchKind};
use super::quorum::Stamp;

/// Whose answer it is.
#[derive(Debug)]
pub(crate) enum Purpose<S> {
    /// A user's, who may have gone meanwhile: the place in the queue stays (fs C11).
    User(S),
    /// The core's own, whose answer is only matched: watches set again, watches removed.
    WatchMaintenance,
    /// The same: one kind of persistent watch is removed at this path, and others stay there. Servers before 3.9 refuse that.
    RemovePersistentWatch(String),
    /// A quorum heartbeat.
    Heartbeat,
    /// The end of the session.
    Close,
}

/// What every request begins with: its xid and its opcode.
pub(crate) const HEADER_BYTES: usize = 8;

#[derive(Debug)]
pub(crate) struct SentRequest<S> {
    pub(crate) xid: Xid,
    pub(crate) op: OpCode,
    pub(crate) path: Option<String>,
    pub(crate) watch: Option<WatchKind>,
    pub(crate) purpose: Purpose<S>,
    /// How long its frame is.
    pub(crate) bytes: usize,
    /// When it was sent: its answer shows that the session lived on from then (fs K3).
    pub(crate) sent_at: Time,
    pub(crate) stamp: Stamp,
}

#[derive(Debug)]
pub(crate) struct InFlight<S> {
    unsent: VecDeque<(Submission<'static>, S)>,
    sent: VecDeque<SentRequest<S>>,
    next_xid: i32,
    max_in_flight: usize,
    /// Nothing more is sent on this connection.
    paused: bool,
}

impl<S> InFlight<S> {
    /// At most `max_in_flight` requests on the wire at once.
    pub(crate) fn new(max_in_flight: usize) -> Self {
        Self {
            unsent: VecDeque::new(),
            sent: VecDeque::new(),
            next_xid: 1,
            max_in_flight: max_in_flight.max(1),
            paused: false,
        }
    }

    /// Lets requests wait for the next connection, or not any more.
    pub(crate) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.paused
    }

    /// Sets what the request that was just sent proves if it commits.
    pub(crate) fn stamp_last(&mut self, stamp: Stamp) {
        if let Some(sent) = self.sent.back_mut() {
            sent.stamp = stamp;
        }
    }

    /// Whether more requests should be given in.
    pub(crate) fn has_capacity(&self) -> bool {
        self.unsent.len() + self.sent.len() < self.max_in_flight
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.sent.len()
    }

    pub(crate) fn can_send(&self) -> bool {
        self.sent.len() < self.max_in_flight && !self.paused
    }

    pub(crate) fn enqueue(&mut self, submission: Submission<'_>, slot: S) {
        let submission = Submission {
            body: submission.body.into_owned().into(),
            ..submission
        };
        self.unsent.push_back((submission, slot));
    }

    pub(crate) fn next_unsent(&mut self) -> Option<(Submission<'static>, S)> {
        self.unsent.pop_front()
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    fn take_xid(&mut self) -> Xid {
        let xid = Xid(self.next_xid);
        // Ordinary xids are positive; Java wraps the same way.
        self.next_xid = self.next_xid.checked_add(1).unwrap_or(1);
        xid
    }

    /// Writes a user's request and remembers it. `replacement`: an opcode and a body that ask the same in another way.
    pub(crate) fn send(
        &mut self,
        sent_at: Time,
        submission: Submission<'_>,
        replacement: Option<(OpCode, BytesMut)>,
        slot: S,
        out: &mut BytesMut,
    ) {
        let xid = self.take_xid();
        let bytes = match &replacement {
            Some((op, body)) => write_frame(out, xid, *op, body),
            None => write_frame(out, xid, submission.op, &submission.body),
        };
        self.sent.push_back(SentRequest {
            xid,
            op: submission.op,
            path: submission.path,
            watch: submission.watch,
            purpose: Purpose::User(slot),
            bytes,
            sent_at,
            stamp: Stamp::default(),
        });
    }

    /// Writes a request of the core's own and remembers it.
    pub(crate) fn send_internal(
        &mut self,
        sent_at: Time,
        op: OpCode,
        body: &impl Encode,
        purpose: Purpose<S>,
        out: &mut BytesMut,
    ) {
        let xid = self.take_xid();
        let mark = begin_frame(out);
        let start = out.len();
        write_header(out, xid, op);
        body.encode(out);
        end_frame(out, mark);
        let bytes = out.len() - start;
        self.sent.push_back(SentRequest {
            xid,
            op,
            path: None,
            watch: None,
            purpose,
            bytes,
            sent_at,
            stamp: Stamp::default(),
        });
    }

    /// The request that a reply with this xid answers; `None` if the reply is out of turn.
    pub(crate) fn take_in_order(&mut self, xid: Xid) -> Option<SentRequest<S>> {
        match self.sent.front() {
            Some(sent) if sent.xid == xid => self.sent.pop_front(),
            _ => None,
        }
    }

    /// Removes the request with this xid from any position in the queue.
    pub(crate) fn take_out_of_order(&mut self, xid: Xid) -> Option<SentRequest<S>> {
        let position = self.sent.iter().position(|sent| sent.xid == xid)?;
        self.sent.remove(position)
    }

    /// The longest request that is not answered, and its length.
    pub(crate) fn largest(&self) -> Option<(OpCode, usize)> {
        let sent = self.sent.iter().max_by_key(|sent| sent.bytes)?;
        Some((sent.op, sent.bytes))
    }

    /// The connection is lost: everything that was on it.
    pub(crate) fn take_sent(&mut self) -> VecDeque<SentRequest<S>> {
        std::mem::take(&mut self.sent)
    }

    /// What was never sent and `predicate` a condition; the rest goes on waiting, in its order.
    pub(crate) fn take_unsent(
        &mut self,
        predicate: impl Fn(&Submission<'_>) -> bool,
    ) -> Vec<(Submission<'static>, S)> {
        let (taken, remaining) = std::mem::take(&mut self.unsent)
            .into_iter()
            .partition::<Vec<_>, _>(|(submission, _)| predicate(submission));
        self.unsent = remaining.into();
        taken
    }
}

fn write_header(out: &mut BytesMut, xid: Xid, op: OpCode) {
    out.put_i32(xid.0);
    out.put_i32(op.0);
}

/// One request frame around an encoded body; returns how long it says that it is.
///
/// # Panics
/// When the body is longer than any frame can be.
pub(crate) fn write_frame(out: &mut BytesMut, xid: Xid, op: OpCode, body: &[u8]) -> usize {
    let bytes = HEADER_BYTES + body.len();
    let length = i32::try_from(bytes).expect("a frame is shorter than i32::MAX");
    let mut head = [0; 12];
    head[..4].copy_from_slice(&length.to_be_bytes());
    head[4..8].copy_from_slice(&xid.0.to_be_bytes());
    head[8..].copy_from_slice(&op.0.to_be_bytes());
    out.reserve(head.len() + body.len());
    out.extend_from_slice(&head);
    out.extend_from_slice(body);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xids_wrap_to_one() {
        let mut requests = InFlight::<()>::new(10);
        requests.next_xid = i32::MAX;
        assert_eq!(
            (requests.take_xid(), requests.take_xid()),
            (Xid(i32::MAX), Xid(1))
        );
    }
}
