//! When sessions may expire (I8): not before their client has been silent for the whole timeout, as far as the leader knows who ends them.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::txn::{Txn, TxnHeader, decode_txn};
use zk_proto::{OpCode, SessionId, Xid};
use zk_server_lite::time::Time;

/// What leaders have heard of sessions.
#[derive(Debug, Default)]
pub struct ExpiryChecker {
    timeouts: BTreeMap<SessionId, Duration>,
    /// Since when each member leads. It gives all sessions their whole timeout then.
    leading_since: BTreeMap<usize, Time>,
    last_touch: BTreeMap<(usize, SessionId), Time>,
}

impl ExpiryChecker {
    /// A member leads from now on.
    pub fn on_leading(&mut self, member: usize, now: Time) {
        self.leading_since.insert(member, now);
    }

    /// A leader has heard from a client, at this time or later.
    pub fn on_touch(&mut self, member: usize, session: SessionId, since: Time) {
        let last_touch = self.last_touch.entry((member, session)).or_default();
        *last_touch = since.max(*last_touch);
    }

    /// A leader proposes this transaction.
    ///
    /// # Errors
    /// When it ends a session too early.
    pub fn on_proposal(&mut self, member: usize, bytes: &Bytes, now: Time) -> Result<(), String> {
        let header = TxnHeader::decode(&mut Reader::new(bytes, "TxnHeader"))
            .map_err(|error| format!("I3: a proposal cannot be read: {error}"))?;
        let session = header.client_id;
        match header.op {
            OpCode::CREATE_SESSION => {
                if let Ok((_, Txn::CreateSession { timeout }, _)) = decode_txn(bytes) {
                    let timeout = Duration::from_millis(u64::from(timeout.max(0).unsigned_abs()));
                    self.timeouts.insert(session, timeout);
                }
                self.on_touch(member, session, now);
            }
            // With a number it was asked for.
            OpCode::CLOSE_SESSION if header.cxid == Xid(0) => {
                let last_touch = self
                    .last_touch
                    .get(&(member, session))
                    .copied()
                    .unwrap_or_default();
                let leading_since = self.leading_since.get(&member).copied().unwrap_or_default();
                let silence = now.since(last_touch.max(leading_since));
                let timeout = self.timeouts.get(&session).copied().unwrap_or_default();
                if silence < timeout {
                    return Err(format!(
                        "I8: member {member} ends session {session} after {silence:?} of silence, and its timeout is {timeout:?}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
