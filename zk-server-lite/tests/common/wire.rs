//! Shorthands for talking to a running server. They panic on I/O errors.

use std::net::SocketAddr;

use testkit::raw::{self, RawConnection};
use zk_proto::jute::Encode;
use zk_proto::session::ConnectResponse;
use zk_proto::{ErrorCode, OpCode, Xid};

use crate::request;

/// Sends a four-letter word and returns the reply.
#[track_caller]
pub(crate) fn word(address: SocketAddr, command: &str) -> String {
    raw::four_letter(address, command).unwrap()
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is missing from:\n{text}");
}

/// Shorthands on a [`RawConnection`].
pub(crate) trait Calls {
    /// Sends a request without waiting for its reply.
    fn post(&mut self, op: OpCode, body: &impl Encode) -> Xid;

    /// Sends a request and returns the error code of its reply.
    fn code(&mut self, op: OpCode, body: &impl Encode) -> ErrorCode;

    /// Sends a request and asserts that it succeeds.
    #[track_caller]
    fn ok(&mut self, op: OpCode, body: &impl Encode) {
        assert_eq!(self.code(op, body), ErrorCode::OK, "{op:?}");
    }

    /// Creates a node and asserts that this succeeds.
    #[track_caller]
    fn create_ok(&mut self, path: &str, data: &[u8], flags: i32) {
        let code = self.code(OpCode::CREATE, &raw::create(path, data, flags));
        assert_eq!(code, ErrorCode::OK, "{path:.100}");
    }

    /// Adds digest credentials. Returns `None` if the connection closes without a reply.
    fn log_in(&mut self, credentials: &str) -> Option<ErrorCode>;

    /// Resumes `session` on this new connection, and returns whether the server accepted that.
    fn resume(&mut self, timeout_ms: i32, session: &ConnectResponse) -> bool;
}

impl Calls for RawConnection {
    #[track_caller]
    fn post(&mut self, op: OpCode, body: &impl Encode) -> Xid {
        self.send(op, body).unwrap()
    }

    #[track_caller]
    fn code(&mut self, op: OpCode, body: &impl Encode) -> ErrorCode {
        self.call(op, body).unwrap().header.err
    }

    #[track_caller]
    fn log_in(&mut self, credentials: &str) -> Option<ErrorCode> {
        let packet = request::auth("digest", credentials);
        let frame = raw::request(Xid::AUTH, OpCode::AUTH, &packet);
        self.send_bytes(&frame).unwrap();
        self.reply().map(|reply| reply.header.err)
    }

    #[track_caller]
    fn resume(&mut self, timeout_ms: i32, session: &ConnectResponse) -> bool {
        let response = self.attach(timeout_ms, session.session_id, session.passwd.as_bytes());
        response.unwrap().is_some()
    }
}
