//! Queues of unsent and in-flight requests.
//!
//! The server replies in request order, except for a few error replies. Each reply must therefore
//! match the xid of the oldest in-flight request. A request is never resent. If the connection is
//! lost, in-flight requests fail with an unknown outcome (fs C1).

use std::collections::VecDeque;

use bytes::BytesMut;
use zk_proto::jute::Encode;
use zk_proto::{OpCode, Xid};

use super::encode::{encode_frame, write_frame};
use super::event::{EphemeralChange, Submission, Time, WatchKind};

/// The reason a request was sent. This determines how the reply is handled.
#[derive(Debug)]
pub(crate) enum Purpose<S> {
    /// An application request. It stays in the queue even if the caller stops waiting (fs C11).
    User(S),
    /// An internal request that restores or removes watches.
    WatchMaintenance,
    /// An internal request that removes either the persistent or the recursive watch from a path
    /// that has both. Servers before 3.9 do not support this.
    RemovePersistentWatch(String),
    /// A heartbeat that confirms that the quorum has renewed the session.
    Heartbeat,
    /// A request that corrects the count of the session's ephemeral nodes.
    ListEphemerals,
    /// The `closeSession` request.
    Close,
}

#[derive(Debug)]
pub(crate) struct SentRequest<S> {
    pub(crate) xid: Xid,
    pub(crate) op: OpCode,
    pub(crate) path: Option<String>,
    pub(crate) watch: Option<WatchKind>,
    pub(crate) purpose: Purpose<S>,
    /// The frame size, excluding the length prefix.
    pub(crate) bytes: usize,
    /// When the request was sent. A reply proves that the server renewed the session at or after
    /// this time (fs K3).
    pub(crate) sent_at: Time,
    pub(crate) ephemerals: Vec<EphemeralChange>,
    pub(crate) stamp: Stamp,
}

#[derive(Debug)]
pub(crate) struct InFlight<S> {
    unsent: VecDeque<(Submission<'static>, S)>,
    sent: VecDeque<SentRequest<S>>,
    next_xid: i32,
    max_in_flight: usize,
    /// Whether queued requests are held back until the next connection.
    paused: bool,
    /// Whether queued requests are held back until no request is in flight.
    draining: bool,
}

impl<S> InFlight<S> {
    pub(crate) fn new(max_in_flight: usize) -> Self {
        Self {
            unsent: VecDeque::new(),
            sent: VecDeque::new(),
            next_xid: 1,
            max_in_flight: max_in_flight.max(1),
            paused: false,
            draining: false,
        }
    }

    /// Pauses or resumes sending. While paused, requests stay queued.
    pub(crate) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
    }

    /// Holds back queued requests until every in-flight request has completed.
    pub(crate) fn drain(&mut self) {
        self.draining = !self.sent.is_empty();
    }

    /// Attaches `stamp` to the most recently sent request, so that the safety deadline can advance
    /// if the request commits, along with its changes to ephemeral nodes.
    pub(crate) fn stamp_last(&mut self, stamp: Stamp, ephemerals: Vec<EphemeralChange>) {
        if let Some(sent) = self.sent.back_mut() {
            sent.stamp = stamp;
            sent.ephemerals = ephemerals;
        }
    }

    /// Returns whether the driver should submit more requests.
    pub(crate) fn has_capacity(&self) -> bool {
        self.unsent.len() + self.sent.len() < self.max_in_flight
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.sent.len()
    }

    pub(crate) fn sent(&self) -> impl Iterator<Item = &SentRequest<S>> {
        self.sent.iter()
    }

    pub(crate) fn can_send(&self) -> bool {
        self.sent.len() < self.max_in_flight && !self.paused && !self.draining
    }

    pub(crate) fn enqueue(&mut self, submission: Submission<'_>, slot: S) {
        self.unsent.push_back((submission.into_owned(), slot));
    }

    /// Puts a request at the front of the queue.
    pub(crate) fn requeue(&mut self, submission: Submission<'_>, slot: S) {
        self.unsent.push_front((submission.into_owned(), slot));
    }

    pub(crate) fn next_unsent(&mut self) -> Option<(Submission<'static>, S)> {
        self.unsent.pop_front()
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    fn take_xid(&mut self) -> Xid {
        let xid = Xid(self.next_xid);
        // Regular xids are positive. The Java client wraps around the same way.
        self.next_xid = self.next_xid.checked_add(1).unwrap_or(1);
        xid
    }

    /// Writes an application request to `out`, tracks it as in flight and returns its size.
    ///
    /// If `replacement` is set, its opcode and body are sent in place of the request's own.
    pub(crate) fn send(
        &mut self,
        sent_at: Time,
        submission: Submission<'_>,
        replacement: Option<(OpCode, BytesMut)>,
        slot: S,
        out: &mut BytesMut,
    ) -> usize {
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
            ephemerals: Vec::new(),
            stamp: Stamp::default(),
        });
        bytes
    }

    /// Writes an internal request to `out` and tracks it as in flight.
    pub(crate) fn send_internal(
        &mut self,
        sent_at: Time,
        op: OpCode,
        body: &impl Encode,
        purpose: Purpose<S>,
        out: &mut BytesMut,
    ) {
        let xid = self.take_xid();
        let bytes = encode_frame(out, xid, op, body);
        self.sent.push_back(SentRequest {
            xid,
            op,
            path: None,
            watch: None,
            purpose,
            bytes,
            sent_at,
            ephemerals: Vec::new(),
            stamp: Stamp::default(),
        });
    }

    /// Removes and returns the oldest in-flight request if it has this xid.
    pub(crate) fn take_in_order(&mut self, xid: Xid) -> Option<SentRequest<S>> {
        self.sent.front().filter(|sent| sent.xid == xid)?;
        self.draining &= self.sent.len() > 1;
        self.sent.pop_front()
    }

    /// Removes the request with this xid, which is not the oldest one.
    pub(crate) fn take_out_of_order(&mut self, xid: Xid) -> Option<SentRequest<S>> {
        let position = self.sent.iter().position(|sent| sent.xid == xid)?;
        self.sent.remove(position)
    }

    /// Returns the opcode and size of the largest in-flight request.
    pub(crate) fn largest(&self) -> Option<(OpCode, usize)> {
        let sent = self.sent.iter().max_by_key(|sent| sent.bytes)?;
        Some((sent.op, sent.bytes))
    }

    /// Removes and returns all in-flight requests. Called when the connection is lost.
    pub(crate) fn take_sent(&mut self) -> VecDeque<SentRequest<S>> {
        self.draining = false;
        std::mem::take(&mut self.sent)
    }

    /// Removes and returns the unsent requests that match `predicate`. The rest keep their order.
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

/// A snapshot of the unconfirmed safety deadlines, taken when a request is sent.
///
/// If the request is a write and it commits, each of these deadlines moves one step closer to being
/// confirmed. See the module docs for the steps.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stamp {
    pub(super) reports: Time,
    pub(super) confirms: Time,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xid_wraps_around_to_one_on_overflow() {
        let mut requests = InFlight::<()>::new(10);
        requests.next_xid = i32::MAX;
        assert_eq!(
            (requests.take_xid(), requests.take_xid()),
            (Xid(i32::MAX), Xid(1))
        );
    }
}
