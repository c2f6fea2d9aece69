//! A TCP relay that counts the ZooKeeper frames passing through it.
//!
//! Counting on the wire treats both client libraries alike, and includes background requests.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use testkit::sync::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use zk_proto::OpCode;
use zk_proto::session::QUORUM_HEARTBEAT;

use crate::load::wire::{XID_NOTIFICATION, XID_PING, op};

/// How long the traffic must pause before it counts as settled.
const QUIET_PERIOD: Duration = Duration::from_millis(50);
/// The longest wait for a pause, which never comes if the clients poll.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
const READ_BYTES: usize = 16 * 1024;

/// Traffic totals. Handshakes and pings are not counted, and heartbeats only in `heartbeats`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Traffic {
    pub(super) connections: u64,
    /// The number of requests of each type. A `multi` is one request.
    pub(super) requests: BTreeMap<&'static str, u64>,
    pub(super) heartbeats: u64,
    pub(super) events: u64,
    /// The size of the requests, including their length prefixes.
    pub(super) sent_bytes: u64,
    /// The size of the replies and watch events, including their length prefixes.
    pub(super) received_bytes: u64,
}

impl Traffic {
    pub(super) fn total_requests(&self) -> u64 {
        self.requests.values().sum()
    }
}

#[derive(Default)]
struct Counter {
    traffic: Traffic,
    in_flight: i64,
}

impl Counter {
    /// Counts a request frame. `heartbeat` is the xid of the connection's latest heartbeat.
    fn on_request(&mut self, frame: &[u8], heartbeat: &mut Option<i32>) {
        match int_at(frame, 8) {
            Some(op::PING) => {}
            Some(op::MULTI) if &frame[12..] == QUORUM_HEARTBEAT => {
                self.traffic.heartbeats += 1;
                *heartbeat = int_at(frame, 4);
            }
            op => {
                let name = op.and_then(|op| OpCode(op).name()).unwrap_or("unknown");
                *self.traffic.requests.entry(name).or_default() += 1;
                self.traffic.sent_bytes += frame.len() as u64;
                self.in_flight += 1;
            }
        }
    }

    fn on_reply(&mut self, frame: &[u8], heartbeat: &mut Option<i32>) {
        match int_at(frame, 4) {
            Some(XID_NOTIFICATION) => self.traffic.events += 1,
            Some(XID_PING) => return,
            xid if xid == *heartbeat => return,
            _ => self.in_flight -= 1,
        }
        self.traffic.received_bytes += frame.len() as u64;
    }
}

fn int_at(bytes: &[u8], offset: usize) -> Option<i32> {
    Some(i32::from_be_bytes(*bytes.get(offset..)?.first_chunk()?))
}

/// A running relay. Dropping it closes all of its connections.
pub(super) struct Relay {
    pub(super) addr: SocketAddr,
    counter: Arc<Mutex<Counter>>,
    _acceptor: JoinSet<()>,
}

impl Relay {
    pub(super) async fn start(server: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let addr = listener.local_addr()?;
        let counter = Arc::<Mutex<Counter>>::default();
        let (shared, mut acceptor) = (Arc::clone(&counter), JoinSet::new());
        acceptor.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                shared.lock().traffic.connections += 1;
                // An error closes the connection. The client's reconnect then fails the scenario.
                connections.spawn(relay(client, server, Arc::clone(&shared)));
            }
        });
        Ok(Self {
            addr,
            counter,
            _acceptor: acceptor,
        })
    }

    /// Waits until no request is in flight and the traffic has paused.
    pub(super) async fn settle(&self) {
        let activity = || {
            let Counter { traffic, in_flight } = &*self.counter.lock();
            (*in_flight, traffic.sent_bytes, traffic.received_bytes)
        };
        let start = Instant::now();
        loop {
            let before = activity();
            tokio::time::sleep(QUIET_PERIOD).await;
            if (before.0 == 0 && before == activity()) || start.elapsed() > SETTLE_TIMEOUT {
                return;
            }
        }
    }

    /// Returns the traffic since the previous call.
    pub(super) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.counter.lock().traffic)
    }
}

async fn relay(
    mut client: TcpStream,
    server: SocketAddr,
    counter: Arc<Mutex<Counter>>,
) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    let heartbeat = Mutex::new(None);
    let on_request = |frame: &[u8]| counter.lock().on_request(frame, &mut heartbeat.lock());
    let on_reply = |frame: &[u8]| counter.lock().on_reply(frame, &mut heartbeat.lock());
    tokio::select! {
        biased;
        result = forward(from_client, to_server, on_request) => result,
        result = forward(from_server, to_client, on_reply) => result,
    }
}

/// Forwards whole frames until EOF, and calls `count` for each one after the handshake.
async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    count: impl Fn(&[u8]),
) -> io::Result<()> {
    let (mut buffer, mut is_handshake) = (Vec::new(), true);
    loop {
        buffer.reserve(READ_BYTES);
        if from.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
        let mut end = 0;
        while let Some(len) = int_at(&buffer, end)
            && let Some(frame) = buffer[end..].get(..4 + len.cast_unsigned() as usize)
        {
            if !std::mem::take(&mut is_handshake) {
                count(frame);
            }
            end += frame.len();
        }
        to.write_all(&buffer[..end]).await?;
        buffer.drain(..end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::wire;

    fn frame(xid: i32, op: i32, body: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        wire::frame(&mut out, |out| {
            wire::put_int(out, xid);
            wire::put_int(out, op);
            out.extend_from_slice(body);
        });
        out
    }

    #[test]
    fn pings_and_heartbeats_are_not_counted_as_requests_or_bytes() {
        let (mut counter, heartbeat) = (Counter::default(), &mut None);
        counter.on_request(&frame(XID_PING, op::PING, b""), heartbeat);
        counter.on_request(&frame(1, op::MULTI, QUORUM_HEARTBEAT), heartbeat);
        counter.on_request(&frame(2, op::MULTI, b"abc"), heartbeat);
        for xid in [XID_PING, 1, XID_NOTIFICATION, 2] {
            counter.on_reply(&frame(xid, 0, b""), heartbeat);
        }
        let expected = Traffic {
            connections: 0,
            requests: [(OpCode::MULTI.name().unwrap(), 1)].into(),
            heartbeats: 1,
            events: 1,
            sent_bytes: 15,
            received_bytes: 24,
        };
        assert_eq!((counter.traffic, counter.in_flight), (expected, 0));
    }
}
