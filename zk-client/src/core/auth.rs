//! Credentials: kept for the life of the client, sent at the start of every connection, answered outside of the request
//! queue. They are never shown. Knows no request.

use std::collections::VecDeque;

use bytes::BytesMut;
use zk_proto::frame::{begin_frame, end_frame};
use zk_proto::jute::Encode;
use zk_proto::session::{AuthPacket, RequestHeader, Secret};
use zk_proto::{OpCode, Xid};

use super::inflight::HEADER_BYTES;

#[derive(Debug)]
struct Credential<S> {
    scheme: String,
    auth: Secret,
    /// Who waits for the first answer. Stays over lost connections: credentials are sent again anyway.
    waiters: Vec<S>,
}

#[derive(Debug)]
pub(crate) struct Credentials<S> {
    entries: Vec<Credential<S>>,
    /// Sent on this connection and not answered, as indices.
    in_flight: VecDeque<usize>,
}

/// How long the frame is that carries these.
pub(crate) fn frame_bytes(scheme: &str, auth: &Secret) -> usize {
    // The header, the type, and two lengths.
    HEADER_BYTES + 12 + scheme.len() + auth.as_bytes().len()
}

impl<S> Credentials<S> {
    pub(crate) fn new(initial: Vec<(String, Secret)>) -> Self {
        let entries = initial.into_iter().map(|(scheme, auth)| Credential {
            scheme,
            auth,
            waiters: Vec::new(),
        });
        Self {
            entries: entries.collect(),
            in_flight: VecDeque::new(),
        }
    }

    /// Keeps credentials; the same ones again are kept once.
    pub(crate) fn add(
        &mut self,
        scheme: String,
        auth: Secret,
        slot: S,
        out: Option<&mut BytesMut>,
    ) {
        let existing = self
            .entries
            .iter()
            .position(|credential| credential.scheme == scheme && credential.auth == auth);
        let index = existing.unwrap_or_else(|| {
            self.entries.push(Credential {
                scheme,
                auth,
                waiters: Vec::new(),
            });
            self.entries.len() - 1
        });
        self.entries[index].waiters.push(slot);
        if let Some(out) = out {
            self.write_packet(index, out);
        }
    }

    /// A new connection: all of them, in the order in which they were added.
    pub(crate) fn replay(&mut self, out: &mut BytesMut) {
        self.on_connection_lost();
        for index in 0..self.entries.len() {
            self.write_packet(index, out);
        }
    }

    fn write_packet(&mut self, index: usize, out: &mut BytesMut) {
        let credential = &self.entries[index];
        let mark = begin_frame(out);
        RequestHeader {
            xid: Xid::AUTH,
            op: OpCode::AUTH,
        }
        .encode(out);
        AuthPacket {
            auth_type: 0,
            scheme: credential.scheme.as_str().into(),
            auth: credential.auth.clone(),
        }
        .encode(out);
        end_frame(out, mark);
        self.in_flight.push_back(index);
    }

    /// The oldest unanswered credentials were answered: their scheme, and who waited for that. `None` if none were sent.
    pub(crate) fn on_reply(&mut self) -> Option<(&str, Vec<S>)> {
        let index = self.in_flight.pop_front()?;
        let credential = &mut self.entries[index];
        Some((&credential.scheme, std::mem::take(&mut credential.waiters)))
    }

    /// How many are sent on this connection and not answered.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The connection is gone, and with it all answers.
    pub(crate) fn on_connection_lost(&mut self) {
        self.in_flight.clear();
    }

    /// Whether somebody waits.
    pub(crate) fn has_waiters(&self) -> bool {
        self.entries
            .iter()
            .any(|credential| !credential.waiters.is_empty())
    }

    /// Everybody who waits, to be told of a failure.
    pub(crate) fn take_waiters(&mut self) -> Vec<S> {
        self.entries
            .iter_mut()
            .flat_map(|credential| std::mem::take(&mut credential.waiters))
            .collect()
    }
}
