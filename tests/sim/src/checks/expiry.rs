//! Detection of premature session expiry (I8).
//!
//! A leader may expire a session only after it has seen no activity from the client for the full
//! session timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zk_proto::jute::{Decode, Reader};
use zk_proto::txn::{Txn, TxnHeader, decode_txn};
use zk_proto::{OpCode, SessionId, Xid};
use zk_server_lite::state::Time;

/// Checks that sessions do not expire early, by tracking the session activity that each leader has
/// seen.
#[derive(Debug, Default)]
pub struct ExpiryChecker {
    timeouts: BTreeMap<SessionId, Duration>,
    /// When each member last became leader. A new leader restarts every session's timeout.
    leading_since: BTreeMap<usize, Time>,
    last_touch: BTreeMap<(usize, SessionId), Time>,
}

impl ExpiryChecker {
    /// Records that `member` became leader at `now`.
    pub fn on_leading(&mut self, member: usize, now: Time) {
        self.leading_since.insert(member, now);
    }

    /// Records that `member` saw activity on `session`. The activity happened no earlier than
    /// `since`.
    pub fn on_touch(&mut self, member: usize, session: SessionId, since: Time) {
        let last_touch = self.last_touch.entry((member, session)).or_default();
        *last_touch = since.max(*last_touch);
    }

    /// Checks a transaction proposed by the leader `member`.
    ///
    /// # Errors
    ///
    /// Fails if the transaction expires a session too early or cannot be decoded.
    pub fn on_proposal(&mut self, member: usize, bytes: &Bytes, now: Time) -> Result<(), String> {
        let header = TxnHeader::decode(&mut Reader::new(bytes, "TxnHeader"))
            .map_err(|error| format!("I3: failed to decode a proposal: {error}"))?;
        let session = header.client_id;
        match header.op {
            OpCode::CREATE_SESSION => {
                if let Ok((_, Txn::CreateSession { timeout }, _)) = decode_txn(bytes) {
                    let timeout = Duration::from_millis(u64::from(timeout.max(0).unsigned_abs()));
                    self.timeouts.insert(session, timeout);
                }
                self.on_touch(member, session, now);
            }
            // A cxid of 0 means that the leader expired the session. A closeSession sent by the
            // client has a nonzero cxid.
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
                        "I8: member {member} expired session {session} after {silence:?} of \
                         inactivity, but its timeout is {timeout:?}"
                    ));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
