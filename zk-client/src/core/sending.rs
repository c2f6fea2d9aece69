//! Sends and queues outgoing requests.
//!
//! This covers application requests, credentials, and the internal requests that restore or remove
//! watches.

use bytes::BytesMut;
use zk_proto::jute::Encode as _;
use zk_proto::session::{Secret, SetWatches, SetWatches2, WatcherType, WatcherTypeRequest};
use zk_proto::{ErrorCode, OpCode, Xid, Zxid};

use super::encode::{HEADER_BYTES, write_frame};
use super::event::{EphemeralChange, ReplyTo, Submission, Time};
use super::frame_limits::check_credentials;
use super::inflight::{InFlight, Purpose};
use super::watches::{WatchStrategy, set_watches_bytes};
use super::{Phase, SessionCore};
use crate::error::{ErrorKind, Outcome};
use crate::session::SessionState;

impl<S: ReplyTo> SessionCore<S> {
    pub(super) fn submit(&mut self, now: Time, submission: Submission<'_>, slot: S) {
        if slot.is_abandoned() {
            // The caller dropped the future before the request was sent.
            return;
        }
        if let Some(kind) = self.request_size_error(&submission) {
            return self.fail_submission(submission, slot, kind);
        }
        match self.phase {
            Phase::Terminated => {
                let kind = match self.state {
                    SessionState::AuthFailed => ErrorKind::AuthFailed,
                    SessionState::Lost { .. } => ErrorKind::SessionExpired,
                    _ => ErrorKind::Closed,
                };
                self.fail_submission(submission, slot, kind);
            }
            _ if submission
                .pinned_session
                .is_some_and(|session| session != self.session_id()) =>
            {
                self.fail_submission(submission, slot, ErrorKind::SessionExpired);
            }
            _ if self.closing.is_some() => {
                self.fail_submission(submission, slot, ErrorKind::Closed);
            }
            Phase::Connected { .. } if !self.requests.has_unsent() && self.can_send(now) => {
                self.admit(now, submission, slot);
            }
            _ => {
                // Start the connection timeout only if the client is disconnected. It does not
                // apply to requests that are queued because of the in-flight limit.
                if !matches!(self.phase, Phase::Connected { .. }) {
                    self.waiting_since.get_or_insert(now);
                }
                self.requests.enqueue(submission, slot);
            }
        }
    }

    /// Returns whether backpressure allows another application request to be sent.
    fn can_send(&self, now: Time) -> bool {
        self.requests.can_send() && (!self.holding || self.window.is_open(now, self.timeout_ms()))
    }

    /// Sends, rejects or requeues the next request. Returns `false` if it was requeued.
    ///
    /// A request that may close the connection waits for a size probe or is sent alone, so that it
    /// cannot fail others.
    fn admit(&mut self, now: Time, submission: Submission<'_>, slot: S) -> bool {
        if self.capabilities.lacks(submission.op) {
            let kind = ErrorKind::Server(ErrorCode::UNIMPLEMENTED);
            self.fail_submission(submission, slot, kind);
            return true;
        }
        let bytes = HEADER_BYTES + submission.body.len();
        let probe = self.size_probe.filter(|probe| bytes >= probe.bytes);
        if probe.is_some_and(|probe| now < probe.rejects_until) {
            let kind = ErrorKind::RequestClosesConnection { bytes };
            self.fail_submission(submission, slot, kind);
            return true;
        }
        let changes = self.ephemerals.changes(&submission);
        let limit = self.config.max_ephemeral_bytes;
        if !self.ephemerals.fits(&changes, limit) {
            if self.recount_ephemerals(now) {
                self.requests.requeue(submission, slot);
                self.requests.drain();
                return false;
            }
            let bytes = self.ephemerals.bytes;
            let kind = ErrorKind::TooManyEphemerals { bytes, limit };
            self.fail_submission(submission, slot, kind);
            return true;
        }
        let is_risky = probe.is_some() || self.capabilities.is_unconfirmed(submission.op);
        // A closing client has no time to wait.
        if !is_risky || self.closing.is_some() {
            self.send(now, submission, changes, slot);
            return true;
        }
        if probe.is_some() {
            self.advance_size_probe(now);
        }
        let is_ready = probe.is_none() && self.requests.in_flight() == 0;
        if is_ready {
            self.send(now, submission, changes, slot);
        } else {
            self.requests.requeue(submission, slot);
        }
        self.requests.drain();
        is_ready
    }

    pub(super) fn send_ping(&mut self, now: Time) {
        write_frame(&mut self.out, Xid::PING, OpCode::PING, &[]);
        self.keepalive.on_ping_sent(now);
    }

    fn send(
        &mut self,
        now: Time,
        submission: Submission<'_>,
        changes: Vec<EphemeralChange>,
        slot: S,
    ) {
        let strategy = match (submission.watch, &submission.path) {
            (Some(kind), Some(path)) => self.watches.on_request_sent(path, kind),
            _ => WatchStrategy::Direct,
        };
        let max_bytes = self.config.max_request_bytes / 2;
        let replacement = match strategy {
            // Setting both watches would repeat the path and make the request too large. Send the
            // original request instead, which is sufficient on ZooKeeper 3.9 and later.
            WatchStrategy::WithRecursive
                if submission.body.len() + set_watches_bytes("") > max_bytes =>
            {
                None
            }
            WatchStrategy::Direct => None,
            WatchStrategy::CoveredByPersistent => {
                let mut body = BytesMut::from(&*submission.body);
                // The watch flag is the last byte of every read request that has one.
                if let Some(watch) = body.last_mut() {
                    *watch = 0;
                }
                Some((submission.op, body))
            }
            WatchStrategy::WithRecursive => {
                let path = || Some(vec![submission.path.as_deref().unwrap_or_default().into()]);
                // Servers require every list to be present.
                let none = || Some(Vec::new());
                let both = SetWatches2 {
                    relative_zxid: Zxid(0),
                    data_watches: none(),
                    exist_watches: none(),
                    child_watches: none(),
                    persistent_watches: path(),
                    persistent_recursive_watches: path(),
                };
                let mut body = BytesMut::new();
                both.encode(&mut body);
                Some((OpCode::SET_WATCHES2, body))
            }
        };
        let op = submission.op;
        let bytes = self
            .requests
            .send(now, submission, replacement, slot, &mut self.out);
        self.window.on_send(op, bytes);
        self.ephemerals.on_send(&changes);
        self.requests.stamp_last(self.evidence.stamp(now), changes);
        self.keepalive.on_send(now);
    }

    pub(super) fn send_unsent(&mut self, now: Time) {
        // When closing, ignore the in-flight limit so that all queued requests are sent before
        // `closeSession`.
        while (self.can_send(now) || self.closing.is_some())
            && let Some((submission, slot)) = self.requests.next_unsent()
        {
            if !slot.is_abandoned() && !self.admit(now, submission, slot) {
                break;
            }
        }
    }

    pub(super) fn add_auth(&mut self, now: Time, scheme: String, auth: Secret, slot: S) {
        if self.is_terminated() || self.closing.is_some() {
            let kind = match self.state {
                SessionState::AuthFailed => ErrorKind::AuthFailed,
                _ => ErrorKind::Closed,
            };
            return self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
        }
        if let Err(kind) = check_credentials(&scheme, &auth, self.config.max_request_bytes) {
            return self.fail(OpCode::AUTH, None, slot, kind, Outcome::NotDone);
        }
        let is_connected = matches!(self.phase, Phase::Connected { .. });
        let out = is_connected.then_some(&mut self.out);
        self.credentials.add(scheme, auth, slot, out);
        if is_connected {
            self.keepalive.on_send(now);
        } else {
            self.waiting_since.get_or_insert(now);
        }
    }

    pub(super) fn restore_watches(&mut self, now: Time) {
        if self.capabilities.lacks(OpCode::SET_WATCHES2) {
            let closed = self.watches.end_persistent();
            self.deliver(closed);
        }
        let batches = self.watches.restore_batches(self.config.max_request_bytes);
        Self::send_set_watches(now, batches, &mut self.requests, &mut self.out);
    }

    fn send_set_watches(
        now: Time,
        batches: Vec<(SetWatches2<'_>, bool)>,
        requests: &mut InFlight<S>,
        out: &mut BytesMut,
    ) {
        for (batch, persistent) in batches {
            let purpose = Purpose::WatchMaintenance;
            if persistent {
                requests.send_internal(now, OpCode::SET_WATCHES2, &batch, purpose, out);
            } else {
                let batch = SetWatches {
                    relative_zxid: batch.relative_zxid,
                    data_watches: batch.data_watches,
                    exist_watches: batch.exist_watches,
                    child_watches: batch.child_watches,
                };
                requests.send_internal(now, OpCode::SET_WATCHES, &batch, purpose, out);
            }
        }
    }

    pub(super) fn remove_stale_watches(&mut self, now: Time, path: &str) {
        if !matches!(self.phase, Phase::Connected { .. }) || self.closing.is_some() {
            return;
        }
        let mut removal = self.watches.take_removal(path);
        if self.capabilities.lacks(OpCode::REMOVE_WATCHES) {
            removal.types.clear();
        }
        let requests = &mut self.requests;
        let out = &mut self.out;
        for watcher_type in removal.types {
            let request = WatcherTypeRequest {
                path: path.into(),
                watcher_type,
            };
            let purpose = match watcher_type {
                WatcherType::PERSISTENT | WatcherType::PERSISTENT_RECURSIVE => {
                    Purpose::RemovePersistentWatch(path.to_owned())
                }
                _ => Purpose::WatchMaintenance,
            };
            requests.send_internal(now, OpCode::REMOVE_WATCHES, &request, purpose, out);
            self.keepalive.on_send(now);
        }
        if removal.restore_remaining {
            let batches = self
                .watches
                .restore_batches_at(path, self.config.max_request_bytes);
            Self::send_set_watches(now, batches, requests, out);
        }
    }
}
