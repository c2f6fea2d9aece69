//! Stores the client's credentials and tracks in-flight auth packets.
//!
//! Credentials are kept for the lifetime of the client, resent at the start of every connection,
//! and never logged. Auth packets are tracked here rather than in the request queue.

use std::collections::VecDeque;

use bytes::BytesMut;
use zk_proto::session::{AuthPacket, Secret};
use zk_proto::{OpCode, Xid};

use super::encode::{HEADER_BYTES, encode_frame};

#[derive(Debug)]
struct Credential<S> {
    scheme: String,
    auth: Secret,
    /// The callers waiting for the server to accept these credentials. They keep waiting after a
    /// connection loss, because the credentials are resent on the next connection.
    waiters: Vec<S>,
}

#[derive(Debug)]
pub(crate) struct Credentials<S> {
    entries: Vec<Credential<S>>,
    /// The auth packets awaiting a reply on this connection, as indices into `entries`.
    in_flight: VecDeque<usize>,
}

/// Returns the size of the auth frame for these credentials.
pub(crate) fn frame_bytes(scheme: &str, auth: &Secret) -> usize {
    // The auth type and the two length prefixes take 4 bytes each.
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

    /// Stores the credentials unless they are already stored. If `out` is `Some`, also writes an
    /// auth packet to it.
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

    /// Resends all credentials on a new connection, in the order they were added.
    pub(crate) fn replay(&mut self, out: &mut BytesMut) {
        self.on_connection_lost();
        for index in 0..self.entries.len() {
            self.write_packet(index, out);
        }
    }

    fn write_packet(&mut self, index: usize, out: &mut BytesMut) {
        let credential = &self.entries[index];
        let packet = AuthPacket {
            auth_type: 0,
            scheme: credential.scheme.as_str().into(),
            auth: credential.auth.clone(),
        };
        encode_frame(out, Xid::AUTH, OpCode::AUTH, &packet);
        self.in_flight.push_back(index);
    }

    /// Handles the reply to the oldest in-flight auth packet.
    ///
    /// Returns the packet's auth scheme and the callers that were waiting for the reply, or `None`
    /// if no auth packet is in flight.
    pub(crate) fn on_reply(&mut self) -> Option<(&str, Vec<S>)> {
        let index = self.in_flight.pop_front()?;
        let credential = &mut self.entries[index];
        Some((&credential.scheme, std::mem::take(&mut credential.waiters)))
    }

    /// Returns the number of auth packets awaiting a reply on this connection.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(crate) fn on_connection_lost(&mut self) {
        self.in_flight.clear();
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.entries
            .iter()
            .any(|credential| !credential.waiters.is_empty())
    }

    /// Removes and returns all waiters so that the caller can fail them.
    pub(crate) fn take_waiters(&mut self) -> Vec<S> {
        self.entries
            .iter_mut()
            .flat_map(|credential| std::mem::take(&mut credential.waiters))
            .collect()
    }
}
