//! A workload that verifies the ordering of a session's requests across connections.
//!
//! The session repeatedly moves to another member and leaves its old connections open.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use testkit::raw::{self, RawConnection, Received, Reply};
use testkit::wait::blocking;
use zk_proto::jute::{Decode, Encode, Reader};
use zk_proto::session::{ConnectRequest, ConnectResponse, SetDataRequest};
use zk_proto::{ErrorCode, OpCode, Stat};

use super::Scenario;

const PATH: &str = "/roaming";
/// How long to wait for a reply before switching to another member.
const REPLY_TIMEOUT: Duration = Duration::from_millis(300);
/// The number of abandoned connections to keep open. Just before closing the oldest one, the client
/// sends a final write on it to simulate a delayed packet.
const OLD_CONNECTIONS: usize = 32;

/// Moves the session between members until the scenario stops, and returns a summary.
///
/// # Errors
/// If a write from an old connection takes effect after the server has replied to a request on a
/// newer connection.
pub(crate) async fn run(scenario: Scenario, addrs: Vec<SocketAddr>) -> Result<String, String> {
    let client = scenario.client().await?;
    let created = client.create(PATH, "").await;
    created.map_err(|error| error.to_string())?;
    let mut session = Session::default();
    while scenario.tick().await {
        let addr = addrs[fastrand::usize(..addrs.len())];
        session = blocking(move || session.visit(addr).map(|()| session)).await?;
    }
    match session.moves {
        0 => Err("the session never moved to another member".to_owned()),
        moves => Ok(format!("{moves} session moves")),
    }
}

#[derive(Default)]
struct Session {
    handshake: ConnectRequest,
    old: VecDeque<RawConnection>,
    /// The node's version after the last acknowledged write, and the number of unacknowledged
    /// writes since then. `None` in a new session, because requests are not ordered across
    /// sessions.
    expected: Option<(i32, i32)>,
    moves: usize,
}

impl Session {
    /// Connects the session to a member, reads and writes the node, then abandons the connection
    /// with a write in flight.
    fn visit(&mut self, addr: SocketAddr) -> Result<(), String> {
        let Some(mut connection) = self.attach(addr) else {
            return Ok(());
        };
        self.moves += 1;
        if self.old.len() >= OLD_CONNECTIONS
            && let Some(mut oldest) = self.old.pop_front()
        {
            // Ignore send errors: the member may have closed the old connection, which is a valid
            // way to reject late writes.
            drop(oldest.send(OpCode::SET_DATA, &write()));
        }
        self.read_and_write(&mut connection)?;
        self.old.push_back(connection);
        Ok(())
    }

    fn attach(&mut self, addr: SocketAddr) -> Option<RawConnection> {
        self.handshake.timeout = 10_000;
        let mut connection = RawConnection::open(addr).ok()?;
        connection.send_bytes(&raw::frame(&self.handshake)).ok()?;
        let Received::Frame(frame) = connection.receive(REPLY_TIMEOUT) else {
            return None;
        };
        let response = ConnectResponse::decode(&mut Reader::new(&frame, "ConnectResponse")).ok()?;
        self.handshake.session_id = response.session_id;
        self.handshake.passwd = response.passwd;
        if response.timeout <= 0 {
            self.expected = None;
            self.old.clear();
            return None;
        }
        Some(connection)
    }

    fn read_and_write(&mut self, connection: &mut RawConnection) -> Result<(), String> {
        if let Some((version, in_doubt)) = self.expected {
            let Some(read) = self.call(connection, OpCode::EXISTS, &raw::read(PATH, false)) else {
                return Ok(());
            };
            check(read, version, in_doubt)?;
            self.expected = Some((read, 1));
        }
        let Some(written) = self.call(connection, OpCode::SET_DATA, &write()) else {
            return Ok(());
        };
        if let Some((read, _)) = self.expected {
            check(written, read + 1, 0)?;
        }
        self.expected = Some((written, 1));
        drop(connection.send(OpCode::SET_DATA, &write()));
        Ok(())
    }

    /// Sends a request and returns the node version from the reply, or `None` if the request fails
    /// or times out.
    fn call(
        &mut self,
        connection: &mut RawConnection,
        op: OpCode,
        body: &impl Encode,
    ) -> Option<i32> {
        connection.send(op, body).ok()?;
        let Received::Frame(frame) = connection.receive(REPLY_TIMEOUT) else {
            return None;
        };
        let reply = Reply::decode(&frame).ok();
        let reply = reply.filter(|reply| reply.header.err == ErrorCode::OK)?;
        self.handshake.last_zxid_seen = reply.header.zxid;
        let stat = Stat::decode(&mut Reader::new(&reply.body, "Stat")).ok()?;
        Some(stat.version)
    }
}

fn write() -> SetDataRequest<'static> {
    SetDataRequest {
        path: PATH.into(),
        data: Some(Bytes::new()),
        version: -1,
    }
}

fn check(actual: i32, expected: i32, in_doubt: i32) -> Result<(), String> {
    match (expected..=expected + in_doubt).contains(&actual) {
        true => Ok(()),
        false => Err(format!(
            "requests were reordered across connections: {PATH} has version {actual}, but its only \
             writer expected {expected} plus at most {in_doubt} unacknowledged writes"
        )),
    }
}
